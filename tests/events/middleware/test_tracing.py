"""Trace propagation: from the current span into events, and from events into handlers."""

import sys

import pytest
from opentelemetry import context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.events.support import UserCreated, frame
from tests.support.servers import eventually
from tidegate.events import Envelope, EventBus
from tidegate.events.middleware import Tracing
from tidegate.events.middleware.tracing import TraceContext, current_trace, untrusted_trace

FORGED = TraceContext("a" * 32, "b" * 16)
LONG_STATE = ",".join(f"v{number}={'x' * 200}" for number in range(6))


@pytest.fixture(params=["with the API alone", "without OpenTelemetry"])
def library(request, monkeypatch):
    if request.param == "without OpenTelemetry":
        monkeypatch.setitem(sys.modules, "opentelemetry", None)


@pytest.fixture
def sdk():
    """A real OpenTelemetry SDK."""
    provider = TracerProvider()
    provider.exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(provider.exporter))
    return provider


@pytest.fixture
def spans(monkeypatch, sdk):
    """The spans of an SDK that is not installed globally."""
    monkeypatch.setattr(trace, "get_tracer", sdk.get_tracer)
    return sdk.exporter


async def chain(bus, publish):
    """Publish an event whose handler publishes another, and return both envelopes."""
    seen = []

    @bus.on("user.created")
    async def handler(evt, envelope: Envelope):
        seen.append(envelope)
        if len(seen) == 1:
            await bus.publish(UserCreated("2"))

    async with bus:
        await publish(bus)
        await eventually(lambda: len(seen) == 2)
    return seen


@pytest.mark.usefixtures("library")
async def test_handler_publish_continues_the_trace():
    bus = EventBus(middlewares=[Tracing()])
    first, second = await chain(bus, lambda bus: bus.publish(UserCreated("1")))
    assert len(first.trace_id) == 32
    assert len(first.span_id) == 16
    assert second.trace_id == first.trace_id
    assert second.span_id != first.span_id


@pytest.mark.usefixtures("library")
async def test_each_event_of_a_batch_has_its_own_span_in_its_own_headers():
    bus, seen = EventBus(middlewares=[Tracing()]), []

    @bus.on(UserCreated)
    async def handler(envelope: Envelope):
        seen.append(envelope)

    headers = {"a": "b"}
    async with bus:
        await bus.publish_batch([UserCreated("1"), UserCreated("2")], headers=headers)
    assert headers == {"a": "b"}
    first, second = seen
    assert first.span_id != second.span_id
    assert first.trace_id != second.trace_id
    for envelope in seen:
        assert envelope.headers["traceparent"].split("-")[1:3] == [
            envelope.trace_id,
            envelope.span_id,
        ]


@pytest.mark.usefixtures("library")
async def test_a_trace_that_the_publisher_gives_is_kept():
    bus = EventBus(middlewares=[Tracing()])
    given = FORGED._replace(state="vendor=1").headers()
    first, second = await chain(bus, lambda bus: bus.publish(UserCreated("1"), headers=given))
    assert (first.trace_id, first.span_id) == FORGED[:2]
    assert second.trace_id == FORGED.trace_id
    assert second.headers["tracestate"] == "vendor=1"


@pytest.mark.usefixtures("library")
async def test_strict_mode_moves_incoming_trace_aside():
    bus = EventBus.from_config({"events": {"middleware": {"tracing_strict": True}}})
    seen = []

    @bus.on(UserCreated)
    async def handler(envelope: Envelope):
        seen.append((envelope, untrusted_trace.get(), current_trace.get()))

    async with bus:
        await bus.publish(UserCreated("1"), headers=FORGED.headers() | {"a": "b"})
    ((envelope, untrusted, current),) = seen
    assert envelope.headers == {"a": "b"}
    assert untrusted is not None
    assert FORGED.trace_id not in (untrusted.trace_id, current.trace_id)


async def test_handler_context_propagates_without_sdk():
    bus, seen = EventBus(middlewares=[Tracing()]), []

    @bus.on(UserCreated)
    async def handler():
        headers = {}
        propagate.inject(headers)
        seen.append(headers)

    async with bus:
        await bus.publish(UserCreated("1"), headers=FORGED.headers())
    assert seen == [FORGED.headers()]


