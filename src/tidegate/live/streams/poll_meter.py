"""Measures a process's polls, to slow them down and to estimate their audiences. No I/O."""

from __future__ import annotations

import math
import threading
from collections import Counter, deque
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.gateway.wire.audience import round_audience
from tidegate.live.options import POLL_INTERVAL

if TYPE_CHECKING:
    from collections.abc import Sequence


_MAX_INTERVAL: Final = 60.0
_MAX_SHARE: Final = 0.2  # of the process's time that polls may take
_MIN_WINDOW: Final = 4.0
_SLOW_POLL: Final = 0.25
_MAX_OUTLIERS: Final = 2
"""This many slow polls per `_MAX_INTERVAL`, such as the one that starts the relay, count as
`_SLOW_POLL` seconds. Further ones count in full, because a slow broker can occupy every worker."""

_MAX_CHANNELS: Final = 10_000
"""Per window. A channel with a large audience is almost certainly among the first."""


class Pace(NamedTuple):
    """The seconds until a client's next poll, and the sizes of its large audiences by channel."""

    interval: float
    audiences: dict[str, int]


class PollMeter:
    """Adjusts the interval after each window, in which every client has polled. Thread-safe.

    Args:
        now: the monotonic time.
        min_interval: the interval of a process that is not busy.
    """

    def __init__(self, now: float, min_interval: float = POLL_INTERVAL) -> None:
        self._lock = threading.Lock()
        self._min_interval = min_interval
        self.interval = min_interval
        self._window_start = now
        self._busy = 0.0  # the window's seconds with a poll in progress, in any thread
        self._last_end = now
        self._slow_ends = deque([-math.inf] * _MAX_OUTLIERS, _MAX_OUTLIERS)  # the oldest first
        self._polls: Counter[str] = Counter()  # the window's, by channel
        self._clients: dict[str, float] = {}  # by channel, as of the previous window

    def record(self, channels: Sequence[str], started: float, now: float) -> Pace:
        """Count a poll that has just been served. Times are monotonic seconds."""
        with self._lock:
            if now - self._window_start >= self._window:
                self._end_window(now)
            if now > self._last_end:
                self._busy += self._cap_outlier(now - max(started, self._last_end), now)
                self._last_end = now
            audiences = {}
            for name in channels:
                if name in self._polls or len(self._polls) < _MAX_CHANNELS:
                    self._polls[name] += 1
                clients_so_far = self._polls[name] * self.interval / self._window
                clients = max(clients_so_far, self._clients.get(name, 0))
                size = round_audience(round(clients))
                if size:
                    audiences[name] = size
            return Pace(self.interval, audiences)

    @property
    def _window(self) -> float:
        return max(_MIN_WINDOW, self.interval)

    def _cap_outlier(self, seconds: float, now: float) -> float:
        if seconds <= _SLOW_POLL:
            return seconds
        is_outlier = now - self._slow_ends[0] > _MAX_INTERVAL
        self._slow_ends.append(now)
        return _SLOW_POLL if is_outlier else seconds

    def _end_window(self, now: float) -> None:
        rounds = (now - self._window_start) / self.interval  # the polls of each client
        self._clients = {name: polls / rounds for name, polls in self._polls.items()}
        needed = self._busy / rounds / _MAX_SHARE
        # Clients learn of a shorter interval only at their next poll, so it falls gradually.
        lowest = max(self._min_interval, self.interval * 0.7**rounds)
        self.interval = max(min(needed, _MAX_INTERVAL), lowest)
        self._window_start = now
        self._busy = 0.0
        self._polls = Counter()
