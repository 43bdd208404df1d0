"""Spreads the reconnects of a process's streams by what it cost to open each. No I/O.

Each reconnect occupies a WSGI worker for the application's middleware and login. Clients that
reconnected together would fill the server's queue, and every page would wait behind them.
"""

from __future__ import annotations

import math
import random
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

_SHARE: Final = 0.4
"""The part of a worker's time that reconnects may take. All workers can restart together."""

_SERVER_COST: Final = 0.002
"""Seconds for what a view cannot measure: accepting, parsing, logging and closing."""

_COLD_COST: Final = 0.02
"""The most that counts of a request which has also started the service."""

_MAX_DELAY: Final = 300
"""Seconds. By default, every stream reconnects once in that time anyway."""


class Reservation(NamedTuple):
    """A stream's turn after a crash: its delay, and the seconds of work that it then causes."""

    delay: float
    cost: float


class ReconnectSchedule:
    """Gives each stream a turn. Times are monotonic seconds. Not thread-safe."""

    def __init__(self, rng: Callable[[], float] = random.random) -> None:
        self._rng = rng
        self._work = [0.0] * _MAX_DELAY  # the reserved cost in each second after a crash
        self._last_opened = -math.inf  # `measure` has counted the time until then
        self._busy_until = -math.inf  # with the reconnects of the streams that have ended

    def measure(self, started: float, opened: float, *, is_cold: bool) -> float:
        """Return the cost of a request. Time that it shared with other threads counts once."""
        seconds = max(opened - max(started, self._last_opened), 0.0)
        self._last_opened = max(opened, self._last_opened)
        if is_cold:
            seconds = min(seconds, _COLD_COST)
        return seconds + _SERVER_COST

    def reserve(self, cost: float) -> Reservation:
        """Return the earliest free turn after a crash, which lasts until `release`."""
        second = self._find_free_second()
        self._work[second] += cost
        filled = min(self._work[second] / _SHARE, 1.0)
        return Reservation(second + filled * self._rng(), cost)

    def release(self, reservation: Reservation) -> None:
        """Free the turn of a stream that has ended."""
        self._work[int(reservation.delay)] -= reservation.cost

    def queue(self, cost: float, now: float) -> float:
        """Return the delay of a stream that ends now. It is 0 unless others have just ended."""
        wait = max(self._busy_until - now, 0.0) % _MAX_DELAY
        self._busy_until = now + wait + cost / _SHARE
        return wait

    def _find_free_second(self) -> int:
        excess = 0.0  # the work that earlier seconds have beyond their share
        for second, work in enumerate(self._work):
            if excess + work < _SHARE:
                return second
            excess += work - _SHARE
        return self._work.index(min(self._work))
