"""Combines concurrent publishes into batched script calls."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.backends.redis_router import was_not_executed
from tidegate.checkpoints import Checkpoint
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError, PublishResult
from tidegate.gateway.brokers.redis.layout import encode_policy, to_position

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.checkpoints import Append
    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router

__all__ = ["BatchPublisher", "unavailable"]

_BATCH_EVENTS: Final = 128
_BATCH_BYTES: Final = 512 * 1024
_MAX_QUEUED_BYTES: Final = 128 * 1024 * 1024
_EVENT_OVERHEAD: Final = 512
_MAX_VERSION: Final = 2**53  # Lua compares versions as doubles.
_MISMATCH: Final = "the checkpoint has changed"
_HELD_BACK: Final = "an earlier event of the channel failed"

_encode: Final = msgspec.json.Encoder().encode


class _Event(msgspec.Struct):
    request: PublishRequest
    attributes: bytes
    idempotency_key: bytes | None
    size: int
    result: asyncio.Future[PublishResult | PublishError]


class BatchPublisher:
    """Keeps one batch per partition in flight, so a retry cannot reorder a channel's events."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._queues: dict[Partition, deque[_Event]] = {}
        self._queued_bytes = 0

    def submit(self, request: PublishRequest) -> asyncio.Future[PublishResult | PublishError]:
        """Queue an event and return its future result."""
        result: asyncio.Future[PublishResult | PublishError] = self._loop.create_future()
        if self._queued_bytes >= _MAX_QUEUED_BYTES:
            result.set_result(unavailable(request, "too many events are waiting for Redis"))
            return result
        try:
            partition = self._router.layout.locate(request.channel)
            event = _prepare(partition, request, result)
        except ValueError as error:
            result.set_result(_rejected(request, error, certain=True))
            return result
        queue = self._queues.get(partition)
        if queue is None:
            queue = self._queues[partition] = deque()
            self._router.spawn(self._drain(partition, queue))
        queue.append(event)
        self._queued_bytes += event.size
        return result

    async def append(
        self, source: str, append: Append[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Store events and their checkpoint in consecutive batches, without queueing."""
        partition = self._router.layout.partitions[append.partition]
        results = [self._loop.create_future() for _ in append.items]
        queue: deque[_Event] = deque()
        failed: set[str] = set()
        for request, result in zip(append.items, results, strict=True):
            try:
                if request.channel in failed:
                    result.set_result(unavailable(request, _HELD_BACK))
                else:
                    queue.append(_prepare(partition, request, result))
            except ValueError as error:
                result.set_result(_rejected(request, error, certain=True))
                failed.add(request.channel)
        expected = append.expected
        while True:  # An append without items still sets the checkpoint.
            batch = _take_batch(queue)
            fence, following = [], None
            if expected is not None:
                final = expected if failed else Checkpoint(expected.store, append.value)
                following = expected.intermediate() if queue else final
                fence = [source, expected.store, expected.value, following.value]
            if problem := await self._append_batch(partition, batch, fence):
                _fail(queue, problem, certain=True)
                break
            outcomes = (event.result.result() for event in batch)
            if broken := {one.channel for one in outcomes if isinstance(one, PublishError)}:
                failed |= broken
                _fail(
                    (one for one in queue if one.request.channel in broken),
                    _HELD_BACK,
                    certain=True,
                )
                queue = deque(event for event in queue if not event.result.done())
            else:
                expected = following
            if not queue:
                break
        return [result.result() for result in results]

    async def _append_batch(
        self, partition: Partition, events: list[_Event], fence: list[str]
    ) -> str:
        """Resolve the events' results. If the whole batch fails, return the reason."""
        runs = _group_runs(events)
        keys, args = _build_arguments(partition, runs)
        keys.append(partition.checkpoints)
        args.append(_encode(fence))
        try:
            replies = await self._router.run_script("publish", keys, *args, write=True)
        except BrokerUnavailable as error:
            _fail(events, str(error), certain=was_not_executed(error))
            return str(error)
        if replies is None:
            _fail(events, _MISMATCH, certain=True)
            return _MISMATCH
        _resolve([event for run in runs for event in run], replies)
        return ""

    def close(self) -> None:
        """Fail the events that have not been sent."""
        for queue in self._queues.values():
            self._fail_queued(queue, "the broker has stopped")

    async def _drain(self, partition: Partition, queue: deque[_Event]) -> None:
        batch: list[_Event] = []
        try:
            await asyncio.sleep(0)  # An eager task starts before the first event is queued.
            while queue:
                runs = _group_runs(_take_batch(queue))
                batch = [event for run in runs for event in run]
                self._queued_bytes -= sum(event.size for event in batch)
                keys, args = _build_arguments(partition, runs)
                replies = await self._router.run_script("publish", keys, *args, write=True)
                # Deferred, so that Redis works on the next batch while these callers run.
                self._loop.call_soon(_resolve, batch, replies)
                batch = []
        except BrokerUnavailable as error:
            _fail(batch, str(error), certain=was_not_executed(error))
            # Otherwise each queued batch would wait for a timeout of its own.
            self._fail_queued(queue, str(error))
        finally:
            _fail(batch, "the publish was interrupted", certain=False)
            self._fail_queued(self._queues.pop(partition), "the publish was interrupted")

    def _fail_queued(self, queue: deque[_Event], problem: str) -> None:
        _fail(queue, problem, certain=True)
        self._queued_bytes -= sum(event.size for event in queue)
        queue.clear()


def _prepare(
    partition: Partition,
    request: PublishRequest,
    result: asyncio.Future[PublishResult | PublishError],
) -> _Event:
    if b"\n" in request.payload:
        raise ValueError("the payload contains a line break")
    if request.version is not None and abs(request.version) > _MAX_VERSION:
        raise ValueError(f"version {request.version} is above {_MAX_VERSION}")
    tags = None if request.tags is None else dict(request.tags)
    attributes = _encode((request.type, tags, request.version))
    key = None
    if request.idempotency_key is not None:
        key = f"{partition.prefix}idempotency:{request.channel}/{request.idempotency_key}".encode()
    return _Event(request, attributes, key, len(request.payload) + _EVENT_OVERHEAD, result)


def _take_batch(queue: deque[_Event]) -> list[_Event]:
    batch: list[_Event] = []
    size = 0
    while queue and len(batch) < _BATCH_EVENTS and size < _BATCH_BYTES:
        batch.append(queue.popleft())
        size += batch[-1].size
    return batch


def _group_runs(events: Iterable[_Event]) -> list[list[_Event]]:
    """Group events into runs with the same channel and policy."""
    runs: list[list[_Event]] = []
    latest: dict[str, list[_Event]] = {}
    for event in events:
        run = latest.get(event.request.channel)
        if run is None or run[0].request.policy != event.request.policy:
            run = latest[event.request.channel] = []
            runs.append(run)
        run.append(event)
    return runs


def _build_arguments(
    partition: Partition, runs: Sequence[Sequence[_Event]]
) -> tuple[list[str | bytes], list[bytes]]:
    """Build the keys and arguments of ``publish.lua``."""
    random_parts = iter(memoryview(os.urandom(4 * sum(map(len, runs)))).cast("I"))
    keys: list[str | bytes] = []
    bodies: list[bytes] = []
    plan = []
    for run in runs:
        first = run[0].request
        keys += partition.channel_keys(first.channel)
        events = []
        for event in run:
            version, key = event.request.version, event.idempotency_key
            events.append((next(random_parts), version is not None and str(version), bool(key)))
            bodies += (event.attributes, event.request.payload)
            if key:
                keys.append(key)
        plan.append((partition.topic_prefix + first.channel, encode_policy(first.policy), events))
    return keys, [_encode(plan), *bodies]


def _resolve(batch: Sequence[_Event], replies: Sequence[bytes | Exception | None]) -> None:
    for event, reply in zip(batch, replies, strict=True):
        if not event.result.done():
            try:
                event.result.set_result(_parse_result(event.request, reply))
            except ValueError as error:  # Another program overwrote a key.
                event.result.set_result(_rejected(event.request, error, certain=False))


def _parse_result(
    request: PublishRequest, reply: bytes | Exception | None
) -> PublishResult | PublishError:
    if reply is None:
        return unavailable(request, _HELD_BACK)
    if isinstance(reply, Exception):
        return _rejected(request, reply, certain=False)
    outcome, epoch, stream_id, prev, *duplicate = reply.split(b" ")
    return PublishResult(
        channel=request.channel,
        position=to_position(stream_id),
        epoch=epoch.decode(),
        prev=to_position(prev),
        duplicate=bool(duplicate),
        suppressed=outcome == b"suppressed",
    )


def unavailable(request: PublishRequest, problem: str, *, certain: bool = True) -> PublishError:
    """Build the result of a publish that may succeed later."""
    return PublishError(
        channel=request.channel, code="broker_unavailable", error=problem, certain=certain
    )


def _rejected(request: PublishRequest, error: Exception, *, certain: bool) -> PublishError:
    problem = f"the event cannot be stored in Redis: {error}"
    return PublishError(
        channel=request.channel, code="broker_error", error=problem, certain=certain
    )


def _fail(events: Iterable[_Event], problem: str, *, certain: bool) -> None:
    for event in events:
        if not event.result.done():
            event.result.set_result(unavailable(event.request, problem, certain=certain))
