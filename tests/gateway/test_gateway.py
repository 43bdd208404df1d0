import asyncio
import json
import logging

import httpx
import msgspec
import pytest
from fastapi import FastAPI, Request

from tests.gateway.support import HeldBroker, unavailable
from tests.stream.driver import Exchange
from tests.support.servers import eventually, open_stream, read_until, serve_app, wait_until
from tidegate.errors import (
    BrokerUnavailable,
    ConfigError,
    InvalidChannelName,
    InvalidEvent,
    SnapshotAhead,
    StreamDenied,
    UnknownNamespace,
)
from tidegate.gateway import Gateway, GatewayEvent, GatewaySubscription, Namespace
from tidegate.gateway.brokers.base import BrokerCapabilities
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.gateway.publish.publishing import Publishable, Published
from tidegate.stream import Drain, EventStream


async def types_until(events, last):
    types = []
    async with asyncio.timeout(20):
        async for event in events:
            types.append(event.type)
            if event.type == last:
                return types
    return types


async def data_until(events, count):
    """Read a number of events, or until the stream ends, and return their data."""
    data = []
    async with asyncio.timeout(20):
        async for event in events:
            if event.id is not None:
                data.append(event.data)
            if len(data) == count:
                break
    return data


# -- life ----------------------------------------------------------------------------------


async def test_context_starts_and_stops_the_broker():
    broker = HeldBroker()
    async with Gateway(broker) as gateway:
        await gateway.publish("a", "m")
    with pytest.raises(RuntimeError, match="has been stopped"):
        await gateway.publish("a", "m")
    with pytest.raises(BrokerUnavailable):
        await broker.history("a")


@pytest.mark.parametrize(
    "call",
    [
        lambda gateway: gateway.publish("a", "m"),
        lambda gateway: gateway.history("a"),
        lambda gateway: gateway.channel("a"),
        lambda gateway: gateway.get_snapshot("a"),
    ],
)
async def test_calls_before_start_raise(call):
    with pytest.raises(RuntimeError, match="enter the Gateway"):
        await call(Gateway())


def test_subscribe_before_start_raises():
    with pytest.raises(RuntimeError, match="enter the Gateway"):
        Gateway().subscribe("a")
    with pytest.raises(RuntimeError, match="enter the Gateway"):
        Gateway().channels()


async def test_context_is_reusable_but_not_reentrant():
    gateway = Gateway()
    async with gateway:
        with pytest.raises(RuntimeError, match="entered before"):
            await gateway.__aenter__()
    async with gateway:
        await gateway.publish("a", "m")


async def test_failed_broker_start_cleans_up():
    stopped = []

    class Broken(HeldBroker):
        async def start(self, sink):
            raise unavailable()

        async def stop(self):
            stopped.append(True)
            await super().stop()

    before = len(asyncio.all_tasks())
    with pytest.raises(BrokerUnavailable, match="away"):
        async with Gateway(Broken()):
            raise AssertionError("entered")
    assert stopped
    assert len(asyncio.all_tasks()) == before


async def test_exit_ends_streams_and_tasks():
    before = len(asyncio.all_tasks())
    async with Gateway() as gateway:
        events = gateway.subscribe("a")
        await events.__aenter__()
        exchange = Exchange()
        task = exchange.start(EventStream(gateway.subscribe("a"), exchange.request))
        await exchange.until(b"stream_open")
    await asyncio.wait_for(task, 20)
    assert b'"errorKind":"draining"' in exchange.body
    assert exchange.complete
    assert (await types_until(events, "never"))[:1] in ([], ["stream_open"])
    assert len(asyncio.all_tasks()) == before


async def test_exit_leaves_external_drain_untouched():
    drain = Drain()
    async with Gateway(drain=drain) as gateway:
        assert gateway.drain is drain
    assert not drain.draining


class SharedBroker(MemoryBroker):
    """A memory broker that claims to be shared by several nodes."""

    capabilities = BrokerCapabilities(durable=False, shared=True)


@pytest.mark.parametrize(
    ("broker", "asked", "seconds"),
    [
        (MemoryBroker, None, 0),
        (SharedBroker, None, 10),
        (MemoryBroker, 5, 5),
        (SharedBroker, 0, 0),
    ],
)
def test_drain_duration_depends_on_broker_and_option(broker, asked, seconds):
    assert Gateway(broker(), drain_seconds=asked).drain.seconds == seconds


