"""Trims acknowledged events, and removes the consumers of retired groups."""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import Outgoing
from tidegate.backends.nats.jetstream import StoreFull, map_concurrently
from tidegate.events.transports.jetstream.dead_letters import fill_reserve
from tidegate.events.transports.jetstream.store import read_floor

if TYPE_CHECKING:
    from tidegate.config.events import JetStreamTransportConfig
    from tidegate.events.transports.jetstream.store import JetStreamStore


_LOG: Final = logging.getLogger("tidegate.events")
_TRIM_INTERVAL: Final = 5.0
_WORKER_TIMEOUT: Final = 0.5


class Retention:
    """The periodic cleanup, which every process runs.

    Attributes:
        over_limit: a consumer keeps the stream above ``max_len_approx``.
    """

    def __init__(self, store: JetStreamStore, config: JetStreamTransportConfig) -> None:
        self.over_limit = False
        self._store = store
        self._config = config
        self._trim_at = self._sweep_at = 0.0
        self._idle: dict[str, bytes] = {}  # stands in for the bucket while the store is full

    async def run_due(self) -> None:
        """Run the jobs whose interval has passed."""
        store = self._store
        config = self._config
        now = monotonic()
        due = now >= self._trim_at
        if due:
            self._trim_at = now + _TRIM_INTERVAL
        if config.max_len_approx:
            if store.connection.full or (due and await store.events.is_nearly_full()):
                await self._trim_handled()
            if due:
                await self._trim_to(config.max_len_approx)
        if due or store.connection.full:
            await fill_reserve(store)
        if config.max_age and due:
            await self._trim_handled(config.max_age)
        if config.idle_group_retention and now >= self._sweep_at:
            self._sweep_at = now + config.idle_group_sweep_interval
            consumers = await store.list_consumers()
            own = [
                consumer
                for consumer in consumers
                if "instance" in consumer["config"].get("metadata", {})
            ]
            self._idle = dict(filter(None, await map_concurrently(self._remove_if_idle, own)))

    async def _find_unacknowledged(self, consumer: dict[str, Any], end: int) -> int:
        """Return a consumer's first unacknowledged sequence, or ``end`` if that is lower."""
        if (start := read_floor(consumer) + 1) >= end:
            return end
        # The floor of a rare type lags far behind its first unacknowledged event.
        first = await self._store.events.get(next_by_subj=self._get_filter(consumer), seq=start)
        return min(first.seq, end) if first else end

    def _get_filter(self, consumer: dict[str, Any]) -> str:
        return str(consumer["config"].get("filter_subject", self._store.all_events))

    async def _trim_handled(self, min_age: float = 0) -> None:
        """Delete the events that have a group and that all of their groups have acknowledged."""
        store = self._store
        generation = self._store.events.generation
        end = (await store.events.api("STREAM.INFO"))["state"]["last_seq"] + 1
        if min_age:
            since = datetime.fromtimestamp(max(0, time.time() - min_age), UTC).isoformat()
            if young := await store.events.get(start_time=since, next_by_subj=store.all_events):
                end = min(end, young.seq)
        consumers = await store.list_consumers()
        ends = [(self._get_filter(c), await self._find_unacknowledged(c, end)) for c in consumers]
        for subject in {consumer["config"].get("filter_subject", "") for consumer in consumers}:
            if subject.startswith(f"{store.events.root}."):
                # Other groups may need the same events, so the slowest with an overlapping filter
                # decides.
                before = min(seq for other, seq in ends if _overlap(subject, other))
                if (old := await store.events.get(next_by_subj=subject)) and old.seq < before:
                    await store.events.purge(subject, before, generation)

    async def _trim_to(self, limit: int) -> None:
        store = self._store
        generation = self._store.events.generation
        oldest = await store.events.get(next_by_subj=store.all_events)
        excess = await store.count_events() - limit
        if oldest is None or excess <= 0:
            self.over_limit = False
            return
        end = oldest.seq + excess
        slowest = ""
        for consumer in await store.list_consumers():
            if (seq := await self._find_unacknowledged(consumer, end)) < end:
                end = seq
                slowest = consumer["name"]
        if end > oldest.seq:
            # A filter makes the server read the whole stream, so it is only the fallback.
            moved = await store.checkpoints.move_beyond(end)
            await store.events.purge("" if moved else store.all_events, end, generation)
        if slowest and not self.over_limit:
            _LOG.warning(
                "%s exceeds max_len_approx (%d). It cannot be trimmed until the consumer %s "
                "catches up. Run its workers, set idle_group_retention, or remove it with "
                "`nats consumer rm`.",
                store.events.name,
                limit,
                slowest,
            )
        self.over_limit = bool(slowest)

    async def _remove_if_idle(self, consumer: dict[str, Any]) -> tuple[str, bytes] | None:
        """Return the key and value that mark a remaining consumer as idle, if it is."""
        store = self._store
        name = consumer["name"]
        key = store.build_idle_key(name)
        if await store.has_workers(name, _WORKER_TIMEOUT):
            await store.attempts.delete(key)
            return None
        progress = [
            consumer["config"]["metadata"]["instance"],
            consumer["delivered"]["consumer_seq"],
        ]
        new = msgspec.json.encode([time.time(), progress])

        def merge(old: bytes) -> Outgoing:
            return Outgoing(key, old if msgspec.json.decode(old)[1] == progress else new)

        try:
            mark = await store.attempts.update(Outgoing(key, new), merge)
        except StoreFull:
            mark = merge(self._idle.get(key, new)).data
        if time.time() - msgspec.json.decode(mark)[0] < self._config.idle_group_retention:
            return key, mark
        if await store.delete_consumer(name):
            _LOG.warning(
                "Removed the idle group %a (consumer %s) with %d unread events.",
                consumer["config"]["metadata"].get("group"),
                name,
                consumer["num_pending"] + consumer["num_ack_pending"],
            )
        await store.attempts.delete(key)
        return None


def _overlap(first: str, second: str) -> bool:
    """Return whether a subject can match both filters."""
    for tokens in zip(first.split("."), second.split("."), strict=False):
        if ">" in tokens:
            return True
        if "*" not in tokens and tokens[0] != tokens[1]:
            return False
    return first.count(".") == second.count(".")
