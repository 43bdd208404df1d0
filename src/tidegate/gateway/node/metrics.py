"""Metric samples derived from the node's counters."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.metrics import BACKLOG_BYTES, BACKLOG_FRAMES, Reading
from tidegate.stream.deliveries import Histogram

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidegate.gateway.node.node import Node
    from tidegate.stream import Drain


class GatewayMetrics:
    """A gateway's metric source; see `tidegate.metrics.Readings`."""

    def __init__(self, node: Node, drain: Drain) -> None:
        self._node = node
        self._drain = drain
        self._frames = Histogram(BACKLOG_FRAMES)
        self._bytes = Histogram(BACKLOG_BYTES)

    def __call__(self) -> Mapping[str, Reading]:
        """Collect all samples. Backlogs are sampled only at scrape time."""
        for frames, size, streams in self._node.backlogs():
            self._frames.observe(frames, streams)
            self._bytes.observe(size, streams)
        now = self._node.statistics()
        return {
            "streams": now.streams,
            "channels": now.channels,
            "subscriptions": now.subscriptions,
            "queued_streams": len(self._node.joins),
            "publications": now.publications,
            "deliveries": self._node.counts.deliveries.events,
            "delivery_seconds": self._node.counts.deliveries.seconds,
            "backlog_frames": self._frames,
            "backlog_bytes": self._bytes,
            "slow_warnings": now.warnings,
            "evictions": {(reason,): times for reason, times in now.evictions.items()},
            "resumes": {
                ("resync" if lost else "recovered", lost): times
                for lost, times in now.resumes.items()
            },
            "resync": {(reason,): times for reason, times in now.resyncs.items()},
            "gaps_healed": now.gaps_healed,
            "history_reads": {("ring",): now.ring_reads, ("broker",): now.history_reads},
            "broker_up": int(self._node.healthy),
            "broker_reconnects": now.reconnects,
            **self._node.health.readings(),
            "drain_active": int(self._drain.draining),
            "capture_misses": {},  # a node watches no model; `HostedGateway` adds its host's
        }
