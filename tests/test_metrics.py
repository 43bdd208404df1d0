import re
import threading
from pathlib import Path

import httpx
import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics
from prometheus_client.parser import text_string_to_metric_families
from starlette.applications import Starlette

from tidegate import Gateway, Sessions
from tidegate.metrics import BACKLOG_FRAMES, METRICS, Metrics
from tidegate.stream.deliveries import Histogram

PAGE = (Path(__file__).parents[1] / "docs/operations/metrics.md").read_text(encoding="utf-8")


def samples(metrics):
    text, _ = metrics.text()
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def shown(name):
    return f"tidegate_{name}" + ("_total" if METRICS[name].type == "counter" else "")


GATEWAY_METRICS = {
    name: metric
    for name, metric in METRICS.items()
    if not name.startswith(("outbox_", "events_consumed", "event_streams_"))
}


def test_an_idle_gateway_exports_all_its_metrics():
    found = samples(Gateway().metrics())
    for name, metric in GATEWAY_METRICS.items():
        if metric.type == "histogram":
            assert found[f"tidegate_{name}_count",] == 0
            assert found[f"tidegate_{name}_bucket", "+Inf"] == 0
        for labels in metric.samples:
            assert len(labels) == len(metric.labels)
            assert found[(shown(name), *labels)] == 0
        if metric.type != "histogram" and not metric.labels:
            assert found[shown(name),] == 0


async def test_sessions_export_only_session_metrics():
    async with Sessions() as sessions:
        session = sessions.create("a")
        session.publish("m")
        found = samples(Metrics(sessions.readings))
    assert found["tidegate_publications_total",] == 1
    assert found["tidegate_evictions_total", "write_timeout"] == 0
    assert "tidegate_broker_up" not in {name for name, *_ in found}


def test_several_readings_are_added_up():
    def read():
        frames = Histogram(BACKLOG_FRAMES)
        frames.observe(3, 2)
        return {
            "streams": 2,
            "evictions": {("write_timeout",): 1, ("new",): 1},
            "backlog_frames": frames,
        }

    found = samples(Metrics(read, read, dict))
    assert found["tidegate_streams",] == 4
    assert found["tidegate_evictions_total", "write_timeout"] == 2
    assert found["tidegate_evictions_total", "new"] == 2
    assert found["tidegate_backlog_frames_sum",] == 12
    buckets = [found["tidegate_backlog_frames_bucket", str(float(b))] for b in BACKLOG_FRAMES]
    assert buckets == [0, 0, *[4] * (len(BACKLOG_FRAMES) - 2)]


async def test_openmetrics_format_is_negotiated():
    app = Starlette()
    app.add_route("/metrics", Gateway().metrics().endpoint)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://a") as client:
        plain = await client.get("/metrics")
        assert plain.headers["content-type"].startswith("text/plain; version=0.0.4")
        accept = {"Accept": "application/openmetrics-text; version=1.0.0, text/plain;q=0.5"}
        other = await client.get("/metrics", headers=accept)
        assert other.headers["content-type"].startswith("application/openmetrics-text")
    names = {family.name for family in openmetrics(other.text)}
    assert {f"tidegate_{name}" for name in GATEWAY_METRICS} <= names
    assert "process_open_fds" in names


async def test_custom_registry_collects_from_a_thread():
    async with Gateway() as gateway:
        registry = CollectorRegistry(auto_describe=True)
        registry.register(gateway.metrics())
        found = []
        thread = threading.Thread(
            target=lambda: found.append(registry.get_sample_value("tidegate_broker_up"))
        )
        thread.start()
        thread.join()
        assert found == [1]
    with pytest.raises(ValueError, match="Duplicated"):
        registry.register(Gateway().metrics())


def test_page_names_only_existing_metrics():
    known = {re.sub(r"_(sum|count)$", "", name[0]) for name in samples(Gateway().metrics())}
    known |= {shown(name) for name in METRICS}
    assert set(re.findall(r"\b(?:tidegate|process)_[a-z_]+[a-z]", PAGE)) <= known
