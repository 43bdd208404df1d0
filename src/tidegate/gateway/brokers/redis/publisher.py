"""Combines concurrent publishes into batched script calls."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.backends.redis.limits import SAFE_BYTES, describe_oversize
from tidegate.backends.redis.router import was_not_executed
from tidegate.checkpoints import Checkpoint
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError, PublishResult, build_error
from tidegate.gateway.brokers.redis.layout import encode_policy, to_position
from tidegate.gateway.brokers.redis.router import gather_all

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from tidegate.checkpoints import Append
    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router


_BATCH_EVENTS: Final = 128
_BATCH_BYTES: Final = 512 * 1024
_OVERLAP_EVENTS: Final = 64
"""The queue length at which a second batch is sent. Smaller batches cost more than they gain."""

_MAX_QUEUED_BYTES: Final = 128 * 1024 * 1024
_EVENT_OVERHEAD: Final = 512
_MAX_VERSION: Final = 2**53  # Lua compares versions as doubles.
_MISMATCH: Final = "the checkpoint has changed"
_FULL: Final = "too many events are waiting for Redis"
_LF: Final = ord("\n")
_HELD_BACK: Final = "an earlier event of the channel failed"

_encode: Final = msgspec.json.Encoder().encode

unavailable: Final = build_error  # its name in earlier releases


class _Call:
    """Collects the results of one caller's events."""

    __slots__ = ("done", "missing", "results")

    def __init__(self, count: int, done: asyncio.Future[None]) -> None:
        self.results: list[Any] = [None] * count
        self.missing = count
        self.done = done

    def set_result(self, index: int, result: PublishResult | PublishError) -> None:
        if self.results[index] is None:
            self.results[index] = result
            self.missing -= 1
            if not self.missing and not self.done.done():
                self.done.set_result(None)


class _Event(msgspec.Struct, gc=False):
    request: PublishRequest
    attributes: bytes
    idempotency_key: bytes | None
    size: int
    call: _Call
    index: int


class _Queue:
    """A partition's unsent events, and the channels that have a batch in flight."""

    def __init__(self) -> None:
        self.events: deque[_Event] = deque()
        self.in_flight: set[str] = set()
        self.senders = 0


