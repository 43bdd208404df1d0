"""The names of all metrics, and what shows them to Prometheus.

Nothing is counted here. `Metrics` reads at each scrape what gateways and sessions count anyway, so
that no event and no stream costs anything for being measured. Nothing is global: each gateway
has metrics of its own, which go into a registry of their own or into yours.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Literal, get_args

import msgspec

from tidegate.channel.frames import EvictionReason, ResyncReason
from tidegate.errors import MissingExtra
from tidegate.stream.deliveries import DELIVERY_SECONDS, Histogram

try:
    from prometheus_client import CollectorRegistry, ProcessCollector
    from prometheus_client.exposition import choose_encoder
    from prometheus_client.metrics_core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
    )
except ImportError as error:
    raise MissingExtra("prometheus-client", "server") from error
from starlette.responses import Response

if TYPE_CHECKING:
    from collections.abc import Iterator

    from prometheus_client.metrics_core import Metric as Family
    from starlette.requests import Request

__all__ = ["BACKLOG_BYTES", "BACKLOG_FRAMES", "METRICS", "Metric", "Metrics", "Reading", "Readings"]

BACKLOG_FRAMES: Final = (0, 1, 4, 16, 64, 128, 192, 256, 512, 1024)
"""Up to which numbers of waiting frames streams are told apart."""

BACKLOG_BYTES: Final = (0, *(1024 * 4**power for power in range(8)))
"""Likewise for their bytes: to 16 MiB."""

Reading = int | Mapping[tuple[str, ...], int] | Histogram
"""The value of a metric: a number, one for each set of labels, or a histogram."""

Readings = Callable[[], Mapping[str, Reading]]
"""Returns values by the metrics' names, of those that it knows; may be called from any thread."""

_EVICTIONS: Final = [(reason,) for reason in get_args(EvictionReason)]
_LOST: Final[tuple[ResyncReason, ...]] = (
    *("cursor_invalid", "epoch_reset", "history_rewound", "ring_evicted"),
)


class Metric(msgspec.Struct, frozen=True):
    """What there is to know of a metric before it has a value.

    Attributes:
        type: Prometheus's. The name of a counter ends in ``_total``.
        help: what it says.
        labels: the names of its labels.
        samples: their values that are shown, with 0, before anything has happened.
        bounds: of a histogram's buckets.
    """

    type: Literal["counter", "gauge", "histogram"]
    help: str
    labels: tuple[str, ...] = ()
    samples: Sequence[tuple[str, ...]] = ()
    bounds: Sequence[float] = ()


METRICS: Final[Mapping[str, Metric]] = {
    "streams": Metric("gauge", "Open streams."),
    "channels": Metric("gauge", "Channels that streams of this node have, or had a moment ago."),
    "subscriptions": Metric("gauge", "Channels of all open streams, summed up."),
    "publications": Metric("counter", "Events published through this node and stored."),
    "deliveries": Metric("counter", "Events written to streams, once for each stream."),
    "delivery_seconds": Metric(
        "histogram",
        "Time from an event's publish until it was written to a stream.",
        bounds=DELIVERY_SECONDS,
    ),
    "backlog_frames": Metric(
        "histogram",
        "Frames that wait for a stream; each scrape looks at every stream once.",
        bounds=BACKLOG_FRAMES,
    ),
    "backlog_bytes": Metric(
        "histogram",
        "Bytes that wait for a stream; each scrape looks at every stream once.",
        bounds=BACKLOG_BYTES,
    ),
    "slow_warnings": Metric("counter", "Warnings given to clients that read too slowly."),
    "evictions": Metric(
        "counter", "Streams cut because their clients read too slowly.", ("reason",), _EVICTIONS
    ),
    "resumes": Metric(
        "counter",
        "Channels of returning streams: recovered, or resync with the reason of the loss.",
        ("outcome", "reason"),
        [("recovered", ""), *(("resync", reason) for reason in _LOST)],
    ),
    "resync": Metric(
        "counter",
        "Streams told that events of a channel are gone.",
        ("reason",),
        [(reason,) for reason in (*_LOST, "frames_dropped")],
    ),
    "gaps_healed": Metric(
        "counter", "Gaps between broker and node that were closed before a client saw them."
    ),
    "history_reads": Metric(
        "counter",
        "Reads of missed events: from the node's ring, or from the broker for all who wait.",
        ("source",),
        [("ring",), ("broker",)],
    ),
    "broker_up": Metric("gauge", "1 while the broker can be reached, else 0."),
    "broker_reconnects": Metric("counter", "Times that the broker could be reached again."),
    "drain_active": Metric("gauge", "1 from the moment that the node is told to stop, else 0."),
    "outbox_up": Metric("gauge", "1 while the relay can query the outbox, else 0."),
    "outbox_backlog": Metric("gauge", "Outbox rows that are due and not delivered yet."),
    "outbox_oldest_age_seconds": Metric("gauge", "Age of the oldest row in the outbox backlog."),
    "outbox_dead": Metric("gauge", "Outbox rows that the relay has given up on."),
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
"""All metrics by their names, without ``tidegate_`` and ``_total``."""


class Metrics:
    """A collector for prometheus-client, and an endpoint that shows it.

    Add ``metrics.endpoint`` to the routes of an application, or register the whole with a registry
    of your own. It may be scraped from any thread. What no reading knows is not shown.

    Args:
        readings: whose values to show; those of the same name are added up.
    """

    def __init__(self, *readings: Readings) -> None:
        self._readings = readings
        self._registry: CollectorRegistry | None = None

    def describe(self) -> Iterator[Family]:
        """Name the metrics without reading them: what a registry asks first."""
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
        """Return all metrics, and those of the process, as a scraper reads them.

        Args:
            accept: the request's ``Accept``: who names OpenMetrics gets that.

        Returns:
            The text, and its media type.
        """
        if self._registry is None:
            self._registry = CollectorRegistry()
            self._registry.register(self)
            ProcessCollector(registry=self._registry)
        encode, media_type = choose_encoder(accept)
        return encode(self._registry), media_type

    async def endpoint(self, request: Request) -> Response:
        """Answer a scrape: an endpoint for Starlette's and FastAPI's ``add_route``."""
        body, media_type = self.text(",".join(request.headers.getlist("accept")))
        return Response(body, headers={"content-type": media_type, "cache-control": "no-store"})


def _family(name: str, metric: Metric, readings: Sequence[Reading]) -> Family:
    full = f"tidegate_{name}"
    if metric.type == "histogram":
        return _histogram(full, metric, [one for one in readings if isinstance(one, Histogram)])
    kind = CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily
    family = kind(full, metric.help, labels=metric.labels)
    values: dict[tuple[str, ...], int] = dict.fromkeys(metric.samples or [()], 0)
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
    below, buckets = 0, []
    for number, bound in enumerate([*metric.bounds, float("inf")]):
        below += sum(one.counts[number] for one in readings)
        buckets.append(("+Inf" if bound == float("inf") else str(float(bound)), below))
    family = HistogramMetricFamily(full, metric.help)
    family.add_metric((), buckets, sum(one.sum for one in readings))
    return family
