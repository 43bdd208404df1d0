"""Refuses a changed pattern, which would skip or repeat the events of its group.

Each group and pattern has its own consumer, so a changed pattern would start again at ``start_id``.
Nor can it share the old consumer, whose workers acknowledge the types that they do not match.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import BrokerUnavailable, BusStopped, InvalidConfig
from tidegate.events.model.patterns import Pattern
from tidegate.events.transports.jetstream.consumers import (
    may_belong_to,
    read_listing,
    require_responses,
)

if TYPE_CHECKING:
    from tidegate.events.transports.base import SubscriptionSpec
    from tidegate.events.transports.jetstream.store import JetStreamStore


_LISTING_SECONDS: Final = 1.0


class PatternChanges:
    """Compares a new consumer with the existing ones.

    Hundreds of handlers can join together, and a listing for each would take quadratic time. So
    they share one.
    """

    def __init__(self, store: JetStreamStore) -> None:
        self._store = store
        self._consumers: list[dict[str, Any]] = []
        self._silent: set[str] = set()  # the names of the consumers that the listing lacks
        self._expires_at = -math.inf
        self._listing: asyncio.Task[None] | None = None
        self._failure: BrokerUnavailable | None = None  # of the last listing

    async def check(self, spec: SubscriptionSpec) -> None:
        """Raise `InvalidConfig` if a new consumer would replace one that its bus no longer has.

        Raises `BrokerUnavailable` if a consumer of its group stays silent.
        """
        if monotonic() >= self._expires_at:
            if self._listing is None or self._listing.done():
                self._listing = self._store.connection.spawn(self._list())
            await asyncio.wait([self._listing])
            if self._listing.cancelled():
                raise BusStopped
            if self._failure:
                raise self._failure
        pattern = Pattern(spec.pattern)
        consumers = self._list_group(spec)
        for consumer in consumers:
            old = consumer["config"]["metadata"].get("pattern", spec.pattern)
            is_kept = old == spec.pattern or old in spec.group_patterns
            if is_kept or not pattern.overlaps(Pattern(old)):
                continue
            self._expires_at = -math.inf  # the next attempt may follow the consumer's removal
            removals = ", ".join(
                f"`nats consumer rm {other['stream_name']} {other['name']}`" for other in consumers
            )
            raise InvalidConfig(
                f"The group {spec.group!a} has run with the pattern {old!a}, so on NATS the "
                f"pattern {spec.pattern!a} would skip or repeat its events. Keep {old!a}, and "
                "subscribe to further types separately. If this is another handler, give it its "
                "own group. To replace the pattern, stop publishing, let the old workers finish, "
                f'stop them, run {removals}, and start the new workers with start_id = "$" before '
                "you publish again."
            )
        require_responses(name for name in self._silent if may_belong_to(spec.group or "", name))

    def find_start(self, spec: SubscriptionSpec, last: int) -> int:
        """Return the sequence that a new consumer follows with ``start_id = "$"``, after `check`.

        That is the group's earliest start, unless the group has handled some of these types.
        """
        pattern = Pattern(spec.pattern)
        start = last
        for consumer in self._list_group(spec):
            config = consumer["config"]
            if pattern.overlaps(Pattern(config["metadata"].get("pattern", spec.pattern))):
                return last
            start = min(start, config.get("opt_start_seq", 1) - 1)
        return start

    def add(self, consumer: dict[str, Any]) -> None:
        """Note a consumer that was created after the listing."""
        self._consumers.append(consumer)

    def _list_group(self, spec: SubscriptionSpec) -> list[dict[str, Any]]:
        return [
            consumer
            for consumer in self._consumers
            if consumer["config"].get("metadata", {}).get("group") == spec.group
        ]

    async def _list(self) -> None:
        try:
            listing = await read_listing(self._store.events)
        except BrokerUnavailable as error:
            self._failure = error
        else:
            self._consumers = listing.consumers
            self._silent = listing.silent
            self._failure = None
            self._expires_at = monotonic() + _LISTING_SECONDS
