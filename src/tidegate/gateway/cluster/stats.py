"""The counters that a node reports to the dashboard."""

from __future__ import annotations

import heapq
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate._internal.health import Fault  # noqa: TC001 - msgspec reads the hints

if TYPE_CHECKING:
    from tidegate.gateway.node.node import Node


TOP_CHANNELS: Final = 100


class NodeStats(msgspec.Struct, frozen=True, kw_only=True):
    """One node's current state and its totals since it started.

    Attributes:
        clock: the node's monotonic time, for computing rates.
        latency: the bucket counts of the delivery latency histogram.
        top_channels: subscriber counts of the node's largest channels.
    """

    id: str
    name: str
    since: float
    clock: float
    draining: bool
    healthy: bool
    streams: int
    channels: int
    totals: dict[str, int]
    latency: list[int]
    top_channels: dict[str, int]
    faults: tuple[Fault, ...] = ()


def read_stats(
    node: Node, node_id: str, *, since: float, streams: int, draining: bool
) -> NodeStats:
    """Read a node's counters without visiting its streams."""
    counts = node.counts
    channels = node.channels()
    largest = heapq.nlargest(TOP_CHANNELS, channels, key=attrgetter("streams"))
    return NodeStats(
        id=node_id,
        name=node.name,
        since=since,
        clock=monotonic(),
        draining=draining,
        healthy=node.healthy,
        faults=tuple(node.health.faults(include_stalled=True)),
        streams=streams,
        channels=len(channels),
        totals={
            "publishes": counts.publications,
            "deliveries": counts.deliveries.events,
            "evictions": counts.evictions.total(),
            "resyncs": counts.resyncs.total(),
        },
        latency=list(counts.deliveries.seconds.counts),
        top_channels={channel.name: channel.streams for channel in largest if channel.streams},
    )
