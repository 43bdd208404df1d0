"""A monotonic clock that keeps running while an application's test has frozen the time.

Timestamps are not measured here: they follow the frozen clock, as the application expects.
"""

from __future__ import annotations

import sys
import time
from typing import Final

FREEZEGUN: Final = "freezegun.api"
"""The module that replaces `time.monotonic`, and keeps the original."""


def monotonic() -> float:
    """Return `time.monotonic` as it would be without freezegun."""
    read = getattr(sys.modules.get(FREEZEGUN), "real_monotonic", time.monotonic)
    return read()
