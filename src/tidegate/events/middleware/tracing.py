"""Propagates W3C trace context from publishers to handlers, with or without OpenTelemetry."""

from __future__ import annotations

import re
from contextvars import ContextVar
from os import urandom
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from tidegate.events.middleware.base import Middleware
from tidegate.events.model.envelope import MAX_HEADER_VALUE_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tidegate.events.middleware.base import Answers, Delivery, Handle, Send
    from tidegate.events.model.envelope import Envelope
    from tidegate.events.transports.base import Frame


_FORM: Final = re.compile(
    r"(?!ff|00.{54})"  # only versions after 00 may have more than four fields
    r"[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?"
)
_NAMES: Final = ("traceparent", "tracestate")
_SAMPLED: Final = "01"


class TraceContext(NamedTuple):
    """A W3C trace context."""

    trace_id: str
    """32 hexadecimal digits."""
    span_id: str
    """16 hexadecimal digits."""
    flags: str = _SAMPLED
    """2 hexadecimal digits."""
    state: str = ""
    """Vendor data from the ``tracestate`` header."""

    @classmethod
    def of(cls, headers: Mapping[str, str]) -> TraceContext | None:
        """Parse event headers. Return ``None`` without a valid ``traceparent``."""
        found = _FORM.fullmatch(headers.get("traceparent", ""))
        if found is None:
            return None
        return cls(found[1], found[2], found[3], headers.get("tracestate", ""))

    def headers(self) -> dict[str, str]:
        """Return the trace headers. An oversized ``state`` loses its last members."""
        found = {"traceparent": f"00-{self.trace_id}-{self.span_id}-{self.flags}"}
        if self.state and (state := _fitting(self.state)):
            found["tracestate"] = state
        return found


current_trace: Final[ContextVar[TraceContext | None]] = ContextVar(
    "tidegate_current_trace", default=None
)
"""The handler's trace context, used when OpenTelemetry has no current span."""

untrusted_trace: Final[ContextVar[TraceContext | None]] = ContextVar(
    "tidegate_untrusted_trace", default=None
)
"""The trace context that strict `Tracing` removed from the current event."""


class Tracing(Middleware):
    """Creates a span for each published event and runs its handlers in the same trace.

    Events join the publisher's current trace or start a new one. If OpenTelemetry is installed, it
    supplies the current trace and records the spans. A handler's span links to the publisher's.

    Args:
        strict: distrust incoming trace context. It moves from the event to `untrusted_trace`, and
            each handler starts a new trace.
    """

    order = -50

    def __init__(self, *, strict: bool = False) -> None:
        self._strict = strict
        self._spans = _spans()

    def prepare(self, envelope: Envelope) -> Envelope:
        """Add trace headers. Unless strict, keep those that the publisher supplied."""
        if not self._strict and TraceContext.of(envelope.headers) is not None:
            return envelope
        ambient = self._ambient()
        own = None if self._spans is None else self._spans.publish(envelope)
        if own is None or (ambient is not None and own.span_id == ambient.span_id):
            # Nothing records spans here.
            own = _child(ambient)
        return replace(envelope, headers={**_without_trace(envelope.headers), **own.headers()})

    async def around_send(self, transport: str, frames: Sequence[Frame], send: Send) -> Answers:
        """Record each send out of the process in the event's own trace, also from a relay."""
        if self._spans is None or transport == "memory":
            return await send(frames)
        return await self._spans.send(transport, frames, send)

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Call the handler within the event's trace."""
        envelope = delivery.envelope
        came = TraceContext.of(envelope.headers)
        if self._strict:
            untrusted = untrusted_trace.set(came)
            envelope = replace(envelope, headers=_without_trace(envelope.headers))
            delivery = replace(delivery, envelope=envelope)
            came = None
        else:
            untrusted = None
        token = current_trace.set(_child(came))
        try:
            if self._spans is None:
                await handle(delivery)
            else:
                with self._spans.handle(delivery, came):
                    await handle(delivery)
        finally:
            current_trace.reset(token)
            if untrusted is not None:
                untrusted_trace.reset(untrusted)

    def _ambient(self) -> TraceContext | None:
        known = None if self._spans is None else self._spans.current()
        return known or current_trace.get()