async def test_drain_rejects_new_streams():
    async with Gateway() as gateway:
        await gateway.drain()
        assert gateway.drain.draining
        exchange = Exchange(headers=[(b"Accept", b"*/*")])
        await exchange.start(EventStream(gateway.subscribe("a"), exchange.request))
        assert exchange.status == 503
        assert (await gateway.publish("a", "m")).id


@pytest.mark.parametrize("url", ["memory", "nothing:", "redis://", ""])
def test_invalid_broker_url_is_rejected(url):
    with pytest.raises(ConfigError):
        Gateway(url)


@pytest.mark.parametrize(
    "option",
    [
        {"max_body_bytes": 0},
        {"max_event_bytes": 0},
        {"max_history_bytes": 0},
        {"max_channels": 0},
        {"max_channels": 201},
        {"heartbeat": 0},
        {"drain_seconds": -1},
        {"write_timeout": -1},
        {"namespaces": [Namespace(name="a"), Namespace(name="a")]},
    ],
)
def test_options_out_of_range_are_refused_at_once(option):
    with pytest.raises(ValueError):  # noqa: PT011 - several
        Gateway(**option)


# -- by configuration ------------------------------------------------------------------------


async def test_from_config_reads_a_file(tmp_path):
    file = tmp_path / "tidegate.toml"
    file.write_text(
        """
        [gateway]
        data = "history"
        node = "one"
        max_event_bytes = 2000
        max_channels = 2

        [namespaces.room]
        history_size = 2
        """
    )
    environ = {"TIDEGATE__GATEWAY__MAX_BODY_BYTES": "5000"}
    async with Gateway.from_config(file, environ=environ, allow_unauthenticated=True) as gateway:
        assert gateway.node.name == "one"
        for number in range(3):
            await gateway.publish("room:1", "m", number)
        assert len((await gateway.history("room:1")).publications) == 2
        with pytest.raises(UnknownNamespace):
            await gateway.publish("other:1", "m")
        with pytest.raises(InvalidEvent):
            await gateway.publish("room:1", "m", "x" * 2000)
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(gateway), base_url="http://gateway"
        ) as client:
            answer = await client.post("/v1/publish", content=b" " * 5001)
            assert answer.status_code == 413
            answer = await client.get("/v1/stream?channel=room:1&channel=room:2&channel=room:3")
            assert answer.json()["code"] == "too_many_channels"
    assert list((tmp_path / "history").iterdir())


async def test_argument_overrides_config(tmp_path):
    file = tmp_path / "tidegate.toml"
    file.write_text('[gateway]\nnode = "one"\n')
    gateway = Gateway.from_config(file, environ={}, node="two", broker="memory:")
    assert gateway.node.name == "two"


def test_from_config_reads_the_environment():
    gateway = Gateway.from_config(environ={"TIDEGATE__GATEWAY__NODE": "three"})
    assert gateway.node.name == "three"


def test_invalid_config_is_rejected(tmp_path):
    with pytest.raises(ConfigError):
        Gateway.from_config(tmp_path / "missing.toml")
    with pytest.raises(ConfigError):
        Gateway.from_config(environ={"TIDEGATE__GATEWAY__BROKER": "nothing:x"})


# -- publishing ----------------------------------------------------------------------------


async def test_publish_returns_position_and_epoch():
    async with Gateway(clock=lambda: 1.5) as gateway:
        result = await gateway.publish("a", "m", {"x": 1}, tags={"k": "v"}, meta={"by": 1})
        assert isinstance(result, Published)
        page = await gateway.history("a")
        (event,) = page.publications
        assert (event.position, event.epoch, event.prev) == (result.id, result.epoch, "")
        assert json.loads(event.payload) == {
            "data": {"x": 1},
            "_meta": {"by": 1, "serverTimestamp": 1500},
            "tags": {"k": "v"},
        }


async def test_idempotency_key_deduplicates():
    async with Gateway() as gateway:
        first = await gateway.publish("a", "m", idempotency_key="k")
        again = await gateway.publish("a", "m", idempotency_key="k")
        assert (again.id, again.duplicate, first.duplicate) == (first.id, True, False)
        other = await gateway.publish("b", "m", idempotency_key="k")
        assert not other.duplicate


async def test_a_version_that_is_not_newer_is_suppressed():
    async with Gateway() as gateway:
        await gateway.publish("a", "m", version=2)
        old = await gateway.publish("a", "m", version=1)
        assert old.suppressed
        assert len((await gateway.history("a")).publications) == 1


