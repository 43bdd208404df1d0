"""Compare-and-set updates of channels, and their retention."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import OrderedDict
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.backends.nats.checkpoints import Checkpoints
from tidegate.backends.nats.connection import NotExecuted, Outgoing
from tidegate.backends.nats.jetstream import (
    EXPECTED,
    ROLLUP,
    Conflict,
    StoreFull,
    Stream,
    escape,
    expire_after,
)
from tidegate.errors import BrokerUnavailable, SnapshotAhead
from tidegate.gateway.brokers.base import Snapshot
from tidegate.gateway.brokers.nats.records import State, decode_record
from tidegate.gateway.wire.position import is_position

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from tidegate.backends.nats.connection import Connection, Incoming
    from tidegate.gateway.brokers.base import Head, HistoryPolicy
    from tidegate.gateway.brokers.nats.records import Record


RENEWAL: Final = 6 * 3600.0
"""The age in seconds at which a read rewrites a channel's last record to keep it alive."""

_CACHED_CHANNELS: Final = 20_000
_CACHE_SECONDS: Final = 2.0
_LARGE_RECORD: Final = 16 * 1024
_IDLE: Final = 5.0
_SWEEP_INTERVAL: Final = 30.0
_MIN_TRIM: Final = 64
_MAX_BACKOFF: Final = 0.1

_escape: Final = lru_cache(maxsize=1024)(escape)


