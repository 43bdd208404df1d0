"""`NatsBroker`: the `Broker` protocol on NATS JetStream."""

from __future__ import annotations

import asyncio
import logging
from datetime import datetime
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote

from tidegate.backends.nats.connection import Connection, NatsUrl
from tidegate.backends.nats.jetstream import escape, map_concurrently
from tidegate.checkpoints import ChannelNames, CheckpointStore
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    BrokerCapabilities,
    HistoryPolicy,
    PublishError,
    PublishRequest,
    PublishResult,
    build_error,
    lookup_policy,
)
from tidegate.gateway.brokers.nats.history import read_page
from tidegate.gateway.brokers.nats.publisher import BatchPublisher
from tidegate.gateway.brokers.nats.records import decode_record
from tidegate.gateway.brokers.nats.retention import Retention
from tidegate.gateway.brokers.nats.store import ChannelStore
from tidegate.gateway.cluster.nats import open_nats_stores
from tidegate.gateway.publish.publishing import DeliveryBudget

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager

    from tidegate.backends.nats.connection import Incoming
    from tidegate.checkpoints import Append, Checkpoint
    from tidegate.gateway.brokers.base import (
        BrokerSink,
        Head,
        HistoryPage,
        Snapshot,
    )
    from tidegate.gateway.cluster.base import ClusterStores


_log = logging.getLogger("tidegate.gateway")

_NOT_RUNNING: Final = "the broker is not running"
_PROBE_INTERVAL: Final = 0.5
_CONCURRENT_PAGES: Final = 32
"""Keeps the responses in flight below the 64 MiB at which NATS disconnects a client."""
_CONCURRENT_LOOKUPS: Final = 8
"""Further turns for short reads, so that the lookup of a run need not wait for a wave's pages."""
_LOOKUP_EVENTS: Final = 16
"""The largest ``limit`` of such a read."""
_LISTED_CHANNELS: Final = 20_000
_LISTED_AGAIN: Final = 2000
"""Pages overlap, because channels that expire during a listing shift the later offsets."""


class _Running(NamedTuple):
    sink: BrokerSink
    store: ChannelStore
    publisher: BatchPublisher
    pages: asyncio.Semaphore
    lookups: asyncio.Semaphore
    appending: set[BatchPublisher]


