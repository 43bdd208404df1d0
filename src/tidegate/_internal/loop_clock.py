"""Keeps an event loop's timers running under freezegun, which would stop them all."""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Final

from tidegate._internal.clock import FREEZEGUN, monotonic

_SAME_CLOCK: Final = 1.0
"""Seconds. Two readings that are closer than this both come from the real clock."""


def keep_timers_running() -> None:
    """Let the running loop's timers fire under a frozen clock. Without freezegun, do nothing."""
    if FREEZEGUN not in sys.modules and sys.lazy_modules.isdisjoint(("freezegun", FREEZEGUN)):
        return
    loop = asyncio.get_running_loop()
    if _has_standard_clock(loop) and "time" not in vars(loop):
        vars(loop)["time"] = _LoopClock(loop)


def _has_standard_clock(loop: asyncio.AbstractEventLoop) -> bool:
    """Return false for uvloop, a simulated loop, and under freezegun's ``real_asyncio``."""
    return type(loop).time is asyncio.BaseEventLoop.time


class _LoopClock:
    """Continues a loop's time at the real rate. It does not jump when a freeze starts or ends.

    A test that advances its frozen clock advances this one too, because the loop is the
    application's, and the test may be waiting for one of its timers.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._offset = loop.time() - monotonic()  # so that existing timers stay valid
        # The real and the frozen time at the last reading, if the clock was frozen then.
        self._last_frozen: tuple[float, float] | None = None

    def __call__(self) -> float:
        real = monotonic()
        if _has_standard_clock(self._loop):
            self._add_ticks(real)
        return real + self._offset

    def _add_ticks(self, real: float) -> None:
        frozen = time.monotonic()
        if abs(frozen - real) < _SAME_CLOCK:
            self._last_frozen = None
            return
        if self._last_frozen is not None:
            last_real, last_frozen = self._last_frozen
            self._offset += max(0.0, (frozen - last_frozen) - (real - last_real))
        self._last_frozen = real, frozen
