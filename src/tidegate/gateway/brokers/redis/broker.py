"""`RedisBroker`: the `Broker` protocol on standalone Redis, Sentinel and Cluster."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.tasks import is_periodic
from tidegate.backends.redis.client import RedisUrl, check_server, is_permission_error
from tidegate.checkpoints import Append, Checkpoint, CheckpointStore
from tidegate.errors import BrokerUnavailable, ConfigError, SnapshotAhead
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    BrokerCapabilities,
    ChangeLog,
    Head,
    HistoryPage,
    HistoryPolicy,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
    build_error,
    find_newest_number,
    lookup_policy,
)
from tidegate.gateway.brokers.redis.history import HistoryReader
from tidegate.gateway.brokers.redis.layout import (
    encode_policy,
    to_position,
    to_stream_id,
)
from tidegate.gateway.brokers.redis.publisher import BatchPublisher
from tidegate.gateway.brokers.redis.router import Router, gather_all
from tidegate.gateway.brokers.redis.subscriber import Subscriber
from tidegate.gateway.cluster.redis import open_redis_stores
from tidegate.gateway.wire.position import NONE, is_position

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager

    from tidegate.checkpoints import ChannelNames
    from tidegate.gateway.brokers.base import BrokerSink
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.cluster.base import ClusterStores


_log = logging.getLogger("tidegate.gateway")

_NOT_RUNNING: Final = "the broker is not running"
_CHECKPOINT_TIMEOUT: Final = 1.8
_HEADS_PER_CALL: Final = 64
_HEADS_INTERVAL: Final = 0.001  # about as long as Redis needs for one such call
_CONCURRENT_SNAPSHOTS: Final = 64
"""Bounds the replies that Redis buffers for one node when many clients resync at once."""


class _Running(NamedTuple):
    sink: BrokerSink
    router: Router
    publisher: BatchPublisher
    subscriber: Subscriber
    reader: HistoryReader
    snapshots: asyncio.Semaphore


class RedisBroker(CheckpointStore[PublishRequest, PublishResult | PublishError], ChangeLog):
    """A broker that any number of nodes share. Needs Redis 7.0 or later, or Valkey.

    Args:
        url: ``redis://HOST:PORT``, or another form from the manual's page on Redis.
        timeout: seconds without a response after which a server is considered unavailable.

    Raises:
        ConfigError: the URL or the timeout is invalid.
    """

    capabilities: Final = BrokerCapabilities(
        durable=True,
        shared=True,
        subscribes_in_bulk=True,
        finds_channels=True,
        measures_quiet=True,
        has_cluster_stores=True,
        keeps_checkpoints=True,
        lists_changes=True,
    )
    """What this broker can do."""
    subscribes_in_bulk: Final = True
    """Repeats that capability for subclasses that replace `capabilities`."""

    def __init__(self, url: str, *, timeout: float = 5.0) -> None:
        if not timeout > 0:
            raise ConfigError(f"timeout must be a positive number of seconds, not {timeout!r}")
        self.url = RedisUrl.parse(url)
        # Whether the server may pass the events of several requests to one call of `publish`. In a
        # cluster, a silent shard would then delay the responses for the other shards.
        self.combines_publishes = self.url.topology != "cluster"
        self._timeout = timeout
        self._state: _Running | None = None
        self._evicts = False  # by the server's policy at the start

    @property
    def _running(self) -> _Running:
        if self._state is None:
            raise BrokerUnavailable(_NOT_RUNNING)
        return self._state

    async def start(self, sink: BrokerSink) -> None:
        """Check the server and connect.

        Raises:
            BrokerUnavailable: Redis does not respond.
            ConfigError: the credentials, ACL, server version or stored format are unsuitable.
            RuntimeError: the broker is already running.
        """
        if self._state is not None:
            raise RuntimeError("the broker is already running")
        router = Router(self.url, self._timeout)
        subscriber = Subscriber(router, sink)
        publisher = BatchPublisher(router)
        reader = HistoryReader(router)
        snapshots = asyncio.Semaphore(_CONCURRENT_SNAPSHOTS)
        self._state = _Running(sink, router, publisher, subscriber, reader, snapshots)
        try:
            info = await check_server(self.url, connect_timeout=self._timeout)
            await router.start()
            await self._set_up(router)
            # A backup without store ids would look like an empty broker.
            with suppress(BrokerUnavailable):
                await self.read_checkpoints("start")
        except BaseException:
            await self.stop()
            await router.close()  # A concurrent stop() may have preceded router.start().
            raise
        router.spawn(subscriber.supervise())
        policy = info.get("maxmemory_policy", "noeviction")
        self._evicts = policy != "noeviction"
        if self._evicts:
            _log.warning(
                "Redis at %s has maxmemory-policy %s. Evictions force clients to resync and "
                "drop idempotency keys and revocations. Set it to noeviction.",
                self.url,
                policy,
            )

    async def _set_up(self, router: Router) -> None:
        partition = router.layout.partitions[0]
        prefix = self.url.prefix
        try:
            problem = await router.run_script("setup", [f"{partition.prefix}format"])
        except BrokerUnavailable as error:
            if not is_permission_error(error.__cause__):
                raise
            raise ConfigError(
                f"Redis at {self.url} denied access ({error.__cause__}). "
                f"Grant the user: ~{prefix}* &{prefix}* +@all -@dangerous +info"
            ) from None
        if problem:
            raise ConfigError(
                f"Redis at {self.url} {problem.decode()}. Upgrade Tidegate or use another ?prefix=."
            )

    async def stop(self) -> None:
        """Close all connections and fail pending calls. Idempotent."""
        state = self._state
        self._state = None
        if state is not None:
            await state.router.close()

    def open_cluster_stores(self) -> AbstractAsyncContextManager[ClusterStores]:
        """Open the node registry, presence and revocations in the same Redis."""
        return open_redis_stores(self.url)

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append and deliver events; see `Broker.publish`."""
        if self._state is None:
            return [build_error(request, _NOT_RUNNING) for request in batch]
        return await self._state.publisher.publish(batch)

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read each partition's checkpoint; see `CheckpointStore.read_checkpoints`."""
        router = self._running.router
        partitions = router.layout.partitions
        failure = BrokerUnavailable(f"Redis did not respond within {_CHECKPOINT_TIMEOUT:g} s")

        async def read(partition: Partition) -> Checkpoint | None:
            nonlocal failure
            try:
                # A silent shard of a cluster must not hold up the others, so it gets `None`.
                async with asyncio.timeout(_CHECKPOINT_TIMEOUT if len(partitions) > 1 else None):
                    keys = [partition.checkpoints]
                    store, value = await router.run_script("checkpoint", keys, source)
            except TimeoutError:
                return None
            except BrokerUnavailable as error:
                failure = error
                return None
            return Checkpoint(store.decode(), value.decode())

        checkpoints = await asyncio.gather(*map(read, partitions))
        if not any(checkpoints):
            raise failure
        return checkpoints

    async def list_channels(self, cursor: str) -> ChannelNames:
        """Scan one primary after the other; see `CheckpointStore.list_channels`."""
        return await self._running.router.scan_channels(cursor)

    async def append(
        self, source: str, appends: Sequence[Append[PublishRequest]]
    ) -> list[list[PublishResult | PublishError]]:
        """Store events together with their checkpoints; see `CheckpointStore.append`."""
        if self._state is None:
            return [
                [build_error(item, _NOT_RUNNING) for item in append.items] for append in appends
            ]
        storing = asyncio.gather(
            *(self._state.publisher.append(source, append) for append in appends)
        )
        delivering = self._state.subscriber.catch_up(sum(len(append.items) for append in appends))
        return (await asyncio.gather(storing, delivering))[0]

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Subscribe first and read the heads second, so that no event falls in between."""
        names = list(channels)
        await self._running.subscriber.subscribe(names)
        return await self.heads(names)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivery. Also succeeds while Redis is unavailable."""
        self._running.subscriber.unsubscribe(channels)

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the channels' heads. Without channels, check that a primary responds."""
        router = self._running.router
        heads: dict[str, Head] = {}

        async def read(partition: Partition, names: list[str], delay: float) -> None:
            if delay:
                await asyncio.sleep(delay)
            keys = [key for name in names for key in partition.channel_keys(name)]
            rows = await router.run_script("heads", keys)
            for name, (epoch, head) in zip(names, rows, strict=True):
                heads[name] = Head(epoch.decode(), to_position(head))

        groups = router.layout.group(channels)
        if not groups:  # Some services refuse a script without keys.
            await router.run_script("checkpoint", [router.layout.partitions[0].checkpoints], "")
        # Redis serves nobody else during a script, so a periodic check spaces out small calls.
        # They do not wait for each other's replies, which would multiply a slow round trip.
        calls = []
        for partition, names in groups.items():
            size = _HEADS_PER_CALL if is_periodic.get() else len(names)
            for index, start in enumerate(range(0, len(names), size)):
                calls.append(read(partition, names[start : start + size], index * _HEADS_INTERVAL))
        await gather_all(calls)
        return heads

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head atomically; see `Broker.history`."""
        return await self._running.reader.read(channel, after, limit, newest_first=newest_first)

    async def read_changes(self) -> list[str]:
        """See `ChangeLog.read_changes`."""
        return await self._running.subscriber.read_changes()

    async def measure_quiet(self, heads: Mapping[str, Head]) -> float:
        """Return the seconds since each partition's birth and its newest head; see `Broker`."""
        router = self._running.router
        if self._evicts and any(head.position == NONE for head in heads.values()):
            return 0.0  # the head may have been evicted
        durations: list[float] = []

        async def read(partition: Partition, names: list[str]) -> None:
            now, birth = await router.run_script("quiet", [partition.birth])
            newest = find_newest_number({name: heads[name] for name in names})
            durations.append((now - max(birth, newest)) / 1000)

        groups = router.layout.group(heads) or {
            partition: [] for partition in router.layout.partitions
        }
        await gather_all(read(partition, names) for partition, names in groups.items())
        return min(durations)

    async def has_channel(self, channel: str) -> bool:
        """Return whether a channel exists, without creating it."""
        router = self._running.router
        meta_key, _ = router.layout.locate(channel).channel_keys(channel)
        return bool(await router.call("EXISTS", meta_key))

    async def remove_history(self, channel: str) -> Head:
        """Start a new epoch and notify all nodes; see `Broker.remove_history`."""
        router = self._running.router
        partition = router.layout.locate(channel)
        keys = [*partition.channel_keys(channel), partition.changes, partition.birth]
        topic = partition.topic_prefix + channel
        epoch = await router.run_script("remove_history", keys, topic, channel, write=True)
        return Head(epoch.decode(), NONE)

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        if not is_position(position):
            raise SnapshotAhead(position, (await self.heads([channel]))[channel].position)
        router = self._running.router
        partition = router.layout.locate(channel)
        keys = partition.channel_keys(channel)
        policy = encode_policy(lookup_policy(self._running.sink, channel) or HistoryPolicy())
        stored, epoch, head = await router.run_script(
            "put_snapshot", keys, to_stream_id(position), state, policy, write=True
        )
        if not stored:
            raise SnapshotAhead(position, to_position(head))
        return Snapshot(state=state, position=position, epoch=epoch.decode())

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        router = self._running.router
        partition = router.layout.locate(channel)
        meta_key, _ = partition.channel_keys(channel)
        async with self._running.snapshots:
            state, stream_id, epoch = await router.run_script("get_snapshot", [meta_key])
        if state is None:
            return None
        return Snapshot(state=state, position=to_position(stream_id), epoch=epoch.decode())
