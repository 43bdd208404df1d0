"""Combines a channel's concurrent publishes into one record."""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.backends.nats.connection import NotExecuted, Outgoing
from tidegate.backends.nats.jetstream import (
    EXPECTED,
    Conflict,
    digest,
    expire_after,
    map_concurrently,
)
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError, PublishResult, build_error
from tidegate.gateway.brokers.nats.records import encode_event, first_sequence

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.backends.nats.checkpoints import FencedWriter
    from tidegate.backends.nats.jetstream import Stored, Stream
    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.gateway.brokers.nats.store import ChannelStore


_BATCH_EVENTS: Final = 256
_BATCH_BYTES: Final = 256 * 1024
_MAX_QUEUED_BYTES: Final = 64 * 1024 * 1024
_OVERHEAD: Final = 512
_CONCURRENT_CHANNELS: Final = 256
_MERGED_BYTES: Final = 4 * 1024 * 1024


class _Event(msgspec.Struct):
    request: PublishRequest
    body: msgspec.Raw
    key_subject: str | None
    size: int
    ordered: bool  # it must not be stored after an earlier event of its channel has failed
    result: asyncio.Future[PublishResult | PublishError]


class _Oversized(Exception):
    """The stream will never accept the only event of a batch."""


class _Batch(msgspec.Struct):
    events: list[_Event] = []
    known: dict[str, PublishResult] = {}  # by key subject
    orphans: dict[str, int] = {}  # the sequences of keys whose event was not stored
    generation: int = -1  # of the stream, when the keys were read
    previous: int = -1  # the sequence that the last attempt expected


