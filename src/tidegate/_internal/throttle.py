"""Limits how often a repeated warning is logged."""

from __future__ import annotations

import math

from tidegate._internal.clock import monotonic


class Throttle:
    """Allows one action per interval, and the first at once."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._next_at = -math.inf

    def allow(self) -> bool:
        """Return whether the action is due. If so, the next interval starts."""
        now = monotonic()
        if now < self._next_at:
            return False
        self._next_at = now + self._seconds
        return True
