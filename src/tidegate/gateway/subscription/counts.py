"""Node counters, cheap to update and aggregated on demand."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from tidegate.gateway.brokers.base import PublishResult
from tidegate.gateway.subscription.backlog import BatchEntry, ReplayEntry
from tidegate.gateway.wire.frames import EventFrame
from tidegate.stream.deliveries import Deliveries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from tidegate.gateway.brokers.base import PublishError
    from tidegate.gateway.subscription.backlog import Entry


class NodeStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """A node's current gauges and cumulative counters.

    Attributes:
        streams: open streams.
        channels: channels with current or recent subscribers.
        subscriptions: pairs of stream and channel.
        publications: events stored through this node, excluding duplicate and suppressed ones.
        history_reads: reads from the broker.
        ring_reads: channel resumes served from the node's memory.
        gaps_healed: gaps filled from history without affecting clients.
        resumes: channel resumes by resync reason; ``""`` if nothing was lost.
        resyncs: resync frames by reason.
        warnings: slow-client warnings.
        evictions: evictions by reason.
        reconnects: recoveries of the broker connection.
    """

    streams: int
    channels: int
    subscriptions: int
    publications: int
    history_reads: int
    ring_reads: int
    gaps_healed: int
    resumes: dict[str, int]
    resyncs: dict[str, int]
    warnings: int
    evictions: dict[str, int]
    reconnects: int


class NodeCounts:
    """The mutable counters behind `NodeStatistics`, plus delivery counts and latency."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.deliveries = Deliveries()
        self.subscriptions = 0  # the sum of `LocalChannel.streams`, so that no scrape visits them
        self.publications = 0
        self.history_reads = 0
        self.ring_reads = 0
        self.gaps_healed = 0
        self.resumes: Counter[str] = Counter()
        self.resyncs: Counter[str] = Counter()
        self.warnings = 0
        self.evictions: Counter[str] = Counter()
        self.reconnects = 0

    def statistics(self, *, streams: int, channels: int, subscriptions: int) -> NodeStatistics:
        """Return a copy of the counters together with the given gauges."""
        return NodeStatistics(
            streams=streams,
            channels=channels,
            subscriptions=subscriptions,
            publications=self.publications,
            history_reads=self.history_reads,
            ring_reads=self.ring_reads,
            gaps_healed=self.gaps_healed,
            resumes=dict(self.resumes),
            resyncs=dict(self.resyncs),
            warnings=self.warnings,
            evictions=dict(self.evictions),
            reconnects=self.reconnects,
        )

    def published(self, results: Iterable[PublishResult | PublishError]) -> None:
        """Count the newly stored events."""
        for result in results:
            if isinstance(result, PublishResult) and not (result.duplicate or result.suppressed):
                self.publications += 1

    def written(
        self, batch: Sequence[tuple[bytes, Entry[Any]]], streams: int, ago: float = 0.0
    ) -> None:
        """Count a batch written to ``streams`` streams; see `WireFeed.written`."""
        events = missed = 0
        oldest: EventFrame | None = None
        for _, entry in batch:
            frame = entry.frame
            if type(frame) is EventFrame:
                events += 1
                if type(entry) is ReplayEntry:
                    missed += 1
                elif oldest is None:
                    oldest = frame
            elif type(entry) is BatchEntry:  # it follows a single event, which supplies the age
                events += entry.count
                if entry.is_replay:
                    missed += entry.count
        deliveries = self.deliveries
        deliveries.events += events * streams
        published = None if oldest is None else oldest.published_ms
        if published is not None:
            # Truncate both times to avoid a 0.5 ms bias. The difference can be negative if another
            # node's clock is ahead.
            late = int((self._clock() - ago) * 1000) - published
            deliveries.seconds.observe(
                late / 1000 if late > 0 else 0.0, (events - missed) * streams
            )
