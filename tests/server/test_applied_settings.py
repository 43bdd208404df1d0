"""Settings reach every part of the server."""

import asyncio

import httpx
import pytest

from tests.support.servers import serve_app, wait_until
from tidegate.config import load_config
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.server import ServerSettings, create_app


def build_app(tmp_path, text):
    (path := tmp_path / "tidegate.toml").write_text(text)
    return create_app(ServerSettings.from_config(load_config(path, environ={}), dev=True))


def test_stream_and_body_settings_apply_to_sessions(tmp_path):
    app = build_app(tmp_path, "[gateway]\nretry_ms = 100000\nmax_body_bytes = 1024")
    with serve_app(app) as url, httpx.Client(base_url=str(url), timeout=30) as client:
        client.post("/session", json={"sessionId": "a"}).raise_for_status()
        large = {"type": "a", "data": "x" * 2000}
        assert client.post("/session/a/events", json=large).status_code == 413
        with client.stream("GET", "/session/a/events") as stream:
            line = next(text for text in stream.iter_lines() if text.startswith("retry:"))
        assert int(line.split()[1]) >= 50_000


@pytest.mark.slow
def test_the_metrics_middleware_is_exported(tmp_path):
    asyncio.run(upgrade(database := f"sqlite:///{tmp_path}/shop.db"))
    app = build_app(
        tmp_path,
        f"""[events]
        database.url = "{database}"
        middleware.metrics = true
        transports = {{ outbox.enabled = true, live.enabled = true }}
        routing = [{{ pattern = "*", transports = ["outbox", "live"], channel = "a" }}]""",
    )
    with serve_app(app) as url:
        url.call(lambda: app.state.bus.publish(RawEvent("paid", {})))
        sample = 'tidegate_events_published_seconds_count{outcome="ok",transport="live"'
        wait_until(lambda: sample in httpx.get(f"{url}/metrics").text)
