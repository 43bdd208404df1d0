"""Sharded pub/sub subscriptions that survive lost connections, failovers and slot moves."""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import Head
from tidegate.gateway.brokers.redis.layout import decode_message
from tidegate.gateway.brokers.redis.router import gather_all
from tidegate.gateway.publish.publishing import TURN_EVENTS, DeliveryBudget
from tidegate.gateway.wire.position import NONE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from tidegate.backends.redis.connection import PipelinedConnection
    from tidegate.gateway.brokers.base import BrokerSink
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router


_log = logging.getLogger("tidegate.gateway")

_PROBE_INTERVAL: Final = 2.0
_RETRY_PAUSE: Final = 0.25
_TOPICS_PER_COMMAND: Final = 512
_MAX_CHANGES: Final = 20_000
_CHANGES_PER_CALL: Final = 256  # Redis serves nobody else during a script
_SLOW_ROUND_TRIP: Final = 0.005


class Subscriber:
    """Delivers the events of subscribed channels to the sink.

    Each partition in use also subscribes to a private probe topic. Messages to it show that
    delivery works, and Redis unsubscribes it when the partition's slot moves.
    """

    def __init__(self, router: Router, sink: BrokerSink) -> None:
        self._router = router
        self._sink = sink
        self._on_burst = getattr(sink, "on_burst", None)
        self._probe_name = f"probe:{secrets.token_hex(8)}"
        self._by_tag = {p.prefix.removesuffix("}:"): p for p in router.layout.partitions}
        self._channels: dict[Partition, set[str]] = {}
        self._connections: dict[Partition, PipelinedConnection] = {}
        self._change_cursors: dict[Partition, list[Any]] = {}
        self._generation = 0
        self._interrupted = asyncio.Event()
        self._budget = DeliveryBudget()
        self._pauses = 0  # how many there have been

    async def subscribe(self, channels: Iterable[str]) -> None:
        """Subscribe, and wait until Redis has confirmed it."""
        groups = self._router.layout.group(channels)
        for partition, names in groups.items():
            self._channels.setdefault(partition, set()).update(names)
        await gather_all(self._attach(partition, names) for partition, names in groups.items())

    def unsubscribe(self, channels: Iterable[str]) -> None:
        """Unsubscribe without waiting for Redis."""
        for partition, names in self._router.layout.group(channels).items():
            self._channels.get(partition, set()).difference_update(names)
            if connection := self._get_connection(partition):
                _send_batched(connection, "SUNSUBSCRIBE", partition, names)

    async def catch_up(self, events: int) -> None:
        """While messages are waiting, yield for as many loop turns as ``events`` take to deliver.

        A pipelined append takes fewer turns than its delivery. Without this, a long outbox backlog
        would pile up in Redis's output buffer, until Redis closes the connection.
        """
        for _ in range(events // TURN_EVENTS):
            before = self._pauses
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # One of the two may pass before the socket is read again.
            if self._pauses == before:
                return

    async def read_changes(self) -> list[str]:
        """Return the subscribed channels that may have changed since the last successful call."""
        changed: set[str] = set()
        cursors: dict[Partition, list[Any]] = {}

        async def read(partition: Partition) -> None:
            cursors[partition] = await self._read_change_log(partition, changed)

        await gather_all(read(partition) for partition, names in self._channels.items() if names)
        self._change_cursors = cursors
        if self._generation != self._router.generation:
            # A new connection may lead to a server that has lost its latest writes.
            self._generation = self._router.generation
            return [name for names in self._channels.values() for name in names]
        return list(changed)

    async def _read_change_log(self, partition: Partition, changed: set[str]) -> list[Any]:
        """Add a partition's changed channels to ``changed``, and return its new cursor."""
        names = self._channels[partition]
        keys = [partition.changes, partition.checkpoints]
        cursor = self._change_cursors.get(partition, ["", 0, ""])
        # With more entries than channels, it is cheaper to check them all.
        remaining = min(len(names) + 1, _MAX_CHANGES)
        page_size = _CHANGES_PER_CALL
        is_distant = True  # until a reply is fast
        while True:
            limit = min(remaining, page_size)
            remaining -= limit
            started = monotonic()
            reply: list[Any] = await self._router.run_script("changes", keys, *cursor, limit)
            is_distant = is_distant and monotonic() - started > _SLOW_ROUND_TRIP
            cursor = reply[:3]
            if not reply[3:]:  # the log cannot tell, so any channel may have changed
                changed.update(names)
                return cursor
            logged, entries = reply[3:]
            changed.update(names.intersection(logged.decode().split(" ")))
            if entries < limit:
                return cursor
            if is_distant:
                page_size *= 4  # many slow round trips would delay the repair of a lost event

    async def supervise(self) -> None:
        """Probe the connections and restore lost subscriptions, until cancelled."""
        connected = True
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_PROBE_INTERVAL if connected else 0):
                    await self._interrupted.wait()
            # Pub/sub stores nothing, so any interruption may have lost messages, however short.
            missed_messages = self._interrupted.is_set() or not connected
            self._interrupted.clear()
            try:
                await self._restore_and_probe()
            except BrokerUnavailable as error:
                if connected:
                    _log.warning("%s; reconnecting", str(error).rstrip("."))
                    self._sink.on_disconnected()
                connected = False
            else:
                if missed_messages:
                    _log.info("Redis subscriptions restored")
                    self._sink.on_reconnected()
                connected = True
            await asyncio.sleep(_RETRY_PAUSE)

    def on_push(self, connection: PipelinedConnection, push: list[Any]) -> Iterable[None]:
        """Deliver a message, or note that a slot has moved."""
        kind = push[0]
        topic = push[1].decode()
        tag, _, name = topic.partition("}:")
        partition = self._by_tag[tag]
        if name != self._probe_name:
            if kind == b"smessage":
                return self._deliver(topic.removeprefix(partition.topic_prefix), push[2])
        elif kind == b"sunsubscribe" and self._connections.get(partition) is connection:
            # Only Redis unsubscribes the probe, when the slot moves. `supervise` subscribes again.
            del self._connections[partition]
            self._interrupted.set()
        return ()

    def on_closed(self) -> None:
        """Start restoring the subscriptions of a closed connection."""
        self._interrupted.set()

    def _deliver(self, channel: str, message: bytes) -> Iterator[None]:
        decoded = decode_message(message)
        if decoded is None:
            _log.warning("channel %s: ignored a pub/sub message in an unknown format", channel)
            return
        epoch, publications = decoded
        if not publications:  # A message without events announces a new epoch.
            self._sink.on_reset(channel, Head(epoch, NONE))
        for publication in publications:
            if self._on_burst and (publication is publications[0] or self._budget.is_unused):
                self._on_burst(channel, len(publications))
            self._sink.on_publication(channel, publication)
            if self._budget.spend(channel, len(publication.payload)):
                self._pauses += 1
                yield

    def _get_connection(self, partition: Partition) -> PipelinedConnection | None:
        connection = self._connections.get(partition)
        return connection if connection and connection.error is None else None

    async def _attach(self, partition: Partition, added: Sequence[str] = ()) -> None:
        """Subscribe to ``added``, or to all of the partition's channels on a new connection."""

        async def subscribe(candidate: PipelinedConnection) -> None:
            await candidate.wait_connected()
            names = self._channels[partition]
            if connection := self._get_connection(partition):
                # It has the older channels, and an added channel may have been unsubscribed since.
                names = names.intersection(added)
            else:
                connection = self._connections[partition] = candidate
                connection.send("SSUBSCRIBE", partition.prefix + self._probe_name)
            _send_batched(connection, "SSUBSCRIBE", partition, names)
            await connection.call("PING")  # Its reply follows all confirmations.

        if self._get_connection(partition) is None:
            # Follow redirects first: an error would close the shared pub/sub connection.
            await self._publish_probe(partition)
        await self._router.execute(partition.slot, "pubsub", subscribe, self)

    async def _restore_and_probe(self) -> None:
        lost = [partition for partition in self._channels if not self._get_connection(partition)]
        probed = {c: partition for partition, c in self._connections.items() if c.error is None}
        for connection in probed:
            connection.expect_push()
        await gather_all([*map(self._attach, lost), *map(self._publish_probe, probed.values())])

    async def _publish_probe(self, partition: Partition) -> None:
        topic = partition.prefix + self._probe_name
        await self._router.execute(partition.slot, "read", lambda c: c.call("SPUBLISH", topic, ""))


def _send_batched(
    connection: PipelinedConnection, command: str, partition: Partition, channels: Iterable[str]
) -> None:
    topics = [partition.topic_prefix + channel for channel in channels]
    for start in range(0, len(topics), _TOPICS_PER_COMMAND):
        connection.send(command, *topics[start : start + _TOPICS_PER_COMMAND])
