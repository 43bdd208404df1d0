"""Who is cut when too much waits for all streams of an event loop together."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.engine.group import Scheduler

__all__ = ["MAX_BACKLOG_BYTES", "Pressure", "Waiter", "largest"]

_log = logging.getLogger("tidegate.stream")

MAX_BACKLOG_BYTES: Final = 512 * 1024 * 1024
"""How many bytes may wait for all streams together, unless told otherwise."""

_CHECK_SECONDS: Final = 1.0


class Waiter(Protocol):
    """A stream for which something may wait."""

    @property
    def waiting_bytes(self) -> int:
        """How much; of one that has been cut already: nothing."""

    def evict(self, reason: EvictionReason) -> None:
        """Cut it."""


W = TypeVar("W", bound=Waiter)


class Pressure:
    """Sees that not too much waits for the streams of an engine.

    Nothing is counted for an event. A stream is looked at from when bytes begin to wait for it,
    since its socket is full, or while a task of its own writes it; and that once a second. What
    comes in a second is shared by all who wait for it, and each has a bound of its own.

    Args:
        engine: whose.

    Attributes:
        max_backlog_bytes: how much may wait for all together; over it those go for whom most does.
    """

    def __init__(self, engine: Scheduler) -> None:
        self.max_backlog_bytes = MAX_BACKLOG_BYTES
        self._engine = engine
        self._waiters: dict[Waiter, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, waiter: Waiter) -> None:
        """Look at a stream from now on."""
        self._waiters[waiter] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_SECONDS, self.weigh)

    def discard(self, waiter: Waiter) -> None:
        """Look at it no more."""
        self._waiters.pop(waiter, None)

    def close(self) -> None:
        """Look at nobody any more."""
        self._waiters.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def weigh(self) -> None:
        """See how much waits, and cut those for whom it is most; again, while there are any."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._waiters:
            return
        cut = largest(self._waiters, self.max_backlog_bytes)
        if cut:
            _log.warning("too much waits for all streams together; cut: %d", len(cut))
            self._engine.enqueue(_Evictions(self._engine, cut))
        self._timer = asyncio.get_running_loop().call_later(_CHECK_SECONDS, self.weigh)


class _Evictions:
    """Streams to be cut, a slice at a time."""

    def __init__(self, engine: Scheduler, waiters: list[Waiter]) -> None:
        self.queued = False
        self._engine = engine
        self._waiters = waiters[::-1]

    def work(self, until: float) -> bool:
        """Cut some of them; tell whether those were the last."""
        while self._waiters:
            self._waiters.pop().evict("node_bytes_overflow")
            if self._engine.now() >= until:
                break
        return not self._waiters

    def cut(self) -> None:
        """Do nothing: who is left is weighed again."""


def largest(waiters: Iterable[W], max_bytes: int) -> list[W]:
    """Return those for whom most waits, so many that for all others it is ``max_bytes`` at most."""
    sizes = [(waiter.waiting_bytes, waiter) for waiter in waiters]
    over = sum([size for size, _ in sizes]) - max_bytes
    if over <= 0:
        return []
    sizes.sort(key=lambda one: one[0], reverse=True)
    found: list[W] = []
    for size, waiter in sizes:
        if over <= 0:
            break
        found.append(waiter)
        over -= size
    return found
