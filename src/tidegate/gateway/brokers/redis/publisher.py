"""Combines concurrent publishes into batched script calls."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict, deque
from functools import partial
from itertools import chain, islice, repeat
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.backends.redis.limits import SAFE_BYTES, describe_oversize
from tidegate.backends.redis.router import was_not_executed
from tidegate.checkpoints import Checkpoint
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError, PublishResult, build_error
from tidegate.gateway.brokers.redis.layout import encode_policy, load_script, to_position
from tidegate.gateway.brokers.redis.router import gather_all

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Sequence

    from tidegate.checkpoints import Append
    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router


_BATCH_EVENTS: Final = 128
_BATCH_BYTES: Final = 512 * 1024
_MAX_BATCHES: Final = 4  # in flight per partition
_OVERLAP_EVENTS: Final = 8
"""How many events justify a batch while another is in flight. Fewer cost more than they gain."""

_MAX_QUEUED_BYTES: Final = 128 * 1024 * 1024
_EVENT_OVERHEAD: Final = 512
_MAX_VERSION: Final = 2**53  # Lua compares versions as doubles.
_MISMATCH: Final = "the checkpoint has changed"
_FULL: Final = "too many events are waiting for Redis"
_LF: Final = ord("\n")
_HELD_BACK: Final = "an earlier event of the channel failed"

_encode: Final = msgspec.json.Encoder().encode


class _Call(msgspec.Struct):
    """Collects the results of one caller's events."""

    results: list[Any]
    missing: int  # how many results are still `None`
    done: asyncio.Future[list[PublishResult | PublishError]] | None = None

    def set_result(self, index: int, result: PublishResult | PublishError) -> None:
        if self.results[index] is None:
            self.results[index] = result
            self.missing -= 1
            if not self.missing and self.done is not None and not self.done.cancelled():
                self.done.set_result(self.results)


class _Event(msgspec.Struct, gc=False):
    request: PublishRequest
    attributes: bytes
    idempotency_key: bytes | None
    size: int
    call: _Call
    index: int


class _Chunk(msgspec.Struct):
    """A part of an append that is in flight."""

    events: list[_Event]
    checkpoint: Checkpoint | None  # which it sets if all its events are stored
    reply: asyncio.Future[Any]  # `None` for a mismatch, a `BrokerUnavailable`, or one per event
    pipelined: bool  # it was sent before the previous one was confirmed


class _Queue:
    """A partition's unsent events, and what it has in flight."""

    def __init__(self) -> None:
        self.events: deque[_Event] = deque()
        self.sendable = 0  # an upper estimate of the events whose channel is not in flight
        self.in_flight: set[str] = set()  # the channels of the batches
        self.batches = 0


