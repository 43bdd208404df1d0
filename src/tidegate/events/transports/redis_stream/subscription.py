"""The read loop of one subscription, over all streams that it matches."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
import secrets
from typing import TYPE_CHECKING, Final, cast
from zlib import crc32

from tidegate._internal.clock import monotonic
from tidegate.events.model.patterns import Pattern, is_pattern
from tidegate.events.transports.consumer_groups import GroupSubscription
from tidegate.events.transports.redis_stream.reader import (
    GroupReader,
    Heartbeat,
    get_heartbeat_interval,
)

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

    from tidegate.events.transports.base import Deliver, SubscriptionSpec
    from tidegate.events.transports.redis_stream.store import RedisStreamStore
    from tidegate.events.transports.redis_stream.watcher import StreamWatcher


_BUSY_RECHECK: Final = 0.05
_ERROR_PAUSE: Final = 0.25
_STREAMS_PER_HEARTBEAT: Final = 500
_RECHECKS_PER_ROUND: Final = 2


class RedisStreamSubscription(GroupSubscription):
    """One Redis consumer, whatever the number of streams."""

    def __init__(
        self,
        store: RedisStreamStore,
        spec: SubscriptionSpec,
        group: str,
        deliver: Deliver,
        outcomes: Counter[str],
    ) -> None:
        super().__init__(spec, deliver, store.config.handler_timeout, outcomes)
        self.group = group
        self.readers: dict[str, GroupReader] = {}
        self._store = store
        # Other workers parse the name: ``consumer_id``, a hyphen, a tag of 8 hex digits and 24
        # random ones. The tag is a checksum of ``claim_idle``, and tells ``heartbeat.lua`` which
        # other consumers have the same value.
        tag = crc32(b"%f" % store.config.claim_idle)
        self._name = f"{store.config.consumer_id}-{tag:08x}{secrets.token_hex(12)}"
        self._pattern = Pattern(spec.pattern)
        self._group_patterns = spec.group_patterns
        self._record = group, spec.pattern, _build_lua_pattern(self._pattern)
        self._first_start = 0  # of the group, in milliseconds by the Redis clock
        self._generation = store.generation
        self._heartbeat_at = self._claim_at = self._restore_at = 0.0

    async def join(self) -> None:
        """Record the pattern, and join the group on the streams that are known now.

        Only a new group starts at ``start_id``. One that has run gets at least the events since its
        first start, also from a stream that it has not read before.
        """
        store = self._store
        pattern = self._pattern.text
        start_id = store.config.start_id
        streams: list[str] = []
        if not is_pattern(pattern):
            streams = [store.stream_key(pattern, n) for n in range(store.config.partitions)]
        # The script may touch only the streams that it is given, so it first names any others.
        first_start, further = await self._register(streams, must_proceed=False)
        if first_start is None:
            streams += further
            first_start, further = await self._register(streams, must_proceed=True)
        self._first_start = cast("int", first_start)
        self._restore_at = monotonic() + store.config.claim_interval
        self.discover(sorted(streams + further))
        late = set(further)  # these appeared between the two calls, and are read from their start
        steps = [
            reader.join(None if stream in late else start_id)
            for stream, reader in self.readers.items()
        ]
        for error in await asyncio.gather(*steps, return_exceptions=True):
            if error is not None:
                raise error

    async def _register(
        self, streams: list[str], *, must_proceed: bool
    ) -> tuple[int | None, list[str]]:
        """Run ``register.lua``, and return the group's first start and the further streams."""
        store = self._store
        keys = [store.registry, store.stopped, *streams]
        options = store.config.start_id, int(must_proceed)
        first_start, further = await store.run(
            "register", keys, *self._record, *options, *self._group_patterns
        )
        return first_start, [stream.decode() for stream in further]

    def discover(self, streams: Iterable[str]) -> None:
        """Add the matching streams. Those that appear after `join` are read from their start."""
        store = self._store
        for stream in streams:
            if stream not in self.readers and self._pattern.matches(store.parse_key(stream)[0]):
                self.readers[stream] = GroupReader(
                    store, stream, self.group, self._name, self.consumer
                )
                self._heartbeat_at = 0.0  # to learn whose partition it is
                self._wakeup.set()

    async def run(self, reapers: asyncio.Semaphore, watcher: StreamWatcher) -> None:
        """Read until the subscription ends, then release what was not handled."""
        consumer = self.consumer
        try:
            # A closed consumer may still have handlers running. Their entries need heartbeats and
            # acknowledgements, or another consumer would claim them.
            while not self._leaving and (consumer.busy or not consumer.dispatcher.closed):
                self._wakeup.clear()
                await self._send_due_heartbeat(reapers, watcher)
                due_readers = self._choose_readers()
                for reader in due_readers:
                    had_turn = consumer.demand()
                    if reader.due_at() <= monotonic():  # an earlier one may have met the demand
                        await reader.step()
                        if had_turn:  # move it to the back, so that no backlog starves the others
                            self.readers[reader.stream] = self.readers.pop(reader.stream)
                        await self._send_due_heartbeat(reapers, watcher)  # a round can be long
                for reader in due_readers:
                    watcher.watch(reader, self._wakeup)
                # Queued events can turn out to be behind a busy key, which creates demand silently.
                await asyncio.sleep(0)
                longest = _BUSY_RECHECK if consumer.dispatcher.runnable else 1.0
                due = min((reader.due_at() for reader in self.readers.values()), default=math.inf)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(
                        min(longest, min(due, self._heartbeat_at) - monotonic())
                    ):
                        await self._wakeup.wait()
            await asyncio.gather(*(reader.leave() for reader in self.readers.values()))
        finally:
            for reader in self.readers.values():
                watcher.forget(reader)

    def _choose_readers(self) -> list[GroupReader]:
        """Return the readers of the next round. Those that only wait must not slow the others."""
        now = monotonic()
        due = [reader for reader in self.readers.values() if reader.due_at() <= now]
        waiting = [reader for reader in due if reader.only_waits]
        rechecks = heapq.nsmallest(_RECHECKS_PER_ROUND, waiting, key=GroupReader.due_at)
        return [reader for reader in due if not reader.only_waits] + rechecks

    async def _send_due_heartbeat(self, reapers: asyncio.Semaphore, watcher: StreamWatcher) -> None:
        """Send one heartbeat for all streams, so that only those with work cost a request."""
        now = monotonic()
        if self._generation != self._store.generation:
            self._generation = self._store.generation
            self._heartbeat_at = self._restore_at = 0.0
        if now < self._heartbeat_at:
            return
        config = self._store.config
        self._heartbeat_at = now + get_heartbeat_interval(config)
        readers = list(self.readers.values())
        try:
            if now >= self._claim_at and not self.consumer.dispatcher.closed:
                async with reapers:
                    await self._send_heartbeat(readers, config.claim_batch_size)
            else:
                await self._send_heartbeat(readers, 0)
            if now >= self._restore_at:
                # Redis may have lost the pattern, or it was withdrawn although this worker runs.
                keys = [self._store.stopped]
                await self._store.run("restore", keys, *self._record, self._first_start)
                self._restore_at = now + config.claim_interval
        except Exception as error:  # noqa: BLE001 - a subscription outlives every failure
            self.consumer.warn(error)
            self._heartbeat_at = monotonic() + _ERROR_PAUSE
        if now < self._claim_at and not self.consumer.dispatcher.closed:
            self._heartbeat_at = min(self._heartbeat_at, self._claim_at)
        for reader in readers:
            watcher.watch(reader, self._wakeup)
        self.consumer.check_stall(is_source_full=any(reader.is_full for reader in readers))

    async def _send_heartbeat(self, readers: list[GroupReader], claim_limit: int) -> None:
        config = self._store.config
        claim_idle = max(1, round(config.claim_idle * 1000))
        lists_live = int(config.partitions > 1)
        left = claim_limit
        for start in range(0, len(readers), _STREAMS_PER_HEARTBEAT):
            batch = readers[start : start + _STREAMS_PER_HEARTBEAT]
            streams = [reader.stream for reader in batch]
            tails = [reader.tail or b"" for reader in batch]
            results = await self._store.run(
                "heartbeat", streams, self.group, self._name, claim_idle, left, lists_live, *tails
            )
            for reader, result in zip(batch, results, strict=True):
                if isinstance(result, bytes):
                    reader.note_failed_heartbeat(result.decode(errors="replace"))
                else:
                    found = Heartbeat(*result)
                    reader.note_heartbeat(found)
                    left -= len(found.reclaimed)
        if claim_limit and not left:
            self._heartbeat_at = 0.0  # after a full batch, more entries may be claimable
        elif claim_limit:
            self._claim_at = monotonic() + config.claim_interval


def _build_lua_pattern(pattern: Pattern) -> str:
    parts = []
    for allowed in pattern.tokens:
        if allowed is None:
            parts.append(".*")
            continue
        escaped = "".join(char if char.isalnum() else f"%{char}" for char in sorted(allowed))
        parts.append(escaped if len(allowed) == 1 else f"[{escaped}]")
    return f"^{''.join(parts)}$"
