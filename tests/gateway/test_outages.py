"""During an outage, only operators and trusted publishers see the broker's own error."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from tests.gateway.support import HeldBroker
from tidegate import EventStream, Gateway, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Grant
from tidegate.gateway.brokers import PublishError
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs

pytestmark = pytest.mark.anyio

DETAIL = "cannot connect to postgresql://db.internal:5433/orders"
FIXED = "the broker is unavailable; see the server's log"
GRANTS = {
    "reader": Grant(user="ada", subscribe=["chat:1", "news:1"]),
    "backend": Grant(subscribe=["**"], publish=["**"], admin=True),
}


class FailingBroker(HeldBroker):
    """A publish raises its failure, or returns it for each event if ``returns_errors`` is set."""

    returns_errors = False

    async def publish(self, batch):
        if "publish" not in self.failures:
            return await super().publish(batch)
        if not self.returns_errors:
            raise self.failures["publish"]
        code = "broker_unavailable"
        return [PublishError(channel=event.channel, code=code, error=DETAIL) for event in batch]

    def fail(self):
        calls = "publish", "subscribe", "history", "heads"
        self.failures = {call: BrokerUnavailable(DETAIL) for call in calls}


@pytest.fixture
async def gateway():
    namespaces = [Namespace(name="chat", publish_from_client=True), Namespace(name="news")]
    broker = FailingBroker()

    def authorize(request, _channels):
        return GRANTS[request.headers["role"]]

    async with Gateway(broker, namespaces=namespaces, authorize=authorize) as gateway:
        yield gateway


@asynccontextmanager
async def connect(app, role="reader"):
    options = {"base_url": "http://localhost", "headers": {"role": role}}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), **options) as client:
        yield client


@pytest.mark.parametrize("accept", ["*/*", "text/event-stream"])
@pytest.mark.parametrize(
    "path",
    ["/own", "/v1/stream?channel=news:1", "/v1/channels/news:1", "/v1/channels/news:1/history"],
)
async def test_a_reader_gets_a_fixed_sentence(gateway, path, accept, caplog):
    async def stream(request):
        return EventStream(gateway.subscribe("news:1"), request)

    gateway.node.broker.fail()
    async with connect(Starlette(routes=[Route("/own", stream), Mount("/", gateway)])) as client:
        response = await client.get(path, headers={"accept": accept})
    is_event_stream = accept == "text/event-stream" and "channels" not in path
    assert response.status_code == (200 if is_event_stream else 503)
    assert "broker_unavailable" in response.text
    assert FIXED in response.text
    assert "db.internal" not in response.text
    assert DETAIL in caplog.text


@pytest.mark.parametrize("returns_errors", [False, True])
@pytest.mark.parametrize(
    ("role", "channels", "expected"),
    [
        ("reader", ["chat:1"], FIXED),
        ("reader", ["news:1", "chat:1"], FIXED),  # the first is denied
        ("backend", ["chat:1"], FIXED),
        ("backend", ["news:1"], DETAIL),
    ],
)
async def test_a_publisher_gets_the_detail_unless_readers_may_publish(
    gateway, role, channels, expected, returns_errors
):
    gateway.node.broker.fail()
    gateway.node.broker.returns_errors = returns_errors
    async with connect(gateway, role) as client:
        events = [{"channel": channel, "type": "said", "data": 1} for channel in channels]
        response = await client.post("/v1/publish", json=events)
    assert response.status_code == (200 if returns_errors and len(channels) > 1 else 503)
    assert expected in response.text
    assert (DETAIL in response.text) == (expected == DETAIL)


async def test_a_backend_and_the_application_get_the_detail(gateway):
    gateway.node.broker.fail()
    async with connect(gateway, "backend") as client:
        response = await client.put("/v1/channels/news:1/snapshot", json={"state": 1})
    assert DETAIL in response.text
    with pytest.raises(BrokerUnavailable, match=DETAIL):
        await gateway.publish("chat:1", "said")
    with pytest.raises(BrokerUnavailable, match=DETAIL):
        await gateway.subscribe("chat:1").__aenter__()
    assert DETAIL in gateway.health.faults()[0].reason


async def test_an_admin_gets_the_detail(gateway, monkeypatch):
    failure = AsyncMock(side_effect=BrokerUnavailable(DETAIL))
    monkeypatch.setattr(gateway.cluster.stores.controller, "heartbeat", failure)
    async with connect(gateway, "backend") as client:
        assert DETAIL in (await client.get("/v1/nodes")).text


@pytest.mark.parametrize("path", ["/follow", "/run"])
async def test_a_reader_of_runs_gets_a_fixed_sentence(gateway, path, monkeypatch, caplog):
    async def answer():
        yield "Hello"

    async def wake():
        raise BrokerUnavailable(DETAIL)

    async with Runs(gateway) as runs:
        run = await runs.start("chat", answer(), user="ada")
        assert [event async for event in run.events()]

        async def follow(request):
            return await ai_sdk.follow(runs, request, "chat", user="ada")

        async def stream(request):
            return run.stream(request)

        if path == "/run":  # a reader needs the broker before its head only to wake the node
            monkeypatch.setattr(gateway.node, "wake", wake)
        gateway.node.broker.fail()
        async with connect(
            Starlette(routes=[Route("/follow", follow), Route("/run", stream)])
        ) as client:
            response = await client.get(path)
    assert response.json() == {"code": "broker_unavailable", "error": FIXED}
    assert DETAIL in caplog.text


async def test_the_nodes_own_reason_is_shown_and_not_logged(gateway, caplog):
    gateway.node.stand_by("Another gateway has the events.")
    async with connect(gateway) as client:
        response = await client.get("/v1/stream?channel=news:1")
    assert "standing by" in response.text
    assert "a request failed" not in caplog.text


async def test_the_detail_is_logged_once_in_ten_seconds(gateway, monkeypatch, caplog):
    now = 1000.0
    monkeypatch.setattr("tidegate._internal.throttle.monotonic", lambda: now)
    gateway.node.broker.fail()
    counts = []
    async with connect(gateway) as client:
        for seconds in 0, 0, 9, 1:
            now += seconds
            await client.get("/v1/channels/news:1")
            counts.append(sum(record.filename == "outages.py" for record in caplog.records))
    assert counts == [1, 1, 1, 2]