class NatsBroker(CheckpointStore[PublishRequest, PublishResult | PublishError]):
    """A broker that any number of nodes share. Needs NATS 2.12 or later with JetStream.

    Args:
        url: ``nats://HOST:PORT``, or another form from the manual's page on NATS.
        timeout: seconds without a response after which a server is considered unavailable.

    Raises:
        ConfigError: the URL or the timeout is invalid.
    """

    capabilities: Final = BrokerCapabilities(
        durable=True,
        shared=True,
        finds_channels=True,
        measures_quiet=True,
        has_cluster_stores=True,
        keeps_checkpoints=True,
    )
    """What this broker can do."""

    _reads_take_turns: Final = True
    """A wave of readers would make other reads time out, so `UrgentJoins` limits them."""

    min_run_batch: Final = 8
    """The events that a run may queue on an overloaded node. A batch is one message, and each
    message costs a request to write and another to read, so smaller batches would add load."""

    def __init__(self, url: str, *, timeout: float = 5.0) -> None:
        if not timeout > 0:
            raise ConfigError(f"timeout must be a positive number of seconds, not {timeout!r}")
        self.url = NatsUrl.parse(url)
        self._timeout = timeout
        self._state: _Running | None = None
        self._budget = DeliveryBudget()

    @property
    def _running(self) -> _Running:
        if self._state is None:
            raise BrokerUnavailable(_NOT_RUNNING)
        return self._state

    async def start(self, sink: BrokerSink) -> None:
        """Check the server, connect and create the stream.

        Raises:
            BrokerUnavailable: NATS does not respond.
            ConfigError: the credentials, server settings or stored format are unsuitable.
            RuntimeError: the broker is already running.
        """
        if self._state is not None:
            raise RuntimeError("the broker is already running")
        connection = Connection(self.url, self._timeout)
        store = ChannelStore(connection)
        pages = asyncio.Semaphore(_CONCURRENT_PAGES)
        lookups = asyncio.Semaphore(_CONCURRENT_LOOKUPS)
        self._state = _Running(sink, store, BatchPublisher(store), pages, lookups, set())
        try:
            await connection.open()
            await store.open()
            await Retention(store).start()
            connection.spawn(_supervise(self._running))
        except BaseException:
            await self.stop()
            await connection.close()  # A concurrent stop() may have preceded open().
            raise

    async def stop(self) -> None:
        """Close the connection and fail pending calls. Idempotent."""
        state = self._state
        self._state = None
        if state is not None:
            for publisher in (state.publisher, *state.appending):
                publisher.fail_waiting("the broker has stopped")
            await state.store.connection.close()

    def open_cluster_stores(self) -> AbstractAsyncContextManager[ClusterStores]:
        """Open the node registry, presence and revocations on the same servers."""
        return open_nats_stores(self.url, self._timeout)

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append and deliver events; see `Broker.publish`."""
        if self._state is None:
            return [build_error(request, _NOT_RUNNING) for request in batch]
        results = list(map(self._state.publisher.submit, batch))
        return [await result for result in results]

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read the checkpoint of the only partition."""
        return [(await self._running.store.checkpoints.read(source)).checkpoint]

    async def list_channels(self, cursor: str) -> ChannelNames:
        """List the logs' subjects from an offset; see `CheckpointStore.list_channels`."""
        stream = self._running.store.stream
        offset = int(cursor) if cursor.isdecimal() else 0
        pattern = f"{stream.root}.log.*"
        info = await stream.api("STREAM.INFO", subjects_filter=pattern, offset=offset)
        subjects = sorted(info["state"].get("subjects", ()))[: _LISTED_CHANNELS + _LISTED_AGAIN]
        names = [unquote(subject.rpartition(".")[2]) for subject in subjects]
        is_last = offset + len(names) >= info["total"]
        return ChannelNames(names, "" if is_last else str(offset + _LISTED_CHANNELS))

    async def append(
        self, source: str, appends: Sequence[Append[PublishRequest]]
    ) -> list[list[PublishResult | PublishError]]:
        """Publish events, then advance the checkpoint; see `CheckpointStore.append`."""
        return [await self._append(source, append) for append in appends]

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Subscribe first and read the heads second, so that no event falls in between."""
        store = self._running.store
        names = list(channels)
        deliver = self._deliver
        for name in names:
            await store.connection.subscribe(store.live_prefix + escape(name), deliver)
        await store.stream.probe()
        return await self.heads(names)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivery. Also succeeds while NATS is unavailable."""
        store = self._running.store
        for name in channels:
            await store.connection.unsubscribe(store.live_prefix + escape(name))

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the channels' heads. Without channels, check that the leader responds."""
        store = self._running.store
        names = set(channels)

        async def read(name: str) -> tuple[str, Head]:
            return name, (await store.load_and_renew(name)).state.head

        if not names:
            await store.stream.probe()
        return dict(await map_concurrently(read, names))

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page that is consistent with its head; see `Broker.history`."""
        store = self._running.store
        turns = self._running.pages
        # A crowd of lookups also uses the pages' turns, because its own few would slow it down.
        if limit <= _LOOKUP_EVENTS and not self._running.lookups.locked():
            turns = self._running.lookups
        async with turns:
            return await read_page(store, channel, after, limit, newest_first=newest_first)

    async def measure_quiet(self, heads: Mapping[str, Head]) -> float:
        """Return the seconds since any of the channels' records was written; see `Broker`.

        Positions hold no time here. A channel's first record stands for its birth.
        """
        if not heads:
            return 0.0
        store = self._running.store

        async def read_time(name: str) -> datetime | None:
            found = await store.stream.get(last_by_subj=store.subject("log", name))
            return None if found is None else datetime.fromisoformat(found.time)

        now = datetime.fromisoformat((await store.stream.api("STREAM.INFO"))["ts"])
        times = await map_concurrently(read_time, set(heads))
        return min((now - (written or now)).total_seconds() for written in times)

    async def has_channel(self, channel: str) -> bool:
        """Return whether a channel exists, without creating it."""
        return await self._running.store.read(channel) is not None

    async def remove_history(self, channel: str) -> Head:
        """Start a new epoch and notify all nodes; see `Broker.remove_history`."""
        return await self._running.store.remove_history(channel)

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        policy = lookup_policy(self._running.sink, channel) or HistoryPolicy()
        return await self._running.store.put_snapshot(channel, state, position, policy)

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        async with self._running.pages:
            return await self._running.store.get_snapshot(channel)

    async def _append(
        self, source: str, append: Append[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        try:
            if append.expected is None:
                return await self._running.publisher.publish_in_order(append.items)
            fence = await self._running.store.checkpoints.begin(source, append.expected)
            running = self._running
        except BrokerUnavailable as error:
            return [build_error(request, str(error)) for request in append.items]
        publisher = BatchPublisher(running.store, fence)
        running.appending.add(publisher)
        try:
            results = await publisher.publish_in_order(append.items)
            if not any(isinstance(result, PublishError) for result in results):
                await fence.write(value=append.value)
        except BrokerUnavailable as error:
            return [build_error(request, str(error), certain=False) for request in append.items]
        finally:
            fence.close()
            running.appending.remove(publisher)
        return results

    async def _deliver(self, message: Incoming) -> None:
        if self._state is None:
            return
        sink = self._state.sink
        record = decode_record(0, message.data)
        channel = unquote(message.subject.rpartition(b".")[2].decode())
        if record.state.reset:
            sink.on_reset(channel, record.state.head)
        events = record.decode_events()
        on_burst = getattr(sink, "on_burst", None)
        for event in events:
            if on_burst and (event is events[0] or self._budget.is_unused):
                on_burst(channel, len(events))
            sink.on_publication(channel, event)
            if self._budget.spend(channel, len(event.payload)):
                await asyncio.sleep(0)


async def _supervise(running: _Running) -> None:
    """Notify the sink when the leader is unreachable, and when events may have been missed."""
    # The stream's generation at the last probe; `None` if that probe failed.
    confirmed: int | None = running.store.stream.generation
    while True:
        await asyncio.sleep(_PROBE_INTERVAL)
        generation = running.store.stream.generation
        try:
            await running.store.stream.probe()
        except BrokerUnavailable as error:
            if confirmed is not None:
                _log.warning("%s; reconnecting to %s", error, running.store.connection.url)
                running.sink.on_disconnected()
            confirmed = None
        else:
            if confirmed != generation:
                _log.info("NATS subscriptions restored")
                running.sink.on_reconnected()
            confirmed = generation
