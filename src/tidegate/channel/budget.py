"""The byte budget shared by all event history that a process keeps in memory."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from contextlib import suppress
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from tidegate._internal.clock import monotonic
from tidegate.channel.options import checked_integer

_log = logging.getLogger("tidegate.channel")

DEFAULT_HISTORY_BYTES: Final = 256 * 1024 * 1024
_WARNING_SECONDS: Final = 60.0


class MemoryUser(Protocol):
    """A hashable, weakly referenceable object that counts against a budget."""

    @property
    def retained_bytes(self) -> int:
        """Estimated memory in use. Read from any thread."""


class History(MemoryUser, Protocol):
    """Retained events that a budget can trim."""

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest events until at most `max_bytes` remain."""


class MemoryBudget:
    """Limits the total size of many histories.

    At the limit, the largest histories lose their oldest events until a tenth of the budget is
    free, so a busy channel cannot erase a quiet one.

    Histories are referenced weakly and need only report growth. The running total is therefore
    an overestimate, and the budget measures the real total before it trims.
    """

    def __init__(self, max_bytes: int = DEFAULT_HISTORY_BYTES) -> None:
        self._histories: WeakKeyDictionary[History, asyncio.AbstractEventLoop | None] = (
            WeakKeyDictionary()
        )
        self._reserved: WeakSet[MemoryUser] = WeakSet()
        self._lock = threading.RLock()
        self._estimate = 0
        self._next_warning = -math.inf
        self.max_bytes = max_bytes

    @property
    def max_bytes(self) -> int:
        """The limit. A new value takes effect with the next event."""
        return self._max_bytes

    @max_bytes.setter
    def max_bytes(self, value: int) -> None:
        self._max_bytes = checked_integer("max_history_bytes", value, 1)

    @property
    def used_bytes(self) -> int:
        """The current total, measured by visiting every history."""
        with self._lock:
            return sum(user.retained_bytes for user in [*self._histories, *self._reserved])

    def track(self, history: History) -> None:
        """Register a history, which will be trimmed on the caller's event loop. Idempotent."""
        with self._lock:
            self._histories[history] = _running_loop()

    def reserve(self, user: MemoryUser) -> None:
        """Register memory that cannot be trimmed and enforces its own limit."""
        with self._lock:
            self._reserved.add(user)

    def charge(self, growth: int) -> None:
        """Record a change in size. May trim any history, including the caller's."""
        self._estimate += growth
        if self._estimate > self._max_bytes:
            with self._lock:
                self._trim()

    def _trim(self) -> None:
        target = self._max_bytes * 9 // 10
        reserved = sum(user.retained_bytes for user in self._reserved)
        histories = list(self._histories)
        sizes = [history.retained_bytes for history in histories]
        self._estimate = min(reserved + sum(sizes), target)
        share = _fair_share(sizes, max(target - reserved, 0))
        if share is None:
            return
        excess = reserved + sum(sizes) - target
        current = _running_loop()
        for history, size in zip(histories, sizes, strict=True):
            if size <= share:
                continue
            loop = self._histories[history]
            if loop is None or loop is current or not loop.is_running():
                history.trim(share)
                excess -= size - history.retained_bytes
            else:
                with suppress(RuntimeError):  # the loop has just closed
                    loop.call_soon_threadsafe(history.trim, share)
                excess -= size - share
            # Events are dropped whole, so a trim can free much more than was requested.
            if excess <= 0:
                break
        if monotonic() >= self._next_warning:
            self._next_warning = monotonic() + _WARNING_SECONDS
            _log.warning(
                "in-memory history reached max_history_bytes (%d); dropping the oldest events of "
                "the largest channels. Raise the limit to let clients resume from further back.",
                self._max_bytes,
            )


def _fair_share(sizes: list[int], available: int) -> int | None:
    """Return the highest per-history cap that fits, or `None` if everything already fits."""
    for index, size in enumerate(sorted(sizes)):
        share = available // (len(sizes) - index)
        if size > share:
            return share
        available -= size
    return None


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


history_budget: Final = MemoryBudget()
"""The budget of this process. Assign to `history_budget.max_bytes` to change it."""