async def test_bad_input_is_refused_before_anything_is_published():
    async with Gateway(namespaces=[Namespace()], max_event_bytes=100) as gateway:
        for error, call in [
            (InvalidChannelName, gateway.publish("a b", "m")),
            (UnknownNamespace, gateway.publish("x:1", "m")),
            (InvalidEvent, gateway.publish("a", "stream_open")),
            (InvalidEvent, gateway.publish("a", "m", object())),
            (InvalidEvent, gateway.publish("a", "m", "x" * 100)),
        ]:
            with pytest.raises(error):
                await call
        good = Publishable(channel="a", type="m")
        with pytest.raises(InvalidEvent):
            await gateway.publish_many([good, Publishable(channel="a", type="")])
        as_dict = {"channel": "a", "type": "m"}
        for batch in [good, as_dict], as_dict:
            with pytest.raises(TypeError, match=r"tidegate\.gateway\.Publishable"):
                await gateway.publish_many(batch)
        assert (await gateway.channel("a")).position == ""


async def test_a_request_that_disconnects_in_its_body_publishes_nothing():
    exchange = Exchange(
        path="/v1/publish", method="POST", headers=[(b"content-type", b"application/json")]
    )
    await exchange.receive()
    event = b'{"channel": "a", "type": "m"}'
    exchange.post({"type": "http.request", "body": event, "more_body": True})
    exchange.disconnect()
    async with Gateway(allow_unauthenticated=True) as gateway:
        await exchange.start(gateway)
        assert exchange.status == 400
        assert not (await gateway.history("a")).publications


async def test_publish_many_keeps_order():
    async with Gateway() as gateway:
        results = await gateway.publish_many(
            Publishable(channel="ab"[number % 2], type="m", data=number) for number in range(200)
        )
        assert [result.channel for result in results] == ["a", "b"] * 100
        page = await gateway.history("b", limit=1000)
        assert [json.loads(publication.payload)["data"] for publication in page.publications] == [
            *range(1, 200, 2)
        ]
        assert await gateway.publish_many([]) == []


@pytest.mark.parametrize("url", ["memory:", "sqlite"])
async def test_concurrent_publishes_keep_the_order_of_the_calls(url, tmp_path):
    if url == "sqlite":
        url = f"sqlite:///{tmp_path}/tidegate.db"
    async with Gateway(url) as gateway:
        await asyncio.gather(*(gateway.publish("a", "m", number) for number in range(300)))
        page = await gateway.history("a", limit=1000)
        assert [json.loads(publication.payload)["data"] for publication in page.publications] == [
            *range(300)
        ]


@pytest.mark.parametrize("gathered", [True, False])
async def test_publish_burst_does_not_evict_readers(gathered):
    async with Gateway() as gateway, gateway.subscribe("a") as events:
        reading = asyncio.create_task(types_until(events, "last"))
        if gathered:
            await asyncio.gather(*(gateway.publish("a", "m") for _ in range(1500)))
        else:
            for _ in range(1500):
                await gateway.publish("a", "m")
        await gateway.publish("a", "last")
        types = await reading
        assert "client_evicted" not in types
        assert types.count("m") == 1500


@pytest.mark.parametrize(("calls", "events"), [(2000, 1), (60, 10), (20, 30), (12, 50), (1, 1000)])
async def test_sqlite_burst_does_not_evict_readers(calls, events, tmp_path):
    async with (
        Gateway(f"sqlite:///{tmp_path}/tidegate.db") as gateway,
        gateway.subscribe("a") as stream,
    ):
        reading = asyncio.create_task(data_until(stream, calls * events))
        await asyncio.gather(
            *(
                gateway.publish_many(
                    [
                        Publishable(channel="a", type="m", data=call * events + number)
                        for number in range(events)
                    ]
                )
                for call in range(calls)
            )
        )
        assert await reading == list(range(calls * events))


async def test_direct_broker_burst_does_not_evict_readers(tmp_path):
    broker = SqliteBroker(tmp_path / "tidegate.db")
    async with Gateway(broker) as gateway, gateway.subscribe("a") as stream:
        reading = asyncio.create_task(data_until(stream, 1000))
        requests = [
            request
            for number in range(1000)
            for request in gateway.encode(Publishable(channel="a", type="m", data=number))
        ]
        results = await broker.publish(requests)
        assert len({result.position for result in results}) == 1000
        assert await reading == list(range(1000))


