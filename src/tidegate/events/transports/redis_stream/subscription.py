"""The read loop of one subscription, over all streams that it matches."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from tidegate._internal.clock import monotonic
from tidegate.events.model.patterns import Pattern, is_pattern
from tidegate.events.transports.consumer_groups import GroupSubscription
from tidegate.events.transports.redis_stream.reader import GroupReader

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

    from tidegate.events.transports.base import Deliver, SubscriptionSpec
    from tidegate.events.transports.redis_stream.store import RedisStreamStore
    from tidegate.events.transports.redis_stream.watcher import StreamWatcher


_BUSY_RECHECK: Final = 0.05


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
        self._name = f"{store.config.consumer_id}-{uuid4().hex}"
        self._pattern = Pattern(spec.pattern)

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

    async def run(self, reapers: asyncio.Semaphore, watcher: StreamWatcher) -> None:
        """Read until the subscription ends, then release what was not handled."""
        consumer = self.consumer
        try:
            # A closed consumer may still have handlers running. Their entries need heartbeats and
            # acknowledgements, or another consumer would claim them.
            while not self._leaving and (consumer.busy or not consumer.dispatcher.closed):
                self._wakeup.clear()
                for reader in list(self.readers.values()):
                    if reader.due_at() <= monotonic():
                        had_turn = consumer.demand()
                        await reader.step(reapers)
                        if had_turn:  # move it to the back, so that no backlog starves the others
                            self.readers[reader.stream] = self.readers.pop(reader.stream)
                for reader in self.readers.values():
                    watcher.watch(reader, self._wakeup)
                # Queued events can turn out to be behind a busy key, which creates demand silently.
                await asyncio.sleep(0)
                longest = _BUSY_RECHECK if consumer.dispatcher.runnable else 1.0
                due = min((reader.due_at() for reader in self.readers.values()), default=math.inf)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(longest, due - monotonic())):
                        await self._wakeup.wait()
            await asyncio.gather(*(reader.leave() for reader in self.readers.values()))
        finally:
            for reader in self.readers.values():
                watcher.forget(reader)
