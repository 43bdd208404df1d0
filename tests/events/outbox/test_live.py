"""The live transport in process, over HTTP and straight to Redis."""

from contextlib import AsyncExitStack
from dataclasses import dataclass

import httpx
import msgspec
import pytest

from tests.events.outbox.support import (
    make_bus,
    sqlite_only,
    until_status,
)
from tests.support.servers import serve_app
from tidegate import EventBus, event
from tidegate.errors import InvalidChannelName, InvalidEvent, UnknownNamespace
from tidegate.events import InvalidConfig, Permanent, RawEvent, Route, UnknownPayload
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Gateway, Namespace
from tidegate.testing import check_transport


@event("note.added", key="user", channel=["user:{user}", "user:all"])
@dataclass
class NoteAdded:
    user: str
    text: str = ""


@pytest.fixture(params=["in process", "http", "redis"])
def connection(request):
    broker = request.getfixturevalue("redis_url") if request.param == "redis" else "memory:"
    return request.param, broker


@pytest.fixture
async def live(connection):
    """A started bus that routes to a gateway, and a function that reads a channel's history."""
    kind, broker = connection
    gateway = Gateway(broker, allow_unauthenticated=True, drain_seconds=0)
    async with AsyncExitStack() as stack:
        if kind == "http":
            url = stack.enter_context(serve_app(gateway))
            transport, client = LiveTransport(url=url), httpx.AsyncClient(base_url=str(url))
        else:
            await stack.enter_async_context(gateway)
            transport = LiveTransport(url=broker) if kind == "redis" else LiveTransport(gateway)
            client = httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://x")
        await stack.enter_async_context(client)

        async def history(channel):
            response = await client.get(f"/v1/channels/{channel}/history")
            return [(received["type"], received["data"]) for received in response.json()["events"]]

        routes = [{"pattern": "*", "transports": ["live"], "channel": "room:{room}"}]
        async with EventBus(transports=[transport], routes=routes) as bus:
            yield bus, history


async def test_an_event_reaches_each_of_its_channels_once(live):
    bus, history = live
    for _ in range(2):
        await bus.publish(NoteAdded("7", "a\nb"), id="id with spaces \u00e9")
    await bus.publish(RawEvent("raw", msgspec.Raw(b'{\n"room": 1}')))
    expected = [("note.added", {"user": "7", "text": "a\nb"})]
    assert await history("user:7") == await history("user:all") == expected
    assert await history("room:1") == [("raw", {"room": 1})]


async def test_an_oversized_event_fails_only_its_own_key(live):
    bus, history = live
    large = [NoteAdded(str(user), "x" * 300_000) for user in range(3)]
    with pytest.raises(Permanent) as raised:
        await bus.publish_batch([NoteAdded("a", "x" * (2**20 - 25)), NoteAdded("a"), *large])
    assert [result.accepted for (result,) in raised.value.results] == [False] * 2 + [True] * 3
    assert await history("user:a") == []


async def test_the_transport_contract():
    async with Gateway() as gateway:
        assert (await check_transport(lambda: LiveTransport(gateway))).passed


@sqlite_only
async def test_a_bad_channel_fails_the_publish_and_stores_nothing(url):
    route = ["outbox", "live"]
    routes = [Route("room", route, "room:{id}"), Route("*", route)]
    live = LiveTransport(Gateway(namespaces=[Namespace(name="user")]))
    async with make_bus(url, live, routes=routes) as bus:
        for bad, error in [
            (NoteAdded("a b"), InvalidChannelName),
            (RawEvent("no.channel"), InvalidConfig),
            (RawEvent("room", {}), UnknownPayload),
            (RawEvent("room", {"id": 1}), UnknownNamespace),
            (RawEvent("stream_open"), InvalidEvent),
        ]:
            with pytest.raises(error):
                await bus.publish(bad)
        assert await bus.admin.records() == []


@sqlite_only
async def test_startup_checks(url):
    forgetful = Gateway(namespaces=[Namespace(name="user", history_ttl=60)])
    with pytest.raises(InvalidConfig, match=r"namespaces\.user\.idempotency_ttl"):
        await make_bus(url, LiveTransport(forgetful)).start()
    with pytest.raises(InvalidConfig, match="relay=False"):
        await make_bus(url, LiveTransport()).start()
    async with make_bus(url, LiveTransport(), relay=False) as bus:
        await bus.publish(NoteAdded("7"))
        await until_status(bus, pending=1, relays=[])


@pytest.mark.parametrize("order", [1, -1])
async def test_retryable_channel_error_overrides_permanent(order):
    errors = [UnknownNamespace("user"), InvalidEvent("too_large", "too large")][::order]

    class Rejecting(Gateway):
        async def publish_many(self, events):
            raise errors[events[0].channel == "user:all"]

    routes = [Route("*", ["live"])]
    async with EventBus(transports=[LiveTransport(Rejecting())], routes=routes) as bus:
        with pytest.raises(UnknownNamespace):
            await bus.publish(NoteAdded("7"))