class _Spans:
    """Creates OpenTelemetry spans."""

    def __init__(self, trace: Any) -> None:
        self._trace = trace
        self._tracer = trace.get_tracer("tidegate.events")

    def current(self) -> TraceContext | None:
        """Return the current span's context."""
        return self._context(self._trace.get_current_span())

    def publish(self, envelope: Envelope) -> TraceContext | None:
        """Record that an event was published, if anything is recorded."""
        if self._is_idle():
            return None
        span = self._tracer.start_span(
            f"create {envelope.type}",
            kind=self._trace.SpanKind.PRODUCER,
            attributes=_attributes(envelope, "create"),
        )
        span.end()
        return self._context(span)

    async def send(self, transport: str, frames: Sequence[Frame], send: Send) -> Answers:
        """Send frames, with one span for each."""
        if self._is_idle():
            return await send(frames)
        trace = self._trace
        spans = [
            self._tracer.start_span(
                f"send {envelope.type}",
                context=trace.set_span_in_context(self._remote(TraceContext.of(envelope.headers))),
                kind=trace.SpanKind.CLIENT,
                attributes={**_attributes(envelope, "send"), "tidegate.transport": transport},
            )
            for envelope in (frame.envelope for frame in frames)
        ]
        results: Answers = ()
        try:
            results = await send(frames)
        except BaseException as error:
            results = [error] * len(frames)
            raise
        finally:
            for span, result in zip(spans, results, strict=False):
                if result is not None:
                    span.set_status(trace.StatusCode.ERROR, type(result).__name__)
                span.end()
        return results

    def _remote(self, came: TraceContext | None) -> Any:
        """Return the publisher's span."""
        trace = self._trace
        if came is not None:
            span_context = trace.SpanContext(
                int(came.trace_id, 16),
                int(came.span_id, 16),
                is_remote=True,
                trace_flags=trace.TraceFlags(int(came.flags, 16)),
                trace_state=trace.TraceState.from_header([came.state]) if came.state else None,
            )
            return trace.NonRecordingSpan(span_context)
        return trace.INVALID_SPAN

    def handle(self, delivery: Delivery, came: TraceContext | None) -> Any:
        """Return a context manager that makes a handler's span the current one."""
        trace = self._trace
        publisher = self._remote(came)
        if self._is_idle():
            # Keep the handler's calls through other libraries in the trace.
            return trace.use_span(publisher)
        return self._tracer.start_as_current_span(
            f"process {delivery.envelope.type}",
            context=trace.set_span_in_context(publisher),
            kind=trace.SpanKind.CONSUMER,
            links=[] if came is None else [trace.Link(publisher.get_span_context())],
            attributes={
                **_attributes(delivery.envelope, "process"),
                "messaging.consumer.group.name": delivery.group or "",
                "tidegate.handler": delivery.handler,
                "tidegate.attempt": delivery.attempt,
            },
        )

    def _is_idle(self) -> bool:
        """Return whether no SDK is configured yet. One can be set at any time."""
        trace = self._trace
        return isinstance(self._tracer, trace.ProxyTracer) and isinstance(
            trace.get_tracer_provider(), trace.ProxyTracerProvider
        )

    def _context(self, span: Any) -> TraceContext | None:
        found = span.get_span_context()
        if not found.is_valid:
            return None
        return TraceContext(
            f"{found.trace_id:032x}",
            f"{found.span_id:016x}",
            f"{found.trace_flags:02x}",
            found.trace_state.to_header(),
        )


def _spans() -> _Spans | None:
    try:
        from opentelemetry import trace  # noqa: PLC0415 - optional dependency
    except ImportError:
        return None
    return _Spans(trace)


def _child(parent: TraceContext | None) -> TraceContext:
    """A new span, in the trace of its parent if it has one."""
    span_id = urandom(8).hex()
    if parent is None:
        return TraceContext(urandom(16).hex(), span_id)
    return TraceContext(parent.trace_id, span_id, parent.flags, parent.state)


def _fitting(state: str) -> str:
    """Reduce an untrusted ``tracestate`` to a valid header value."""
    if not state.isascii():
        return ""
    if len(state) <= MAX_HEADER_VALUE_BYTES:
        return state
    return state[: MAX_HEADER_VALUE_BYTES + 1].rpartition(",")[0]


def _without_trace(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name not in _NAMES}


def _attributes(envelope: Envelope, operation: str) -> dict[str, str]:
    return {
        "messaging.system": "tidegate",
        "messaging.operation.name": operation,
        "messaging.destination.name": envelope.type,
        "messaging.message.id": envelope.id,
    }