class BatchPublisher:
    """Keeps at most one batch per channel in flight, so a retry cannot reorder its events.

    An event is written at once if its partition is idle. Otherwise it waits for the replies, or
    until a further batch is worthwhile, so that Redis works while the node does. Queued events
    thus always have a batch in flight, and fail with it, also when the router closes.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._script = load_script("publish")
        self._queues: defaultdict[Partition, _Queue] = defaultdict(_Queue)
        self._queued_bytes = 0
        blocks = (memoryview(os.urandom(size)).cast("I") for size in repeat(4096))
        self._random = chain.from_iterable(blocks)  # 32-bit numbers, without a system call each

    def publish(
        self, requests: Sequence[PublishRequest]
    ) -> asyncio.Future[list[PublishResult | PublishError]]:
        """Queue events, and return the future of their results."""
        done: asyncio.Future[list[PublishResult | PublishError]] = self._loop.create_future()
        count = len(requests)
        if not count:
            done.set_result([])
        call = _Call([None] * count, count, done)
        locate = self._router.layout.locate
        queues = {}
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
            if request.channel not in queue.in_flight:  # or it must wait for its channel's batch
                queue.sendable += 1
            self._queued_bytes += event.size
        for partition, queue in queues.items():
            self._send(partition, queue)
        return done

    async def append(
        self, source: str, append: Append[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Store events and their checkpoint in pipelined chunks, without queueing."""
        layout = self._router.layout
        groups: dict[Partition, list[int]] = {}
        for index, request in enumerate(append.items):
            groups.setdefault(layout.locate(request.channel), []).append(index)
        if append.expected is not None:
            exists = 0 <= append.partition < len(layout.partitions)
            if exists:
                groups.setdefault(layout.partitions[append.partition], [])
            # A script can store a checkpoint only with the events of its own partition. If there
            # are others, the writer assumes another layout, and must read the checkpoints again.
            if not exists or len(groups) > 1:
                return [build_error(request, _MISMATCH) for request in append.items]
        call = _Call([None] * len(append.items), len(append.items))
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
        pipeline = _Pipeline(partial(self._submit, partition), source, append, queue)
        await pipeline.run(complete=not failed)

    async def _check_size(
        self, partition: Partition, request: PublishRequest
    ) -> PublishError | None:
        key = partition.checkpoints
        size = len(request.payload)
        try:
            problem = await self._router.execute(
                partition.slot, "read", lambda connection: describe_oversize(connection, key, size)
            )
        except BrokerUnavailable as error:
            return build_error(request, str(error))
        return None if problem is None else build_error(request, problem, code="event_too_large")

    def _submit(
        self, partition: Partition, events: list[_Event], fence: list[str]
    ) -> tuple[list[_Event], asyncio.Future[Any]]:
        """Start storing a chunk. Return its events in the order of the reply, and that reply."""
        events, keys, args = _build_arguments(partition, events, self._random)
        keys.append(partition.checkpoints)
        args.append(_encode(fence))
        reply = self._loop.create_future()

        def done(value: object) -> None:
            if not reply.cancelled():
                reply.set_result(value)

        self._router.submit(partition.slot, self._script, keys, args, done, write=True)
        return events, reply

    def _send(self, partition: Partition, queue: _Queue) -> None:
        """Send the batches that are due."""
        while queue.events and (
            not queue.batches
            or (queue.sendable >= _OVERLAP_EVENTS and queue.batches < _MAX_BATCHES)
        ):
            batch = _take_batch(queue.events, queue.in_flight)
            if not batch:
                queue.sendable = 0
                return
            channels = set()
            for event in batch:
                channels.add(event.request.channel)
                self._queued_bytes -= event.size
                queue.sendable -= 1
            try:
                batch, keys, args = _build_arguments(partition, batch, self._random)
            except (TypeError, ValueError) as error:  # an invalid channel name or policy
                _fail(batch, f"the batch cannot be encoded: {error}", certain=True)
                continue
            queue.in_flight |= channels
            queue.batches += 1
            done = partial(self._finish, partition, queue, batch, channels)
            self._router.submit(partition.slot, self._script, keys, args, done, write=True)

    def _finish(
        self,
        partition: Partition,
        queue: _Queue,
        batch: list[_Event],
        channels: set[str],
        replies: Any,
    ) -> None:
        queue.in_flight -= channels
        queue.batches -= 1
        if isinstance(replies, BrokerUnavailable):
            # Otherwise each queued batch would wait for a timeout of its own.
            unsent = queue.events
            queue.events = deque()
            queue.sendable = 0
            self._queued_bytes -= sum(event.size for event in unsent)
            _fail(batch, str(replies), certain=was_not_executed(replies))
            _fail(unsent, str(replies), certain=True)
            return
        queue.sendable = len(queue.events)
        if queue.sendable:  # Redis works on the next batch while these callers run.
            self._send(partition, queue)
        try:
            _resolve(batch, replies)
        except Exception:
            _fail(batch, "Redis sent an invalid reply", certain=False)
            raise


