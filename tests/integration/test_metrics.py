"""A server's metrics while clients connect, lag, are evicted and reconnect."""

import re
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette

from tests.gateway.support import HeldBroker, unavailable
from tests.integration.scraping import scrape, scraped
from tests.support.servers import open_stream, read_until, serve_app, serve_process
from tidegate import Gateway
from tidegate.stream import DetachProtocol

CONFIG = """
[namespaces.room]
[namespaces.tiny]
history_size = 2
"""


def publish(url, channel, *data):
    items = [{"channel": channel, "type": "m", "data": item} for item in data]
    answer = httpx.post(f"{url}/v1/publish", json=items, trust_env=False)
    assert answer.status_code == 200, answer.text


class Client:
    """A client that remembers its cursor."""

    def __init__(self, url, channel, cursor=None):
        query = f"channel={channel}" + ("" if cursor is None else f"&lastEventId={cursor}")
        self.sock = open_stream(url.address, f"/v1/stream?{query}")
        self.received = read_until(self.sock, b"event: stream_open")

    def until(self, text):
        if text not in self.received:
            self.received += read_until(self.sock, text)
        return self

    def leave(self):
        self.sock.close()
        return re.findall(rb"^id: (\S+)", self.received, re.MULTILINE)[-1].decode()


@pytest.mark.server
def test_every_server_metric_tracks_client_activity(tmp_path):
    config = tmp_path / "tidegate.toml"
    config.write_text(CONFIG)
    with serve_process("--dev", "--config", str(config)) as url:
        first = scrape(url)
        assert {name for name, value in first.items() if value and name[0][:8] != "process_"} == {
            ("broker_up",),
            ("part_up", "broker"),
            ("part_up", "cluster state"),
        }

        clients = [Client(url, "room:1") for _ in range(3)]
        for number in range(4):
            publish(url, "room:1", f"<{number}>")
        for client in clients:
            client.until(b"<3>")
        seen = scraped(
            url,
            {
                ("streams",): 3,
                ("channels",): 1,
                ("subscriptions",): 3,
                ("publications_total",): 4,
                ("deliveries_total",): 12,
                ("delivery_seconds_count",): 12,
                ("backlog_frames_sum",): 0,
            },
        )
        assert seen("delivery_seconds_bucket", "10.0") == 12
        assert seen("backlog_frames_count") >= 3

        # Who comes back gets what he missed from the node's own memory; it is late by no fault.
        cursor = clients.pop().leave()
        publish(url, "room:1", "<4>")
        clients.append(Client(url, "room:1", cursor).until(b"<4>"))
        scraped(
            url,
            {
                ("resumes_total", "recovered", ""): 1,
                ("history_reads_total", "ring"): 1,
                ("history_reads_total", "broker"): 0,
                ("deliveries_total",): 15,
                ("delivery_seconds_count",): 14,
            },
        )

        # Who comes back too late has lost events.
        cursor = Client(url, "tiny:1").leave()
        publish(url, "tiny:1", 1, 2, 3, 4)
        Client(url, "tiny:1", cursor).until(b"event: replay_complete").leave()
        Client(url, "tiny:1", "nonsense").until(b"event: state_resync_required").leave()
        seen = scraped(
            url,
            {
                ("resumes_total", "resync", "ring_evicted"): 1,
                ("resumes_total", "resync", "cursor_invalid"): 1,
                ("resync_total", "ring_evicted"): 1,
                ("resync_total", "cursor_invalid"): 1,
                ("streams",): 3,
            },
        )
        assert seen("history_reads_total", "broker") >= 2

        # One that does not read is warned and cut, and the others are not.
        stalled = open_stream(url.address, "/v1/stream?channel=room:1", receive_buffer=4096)
        scraped(url, {("streams",): 4})
        large = "x" * 50_000
        waited = 0.0
        for _ in range(200):
            publish(url, "room:1", large)
            for client in clients:
                read_until(client.sock, b'x"')
            seen = scrape(url)
            waited = max(waited, seen("backlog_bytes_sum"))
            if seen("evictions_total", "queue_bytes_overflow"):
                break
        assert waited > 50_000
        assert seen("slow_warnings_total") == 1
        assert seen("evictions_total", "queue_bytes_overflow") == 1
        scraped(url, {("streams",): 3})
        stalled.close()

        # Sessions count where they have a part.
        before = scrape(url)
        httpx.post(f"{url}/session", json={"sessionId": "a"}, trust_env=False)
        with open_stream(url.address, "/session/a/events") as client:
            read_until(client, b"retry: ")
            httpx.post(f"{url}/session/a/events", json={"type": "m"}, trust_env=False)
            read_until(client, b"event: m")
            scraped(
                url,
                {
                    ("streams",): 4,
                    ("publications_total",): before("publications_total") + 1,
                    ("deliveries_total",): before("deliveries_total") + 1,
                },
            )
        for client in clients:
            client.leave()
        scraped(url, {("streams",): 0, ("subscriptions",): 0})


@pytest.mark.parametrize("http", [DetachProtocol, "httptools"], ids=["detached", "asgi"])
def test_mounted_gateway_reports_broker_faults(http):
    broker = HeldBroker()
    gateway = Gateway(broker, allow_unauthenticated=True)

    @asynccontextmanager
    async def lifespan(_):
        async with gateway:
            yield

    app = Starlette(routes=gateway.routes, lifespan=lifespan)
    app.add_route("/metrics", gateway.metrics().endpoint)
    with serve_app(app, http=http) as url:
        clients = [Client(url, "a") for _ in range(3)]
        publish(url, "a", "<1>")
        for client in clients:
            client.until(b"<1>")
        scraped(url, {("deliveries_total",): 3, ("delivery_seconds_count",): 3})

        broker.holding = True
        publish(url, "a", "<2>", "<3>")
        url.call(lambda: broker.release(1))
        for client in clients:
            client.until(b"<3>")
            assert b"<2>" in client.received
        scraped(
            url,
            {
                ("gaps_healed_total",): 1,
                ("history_reads_total", "broker"): 1,
                ("deliveries_total",): 9,
                ("broker_up",): 1,
            },
        )

        # A probe that the broker answered would end the outage.
        broker.failures["heads"] = unavailable()
        url.call(gateway.node.on_disconnected)
        scraped(url, {("broker_up",): 0, ("broker_reconnects_total",): 0})
        broker.failures.clear()
        url.call(gateway.node.on_reconnected)
        scraped(url, {("broker_up",): 1, ("broker_reconnects_total",): 1, ("drain_active",): 0})
        url.call(gateway.drain)
        scraped(url, {("drain_active",): 1, ("streams",): 0})
        for client in clients:
            client.leave()
