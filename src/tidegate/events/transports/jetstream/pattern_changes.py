"""Warns when a group's new pattern skips or repeats the events of its old pattern.

Each group and pattern has its own consumer, so a changed pattern starts again at ``start_id``.
Nothing is repaired, because another process may still use the old pattern.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable
from tidegate.events.model.patterns import Pattern

if TYPE_CHECKING:
    from collections.abc import Container

    from tidegate.events.transports.jetstream.store import JetStreamStore


_LOG: Final = logging.getLogger("tidegate.events")
_ADVICE: Final = {
    "$": "skips those events. To handle them, run a worker with the old pattern, which also "
    "repeats newer events",
    "0": "handles those that it matches, and repeats handled events unless the inbox skips them. "
    'To avoid that, let the old pattern finish its events and change it with start_id = "$"',
}


class PatternChanges:
    """Keeps each warning until it is known that no handler of this bus has the old pattern."""

    def __init__(self, start_id: str) -> None:
        self._start_id = start_id
        # By the old consumer's name: its state when the new one was created, and the new pattern.
        self._found: dict[str, tuple[dict[str, Any], str]] = {}
        # One listing serves until the next report. A start can create hundreds of consumers, and
        # listing all of them for each would take quadratic time.
        self._consumers: list[dict[str, Any]] | None = None
        self._listing = asyncio.Lock()  # handlers that are added to a running bus join together

    async def find(self, store: JetStreamStore, group: str, pattern: str) -> None:
        """Note the consumers that the new consumer of a group and pattern may replace."""
        async with self._listing:
            if self._consumers is None:
                try:
                    self._consumers = await store.list_consumers(complete=False)
                except BrokerUnavailable:
                    # A warning is no reason to fail the start, or to time out for each handler.
                    self._consumers = []
        for consumer in self._consumers:
            metadata = consumer["config"].get("metadata", {})
            old_pattern = metadata.get("pattern", pattern)
            if metadata.get("group") != group or old_pattern == pattern:
                continue
            repeats = self._start_id == "0" and consumer["delivered"]["consumer_seq"] > 0
            is_affected = repeats or _count_waiting(consumer) > 0
            if is_affected and Pattern(old_pattern).overlaps(Pattern(pattern)):
                self._found[consumer["name"]] = consumer, pattern

    def report(self, in_use: Container[str]) -> None:
        """Warn of the noted consumers, except those whose names are ``in_use``."""
        for name, (consumer, pattern) in self._found.items():
            if name in in_use:
                continue
            metadata = consumer["config"]["metadata"]
            _LOG.warning(
                "The group %a has %d waiting events for its old pattern %a. Its new pattern %a %s. "
                "Once no worker needs the old pattern, remove its consumer: nats consumer rm %s %s",
                metadata["group"],
                _count_waiting(consumer),
                metadata["pattern"],
                pattern,
                _ADVICE[self._start_id],
                consumer["stream_name"],
                name,
            )
        self._found.clear()
        self._consumers = None
        self._listing = asyncio.Lock()  # after a stop, the bus may start in another event loop


def _count_waiting(consumer: dict[str, Any]) -> int:
    return int(consumer["num_pending"] + consumer["num_ack_pending"])
