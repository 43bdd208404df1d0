"""Metric definitions and the Prometheus collector.

Each scrape reads counters that gateways and sessions already keep, so metrics add no cost per event
or stream. There is no global registry: each gateway has its own collector.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Final, Literal, get_args

import msgspec

from tidegate._internal.extras import needs_extra
from tidegate.channel.frames import EvictionReason, ResyncReason
from tidegate.stream.deliveries import DELIVERY_SECONDS, Histogram

with needs_extra("server", "prometheus-client"):
    import_module("prometheus_client")  # `-X lazy_imports=all` defers import statements
    from prometheus_client import CollectorRegistry, ProcessCollector
    from prometheus_client.exposition import choose_encoder
    from prometheus_client.metrics_core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
    )
from starlette.responses import Response

if TYPE_CHECKING:
    from collections.abc import Iterator

    from prometheus_client.metrics_core import Metric as Family
    from starlette.requests import Request

__all__ = [
    "BACKLOG_BYTES",
    "BACKLOG_FRAMES",
    "METRICS",
    "Histogram",
    "Metric",
    "Metrics",
    "Reading",
    "Readings",
]

BACKLOG_FRAMES: Final = (0, 1, 4, 16, 64, 128, 192, 256, 512, 1024)
"""Histogram buckets for backlog length, in frames."""

BACKLOG_BYTES: Final = (0, *(1024 * 4**power for power in range(8)))
"""Histogram buckets for backlog size, up to 16 MiB."""

Reading = int | Mapping[tuple[str, ...], int] | Histogram
"""The value of a metric: a number, one for each set of labels, or a histogram."""

Readings = Callable[[], Mapping[str, Reading]]
"""Returns one source's samples by metric name. May be called from any thread."""

_EVICTIONS: Final = [(reason,) for reason in get_args(EvictionReason)]
_LOST: Final[tuple[ResyncReason, ...]] = (
    *("cursor_invalid", "epoch_reset", "history_rewound", "ring_evicted"),
)


class Metric(msgspec.Struct, frozen=True):
    """A metric definition.

    Attributes:
        type: the Prometheus type. Counters are exported with a ``_total`` suffix.
        help: the description.
        labels: the label names.
        samples: label values to export as 0 before their first observation.
        bounds: the upper bounds of a histogram's buckets.
    """

    type: Literal["counter", "gauge", "histogram"]
    help: str
    labels: tuple[str, ...] = ()
    samples: Sequence[tuple[str, ...]] = ()
    bounds: Sequence[float] = ()


METRICS: Final[Mapping[str, Metric]] = {
    "streams": Metric("gauge", "Open streams."),
    "channels": Metric("gauge", "Channels with current or recent subscribers on this node."),
    "subscriptions": Metric("gauge", "Channel subscriptions across all open streams."),
    "queued_streams": Metric(
        "gauge", "New streams that wait for their turn to subscribe or to read history."
    ),
    "publications": Metric("counter", "Events published through this node and stored."),
    "deliveries": Metric("counter", "Events written to streams, once for each stream."),
    "delivery_seconds": Metric(
        "histogram",
        "Time from an event's publish until it was written to a stream.",
        bounds=DELIVERY_SECONDS,
    ),
    "backlog_frames": Metric(
        "histogram",
        "Queued frames per stream, sampled once per scrape.",
        bounds=BACKLOG_FRAMES,
    ),
    "backlog_bytes": Metric(
        "histogram",
        "Queued bytes per stream, sampled once per scrape.",
        bounds=BACKLOG_BYTES,
    ),
    "slow_warnings": Metric("counter", "Warnings sent to slow clients."),
    "evictions": Metric(
        "counter", "Streams closed because the client read too slowly.", ("reason",), _EVICTIONS
    ),
    "resumes": Metric(
        "counter",
        "Channel resume attempts, by outcome and resync reason.",
        ("outcome", "reason"),
        [("recovered", ""), *(("resync", reason) for reason in _LOST)],
    ),
    "resync": Metric(
        "counter",
        "Resync notices sent because events are no longer available.",
        ("reason",),
        [(reason,) for reason in (*_LOST, "frames_dropped", "event_lost")],
    ),
    "gaps_healed": Metric(
        "counter", "Gaps between broker and node repaired before reaching a client."
    ),
    "history_reads": Metric(
        "counter",
        "History reads, from the node's ring or from the broker (shared by waiting clients).",
        ("source",),
        [("ring",), ("broker",)],
    ),
    "broker_up": Metric("gauge", "1 while the broker can be reached, else 0."),
    "broker_reconnects": Metric("counter", "Reconnections to the broker."),
    "drain_active": Metric("gauge", "1 once graceful shutdown has started, else 0."),
    "part_up": Metric("gauge", "1 while a part of this process works, else 0.", ("part",)),
    "fault": Metric("gauge", "1 for each failing part.", ("part", "cause")),
    "outbox_up": Metric("gauge", "1 while the relay can query the outbox, else 0."),
    "outbox_backlog": Metric("gauge", "Outbox rows that are due and not delivered yet."),
    "outbox_oldest_age_seconds": Metric("gauge", "Age of the oldest row in the outbox backlog."),
    "outbox_dead": Metric("gauge", "Outbox rows that the relay has given up on."),
    "outbox_unclaimed": Metric("gauge", "Events for in-process handlers that no handler claims."),
    "outbox_resent": Metric(
        "counter", "Events sent again because a target lost them.", ("target",)
    ),
    "outbox_unrecoverable": Metric(
        "counter", "Events that a target lost and that could not be sent again.", ("target",)
    ),
    "outbox_target_resets": Metric(
        "counter", "Times that a target was found empty, or older than the journal.", ("target",)
    ),
    "outbox_database_rewinds": Metric(
        "counter", "Times that the database was found to be behind a target.", ("target",)
    ),
    "capture_misses": Metric(
        "counter", "Writes that may have changed a channel without an event.", ("table", "cause")
    ),
    "events_consumed": Metric(
        "counter",
        "Outcomes of deliveries to consumer groups.",
        ("outcome",),
        [("handled",), ("failed",), ("dead",), ("quarantined",)],
    ),
    "event_streams_over_limit": Metric(
        "gauge", "Streams above max_len_approx because a consumer group is behind."
    ),
}
"""All metrics by name, without the ``tidegate_`` prefix and ``_total`` suffix."""


