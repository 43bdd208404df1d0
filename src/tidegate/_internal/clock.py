"""Clocks that work while an application's test has frozen the time with freezegun."""

from __future__ import annotations

import sys
import time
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
