"""Clocks that work while an application's test has frozen the time with freezegun."""

from __future__ import annotations

import sys
import time
import uuid
from datetime import UTC, datetime
from typing import Final

FREEZEGUN: Final = "freezegun.api"
"""The module that replaces `time.monotonic`, and keeps the original."""


def monotonic() -> float:
    """Return `time.monotonic` as it would be without freezegun."""
    read = getattr(sys.modules.get(FREEZEGUN), "real_monotonic", time.monotonic)
    return read()


def utc_now() -> datetime:
    """Return the current or frozen time, without the step that ``auto_tick_seconds`` would take."""
    freezes = getattr(sys.modules.get(FREEZEGUN), "freeze_factories", None)
    if freezes and hasattr(freezes[-1], "step_width"):
        frozen: datetime = freezes[-1].time_to_freeze
        return frozen.replace(tzinfo=UTC)
    return datetime.now(UTC)


def create_uuid7() -> uuid.UUID:
    """Return `uuid.uuid7`, or under freezegun a random UUIDv7 with the real time.

    `uuid.uuid7` would advance a ticking clock, and keep a frozen future time for all later ids.
    """
    freezegun = sys.modules.get(FREEZEGUN)
    if freezegun is None or not getattr(freezegun, "freeze_factories", None):
        return uuid.uuid7()
    milliseconds: int = freezegun.real_time_ns() // 1_000_000
    return uuid.UUID(bytes=milliseconds.to_bytes(6) + uuid.uuid4().bytes[6:], version=7)
