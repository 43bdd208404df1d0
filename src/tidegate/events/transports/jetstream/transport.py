"""`JetStreamTransport`: publishing, lifecycle and stream maintenance."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final, Self

from msgspec.structs import asdict

from tidegate._internal.health import describe_problem
from tidegate.backends.nats.connection import NatsUrl
from tidegate.config import load_config
from tidegate.errors import (
    BrokerUnavailable,
    BusStopped,
    GroupRequired,
    InvalidConfig,
    TransportUnavailable,
)
from tidegate.events.transports.base import GroupInfo, StreamInfo
from tidegate.events.transports.consumer_groups import GroupTransport
from tidegate.events.transports.jetstream.dead_letters import JetStreamDeadLetters
from tidegate.events.transports.jetstream.pattern_changes import PatternChanges
from tidegate.events.transports.jetstream.publisher import store_events
from tidegate.events.transports.jetstream.retention import Retention
from tidegate.events.transports.jetstream.store import JetStreamStore, translate_errors
from tidegate.events.transports.jetstream.subscription import JetStreamSubscription

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.checkpoints import Append, Checkpoint
    from tidegate.config.events import EventsConfig
    from tidegate.events.transports.base import Deliver, Frame, SubscriptionSpec
    from tidegate.events.transports.relay_target import Entry


_LOG: Final = logging.getLogger("tidegate.events")
_LEAVE_TIMEOUT: Final = 2.0
_CHECK_INTERVAL: Final = 1.0


class JetStreamTransport(GroupTransport[JetStreamSubscription]):
    """Delivers each event at least once to every consumer group, in order per type and key.

    Args:
        url: the NATS URL, as in ``events.nats.url``.
        name: the name that routes use.
        settings: keys of ``[events.transports.jetstream]``, such as ``claim_idle=10``.

    Attributes:
        healthy: whether the stream's leader responded to the last periodic check.
    """

    separates_patterns = True

    def __init__(self, url: str, *, name: str = "jetstream", **settings: Any) -> None:
        with translate_errors():
            overrides = {"events": {"transports": {"jetstream": settings}}}
            self._config = load_config(environ={}, overrides=overrides).events.transports.jetstream
            self._url = NatsUrl.parse(url)
        super().__init__(name)
        self.dead_letters = JetStreamDeadLetters(self._get_store)
        self.attempt_timeout = self._config.handler_timeout + self._config.claim_idle
        self._store: JetStreamStore | None = None

    @classmethod
    def from_config(cls, config: EventsConfig) -> Self:
        """Create the transport that the ``[events]`` section describes."""
        if config.nats.url is None:
            raise InvalidConfig(
                "[events.transports.jetstream] needs a server. Set url in [events.nats]."
            )
        return cls(config.nats.url, **asdict(config.transports.jetstream))

    async def start(self) -> None:
        """Connect. Raises `TransportUnavailable`, or `InvalidConfig` for an unsuitable server."""
        store = JetStreamStore(self._url, self._config.request_timeout)
        try:
            with translate_errors():
                await store.open()
        except BaseException:
            await store.connection.close()
            raise
        self._store = store
        self._pattern_changes = PatternChanges(store)
        self.healthy = self._consuming = True
        store.connection.spawn(self._maintain(store))

    async def publish(self, frames: Sequence[Frame]) -> list[BaseException | None]:
        """Store events in order. After one is rejected, the later ones of its key are too."""
        return await self._append("", frames)

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read the checkpoint of the only partition."""
        with translate_errors():
            return [(await self._get_store().checkpoints.read(source)).checkpoint]

    async def append(
        self, source: str, appends: Sequence[Append[Entry]]
    ) -> list[list[BaseException | None]]:
        """Store events with a checkpoint; see `CheckpointStore.append`."""
        results = []
        for append in appends:
            frames = [entry.frame for entry in append.items if entry.frame is not None]
            results.append(await self._append(source, frames, append.expected, append.value))
        return results

    async def subscribe(self, spec: SubscriptionSpec, deliver: Deliver) -> JetStreamSubscription:
        """Join a consumer group, creating it at ``start_id`` if it is new.

        Raises:
            InvalidConfig: the group has run with an overlapping pattern, which this bus lacks.
        """
        if spec.group is None:
            raise GroupRequired(spec.pattern, self.name)
        store = self._get_store()
        subscription = JetStreamSubscription(
            store,
            self._config,
            spec,
            deliver,
            self._outcomes,
            pattern_changes=self._pattern_changes,
        )
        with translate_errors():
            await subscription.join()
        if not self._consuming:
            raise BusStopped
        task = store.connection.spawn(subscription.run())
        self._subscriptions[task] = subscription
        task.add_done_callback(self._subscriptions.pop)
        return subscription

    async def streams(self) -> list[StreamInfo]:
        """Describe the event stream, with one entry for each group and pattern."""
        store = self._get_store()
        with translate_errors():
            length = await store.count_events()
            consumers = await store.list_consumers()
        consumers.sort(
            key=lambda consumer: (consumer["config"].get("filter_subject", ""), consumer["name"])
        )
        groups = [
            GroupInfo(
                name=consumer["config"].get("metadata", {}).get("group", consumer["name"]),
                consumers=consumer["num_waiting"],
                pending=consumer["num_ack_pending"],
                lag=consumer["num_pending"],
                last_delivered_id=str(consumer["delivered"]["stream_seq"]),
            )
            for consumer in consumers
        ]
        return [StreamInfo(stream=store.events.name, length=length, groups=groups)]

    def _get_store(self) -> JetStreamStore:
        if self._store is None:
            raise BusStopped
        return self._store

    async def _append(
        self,
        source: str,
        frames: Sequence[Frame],
        expected: Checkpoint | None = None,
        value: str = "",
    ) -> list[BaseException | None]:
        store = self._get_store()
        try:
            fence = await store.checkpoints.begin(source, expected) if expected else None
            await store.check_consumers()
        except BrokerUnavailable as error:
            return [TransportUnavailable(str(error))] * len(frames)
        return await store_events(store, frames, fence, value)

    async def _disconnect(self) -> None:
        store = self._store
        self._store = None
        for subscription in self._subscriptions.values():
            subscription.leave()
        try:
            if self._subscriptions:
                await asyncio.wait(self._subscriptions, timeout=_LEAVE_TIMEOUT)
        finally:
            if store is not None:
                await store.connection.close()
            self.healthy = False

    async def _maintain(self, store: JetStreamStore) -> None:
        retention = Retention(store, self._config)
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            try:
                await store.events.probe()
                await store.check_consumers(retry_offline=True)
                await retention.run_due()
                self._over_limit = {store.events.name} if retention.over_limit else set()
                self.healthy = True
            except Exception as error:  # noqa: BLE001 - tried again after the interval
                if self.healthy:
                    _LOG.warning("The %s transport will retry %s. %s", self.name, self._url, error)
                self.healthy = False
                self._problem = describe_problem(error)