class BatchPublisher:
    """Keeps one write per channel in flight."""

    def __init__(self, store: ChannelStore, fence: FencedWriter | None = None) -> None:
        self._group = GroupCommit(store.stream, fence)
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._queues: dict[str, deque[_Event]] = {}
        self._ready: deque[str] = deque()
        self._workers = self._queued_bytes = 0

    def submit(
        self, request: PublishRequest, *, ordered: bool = False
    ) -> asyncio.Future[PublishResult | PublishError]:
        """Queue an event and return its future result."""
        result: asyncio.Future[PublishResult | PublishError] = self._loop.create_future()
        if self._queued_bytes >= _MAX_QUEUED_BYTES:
            result.set_result(build_error(request, "too many events are waiting for NATS"))
            return result
        try:
            event = self._prepare(request, result, ordered=ordered)
        except (ValueError, OverflowError) as error:
            result.set_result(build_error(request, str(error), code="broker_error"))
            return result
        if event.size > self._store.connection.max_data:
            problem = self._store.connection.describe_oversize(event.size)
            result.set_result(_build_size_error(event, problem))
            return result
        self._queued_bytes += event.size
        if request.channel in self._queues:
            self._queues[request.channel].append(event)
            return result
        self._queues[request.channel] = deque([event])
        self._ready.append(request.channel)
        if self._workers < _CONCURRENT_CHANNELS:
            self._workers += 1
            self._store.connection.spawn(self._work())
        return result

    async def publish_in_order(
        self, requests: Sequence[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Publish events. After one fails, the later ones of its channel fail too."""
        rejected: dict[str, asyncio.Future[PublishResult | PublishError]] = {}
        results = []
        for request in requests:
            results.append(rejected.get(request.channel) or self.submit(request, ordered=True))
            if results[-1].done():  # nothing has been awaited, so only a rejection is done
                rejected[request.channel] = results[-1]
        return [await result for result in results]

    def fail_waiting(self, problem: str) -> None:
        """Fail the events of all channels that have no write in flight."""
        while self._ready:
            self._fail(self._queues.pop(self._ready.pop()), problem, certain=True)

    def _prepare(
        self,
        request: PublishRequest,
        result: asyncio.Future[PublishResult | PublishError],
        *,
        ordered: bool,
    ) -> _Event:
        body = encode_event(request)
        key = request.idempotency_key
        store = self._store
        subject = None if key is None else f"{store.subject('key', request.channel)}.{digest(key)}"
        return _Event(request, body, subject, len(body) + _OVERHEAD, ordered, result)

    async def _work(self) -> None:
        try:
            while self._ready:
                await self._publish_next(self._ready.popleft())
        finally:
            self._workers -= 1

    async def _publish_next(self, channel: str) -> None:
        queue = self._queues[channel]
        batch = _Batch()
        size = 0
        limit = min(_BATCH_BYTES, self._store.connection.max_data)
        for _ in range(min(len(queue), _BATCH_EVENTS)):
            if size and size + queue[0].size > limit:
                break
            size += queue[0].size
            batch.events.append(queue.popleft())
        results: Sequence[PublishResult | PublishError]
        try:
            results = await self._store.retry(channel, partial(self._append, channel, batch))
        except _Oversized as error:
            results = [_build_size_error(batch.events[0], str(error))]
            held = [event for event in queue if event.ordered]
            self._fail(held, "an earlier event of the channel failed", certain=True)
            queue = self._queues[channel] = deque(event for event in queue if not event.ordered)
        except BaseException as error:
            problem = str(error) or "the publish was interrupted"
            self._fail(batch.events, problem, certain=isinstance(error, NotExecuted))
            # Otherwise each queued batch would wait for a timeout of its own.
            self._fail(self._queues.pop(channel), problem, certain=True)
            if not isinstance(error, Conflict):
                self.fail_waiting(problem)
            if not isinstance(error, BrokerUnavailable):
                raise
            return
        self._queued_bytes -= sum(event.size for event in batch.events)
        for index, event in enumerate(batch.events):
            if not event.result.done():
                event.result.set_result(results[index])
        if queue:
            self._ready.append(channel)
        else:
            del self._queues[channel]

    async def _append(self, channel: str, batch: _Batch, conflicts: int) -> list[PublishResult]:
        store = self._store
        await self._fit(channel, batch.events)
        cached = None if conflicts else await store.begin_cached(channel)
        state = cached or await store.begin(channel)
        if batch.generation != store.stream.generation:
            batch.known = {}
            batch.orphans = {}
            batch.generation = store.stream.generation
        # Keys are assumed to be new. If the log has not moved, a key caused the conflict.
        # Other writers' events can hide that, so every fourth attempt reads the keys anyway.
        if state.previous == batch.previous or conflicts % 4 == 3:
            await self._load_keys(channel, batch)
        batch.previous = state.previous
        known = batch.known.copy()
        results = []
        keys = []
        events: list[tuple[str, str, msgspec.Raw]] = []
        for event in batch.events:
            if event.key_subject in known:
                results.append(msgspec.structs.replace(known[event.key_subject], duplicate=True))
                continue
            result = state.append(event.request, len(events))
            results.append(result)
            if not result.suppressed:
                events.append((result.position, result.prev, event.body))
            if event.key_subject:
                known[event.key_subject] = result
                headers = expire_after(event.request.policy.idempotency_ttl)
                headers[EXPECTED] = str(batch.orphans.get(event.key_subject, 0))
                keys.append(Outgoing(event.key_subject, msgspec.msgpack.encode(result), headers))
        if events or keys:
            write = partial(self._group.write, merge=conflicts < 2)
            await store.commit(channel, state, events, keys, write=write)
        elif cached:  # no write has confirmed the version that suppressed these events
            return await self._append(channel, batch, 1)
        return results

    async def _fit(self, channel: str, events: list[_Event]) -> None:
        """Return the events that exceed the stream's limits to the queue, or raise `_Oversized`."""
        stream = self._store.stream
        size = sum(event.size for event in events)
        while len(events) > 1 and (len(events) >= stream.max_batch or size > stream.max_message):
            size -= events[-1].size
            self._queues[channel].appendleft(events.pop())
        if size > stream.max_message and size > await stream.read_size_limit():
            raise _Oversized(stream.describe_oversize(size))

    async def _load_keys(self, channel: str, batch: _Batch) -> None:
        by_record: dict[int, list[tuple[Stored, PublishResult]]] = {}

        async def load(subject: str) -> None:
            if found := await self._store.stream.get(last_by_subj=subject):
                result = msgspec.msgpack.decode(found.data, type=PublishResult)
                by_record.setdefault(first_sequence(result.position), []).append((found, result))

        async def verify(seq: int) -> None:
            # A server that fills up during a commit stores the keys without their record.
            record = await self._store.read(channel, seq)
            # If the next record's predecessor is not before `seq`, the key's record may have
            # existed and been deleted since. The key then still counts.
            trimmed = record is not None and record.state.previous >= seq
            positions = {event.position for event in record.decode_events()} if record else ()
            for key, result in by_record[seq]:
                if trimmed or result.suppressed or result.position in positions:
                    batch.known[key.subject] = result
                else:
                    batch.orphans[key.subject] = key.seq

        batch.orphans = {}
        subjects = {event.key_subject for event in batch.events if event.key_subject}
        await map_concurrently(load, subjects - batch.known.keys())
        await map_concurrently(verify, by_record)

    def _fail(self, events: Iterable[_Event], problem: str, *, certain: bool) -> None:
        for event in events:
            self._queued_bytes -= event.size
            if not event.result.done():
                event.result.set_result(build_error(event.request, problem, certain=certain))


def _build_size_error(event: _Event, problem: str) -> PublishError:
    code = "event_too_large" if event.ordered else "broker_error"
    return build_error(event.request, problem, code=code)


class GroupCommit:
    """Merges the atomic batches of several channels, and keeps one merged batch in flight.

    On a stream with one replica, the server creates a temporary file store for every batch. A
    conflict in any part fails all parts of the merged batch.
    """

    def __init__(self, stream: Stream, fence: FencedWriter | None = None) -> None:
        self._fence = fence
        self._stream = stream
        self._queue: deque[tuple[Sequence[Outgoing], bool, asyncio.Future[int]]] = deque()
        self._running = False

    async def write(self, *messages: Outgoing, merge: bool) -> int:
        """Like `Stream.write`. The caller must be a task that the connection owns."""
        if self._fence is None and (not merge or len(messages) == 1):
            return await self._stream.write(*messages)
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._queue.append((messages, merge, result))
        if not self._running:
            self._running = True
            self._stream.connection.spawn(self._drain())
        return await result

    async def _drain(self) -> None:
        try:
            while self._queue:
                await self._write_next()
        finally:
            self._running = False

    async def _write_next(self) -> None:
        merged: list[Outgoing] = []
        queue = self._queue
        ends = {}
        size = 0
        while queue and size < _MERGED_BYTES:
            messages, merge, result = queue[0]
            if merged and (not merge or len(merged) + len(messages) > self._stream.max_batch):
                break
            queue.popleft()
            merged += messages
            size += sum(len(message.data) for message in messages)
            ends[result] = len(merged)
            if not merge:
                break
        try:
            before = await (self._fence or self._stream).write(*merged) - len(merged)
        except BrokerUnavailable as error:
            failed = list(ends)
            while queue and not isinstance(error, Conflict):
                failed.append(queue.pop()[2])
            for result in failed:
                if not result.done():
                    result.set_exception(error)
        else:
            for result, end in ends.items():
                if not result.done():
                    result.set_result(before + end)