class BatchPublisher:
    """Keeps at most one batch per channel in flight, so a retry cannot reorder its events.

    Under load a partition has two batches in flight, so that Redis works while the node does.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._queues: defaultdict[Partition, _Queue] = defaultdict(_Queue)
        self._queued_bytes = 0

    async def publish(
        self, requests: Sequence[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Queue events and wait for their results."""
        call = _Call(len(requests), self._loop.create_future())
        locate, queues = self._router.layout.locate, {}
        for index, request in enumerate(requests):
            if self._queued_bytes >= _MAX_QUEUED_BYTES:
                call.set_result(index, build_error(request, _FULL))
                continue
            try:
                partition = locate(request.channel)
                event = _prepare(partition, request, call, index)
            except ValueError as error:
                call.set_result(index, _rejected(request, error, certain=True))
                continue
            queue = queues[partition] = self._queues[partition]
            queue.events.append(event)
            self._queued_bytes += event.size
        for partition, queue in queues.items():
            if not queue.senders or (queue.senders == 1 and len(queue.events) >= _OVERLAP_EVENTS):
                queue.senders += 1
                self._router.spawn(self._drain(partition, queue))
        if call.missing:
            await call.done
        return call.results

    async def append(
        self, source: str, append: Append[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Store events and their checkpoint in consecutive batches, without queueing."""
        layout = self._router.layout
        groups: dict[Partition, list[int]] = {}
        for index, request in enumerate(append.items):
            groups.setdefault(layout.locate(request.channel), []).append(index)
        if append.expected is not None:
            exists = 0 <= append.partition < len(layout.partitions)
            if exists:
                groups.setdefault(layout.partitions[append.partition], [])
            if not exists or len(groups) > 1:  # The writer assumes other partitions.
                return [build_error(request, _MISMATCH) for request in append.items]
        call = _Call(len(append.items), self._loop.create_future())
        await gather_all(self._append_to(source, append, *group, call) for group in groups.items())
        return call.results

    async def _append_to(
        self,
        source: str,
        append: Append[PublishRequest],
        partition: Partition,
        indexes: list[int],
        call: _Call,
    ) -> None:
        queue: deque[_Event] = deque()
        failed: set[str] = set()
        for index in indexes:
            request = append.items[index]
            try:
                if request.channel in failed:
                    call.set_result(index, build_error(request, _HELD_BACK))
                elif len(request.payload) > SAFE_BYTES and (
                    refusal := await self._check_size(partition, request)
                ):
                    call.set_result(index, refusal)
                    failed.add(request.channel)
                else:
                    queue.append(_prepare(partition, request, call, index))
            except ValueError as error:
                call.set_result(index, _rejected(request, error, certain=True))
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
            outcomes = (call.results[event.index] for event in batch)
            if broken := {one.channel for one in outcomes if isinstance(one, PublishError)}:
                failed |= broken
                _fail(
                    (one for one in queue if one.request.channel in broken),
                    _HELD_BACK,
                    certain=True,
                )
                queue = deque(event for event in queue if call.results[event.index] is None)
            else:
                expected = following
            if not queue:
                break

    async def _check_size(
        self, partition: Partition, request: PublishRequest
    ) -> PublishError | None:
        key, size = partition.checkpoints, len(request.payload)
        try:
            problem = await self._router.execute(
                partition.slot, "read", lambda connection: describe_oversize(connection, key, size)
            )
        except BrokerUnavailable as error:
            return build_error(request, str(error))
        return None if problem is None else build_error(request, problem, code="event_too_large")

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

    async def _drain(self, partition: Partition, queue: _Queue) -> None:
        batch: list[_Event] = []
        channels: set[str] = set()
        try:
            # If the other sender's channels block the queue, that sender continues alone.
            while runs := _group_runs(_take_batch(queue.events, queue.in_flight)):
                batch = [event for run in runs for event in run]
                self._queued_bytes -= sum([event.size for event in batch])
                channels = {run[0].request.channel for run in runs}
                queue.in_flight |= channels
                keys, args = _build_arguments(partition, runs)
                replies = await self._router.run_script("publish", keys, *args, write=True)
                if queue.events:  # Redis works on the next batch while these callers run.
                    self._loop.call_soon(_resolve, batch, replies)
                else:
                    _resolve(batch, replies)
                queue.in_flight -= channels
                batch, channels = [], set()
        except BrokerUnavailable as error:
            _fail(batch, str(error), certain=was_not_executed(error))
            # Otherwise each queued batch would wait for a timeout of its own.
            self._fail_queued(queue, str(error))
        except BaseException:
            _fail(batch, "the publish was interrupted", certain=False)
            self._fail_queued(queue, "the publish was interrupted")
            raise
        finally:
            queue.in_flight -= channels
            queue.senders -= 1

    def _fail_queued(self, queue: _Queue, problem: str) -> None:
        _fail(queue.events, problem, certain=True)
        self._queued_bytes -= sum(event.size for event in queue.events)
        queue.events.clear()


def _prepare(partition: Partition, request: PublishRequest, call: _Call, index: int) -> _Event:
    if _LF in request.payload:
        raise ValueError("the payload contains a line break")
    if request.version is not None and abs(request.version) > _MAX_VERSION:
        raise ValueError(f"version {request.version} is above {_MAX_VERSION}")
    tags = None if request.tags is None else dict(request.tags)
    attributes = _encode((request.type, tags, request.version))
    key = None
    if request.idempotency_key is not None:
        key = f"{partition.prefix}idempotency:{request.channel}/{request.idempotency_key}".encode()
    return _Event(request, attributes, key, len(request.payload) + _EVENT_OVERHEAD, call, index)


def _take_batch(queue: deque[_Event], blocked: Container[str] = ()) -> list[_Event]:
    """Remove the next events from the queue. Those of `blocked` channels stay, in order."""
    batch: list[_Event] = []
    skipped: list[_Event] = []
    size = 0
    while queue and len(batch) < _BATCH_EVENTS > len(skipped) and size < _BATCH_BYTES:
        event = queue.popleft()
        if event.request.channel in blocked:
            skipped.append(event)
        else:
            batch.append(event)
            size += event.size
    queue.extendleft(reversed(skipped))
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
    keys: list[str | bytes] = [partition.changes]
    bodies: list[bytes] = []
    policies: list[msgspec.Raw] = []
    steps: list[object] = []
    policy = None
    for run in runs:
        first = run[0].request
        keys += partition.channel_keys(first.channel)
        if first.policy is not policy:
            policy = first.policy
            policies.append(msgspec.Raw(encode_policy(policy)))
        steps += (partition.topic_prefix + first.channel, len(policies), len(run))
        for event in run:
            version, key = event.request.version, event.idempotency_key
            steps += (f"-{next(random_parts)}", version is not None and str(version), bool(key))
            bodies += (event.attributes, event.request.payload)
            if key:
                keys.append(key)
    channels = " ".join([run[0].request.channel for run in runs]).encode()
    return keys, [_encode((policies, steps)), channels, *bodies]


def _resolve(batch: Sequence[_Event], replies: Sequence[bytes | Exception | None]) -> None:
    for event, reply in zip(batch, replies, strict=True):
        try:
            result = _parse_result(event.request, reply)
        except ValueError as error:  # Another program overwrote a key.
            result = _rejected(event.request, error, certain=False)
        event.call.set_result(event.index, result)


def _parse_result(
    request: PublishRequest, reply: bytes | Exception | None
) -> PublishResult | PublishError:
    if reply is None:
        return build_error(request, _HELD_BACK)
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


def _rejected(request: PublishRequest, error: Exception, *, certain: bool) -> PublishError:
    problem = f"the event cannot be stored in Redis: {error}"
    return build_error(request, problem, code="broker_error", certain=certain)


def _fail(events: Iterable[_Event], problem: str, *, certain: bool) -> None:
    for event in events:
        event.call.set_result(event.index, build_error(event.request, problem, certain=certain))
