"""The read loop of one subscription, over all streams that it matches."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from tidegate._internal.clock import monotonic
from tidegate.errors import BusStopped, TransportUnavailable
from tidegate.events.patterns import Pattern, is_pattern
from tidegate.events.transports.consumer_groups import GroupSubscription
from tidegate.events.transports.redis_stream.reader import GroupReader

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

    from tidegate.events.transports.base import Deliver, SubscriptionSpec
    from tidegate.events.transports.redis_stream.store import RedisStreamStore


_SHORT_BLOCK: Final = 0.05
_ERROR_PAUSE: Final = 0.25


class Subscription(GroupSubscription):
    """One Redis consumer. It holds one blocking connection, whatever the number of streams."""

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
        self._name = f"{store.config.consumer_id}-{uuid4().hex}"
        self._pattern = Pattern(spec.pattern)
        self._watchers: set[asyncio.Task[None]] = set()
        self._watched: set[str] = set()

    async def join(self) -> None:
        """Create the group on the streams that are known now."""
        store = self._store
        pattern = self._pattern.text
        self.discover(await store.list_streams())
        if not is_pattern(pattern):
            self.discover(store.stream_key(pattern, n) for n in range(store.config.partitions))
        for reader in self.readers.values():
            await reader.join(store.config.start_id)

    def discover(self, streams: Iterable[str]) -> None:
        """Add the matching streams. Those that appear after `join` are read from their start."""
        store = self._store
        for stream in streams:
            if stream not in self.readers and self._pattern.matches(store.parse_key(stream)[0]):
                self.readers[stream] = GroupReader(
                    store, stream, self.group, self._name, self.consumer
                )
                self._wakeup.set()

    async def run(self, reapers: asyncio.Semaphore) -> None:
        """Read until the subscription ends, then release what was not handled."""
        consumer = self.consumer
        try:
            while not self._leaving and (consumer.busy or not consumer.dispatcher.closed):
                self._wakeup.clear()
                for reader in list(self.readers.values()):
                    if reader.due_at() <= monotonic():
                        had_turn = consumer.demand()
                        await reader.step(reapers)
                        if had_turn:  # move it to the back, so that no backlog starves the others
                            self.readers[reader.stream] = self.readers.pop(reader.stream)
                self._watch_idle_streams()
                # Queued events can turn out to be behind a busy key, which creates demand silently.
                await asyncio.sleep(0)
                longest = _SHORT_BLOCK if consumer.dispatcher.runnable else 1.0
                due = min((reader.due_at() for reader in self.readers.values()), default=math.inf)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(longest, due - monotonic())):
                        await self._wakeup.wait()
            await asyncio.gather(*(reader.leave() for reader in self.readers.values()))
        finally:
            for watcher in self._watchers:
                watcher.cancel()
            if self._watchers:
                await asyncio.wait(self._watchers)

    def _watch_idle_streams(self) -> None:
        assigned = {stream for stream, reader in self.readers.items() if reader.assigned}
        if self._watchers and assigned <= self._watched:
            return
        for watcher in self._watchers:
            watcher.cancel()
        if tails := {stream: tail for stream in assigned if (tail := self.readers[stream].tail)}:
            # A stream with a backlog will soon need watching too.
            block = self._store.config.block_timeout if assigned == tails.keys() else _SHORT_BLOCK
            watcher = asyncio.create_task(self._watch(tails, block), name="tidegate stream watch")
            watcher.add_done_callback(self._watch_ended)
            self._watchers.add(watcher)
            self._watched = assigned

    def _watch_ended(self, watcher: asyncio.Task[None]) -> None:
        self._watchers.discard(watcher)
        self._wakeup.set()

    async def _watch(self, tails: dict[str, bytes], seconds: float) -> None:
        """Wait for new entries. Unlike XREADGROUP, XREAD is safe to cancel."""
        try:
            changed = await self._store.wait_for_entries(tails, seconds)
        except (TransportUnavailable, BusStopped):
            await asyncio.sleep(_ERROR_PAUSE)
            changed = list(tails)
        for stream in changed:
            self.readers[stream].tail = None
