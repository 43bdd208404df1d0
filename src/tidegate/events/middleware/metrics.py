"""Middleware and recorders for publish and handler metrics."""

from __future__ import annotations

import logging
import time
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol
from weakref import WeakKeyDictionary

from tidegate._internal.extras import needs_extra
from tidegate.events.middleware.base import Middleware

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.events.middleware.base import Answers, Delivery, Handle, Send
    from tidegate.events.transports.base import Frame


Outcome = Literal["ok", "error"]
"""The outcome label of a publish or handler call."""

_LOG: Final = logging.getLogger("tidegate.events")

_BOUNDS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0),
)

# Cached per registry: a process may have several buses, and a metric can be registered only once.
_FAMILIES: Final[WeakKeyDictionary[Any, tuple[Any, Any]]] = WeakKeyDictionary()


class MetricsRecorder(Protocol):
    """Receives measurements. Its methods must not block or raise."""

    def published(self, event_type: str, transport: str, outcome: Outcome, seconds: float) -> None:
        """Record that a transport accepted or rejected an event."""

    def handled(self, event_type: str, handler: str, outcome: Outcome, seconds: float) -> None:
        """Record one handler attempt."""


class Metrics(Middleware):
    """Records each event sent to a transport and each handler call.

    Args:
        recorder: defaults to Prometheus with the global registry. Its errors are logged once and do
            not affect events.

    Raises:
        MissingExtra: there is no recorder, and prometheus-client is not installed.
    """

    order = 0

    def __init__(self, recorder: MetricsRecorder | None = None) -> None:
        self._recorder = PrometheusRecorder() if recorder is None else recorder
        self._has_failed = False

    async def around_send(self, transport: str, frames: Sequence[Frame], send: Send) -> Answers:
        """Time the transport call."""
        answers: Answers = ()
        began = time.perf_counter()
        try:
            answers = await send(frames)
        finally:
            seconds = time.perf_counter() - began
            for index, frame in enumerate(frames):
                accepted = index < len(answers) and answers[index] is None
                outcome: Outcome = "ok" if accepted else "error"
                self._tell("published", frame.envelope.type, transport, outcome, seconds)
        return answers

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Measure the handler."""
        outcome: Outcome = "error"
        began = time.perf_counter()
        try:
            await handle(delivery)
            outcome = "ok"
        finally:
            seconds = time.perf_counter() - began
            self._tell("handled", delivery.envelope.type, delivery.handler, outcome, seconds)

    def _tell(self, what: str, *facts: str | float) -> None:
        try:
            getattr(self._recorder, what)(*facts)
        except Exception:  # noqa: BLE001 - metrics must not fail an event
            if not self._has_failed:
                self._has_failed = True
                _LOG.exception("the metrics recorder failed; further failures are not logged")


class PrometheusRecorder:
    """Records Prometheus histograms.

    ``tidegate_events_published_seconds`` has the labels ``type``, ``transport`` and ``outcome``,
    ``tidegate_events_handled_seconds`` has ``type``, ``handler`` and ``outcome``; the ``_count`` of
    each is the number of events.

    Args:
        registry: defaults to the global registry. Recorders with the same registry share their
            histograms.

    Raises:
        MissingExtra: prometheus-client is not installed.
    """

    def __init__(self, registry: Any = None) -> None:
        with needs_extra("server", "prometheus-client"):
            import prometheus_client  # noqa: PLC0415 - optional dependency
        registry = prometheus_client.REGISTRY if registry is None else registry
        if registry not in _FAMILIES:
            published = prometheus_client.Histogram(
                "tidegate_events_published_seconds",
                "Time until a transport had accepted or refused an event.",
                ("type", "transport", "outcome"),
                registry=registry,
                buckets=_BOUNDS,
            )
            handled = prometheus_client.Histogram(
                "tidegate_events_handled_seconds",
                "Time that a handler took for an event.",
                ("type", "handler", "outcome"),
                registry=registry,
                buckets=_BOUNDS,
            )
            _FAMILIES[registry] = published, handled
        published, handled = _FAMILIES[registry]
        self._published = cache(published.labels)
        self._handled = cache(handled.labels)

    def published(self, event_type: str, transport: str, outcome: Outcome, seconds: float) -> None:
        """Observe a publish."""
        self._published(event_type, transport, outcome).observe(seconds)

    def handled(self, event_type: str, handler: str, outcome: Outcome, seconds: float) -> None:
        """Observe a handler's call."""
        self._handled(event_type, handler, outcome).observe(seconds)


class OpenTelemetryRecorder:
    """The histograms of OpenTelemetry's conventions for messaging.

    Args:
        meter: an ``opentelemetry.metrics.Meter``; by default that of the global provider.

    Raises:
        MissingExtra: opentelemetry-api is not installed.
    """

    def __init__(self, meter: Any = None) -> None:
        if meter is None:
            with needs_extra("otel", "opentelemetry-api"):
                from opentelemetry import metrics  # noqa: PLC0415 - optional dependency
            meter = metrics.get_meter("tidegate.events")
        self._published = meter.create_histogram(
            "messaging.client.operation.duration",
            unit="s",
            description="Time until a transport had accepted or refused an event.",
        )
        self._handled = meter.create_histogram(
            "messaging.process.duration",
            unit="s",
            description="Time that a handler took for an event.",
        )

    def published(self, event_type: str, transport: str, outcome: Outcome, seconds: float) -> None:
        """Record a publish."""
        self._published.record(seconds, _attributes("send", event_type, transport, outcome))

    def handled(self, event_type: str, handler: str, outcome: Outcome, seconds: float) -> None:
        """Record a handler's call."""
        attributes = _attributes("process", event_type, "tidegate", outcome)
        self._handled.record(seconds, {**attributes, "tidegate.handler": handler})


def _attributes(operation: str, event_type: str, system: str, outcome: Outcome) -> dict[str, str]:
    attributes = {
        "messaging.system": system,
        "messaging.operation.name": operation,
        "messaging.destination.name": event_type,
    }
    if outcome == "error":
        attributes["error.type"] = "_OTHER"
    return attributes
