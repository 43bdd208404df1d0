"""The live transport as the relay's target: order, checkpoints, gaps and standby."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
import pytest
from starlette.responses import Response

from tests.events.support import frame
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_cluster
from tests.support.servers import open_stream, read_until, serve_app
from tidegate import EventBus
from tidegate.checkpoints import Append, partition_of
from tidegate.client import ChannelView, connect, load_channel
from tidegate.errors import BrokerUnavailable, Permanent, TransportUnavailable, UnknownNamespace
from tidegate.events import RawEvent
from tidegate.events.transports import LiveTransport
from tidegate.events.transports.relay_target import Entry
from tidegate.gateway import Gateway, Grant, Namespace
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.server import ServerSettings, create_app

RESYNC = "state_resync_required"
GAP = Entry(None, "a", "row-1")


def entry(data, channel="a"):
    return Entry(frame(data, key="same"), channel)


def create_gateway(broker="memory:", **options):
    return Gateway(broker, allow_unauthenticated=True, drain_seconds=0, **options)


@asynccontextmanager
async def started(live):
    await live.start()
    try:
        yield live
    finally:
        await live.stop(5)


async def append(live, *entries, expected=None, value=""):
    (errors,) = await live.append("shop", [Append(entries, 0, expected, value)])
    return [error and type(error) for error in errors]


async def read(events, last):
    seen = []
    async with asyncio.timeout(30):
        async for event in events:
            if event.type not in ("stream_open", "replay_complete", "stream_cursor"):
                seen.append(event.data if event.id else event.type)
                if seen[-1] == last:
                    break
    return seen


async def stored(gateway, channel="a"):
    await gateway.publish(channel, "end", "end")
    async with gateway.subscribe(channel, from_beginning=True) as events:
        return (await read(events, "end"))[:-1]


@pytest.fixture(
    params=["memory", "sqlite", "redis", "http", pytest.param("nats", marks=pytest.mark.backends)]
)
def mode(request, tmp_path):
    if request.param == "nats":
        with nats_server() as server:
            yield "nats", server.url
    else:
        local = {"memory": "memory:", "sqlite": f"sqlite:///{tmp_path}/history.db"}
        yield request.param, local.get(request.param) or request.getfixturevalue("redis_url")


@pytest.fixture
async def target(mode):
    kind, url = mode
    async with AsyncExitStack() as stack:
        gateway = await stack.enter_async_context(create_gateway(url))
        if kind == "http":
            url = stack.enter_context(serve_app(create_gateway(url, max_body_bytes=10_000)))
        live = LiveTransport(gateway) if kind in ("memory", "sqlite") else LiveTransport(url=url)
        yield gateway, await stack.enter_async_context(started(live))


async def checkpoint(live):
    return next(iter(await live.read_checkpoints("shop")), None)


async def test_a_large_batch_reaches_a_fast_reader_and_advances_the_checkpoint(target):
    gateway, live = target
    assert await live.identify() == await LiveTransport(gateway).identify() != ""
    before = await checkpoint(live)
    async with gateway.subscribe("a") as events:
        seen, errors = await asyncio.gather(
            read(events, 1099), append(live, *map(entry, range(1100)), expected=before, value="1")
        )
    assert (seen, errors) == (list(range(1100)), [None] * 1100)
    if before:
        assert (await checkpoint(live)).value == "1"
        assert await append(live, entry(0), expected=before, value="2") == [TransportUnavailable]


async def test_a_rejected_event_holds_back_its_channel_until_a_gap_replaces_it(target):
    gateway, live = target
    first, other, last = entry(1), entry(2, "b"), entry(3)
    large = entry("x" * (2**20 - (100 if "Nats" in repr(gateway.node.broker) else 10)))
    before = await checkpoint(live)
    errors = await append(live, first, other, large, last, expected=before, value="1")
    assert errors[:3] == [None, None, Permanent]
    assert errors[3]
    between = await checkpoint(live)
    assert between is None or between.completed == ""
    assert not any(await append(live, first, GAP, GAP, last, expected=between, value="1"))
    assert await stored(gateway) == [1, RESYNC, 3]
    invalid = Entry(None, "not a name", "row-2")
    assert await append(live, invalid, expected=await checkpoint(live), value="2") == [None]
    assert before is None or (await checkpoint(live)).value == "2"
    assert await append(live, expected=await checkpoint(live), value="3") == []
    assert before is None or (await checkpoint(live)).value == "3"


@pytest.mark.backends
async def test_the_partitions_of_a_cluster_advance_over_http():
    with redis_cluster() as cluster, serve_app(create_gateway(cluster.url)) as url:
        async with started(LiveTransport(url=url)) as live:
            before, groups = await live.read_checkpoints("shop"), {}
            for pending in [
                Entry(None, "a b", "1"),
                *(entry("x" * 2000, f"c{n}") for n in range(900)),
            ]:
                groups.setdefault(partition_of(pending.channel, len(before)), []).append(pending)
            appends = [Append(items, n, before[n], "1") for n, items in groups.items()]
            assert not any(map(any, await live.append("shop", appends)))
            after = await live.read_checkpoints("shop")
            assert {after[n].value for n in groups} == {"1"}


@pytest.mark.backends
async def test_events_and_gaps_without_a_checkpoint_reach_every_partition_of_a_cluster():
    class Overriding(LiveTransport):
        async def publish(self, frames):
            return await super().publish(frames)

    with redis_cluster() as cluster:
        async with create_gateway(cluster.url) as gateway:
            for transport in LiveTransport, Overriding:
                names = [f"{transport.__name__}{n}" for n in range(5)]
                entries = [
                    *(entry(1, name) for name in names),
                    *(Entry(None, name, "row-1") for name in names),
                    *(entry(2, name) for name in names),
                ]
                async with started(transport(gateway)) as live:
                    assert await append(live, *entries) == [None] * len(entries)
                for name in names:
                    assert await stored(gateway, name) == [1, RESYNC, 2]


async def test_limits_and_namespaces_do_not_apply_to_gaps():
    gateway = create_gateway(max_event_bytes=1, namespaces=[Namespace()])
    async with gateway, started(LiveTransport(gateway)) as live:
        errors = await append(live, GAP, Entry(None, "x:1", "1"), entry(1), entry(1, "x:1"))
        assert errors == [None, None, Permanent, UnknownNamespace]


async def test_the_event_limit_applies_to_a_broker_url(redis_url, tmp_path):
    config = tmp_path / "tidegate.toml"
    config.write_text(f"""gateway.max_event_bytes = 2048
        events.transports.live = {{ enabled = true, url = "{redis_url}" }}
        events.routing = [{{ pattern = "*", transports = ["live"], channel = "a" }}]""")
    async with EventBus.from_config(config) as bus:
        assert await append(bus.transports["live"], entry("x" * 3000)) == [Permanent]
        with pytest.raises(Permanent):
            await bus.publish(RawEvent("large", "x" * 3000))


@pytest.mark.parametrize("where", ["memory", "sqlite", "gateway", "transport"])
async def test_overridden_publish_gets_all_events_in_order(where, tmp_path):
    class Broker(SqliteBroker if where == "sqlite" else MemoryBroker):
        async def publish(self, batch):
            send, error = super().publish, PublishError(channel="a", code="no", error="no")
            return [
                error if b"bad" in request.payload else (await send([request]))[0]
                for request in batch
            ]

    class Custom(Gateway):
        async def publish_many(self, events):
            send, error = super().publish_many, BrokerUnavailable("no")
            return [error if b"bad" in bytes(e.data) else (await send([e]))[0] for e in events]

    class Transport(LiveTransport):
        async def publish(self, frames):
            send, error = super().publish, TransportUnavailable("no")
            return [error if b"bad" in sent.body else (await send([sent]))[0] for sent in frames]

    gateway = {
        "memory": lambda: Gateway(Broker()),
        "sqlite": lambda: Gateway(Broker(tmp_path / "history.db")),
        "gateway": Custom,
        "transport": Gateway,
    }[where]()
    live = (Transport if where == "transport" else LiveTransport)(gateway)
    async with gateway, started(live):
        assert await live.read_checkpoints("shop") == []
        errors = await append(live, entry(1), GAP, entry("bad"), entry(2), entry(3, "b"))
        assert errors == [None, None, TransportUnavailable, TransportUnavailable, None]
        assert await stored(gateway) == [1, RESYNC]


@pytest.mark.parametrize(
    ("others", "problem"),
    [
        ([{"items": []}], "a partition of its own"),
        ([{"items": [], "partition": -1}], "a partition of its own"),
        ([{"items": [], "partition": 1, "expected": {"store": "\n"}}], "visible ASCII"),
        ([{"items": [{"channel": "a", "key": "k"}] * 1000, "partition": 1}], "at most 1000"),
    ],
)
async def test_an_invalid_append_stores_nothing(others, problem):
    valid = {"items": [{"channel": "a", "key": "k", "type": "t"}]}
    async with (
        create_gateway() as gateway,
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://a") as http,
    ):
        body = {"source": "shop", "appends": [valid, *others]}
        response = await http.post("/v1/relay/append", json=body)
        assert response.status_code == 400
        assert problem in response.json()["error"]
        assert await stored(gateway) == []


@pytest.mark.parametrize("fault", ["absent", "denied"])
async def test_without_the_relay_routes_events_use_the_publish_route(fault, tmp_path, caplog):
    state = "working"

    async def authorize(request, channels):
        return None if state == "expired" else Grant(publish="a" if state == "denied" else "**")

    async def app(scope, receive, send):
        absent = state == "absent" and "/relay/" in scope.get("path", "")
        await (Response(status_code=404) if absent else gateway)(scope, receive, send)

    gateway = create_gateway(f"sqlite:///{tmp_path}/history.db", authorize=authorize)
    with serve_app(app) as url:
        async with started(LiveTransport(url=url)) as live:
            before, state = await checkpoint(live), fault
            assert await append(live, entry(1), GAP) == [None, Permanent]
            assert await append(live, entry(2), expected=before) == [TransportUnavailable]
            assert (await live.read_checkpoints("shop"), await live.identify()) == ([], "")
            state = "expired"
            assert await append(live, GAP) == [TransportUnavailable]
            state = "working"
            assert await checkpoint(live) == before
    assert caplog.text.count("cannot repair") == 1


@pytest.mark.parametrize("tags", [None, {"k": "v"}])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"recovery": "latest"},
        {"slow": "conflate"},
        {"slow": "drop_oldest"},
        {"history_size": 0},
    ],
    ids=str,
)
async def test_every_kind_of_stream_receives_the_gap(options, tags):
    gateway = create_gateway(namespaces=[Namespace(**options)])
    async with (
        gateway,
        started(LiveTransport(gateway)) as live,
        gateway.subscribe("a", tags=tags) as events,
    ):
        cursor = (await anext(events)).cursor
        await append(live, GAP)
        async with gateway.subscribe("a", tags=tags, cursor=cursor) as resumed:
            assert await read(resumed, RESYNC) == [RESYNC]
        await gateway.publish("a", "next", 1, tags=tags)
        assert await read(events, 1) == [RESYNC, 1]


@pytest.mark.parametrize("source", ["stale", "fresh", "provider"])
async def test_snapshot_after_gap_must_cover_it(source):
    options = Namespace(snapshot=(lambda _: "state") if source == "provider" else "stored")
    gateway = create_gateway(namespaces=[options])
    async with gateway, started(LiveTransport(gateway)) as live, gateway.subscribe("a") as events:
        await gateway.put_snapshot("a", "old")
        await append(live, entry(1), GAP)
        if source == "fresh":
            await gateway.put_snapshot("a", "new")
        expected = [1, RESYNC] if source == "stale" else [1, RESYNC, "channel_snapshot"]
        assert await read(events, expected[-1]) == expected
        await append(live, entry(2))
        assert await read(events, 2) == [2]


async def test_view_with_stale_snapshot_is_marked_incomplete():
    gateway = create_gateway(namespaces=[Namespace(snapshot="stored")])
    with serve_app(gateway) as url:
        url.call(lambda: gateway.put_snapshot("a", [0]))
        stale = await load_channel(url, "a")
        async with started(LiveTransport(url=url)) as live:
            await append(live, entry(1), GAP, entry(2))
        assert (await load_channel(url, "a")).cursor is None
        view = ChannelView(lambda _: stale, lambda state, event: [*state, event.data])
        async with asyncio.timeout(30), view.follow(url, channels=["a"]) as states:
            while 2 not in await anext(states):
                pass
        assert (view.state, view.resyncs, view.complete) == ([0, 1, 2], 1, False)


async def test_sockets_that_share_a_subscription_each_receive_the_gap():
    with serve_app(create_gateway()) as url:
        async with started(LiveTransport(url=url)) as live, AsyncExitStack() as stack:
            streams = []
            for _ in range(3):
                streams.append(aiter(await stack.enter_async_context(connect(url, channels=["a"]))))
                await anext(streams[-1])
            await append(live, entry(1), GAP, entry(2))
            assert [await read(stream, 2) for stream in streams] == [[1, RESYNC, 2]] * 3


async def test_standby_gateway_closes_and_refuses_streams():
    app = create_app(ServerSettings(dev=True))
    live, path = LiveTransport(app.state.gateway), "/v1/stream?channel=a"
    with serve_app(app) as url:
        async with httpx.AsyncClient(base_url=str(url), timeout=30) as client:
            async with client.stream("GET", path) as stream:
                url.call(lambda: live.stand_by("another gateway is active"))
                assert b"broker_unavailable" in await stream.aread()
            for request in client.get("/readyz"), client.get(path), client.head(path):
                assert (await request).status_code == 503
            assert (await client.post("/v1/stream", json={"channel": "a"})).status_code == 503
            headers = {"accept": "text/event-stream", "sec-fetch-mode": "cors"}
            browser = await client.get(path, headers=headers)
            assert (browser.status_code, "retry:" in browser.text) == (200, True)
            url.call(lambda: live.stand_by(None))
            assert (await client.get("/readyz")).status_code == 200
        path += f"&lastEventId={stream.headers['last-event-id']}"
        with open_stream(("127.0.0.1", httpx.URL(url).port), path) as resumed:
            read_until(resumed, b"event_lost")