async def test_unavailable_broker_fails_each_event():
    broker = HeldBroker()
    async with Gateway(broker) as gateway:
        await broker.stop()
        with pytest.raises(BrokerUnavailable):
            await gateway.publish("a", "m")
        results = await gateway.publish_many([Publishable(channel="a", type="m")] * 2)
        assert [type(result) for result in results] == [BrokerUnavailable] * 2


# -- subscribing ---------------------------------------------------------------------------


async def test_in_process_subscription_receives_events():
    async with Gateway() as gateway:
        subscription = gateway.subscribe("a", "b", "a")
        assert isinstance(subscription, GatewaySubscription)
        async with subscription as events:
            await gateway.publish("a", "m", {"x": 1}, tags={"k": "v"}, version=1)
            opened = await anext(events)
            event = await anext(events)
            assert list(opened.data["channels"]) == ["a", "b"]
            assert isinstance(event, GatewayEvent)
            assert (event.channel, event.data, event.tags) == ("a", {"x": 1}, {"k": "v"})
        await gateway.publish("b", "m", 2)
        async with gateway.subscribe("a", "b", cursor=event.cursor) as events:
            opened = await anext(events)
            assert all(status["recovered"] for status in opened.data["channels"].values())
            event = await anext(events)
            while event.id is None:
                event = await anext(events)
            assert event.data == 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"tail": 1}, ["stream_open", "m", "replay_complete"]),
        ({"from_beginning": True}, ["stream_open", "m", "m", "replay_complete"]),
        ({"from_beginning": True, "tags": {"n": "2"}}, ["stream_open", "m", "replay_complete"]),
    ],
)
async def test_subscription_replays_history(options, expected):
    async with Gateway() as gateway:
        for number in "12":
            await gateway.publish("a", "m", tags={"n": number})
        async with gateway.subscribe("a", **options) as events:
            assert await types_until(events, "replay_complete") == expected


async def test_invalid_subscription_arguments_raise():
    async with Gateway() as gateway:
        for error, channels, options in [
            (ValueError, [], {}),
            (ValueError, [str(number) for number in range(201)], {}),
            (InvalidChannelName, ["a b"], {}),
            (ValueError, ["a"], {"tail": -1}),
            (TypeError, ["a"], {"tail": "1"}),
            (ValueError, ["a"], {"tail": 1, "from_beginning": True}),
            (InvalidEvent, ["a"], {"tags": {"a,b": "c"}}),
            (ValueError, ["a"], {"max_queued": 0}),
            (ValueError, ["a"], {"max_queued_bytes": 0}),
        ]:
            with pytest.raises(error):
                gateway.subscribe(*channels, **options)


async def test_subscription_without_allowed_channels_is_denied():
    async with Gateway(namespaces=[Namespace()]) as gateway:
        with pytest.raises(StreamDenied):
            await gateway.subscribe("x:1").__aenter__()
    async with (
        Gateway(namespaces=[Namespace()], open_to_all=True) as gateway,
        gateway.subscribe("x:1") as events,
    ):
        assert (await anext(events)).type == "stream_open"


def test_custom_route_can_return_a_stream():
    gateway = Gateway(retry_ms=50)

    app = FastAPI(lifespan=gateway._lifespan)

    @app.get("/mine")
    async def mine(request: Request) -> EventStream:
        return EventStream(gateway.subscribe("a"), request)

    with serve_app(app) as url:
        with open_stream(url.address, "/mine") as client:
            received = read_until(client, b"event: stream_open")
            cursor = received.partition(b"\nid: ")[2].partition(b"\n")[0].decode()
            url.call(lambda: gateway.publish("a", "m", 1))
            read_until(client, b'"data":1')
        with open_stream(url.address, "/mine", f"Last-Event-ID: {cursor}") as client:
            read_until(client, b'"data":1')
            wait_until(lambda: gateway.drain.open_streams == 1)
            url.call(gateway.drain)
            read_until(client, b'"errorKind":"draining"')
        wait_until(lambda: gateway.node.statistics().streams == 0)


# -- channels ------------------------------------------------------------------------------


async def test_channel_reports_position_and_subscribers():
    async with Gateway() as gateway:
        assert gateway.channels() == []
        result = await gateway.publish("a", "m")
        state = await gateway.channel("a")
        assert (state.channel, state.position, state.subscribers) == ("a", result.id, 0)
        async with gateway.subscribe("a"):
            assert (await gateway.channel("a")).subscribers == 1
            assert [info.channel for info in gateway.channels()] == ["a"]


