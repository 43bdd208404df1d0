"""Evicts the slowest clients when an event loop's total backlog exceeds its limit."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.engine.group import Scheduler


_log = logging.getLogger("tidegate.stream")

MAX_BACKLOG_BYTES: Final = 512 * 1024 * 1024
"""Default limit on the combined backlog of all streams."""

_CHECK_SECONDS: Final = 1.0


class Waiter(Protocol):
    """A stream that may have a backlog."""

    @property
    def waiting_bytes(self) -> int:
        """Backlog size in bytes, or 0 if already evicted."""

    def evict(self, reason: EvictionReason) -> None:
        """Evict the client."""


class Pressure:
    """Enforces the limit on the combined backlog of an engine's streams.

    Blocked sockets and busy ASGI streams are sampled once per second, so there is no per-event
    accounting. Growth between samples is bounded: streams share event bytes, and each has its own
    limit.

    Attributes:
        max_backlog_bytes: above this total, the clients with the largest backlogs are evicted.
    """

    def __init__(self, engine: Scheduler) -> None:
        self.max_backlog_bytes = MAX_BACKLOG_BYTES
        self._engine = engine
        self._waiters: dict[Waiter, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, waiter: Waiter) -> None:
        """Start monitoring a stream."""
        self._waiters[waiter] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_SECONDS, self.enforce)

    def discard(self, waiter: Waiter) -> None:
        """Stop monitoring a stream."""
        self._waiters.pop(waiter, None)

    def close(self) -> None:
        """Stop monitoring all streams."""
        self._waiters.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def enforce(self) -> None:
        """Evict the largest backlogs if over the limit. Repeats while any stream is monitored."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._waiters:
            return
        evicted = largest(self._waiters, self.max_backlog_bytes)
        if evicted:
            _log.warning(
                "the total backlog exceeds its limit; slow clients evicted: %d", len(evicted)
            )
            self._engine.enqueue(_Evictions(self._engine, evicted))
        self._timer = asyncio.get_running_loop().call_later(_CHECK_SECONDS, self.enforce)


class _Evictions:
    """Evicts streams in time slices."""

    def __init__(self, engine: Scheduler, waiters: list[Waiter]) -> None:
        self.queued = False
        self._engine = engine
        self._waiters = waiters[::-1]

    def work(self, until: float) -> bool:
        """Evict streams until the slice ends. Return whether all are done."""
        while self._waiters:
            self._waiters.pop().evict("node_bytes_overflow")
            if self._engine.now() >= until:
                break
        return not self._waiters

    def disconnect(self) -> None:
        """Do nothing: the next check finds the remaining streams."""


def largest[W: Waiter](waiters: Iterable[W], max_bytes: int) -> list[W]:
    """Return the largest backlogs whose removal brings the total down to `max_bytes`."""
    sizes = [(waiter.waiting_bytes, waiter) for waiter in waiters]
    over = sum([size for size, _ in sizes]) - max_bytes
    if over <= 0:
        return []
    sizes.sort(key=lambda entry: entry[0], reverse=True)
    found: list[W] = []
    for size, waiter in sizes:
        if over <= 0:
            break
        found.append(waiter)
        over -= size
    return found
