"""The lifecycle and monitoring that the Redis Streams and JetStream transports share."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import Counter
from typing import TYPE_CHECKING, Any

from tidegate._internal.health import Health, Monitored, Problems
from tidegate.errors import Permanent
from tidegate.events.consume.consumer import Consumer
from tidegate.events.shutdown import combine_errors
from tidegate.events.transports.base import Capabilities
from tidegate.events.transports.relay_target import RelayTarget

if TYPE_CHECKING:
    from tidegate.events.consume.dispatch import Dispatcher
    from tidegate.events.transports.base import Deliver, Frame, SubscriptionSpec


def build_overtaking_error(oversized: Frame) -> Permanent:
    """Return the error for the later events of a batch that have an oversized event's key."""
    envelope = oversized.envelope
    return Permanent(
        f"This event was not sent, because an earlier event with the same key ({envelope.type} "
        f"{envelope.id!a}) was rejected as too large. Publish this event again."
    )


class GroupSubscription:
    """A member of a consumer group. The subclass's ``run`` is the loop that feeds `consumer`."""

    def __init__(
        self,
        spec: SubscriptionSpec,
        deliver: Deliver,
        handler_timeout: float,
        outcomes: Counter[str],
    ) -> None:
        self._wakeup = asyncio.Event()
        self._leaving = False
        self.consumer = Consumer(
            spec, deliver, handler_timeout=handler_timeout, outcomes=outcomes, wake=self._wakeup.set
        )

    async def unsubscribe(self) -> None:
        """Start no more handler calls. ``run`` returns once the running ones have finished."""
        self.consumer.close()

    def leave(self) -> None:
        """Make ``run`` return without waiting for handlers."""
        self._leaving = True
        self.consumer.close()


class GroupTransport[SubscriptionT: GroupSubscription](RelayTarget, Monitored):
    """A `ConsumerTransport` with one task per subscription."""

    capabilities = Capabilities(
        durable=True, ordered=True, at_least_once=True, supports_groups=True
    )
    takes_large_batches = True
    separates_patterns = False
    """Whether only those members of a group share events that also have the same pattern."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.healthy = False
        self._problem = "The transport is not running."
        self._subscriptions: dict[asyncio.Task[None], SubscriptionT] = {}
        self._consuming = False
        self._outcomes: Counter[str] = Counter()
        self._over_limit: set[str] = set()  # the streams that exceed max_len_approx

    @property
    def dispatchers(self) -> list[Dispatcher]:
        """The dispatcher of each subscription."""
        return [subscription.consumer.dispatcher for subscription in self._subscriptions.values()]

    async def stop_consuming(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop reading and wait for running handlers. Publishing keeps working until `stop`."""
        if not self._consuming:
            return
        self._consuming = False
        stops = [
            subscription.consumer.stop(timeout) for subscription in self._subscriptions.values()
        ]
        results = await asyncio.gather(*stops, return_exceptions=True)
        if problem := combine_errors(
            [result for result in results if isinstance(result, Exception)], timeout
        ):
            raise problem

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop consuming, release unhandled events to their groups, and disconnect."""
        try:
            await self.stop_consuming(timeout)
        finally:
            await self._disconnect()

    def find_problems(self) -> Problems:
        """Return the state of the server and of each handler."""
        handlers = (
            subscription.consumer.health.find_problems
            for subscription in self._subscriptions.copy().values()
        )
        return {
            self.name: None if self.healthy else self._problem,
            **Health(*handlers).find_problems(),
        }

    def readings(self) -> dict[str, Any]:
        """Return the metrics, for ``gateway.metrics(transport.readings)``."""
        return {
            "events_consumed": {(name,): count for name, count in self._outcomes.copy().items()},
            "event_streams_over_limit": len(self._over_limit),
        }

    @abstractmethod
    async def _disconnect(self) -> None:
        """Make the subscriptions leave their groups, then close the connections."""