async def test_history_reads_after_a_position():
    async with Gateway() as gateway:
        ids = [(await gateway.publish("a", "m", number)).id for number in range(3)]
        page = await gateway.history("a", after=ids[0], limit=1)
        assert [publication.position for publication in page.publications] == [ids[1]]
        assert not page.complete
        with pytest.raises(ValueError, match="limit"):
            await gateway.history("a", limit=-1)


async def test_put_snapshot_defaults_to_the_head():
    async with Gateway() as gateway:
        assert await gateway.get_snapshot("a") is None
        first = await gateway.publish("a", "m")
        second = await gateway.publish("a", "m")
        stored = await gateway.put_snapshot("a", {"x": [1]}, first.id)
        assert (stored.position, stored.epoch) == (first.id, first.epoch)
        assert (await gateway.get_snapshot("a")).decoded() == {"x": [1]}
        assert (await gateway.put_snapshot("a", 2)).position == second.id
        with pytest.raises(SnapshotAhead):
            await gateway.put_snapshot("a", 3, first.id)
        with pytest.raises(InvalidEvent):
            await gateway.put_snapshot("a", object())


async def test_raw_json_snapshot_loses_line_breaks():
    raw = msgspec.Raw(b'{"x":\n [1.10,\r\n 12345678901234567890123]}')
    async with Gateway(namespaces=[Namespace(snapshot="stored")]) as gateway:
        stored = await gateway.put_snapshot("a", {"of": raw})
        assert stored.state == b'{"of":{"x":[1.10,12345678901234567890123]}}'
        assert (await gateway.get_snapshot("a")).state == stored.state
        for bad in (b"[\n", b'"a\nb"', b"\r"):
            with pytest.raises(InvalidEvent) as caught:
                await gateway.put_snapshot("a", msgspec.Raw(bad))
            assert caught.value.code == "invalid_data"


@pytest.mark.parametrize("name", ["a b", "x:1"])
async def test_invalid_channel_is_rejected_by_every_method(name):
    error = InvalidChannelName if name == "a b" else UnknownNamespace
    async with Gateway(namespaces=[Namespace()]) as gateway:
        for call in [
            gateway.channel(name),
            gateway.history(name),
            gateway.remove_history(name),
            gateway.put_snapshot(name, 1),
            gateway.get_snapshot(name),
        ]:
            with pytest.raises(error):
                await call


# -- served by itself ------------------------------------------------------------------------


def test_standalone_app_starts_in_its_lifespan(caplog):
    caplog.set_level(logging.ERROR)
    gateway = Gateway(allow_unauthenticated=True)
    with (
        serve_app(gateway) as url,
        httpx.Client(base_url=str(url), trust_env=False) as client,
        open_stream(url.address, "/v1/stream?channel=a") as stream,
    ):
        read_until(stream, b"stream_open")
        assert client.get("/v1/channels").json()["channels"]
    assert caplog.records == []


async def test_fastapi_route_can_return_publish_result():
    app = FastAPI()

    async with Gateway("memory:") as gateway:

        @app.post("/say")
        async def say():
            return await gateway.publish("a", "said", 1)

        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://t") as client:
            answer = await client.post("/say")
        head = await gateway.channel("a")
    assert answer.json() == {
        "channel": "a",
        "id": head.position,
        "epoch": head.epoch,
        "duplicate": False,
        "suppressed": False,
    }


async def test_publish_many_does_not_evict_idle_subscriber():
    async with Gateway() as gateway, gateway.subscribe("room", max_queued=16) as events:
        await gateway.publish_many(
            [Publishable(channel="room", type="n", data=number) for number in range(1000)]
        )
        seen = [await anext(events) for _ in range(1001)]
        assert [event.data for event in seen if event.type == "n"] == list(range(1000))


async def test_publish_many_does_not_evict_active_reader():
    async with Gateway() as gateway, gateway.subscribe("room", max_queued=16) as events:
        reading = asyncio.create_task(data_until(events, 1000))
        # It waits for an event, and is pushed to.
        await eventually(lambda: gateway.node.backlogs() and gateway.channels())
        await asyncio.sleep(0)
        await gateway.publish_many(
            [Publishable(channel="room", type="n", data=number) for number in range(1000)]
        )
        assert await reading == list(range(1000))


async def test_publish_many_conflates_to_newest_event():
    conflating = Namespace(name="price", slow="conflate")
    async with Gateway(namespaces=[conflating]) as gateway, gateway.subscribe("price:1") as events:
        await anext(events)
        await gateway.publish_many(
            [Publishable(channel="price:1", type="n", data=number) for number in range(1000)]
        )
        assert (await anext(events)).data == 999
