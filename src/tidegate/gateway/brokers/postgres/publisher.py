"""Combines concurrent publishes into one SQL call."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError, PublishResult, build_error
from tidegate.gateway.brokers.postgres.pool import NOT_RUNNING, was_not_executed
from tidegate.gateway.brokers.postgres.rows import (
    decode_commit,
    decode_results,
    encode_batch,
    prepare,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.gateway.brokers.postgres.pool import Pool
    from tidegate.gateway.brokers.postgres.rows import Commit, Event


_BATCH_EVENTS: Final = 1000
_BATCH_BYTES: Final = 4 * 1024 * 1024
_MAX_QUEUED_BYTES: Final = 128 * 1024 * 1024

_Result = PublishResult | PublishError


class BatchPublisher:
    """Keeps one batch in flight, which preserves the order of calls.

    Attributes:
        function: the SQL function to call, without its prefix.
    """

    def __init__(self, pool: Pool, on_stored: Callable[[Commit | None], None]) -> None:
        self.function = "store"
        self._pool = pool
        self._on_stored = on_stored
        self._loop = asyncio.get_running_loop()
        self._queue: deque[tuple[Event, asyncio.Future[_Result]]] = deque()
        self._queued_bytes = 0
        # How many events at the front of the queue were sent, and so may have been stored.
        # `_resolve_first` counts it down, also below zero.
        self._in_flight = 0
        self._wakeup = asyncio.Event()
        self._closed = False

    async def publish(self, batch: Sequence[PublishRequest]) -> list[_Result]:
        """See `Broker.publish`."""
        if self._closed or self._queued_bytes >= _MAX_QUEUED_BYTES:
            problem = NOT_RUNNING if self._closed else "too many events are waiting for PostgreSQL"
            return [build_error(request, problem) for request in batch]
        results = [self._loop.create_future() for _ in batch]
        for event, result in zip(map(prepare, batch), results, strict=True):
            if isinstance(event, PublishError):
                result.set_result(event)
            else:
                self._queue.append((event, result))
                self._queued_bytes += event.size
        self._wakeup.set()
        return [await result for result in results]

    async def store(self, events: Sequence[Event], fence: Sequence[str] = ()) -> Sequence[_Result]:
        """Store all events or none, without queueing."""
        try:
            ((replies,),) = await self._pool.call(self.function, *encode_batch(events, fence))
        except BrokerUnavailable as error:
            certain = was_not_executed(error)
            return [build_error(event.request, str(error), certain=certain) for event in events]
        self._on_stored(decode_commit(events, replies))
        return decode_results(events, replies)

    async def run(self) -> None:
        """Store queued events until cancelled."""
        while True:
            while not self._queue:
                self._wakeup.clear()
                await self._wakeup.wait()
            batch = []
            size = 0
            for event, _ in self._queue:
                batch.append(event)
                size += event.size
                if len(batch) == _BATCH_EVENTS or size >= _BATCH_BYTES:
                    break
            self._in_flight = len(batch)
            results = await self.store(batch)
            for result in results:
                self._resolve_first(result)
            if isinstance(results[0], PublishError):
                self._fail_all(results[0].error)  # or each batch would wait for its own timeout

    def close(self) -> None:
        """Fail all publishes. Cancel `run` first."""
        self._closed = True
        self._fail_all(NOT_RUNNING)

    def _fail_all(self, problem: str) -> None:
        while self._queue:
            request = self._queue[0][0].request
            self._resolve_first(build_error(request, problem, certain=self._in_flight <= 0))

    def _resolve_first(self, result: _Result) -> None:
        event, future = self._queue.popleft()
        self._queued_bytes -= event.size
        self._in_flight -= 1
        if not future.done():
            future.set_result(result)
