"""Middleware around publishes and handlers. Subclass `Middleware` to add your own."""

from tidegate.events.middleware.base import Answers, Delivery, Handle, Middleware, Send
from tidegate.events.middleware.logging import Logging
from tidegate.events.middleware.metrics import (
    Metrics,
    MetricsRecorder,
    OpenTelemetryRecorder,
    Outcome,
    PrometheusRecorder,
)
from tidegate.events.middleware.recover import Recover
from tidegate.events.middleware.tracing import TraceContext, Tracing, current_trace, untrusted_trace

__all__ = [
    "Answers",
    "Delivery",
    "Handle",
    "Logging",
    "Metrics",
    "MetricsRecorder",
    "Middleware",
    "OpenTelemetryRecorder",
    "Outcome",
    "PrometheusRecorder",
    "Recover",
    "Send",
    "TraceContext",
    "Tracing",
    "current_trace",
    "untrusted_trace",
]
