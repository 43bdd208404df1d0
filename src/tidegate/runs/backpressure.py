"""Limits what a node's runs ask of the broker at once.

The broker serves requests in order, and a run is cancelled if its next one takes
``producer_timeout``. So the work that is queued must stay small, however many runs there are.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Final

from tidegate.gateway.publish.publishing import TURN_BYTES, TURN_EVENTS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator

    from tidegate.gateway.brokers.base import PublishRequest


_NODE_RECORDS: Final = 2048
"""The records that a node's runs divide into equal shares."""

_EFFICIENT_BATCH: Final = 4
"""Smaller writes cost more per record, so a run may queue this many even beyond its share."""

_RECORD_BYTES: Final = TURN_BYTES // TURN_EVENTS
"""A record counts once more for each time that it has this size."""

_MAX_READS: Final = 16


class Backpressure:
    """Shared by the producers of one `Runs`, which it identifies by their channels.

    Attributes:
        page_at: the event loop's time at which a run last received a page of history.
    """

    def __init__(self) -> None:
        self._queued: dict[str, int] = {}  # The records of each run that has any, or is paused.
        self._paused: set[str] = set()
        self._total = 0
        self.page_at = 0.0
        self._reads = asyncio.Semaphore(_MAX_READS)

    def add(self, channel: str, record: PublishRequest) -> None:
        """Count a record that waits for the broker."""
        weight = _weigh(record)
        self._queued[channel] = self._queued.get(channel, 0) + weight
        self._total += weight

    def remove(self, channel: str, records: Iterable[PublishRequest]) -> None:
        """Stop counting records that were stored or given up."""
        weight = sum(map(_weigh, records))
        self._total -= weight
        remaining = self._queued.pop(channel, 0) - weight
        if remaining or channel in self._paused:
            self._queued[channel] = remaining

    @contextmanager
    def keep_share(self, channel: str) -> Iterator[None]:
        """Count a paused run, or the runs that resume before it would take all the room."""
        self._paused.add(channel)
        try:
            yield
        finally:
            self._paused.remove(channel)
            self.remove(channel, ())

    def is_full(self, channel: str, min_batch: int, *, has_paused: bool) -> bool:
        """Return whether a run's generator must wait for the run's next write."""
        queued = self._queued.get(channel, 0)
        if queued < min_batch:
            return False
        if self._total >= 2 * _NODE_RECORDS:
            return True  # With thousands of runs, even small batches would make writes time out.
        if queued < _EFFICIENT_BATCH:
            return False
        # Other runs can fill the queue by exceeding their shares, as with a large last record. That
        # stops a burst of new runs, but a run that has already waited still gets its share.
        if self._total >= _NODE_RECORDS and not has_paused:
            return True
        return queued >= _NODE_RECORDS // len(self._queued)

    @asynccontextmanager
    async def take_read_turn(self, seconds: float) -> AsyncIterator[None]:
        """Wait for a turn to read a page of history. Turns are given in order.

        The turn ends early if no run has received a page for ``seconds``, so that a silent shard
        does not hold up the other runs. A broker that is only slow gets no further reads.
        """
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def end_if_silent() -> None:
            nonlocal timer
            if loop.time() - self.page_at >= seconds:
                turn.close()
            else:
                timer = loop.call_later(seconds, end_if_silent)

        await self._reads.acquire()
        with ExitStack() as turn:
            turn.callback(self._reads.release)
            timer = loop.call_later(seconds, end_if_silent)
            try:
                yield
            finally:
                timer.cancel()
        self.page_at = loop.time()


def _weigh(record: PublishRequest) -> int:
    return 1 + len(record.payload) // _RECORD_BYTES
