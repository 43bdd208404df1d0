"""A broker wrapper that injects message faults and leaves the history intact."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.gateway.brokers.base import HISTORY_LIMIT
from tidegate.testing.sinks import FaultySink

if TYPE_CHECKING:
    import random
    from collections.abc import Iterable, Sequence

    from tidegate.gateway.brokers.base import (
        Broker,
        BrokerCapabilities,
        BrokerSink,
        Head,
        HistoryPage,
        PublishError,
        PublishRequest,
        PublishResult,
        Snapshot,
    )
    from tidegate.testing.sinks import MessageFaults


class LossyBroker:
    """Wraps an unstarted broker, with a `FaultySink` between it and its node.

    ``faults`` can be changed at any time. ``rng`` decides the fault of each message.
    """

    def __init__(self, broker: Broker, faults: MessageFaults, rng: random.Random) -> None:
        self._broker = broker
        self._faults = faults
        self._rng = rng
        self._sink: FaultySink | None = None

    @property
    def capabilities(self) -> BrokerCapabilities:
        """The wrapped broker's capabilities."""
        return self._broker.capabilities

    @property
    def counts(self) -> dict[str, int]:
        """The numbers of lost, delayed, duplicated, swapped and total messages."""
        return {} if self._sink is None else dict(self._sink.counts)

    async def start(self, sink: BrokerSink) -> None:
        """Start the broker with a `FaultySink` in front of ``sink``."""
        self._sink = FaultySink(sink, self._faults, self._rng)
        await self._broker.start(self._sink)

    async def stop(self) -> None:
        """Stop the broker and drop messages in flight."""
        await self._broker.stop()
        if self._sink is not None:
            self._sink.close()

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Delegate to the wrapped broker."""
        return await self._broker.publish(batch)

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Delegate to the wrapped broker."""
        return await self._broker.subscribe(channels)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Delegate to the wrapped broker."""
        await self._broker.unsubscribe(channels)

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Delegate to the wrapped broker."""
        return await self._broker.history(
            channel, after=after, limit=limit, newest_first=newest_first
        )

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Delegate to the wrapped broker."""
        return await self._broker.heads(channels)

    async def remove_history(self, channel: str) -> Head:
        """Delegate to the wrapped broker."""
        return await self._broker.remove_history(channel)

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Delegate to the wrapped broker."""
        return await self._broker.put_snapshot(channel, state, position)

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Delegate to the wrapped broker."""
        return await self._broker.get_snapshot(channel)