class _Pipeline:
    """Sends the chunks of one append without waiting for each reply.

    Each chunk expects a unique checkpoint that only the complete success of the previous one sets.
    So Redis refuses a chunk that follows a failure or has overtaken a retry, and all after it.
    Without a checkpoint nothing guards the order, so only one chunk is in flight.
    """

    def __init__(
        self,
        submit: Callable[[list[_Event], list[str]], tuple[list[_Event], asyncio.Future[Any]]],
        source: str,
        append: Append[PublishRequest],
        events: deque[_Event],
    ) -> None:
        self._submit = submit
        self._source = source
        self._value = append.value
        self._confirmed = append.expected  # the checkpoint according to the replies so far
        self._window = 1 if append.expected is None else _MAX_BATCHES
        self._unsent = events
        self._sent: deque[_Chunk] = deque()

    async def run(self, *, complete: bool) -> None:
        """Set every event's result. Only a ``complete`` append gets its final checkpoint."""
        self._send_chunk(complete=complete)  # An append without items still sets the checkpoint.
        while self._sent or self._unsent:
            while self._unsent and len(self._sent) < self._window:
                self._send_chunk(complete=complete)
            chunk = self._sent.popleft()
            reply = await chunk.reply
            if isinstance(reply, BrokerUnavailable):
                self._abort(chunk.events, str(reply), certain=was_not_executed(reply))
            elif reply is None and chunk.pipelined:
                # It may only have overtaken a retry of the previous chunk, so it gets another try.
                self._take_back(chunk.events)
            elif reply is None:
                # It expected the confirmed checkpoint, so that has really changed.
                self._abort(chunk.events, _MISMATCH, certain=True)
            elif not self._accept(chunk, reply):
                complete = False

    def _send_chunk(self, *, complete: bool) -> None:
        events = _take_batch(self._unsent)
        fence = []
        expected = following = self._sent[-1].checkpoint if self._sent else self._confirmed
        if expected is not None:
            # The final value says that every event of the append is stored. After a failure that is
            # untrue, so the last chunk leaves the checkpoint as it is.
            final = Checkpoint(expected.store, self._value) if complete else expected
            following = expected.intermediate() if self._unsent else final
            fence = [self._source, expected.store, expected.value, following.value]
        events, reply = self._submit(events, fence)
        self._sent.append(_Chunk(events, following, reply, pipelined=bool(self._sent)))

    def _accept(self, chunk: _Chunk, reply: list[Any]) -> bool:
        """Set a chunk's results, and return whether all are successes."""
        _resolve(chunk.events, reply)
        results = [event.call.results[event.index] for event in chunk.events]
        broken = {result.channel for result in results if isinstance(result, PublishError)}
        if not broken:
            self._confirmed = chunk.checkpoint
            return True
        if self._sent and all(isinstance(item, bytes) for item in reply):
            # Redis saw no failure, so it does not refuse the chunks in flight.
            self._abort([], "Redis sent an invalid reply", certain=False)
        # A chunk with a failure sets no checkpoint, so Redis refuses the chunks in flight. They are
        # sent again, without the events that would overtake a failed event of their channel.
        self._take_back([])
        held = [event for event in self._unsent if event.request.channel in broken]
        self._unsent = deque(event for event in self._unsent if event.request.channel not in broken)
        _fail(held, _HELD_BACK, certain=True)
        return False

    def _take_back(self, refused: list[_Event]) -> None:
        """Queue refused events again, with those in flight, which Redis will refuse too."""
        self._unsent = deque(chain(refused, *[chunk.events for chunk in self._sent], self._unsent))
        self._sent.clear()

    def _abort(self, events: list[_Event], problem: str, *, certain: bool) -> None:
        """Fail these events and all later ones. If these were stored, those in flight may be."""
        _fail(chain(events, *[chunk.events for chunk in self._sent]), problem, certain=certain)
        _fail(self._unsent, problem, certain=True)
        self._sent.clear()
        self._unsent.clear()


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
    count = size = 0
    while queue and count < _BATCH_EVENTS and size < _BATCH_BYTES:
        event = queue.popleft()
        if event.request.channel not in blocked:
            batch.append(event)
            count = count + 1
            size = size + event.size
        else:
            skipped.append(event)
            if len(skipped) == _BATCH_EVENTS:
                break
    if skipped:
        queue.extendleft(reversed(skipped))
    return batch


def _build_arguments(
    partition: Partition, events: Sequence[_Event], random: Iterator[int]
) -> tuple[list[_Event], list[str | bytes], list[bytes]]:
    """Return the events in the order of ``publish.lua``'s replies, and its keys and arguments."""
    runs: list[list[_Event]] = []  # The events of a run have the same channel and policy.
    latest: dict[str, list[_Event]] = {}
    for event in events:
        channel = event.request.channel
        if channel in latest and latest[channel][0].request.policy == event.request.policy:
            latest[channel].append(event)
        else:
            run = latest[channel] = [event]
            runs.append(run)
    ordered: list[_Event] = []
    keys: list[str | bytes] = [partition.changes]
    bodies: list[bytes] = []
    policies: list[msgspec.Raw] = []
    steps: list[object] = []
    policy = None
    policy_number = 0
    for run in runs:
        ordered += run
        first = run[0].request
        keys += partition.channel_keys(first.channel)
        if first.policy is not policy:
            policy = first.policy
            policy_number = policy_number + 1
            policies.append(msgspec.Raw(encode_policy(policy)))
        steps += (partition.topic_prefix + first.channel, policy_number, len(run))
        for event, random_part in zip(run, random):  # noqa: B905 - `random` is endless
            version = event.request.version
            key = event.idempotency_key
            steps += (f"-{random_part}", version is not None and str(version), bool(key))
            bodies += (event.attributes, event.request.payload)
            if key:
                keys.append(key)
    channels = " ".join(latest).encode()
    seed = b"%d %d %d %d" % tuple(islice(random, 4))
    return ordered, keys, [seed, _encode((policies, steps)), channels, *bodies]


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
    if reply is None:  # The script skipped it, because an earlier event of its channel failed.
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
