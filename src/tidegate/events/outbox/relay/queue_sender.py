"""How a lane hands a batch to durable handlers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.events.outbox.relay.sender import Sender
from tidegate.events.outbox.relay.store import MAX_BATCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.events.outbox.handlers.batch import JobBatch
    from tidegate.events.outbox.handlers.queue import HandlerQueue
    from tidegate.events.outbox.relay.sender import Effect, Item, Results
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.base import BusContext, Frame


_SMALL_BATCH_BYTES: Final = MAX_BATCH_BYTES // 256
"""Such a batch fits with up to 256 handlers per event, so no query counts its handlers."""


class QueueSender(Sender):
    """Moves events to the queues of in-process handlers, in the transaction that records them."""

    def __init__(self, target: str, context: BusContext, queue: HandlerQueue) -> None:
        super().__init__(target, context)
        self._queue = queue
        self._events: list[tuple[Row, Frame]] = []
        self._batch: JobBatch | None = None  # from `take_effect` until `recorded`

    async def count_fitting(self, items: list[Item], frames: list[Frame]) -> int:
        """Apply `MAX_BATCH_BYTES` to the jobs, because each has its own copy of the event."""
        rows = [item.row for item in items]
        if len(rows) == 1 or sum([len(row.frame) for row in rows]) <= _SMALL_BATCH_BYTES:
            return len(rows)
        copies = await self._queue.count_jobs(self._target, list(zip(rows, frames, strict=True)))
        total_bytes = 0
        for index, row in enumerate(rows):
            if total_bytes >= MAX_BATCH_BYTES:
                return index
            total_bytes += len(row.frame) * copies[index]
        return len(rows)

    async def send(self, items: list[Item], frames: list[Frame]) -> Results:
        """Collect the events that pass the middleware."""

        async def collect(owners: list[Item], given: Sequence[Frame]) -> Results:
            self._queue.expect(self._target, given)
            self._events += zip((item.row for item in owners), given, strict=True)
            return [None] * len(given)

        return await self._through_middleware(items, frames, collect)

    def reset(self, lease_id: str) -> None:  # noqa: ARG002
        """Drop the collected events."""
        self._events = []

    def take_effect(self) -> Effect | None:
        """Return the insertion of the collected events."""
        events = self._events
        self._events = []
        self._batch = self._queue.create_batch(self._target, events) if events else None
        return self._batch

    def recorded(self) -> None:
        """Wake the handlers."""
        if self._batch is not None:
            self._queue.note_commit(self._batch)
            self._batch = None