class ChannelStore:
    """Reads and writes records. It caches the state of the channels it has published to."""

    def __init__(self, connection: Connection) -> None:
        prefix = connection.url.prefix
        self.connection = connection
        self.live_prefix = f"{prefix}.live."
        self.stream = Stream(
            connection,
            f"{prefix}_channels",
            f"{prefix}.channels",
            allow_atomic=True,
            allow_direct=True,
            allow_rollup_hdrs=True,
            republish={"src": f"{prefix}.channels.log.*", "dest": f"{prefix}.live.$1"},
        )
        self.checkpoints = Checkpoints(self.stream, f"{self.stream.root}.checkpoint")
        self._cache: OrderedDict[str, tuple[int, int, State]] = OrderedDict()
        self._contention_subject = f"{prefix}.contended"
        self._contended: set[str] = set()
        self._write_seconds = 0.001
        self._to_trim: dict[str, None] = {}

    async def open(self) -> None:
        """Open the stream and start deleting expired events."""
        await self.connection.subscribe(self._contention_subject, self._on_contention)
        await self.stream.open()
        await self.checkpoints.open()
        self.connection.repeat(
            "NATS history cleanup", self._sweep, _SWEEP_INTERVAL, wait_first=True
        )

    def subject(self, kind: str, channel: str) -> str:
        """Return one of a channel's subjects."""
        return f"{self.stream.root}.{kind}.{_escape(channel)}"

    async def read(self, channel: str, seq: int | None = None) -> Record | None:
        """Ask the leader for the first record from ``seq`` on, or for the last one."""
        subject = self.subject("log", channel)
        get = self.stream.get
        found = await (get(next_by_subj=subject, seq=seq) if seq else get(last_by_subj=subject))
        try:
            return None if found is None else decode_record(found.seq, found.data)
        except msgspec.DecodeError:
            raise NotExecuted(f"{subject} holds a foreign message. Purge the subject.") from None

    async def load(self, channel: str) -> Record:
        """Return the last record, starting an epoch if there is none."""

        async def attempt(_: int) -> Record:
            if record := await self.read(channel):
                return record
            state = State(written=time.time())
            seq = await self.commit(channel, state)
            return decode_record(seq, msgspec.msgpack.encode((state, ())))

        return await self.retry(channel, attempt)

    async def load_and_renew(self, channel: str) -> Record:
        """Like `load`, and keep the channel alive and delete its expired events."""
        record = await self.load(channel)
        state = record.state
        now = time.time()
        # An empty record after a large one makes the periodic head checks cheap.
        wasteful = len(record.events) > _LARGE_RECORD or state.has_expired(now)
        if now - state.written > (_IDLE if wasteful else RENEWAL) and not self.connection.full:
            with suppress(BrokerUnavailable):  # a concurrent write has the same effect
                await self.commit(channel, state.follow(record.seq, now))
        return record

    async def begin(self, channel: str) -> State:
        """Start a record after the one that the leader has last."""
        record = await self.load(channel)
        return record.state.follow(record.seq, time.time())

    async def begin_cached(self, channel: str) -> State | None:
        """Start a record from the cache, unless another writer is waiting for its turn."""
        if channel in self._contended:
            self._contended.discard(channel)
            await asyncio.sleep(min(_MAX_BACKOFF, 3 * self._write_seconds))
        elif cached := self._cache.get(channel):
            # A restored stream reuses sequences, which compare-and-set alone would not notice.
            (generation, seq, state) = cached
            now = time.time()
            if generation == self.stream.generation and 0 <= now - state.written < _CACHE_SECONDS:
                return state.follow(seq, now)
        return None

    async def retry[T](self, channel: str, attempt: Callable[[int], Awaitable[T]]) -> T:
        """Call ``attempt`` with the number of conflicts so far, until there is none."""
        now = asyncio.get_running_loop().time
        deadline = now() + self.connection.timeout
        conflicts = 0
        while True:
            try:
                return await attempt(conflicts)
            except Conflict:
                if now() > deadline:
                    raise
            if conflicts:
                # A busy writer with a cached state would win every time, so ask it to pause.
                await self.connection.send(Outgoing(self._contention_subject, channel.encode()))
                await asyncio.sleep(random.uniform(0, min(_MAX_BACKOFF, self._write_seconds)))  # noqa: S311
            conflicts += 1

    async def commit(
        self,
        channel: str,
        state: State,
        events: Sequence[tuple[str, str, msgspec.Raw]] = (),
        extra: Sequence[Outgoing] = (),
        *,
        write: Callable[..., Awaitable[int]] | None = None,
        expected: int | None = None,
    ) -> int:
        """Write a record atomically with ``extra`` messages. May raise `Conflict`."""
        if (
            state.snapshot is not None
            and state.snapshot_expires < state.written + state.keep + RENEWAL
        ):
            if snapshot := await self.get_snapshot(channel):
                extra = [*extra, self._attach_snapshot(channel, state, snapshot)]
            else:
                state.snapshot = None
        headers = {EXPECTED: str(state.previous if expected is None else expected)}
        is_new = state.count == len(events) and state.snapshot is None and not state.reset
        # If this record holds the whole history, the server can delete the earlier ones with it.
        replaces_log = state.kept <= len(events) and not is_new
        if replaces_log:
            headers |= ROLLUP
        data = msgspec.msgpack.encode((state, events))
        generation = self.stream.generation
        started = time.time()
        record = Outgoing(self.subject("log", channel), data, headers)
        seq = await (write or self.stream.write)(*extra, record)
        self._write_seconds = max(0.001, time.time() - started)
        self._cache.pop(channel, None)
        if state.expires:
            self._cache[channel] = generation, seq, state
            if len(self._cache) > _CACHED_CHANNELS:
                self._cache.popitem(last=False)
        dropped = state.count - state.kept
        step = max(_MIN_TRIM, state.kept)
        has_crossed_step = dropped >= step and dropped % step < len(events)
        if has_crossed_step and not replaces_log:
            self._schedule_trim(channel)
        return seq

    async def seek(self, channel: str, last: Record, dropped: int) -> int:
        """Bisect for a sequence that skips the records within the first ``dropped`` events."""
        low = 1
        middle = 1
        high = last.seq
        while low < high:
            record = await self.read(channel, middle) or last
            if record.seq < high and record.state.count <= dropped:
                low = record.seq + 1
            else:
                high = min(middle, record.state.previous + 1)
            middle = (low + high) // 2
        return low

    async def trim(self, channel: str, last: Record, generation: int) -> None:
        """Delete the records that hold no event of the history, except the last one."""
        kept = last.state.count_kept(time.time())
        before = await self.seek(channel, last, last.state.count - kept) if kept else last.seq
        await self.stream.purge(self.subject("log", channel), before, generation)

    async def remove_history(self, channel: str) -> Head:
        """Replace the log and the snapshot with a new epoch."""

        async def attempt(_: int) -> Head:
            old = await self.begin(channel)
            state = State(previous=old.previous, written=old.written, reset=True)
            tombstone = Outgoing(self.subject("snapshot", channel), b"", expire_after(1) | ROLLUP)
            await self.commit(channel, state, extra=[tombstone])
            return state.head

        if not self.connection.full:
            with suppress(StoreFull):
                return await self.retry(channel, attempt)
        # There is no room for the record that replaces the log. If none is written after the purge,
        # nodes still find a new epoch when they next compare heads.
        generation = self.stream.generation
        if last := await self.read(channel):
            self._cache.pop(channel, None)
            for kind in "snapshot", "log":
                await self.stream.purge(self.subject(kind, channel), last.seq + 1, generation)
        return await self.retry(channel, attempt)

    async def put_snapshot(
        self, channel: str, data: bytes, position: str, policy: HistoryPolicy
    ) -> Snapshot:
        """See `Broker.put_snapshot`."""

        async def attempt(_: int) -> Snapshot:
            state = await self.begin(channel)
            reached = not position or state.first <= position <= state.position
            if not is_position(position) or not reached or position < (state.snapshot or ""):
                raise SnapshotAhead(position, state.position)
            snapshot = Snapshot(state=data, position=position, epoch=state.epoch)
            state.snapshot = position
            state.retain(policy)
            message = self._attach_snapshot(channel, state, snapshot)
            await self.commit(channel, state, extra=[message])
            return snapshot

        return await self.retry(channel, attempt)

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """See `Broker.get_snapshot`."""
        found = await self.stream.get(last_by_subj=self.subject("snapshot", channel))
        return msgspec.msgpack.decode(found.data, type=Snapshot) if found and found.data else None

    def _attach_snapshot(self, channel: str, state: State, snapshot: Snapshot) -> Outgoing:
        state.snapshot_expires = math.inf
        data = msgspec.msgpack.encode(snapshot)
        return Outgoing(self.subject("snapshot", channel), data, ROLLUP)

    async def _on_contention(self, message: Incoming) -> None:
        if (channel := message.data.decode()) in self._cache:
            self._contended.add(channel)

    def _schedule_trim(self, channel: str) -> None:
        idle = not self._to_trim
        if len(self._to_trim) < _CACHED_CHANNELS:
            self._to_trim[channel] = None
        if idle:
            self.connection.spawn(self._trim())

    async def _trim(self) -> None:
        while self._to_trim:
            channel = next(iter(self._to_trim))
            with suppress(BrokerUnavailable):  # the next trim covers these records too
                await self.trim(channel, await self.load(channel), self.stream.generation)
            del self._to_trim[channel]

    async def _sweep(self) -> None:
        """Free expired histories early. `Retention` covers channels that are not cached."""
        self._contended.clear()
        then = time.time() - _IDLE
        expired = [
            channel
            for channel, (_, _, state) in self._cache.items()
            if state.written < then and state.has_expired(then)
        ]
        with suppress(BrokerUnavailable):
            for channel in expired:
                await self.load_and_renew(channel)
                self._cache.pop(channel, None)
