"""The counters and timings of the metrics middleware, and its recorders."""

import sys

import pytest
from opentelemetry.metrics import NoOpMeter
from prometheus_client import CollectorRegistry

from tests.events.middleware.support import DELIVERY
from tests.events.support import UserCreated, frame
from tidegate.errors import MissingExtra, QueueFull
from tidegate.events import EventBus, Retry
from tidegate.events.middleware import Metrics, OpenTelemetryRecorder, PrometheusRecorder


class Recorded(list):
    def published(self, event_type, transport, outcome, seconds):
        assert seconds >= 0
        self.append((event_type, transport, outcome))

    def handled(self, event_type, handler, outcome, seconds):
        assert seconds >= 0
        self.append((event_type, handler, outcome))


async def test_refused_publish_counts_as_transport_error():
    recorded = Recorded()

    async def refuse(frames):
        return [None, QueueFull("memory", 1)]

    async def fail(frames):
        raise ConnectionError

    await Metrics(recorded).around_send("memory", [frame(1), frame(2)], refuse)
    with pytest.raises(ConnectionError):
        await Metrics(recorded).around_send("redis", [frame(3)], fail)
    assert recorded == [
        ("user.created", "memory", "ok"),
        ("user.created", "memory", "error"),
        ("user.created", "redis", "error"),
    ]


async def test_handler_calls_are_counted():
    recorded = Recorded()

    async def well(_):
        pass

    async def badly(_):
        raise KeyError

    await Metrics(recorded).around_handle(DELIVERY, well)
    with pytest.raises(KeyError):
        await Metrics(recorded).around_handle(DELIVERY, badly)
    assert recorded == [("user.created", "h", "ok"), ("user.created", "h", "error")]


class Failing:
    def published(self, *_):
        raise OSError("no disk")

    handled = published


async def test_a_recorder_that_fails_changes_nothing_and_is_logged_once(caplog):
    handled = []
    bus = EventBus(recorder=Failing())
    bus.subscribe(UserCreated, handled.append, retry=Retry(base=0))
    async with bus:
        for name in "12":
            (result,) = await bus.publish(UserCreated(name))
            assert result.accepted
    assert handled == [UserCreated("1"), UserCreated("2")]
    assert [record.exc_info[0] for record in caplog.records] == [OSError]


async def test_prometheus_uses_histograms_that_buses_share():
    registry = CollectorRegistry()
    for _ in range(2):
        bus = EventBus(recorder=PrometheusRecorder(registry))
        bus.subscribe(UserCreated, lambda: None)
        async with bus:
            await bus.publish(UserCreated("7"))
    labels = {"type": "user.created", "outcome": "ok"}
    name = "tidegate_events_published_seconds"
    assert registry.get_sample_value(f"{name}_count", {**labels, "transport": "memory"}) == 2
    everything = {**labels, "transport": "memory", "le": "+Inf"}
    assert registry.get_sample_value(f"{name}_bucket", everything) == 2
    handled = [
        sample
        for family in registry.collect()
        for sample in family.samples
        if sample.name == "tidegate_events_handled_seconds_count"
    ]
    assert [sample.value for sample in handled] == [2]


def test_opentelemetry_attributes_follow_semantic_conventions():
    class Histogram:
        def record(self, seconds, attributes):
            seen.append(attributes)

    class Meter(NoOpMeter):
        def create_histogram(self, name, **_):
            names.append(name)
            return Histogram()

    names, seen = [], []
    recorder = OpenTelemetryRecorder(Meter("tidegate"))
    recorder.published("a", "memory", "error", 0.1)
    recorder.handled("a", "h", "ok", 0.1)
    assert names == ["messaging.client.operation.duration", "messaging.process.duration"]
    assert seen[0]["error.type"] == "_OTHER"
    assert (seen[1]["messaging.destination.name"], seen[1]["tidegate.handler"]) == ("a", "h")
    OpenTelemetryRecorder().published("a", "memory", "ok", 0.1)


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(MissingExtra, match="prometheus-client"):
        Metrics()
    with pytest.raises(MissingExtra, match="opentelemetry-api"):
        OpenTelemetryRecorder()