class Metrics:
    """A prometheus-client collector with an HTTP endpoint.

    Add `endpoint` to an application's routes, or register the collector with your own registry. It
    can be scraped from any thread. Samples with the same name are summed across `readings`; metrics
    that no source provides are omitted.
    """

    def __init__(self, *readings: Readings) -> None:
        self._readings = readings

    @cached_property
    def registry(self) -> CollectorRegistry:
        """What `endpoint` serves: these metrics, the process's, and any that you register."""
        registry = CollectorRegistry()
        registry.register(self)
        ProcessCollector(registry=registry)
        return registry

    def describe(self) -> Iterator[Family]:
        """List the metrics for registration, without reading their values."""
        for name, metric in METRICS.items():
            yield _family(name, metric, ())

    def collect(self) -> Iterator[Family]:
        """Read all metrics now."""
        readings = [read() for read in self._readings]
        for name, metric in METRICS.items():
            known = [values[name] for values in readings if name in values]
            if known:
                yield _family(name, metric, known)

    def text(self, accept: str = "") -> tuple[bytes, str]:
        """Return the exposition body, including process metrics, and its media type.

        Uses OpenMetrics if the ``Accept`` header in `accept` requests it.
        """
        encode, media_type = choose_encoder(accept)
        return encode(self.registry), media_type

    async def endpoint(self, request: Request) -> Response:
        """Handle a scrape. Pass this to Starlette's or FastAPI's ``add_route``."""
        body, media_type = self.text(",".join(request.headers.getlist("accept")))
        return Response(body, headers={"content-type": media_type, "cache-control": "no-store"})


def _family(name: str, metric: Metric, readings: Sequence[Reading]) -> Family:
    full = f"tidegate_{name}"
    if metric.type == "histogram":
        return _histogram(
            full, metric, [reading for reading in readings if isinstance(reading, Histogram)]
        )
    kind = CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily
    family = kind(full, metric.help, labels=metric.labels)
    values: dict[tuple[str, ...], int] = dict.fromkeys(metric.samples if metric.labels else [()], 0)
    for reading in readings:
        if isinstance(reading, int):
            values[()] += reading
        elif isinstance(reading, Mapping):
            for labels, value in reading.items():
                values[labels] = values.get(labels, 0) + value
    for labels, value in values.items():
        family.add_metric(labels, value)
    return family


def _histogram(full: str, metric: Metric, readings: Sequence[Histogram]) -> Family:
    below = 0
    buckets = []
    for number, bound in enumerate([*metric.bounds, float("inf")]):
        below += sum(reading.counts[number] for reading in readings)
        buckets.append(("+Inf" if bound == float("inf") else str(float(bound)), below))
    family = HistogramMetricFamily(full, metric.help)
    family.add_metric((), buckets, sum(reading.sum for reading in readings))
    return family