async def test_late_sdk_receives_spans(monkeypatch, sdk):
    bus = EventBus(middlewares=[Tracing()])
    # As trace.set_tracer_provider does it, which can be done once in a process.
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", sdk)
    bus.subscribe(UserCreated, lambda: None)
    async with bus:
        await bus.publish(UserCreated("1"))
    names = [span.name for span in sdk.exporter.get_finished_spans()]
    assert names == ["create user.created", "process user.created"]


async def test_with_an_sdk_a_handlers_span_is_linked_to_the_publishers(spans):
    tracer = trace.get_tracer("test")
    bus = EventBus(middlewares=[Tracing()])
    with tracer.start_as_current_span("request") as request:
        first, second = await chain(bus, lambda bus: bus.publish(UserCreated("1")))
    ours = request.get_span_context()
    assert {first.trace_id, second.trace_id} == {f"{ours.trace_id:032x}"}
    by_name = {}
    for span in spans.get_finished_spans():
        by_name.setdefault(span.name, []).append(span)
    created, handled = by_name["create user.created"], by_name["process user.created"]
    assert {f"{span.context.span_id:016x}" for span in created} == {first.span_id, second.span_id}
    for span in handled:
        (link,) = span.links
        assert span.parent.span_id == link.context.span_id
        assert link.context.span_id in {created_span.context.span_id for created_span in created}


@pytest.mark.parametrize(
    "header",
    [
        "",
        "00-abc-def-01",
        f"00-{'a' * 32}-{'b' * 16}-01-x",
        f"00-{'0' * 32}-{'b' * 16}-01",
        f"00-{'a' * 32}-{'0' * 16}-01",
        f"ff-{'a' * 32}-{'b' * 16}-01",
        f"00-{'A' * 32}-{'b' * 16}-01",
    ],
)
def test_invalid_traceparent_is_ignored(header):
    assert TraceContext.of({"traceparent": header}) is None


def test_a_later_version_of_the_header_is_understood():
    assert TraceContext.of({"traceparent": f"cc-{'a' * 32}-{'b' * 16}-01-more"}) == FORGED


@pytest.mark.parametrize(
    ("state", "kept"),
    [
        ("a=1,b=" + "x" * 1018, "a=1,b=" + "x" * 1018),
        ("a=1,b=" + "x" * 1019, "a=1"),
        ("a=" + "x" * 1022 + ",b=1", "a=" + "x" * 1022),
        (LONG_STATE, LONG_STATE[:1019]),
        ("a=" + "x" * 1023, ""),
        ("a=é", ""),
        ("a=\ud800", ""),
    ],
)
@pytest.mark.usefixtures("library")
async def test_oversized_tracestate_is_truncated(state, kept):
    seen = []
    bus = EventBus(middlewares=[Tracing()])

    @bus.on("user.created")
    async def handler(envelope: Envelope):
        seen.append(envelope)

    async with bus:
        token = current_trace.set(FORGED._replace(state=state))
        try:
            await bus.publish(UserCreated("7"))
        finally:
            current_trace.reset(token)
    (envelope,) = seen
    assert envelope.trace_id == FORGED.trace_id
    assert envelope.headers.get("tracestate", "") == kept


@pytest.mark.usefixtures("spans")
async def test_oversized_opentelemetry_tracestate_does_not_fail_publish():
    sent = {**FORGED.headers(), "tracestate": LONG_STATE}
    token = context.attach(propagate.extract(sent))
    try:
        async with EventBus(middlewares=[Tracing()]) as bus:
            assert await bus.publish(UserCreated("7"))
    finally:
        context.detach(token)


async def test_without_an_sdk_a_send_passes_through():
    async def send(frames):
        return [None] * len(frames)

    assert await Tracing().around_send("live", [frame()], send) == [None]


async def test_each_failed_send_is_an_error_span(spans):
    async def reject_one(frames):
        return [None, KeyError()]

    async def fail(frames):
        raise TimeoutError

    await Tracing().around_send("live", [frame(), frame()], reject_one)
    with pytest.raises(TimeoutError):
        await Tracing().around_send("live", [frame()], fail)
    errors = [span.status.description for span in spans.get_finished_spans()]
    assert errors == [None, "KeyError", "TimeoutError"]
