"""Warns when a group's new pattern skips or repeats the events of its old pattern.

Each group and pattern has its own consumer, so a changed pattern starts again at ``start_id``.
Nothing is repaired, because another process may still use the old pattern.
"""

from __future__ import annotations

import logging
from contextlib import suppress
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
        # Both lists last until the next report.
        self._created: list[tuple[str, str]] = []  # the group and pattern of each new consumer
        self._consumers: list[dict[str, Any]] = []  # all of them, once the first was created

    async def find(self, store: JetStreamStore, group: str, pattern: str) -> None:
        """Note a new consumer, and find the consumers that it may replace."""
        self._created.append((group, pattern))
        # Hundreds of handlers can join together, and a listing for each would take quadratic time.
        if len(self._created) == 1:
            with suppress(BrokerUnavailable):  # a warning is no reason to fail the start
                self._consumers = await store.list_consumers(complete=False)

    def report(self, in_use: Container[str]) -> None:
        """Warn of the replaced consumers, except those whose names are ``in_use``."""
        for consumer in self._consumers:
            name = consumer["name"]
            pattern = None if name in in_use else self._find_new_pattern(consumer)
            if pattern is None:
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
        self._created = []
        self._consumers = []

    def _find_new_pattern(self, consumer: dict[str, Any]) -> str | None:
        """Return a new pattern of the consumer's group that skips or repeats its events."""
        metadata = consumer["config"].get("metadata", {})
        repeats = self._start_id == "0" and consumer["delivered"]["consumer_seq"] > 0
        if not repeats and _count_waiting(consumer) == 0:
            return None
        for group, pattern in self._created:
            old_pattern = metadata.get("pattern", pattern)
            is_other_pattern = metadata.get("group") == group and old_pattern != pattern
            if is_other_pattern and Pattern(old_pattern).overlaps(Pattern(pattern)):
                return pattern
        return None


def _count_waiting(consumer: dict[str, Any]) -> int:
    return int(consumer["num_pending"] + consumer["num_ack_pending"])
