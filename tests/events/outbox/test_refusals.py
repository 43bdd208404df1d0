"""An event that a broker will never accept becomes a dead row, and later events pass."""

import re

import httpx
import pytest

from tests.events.outbox.support import (
    item,
    live_bus,
    make_bus,
    read_history,
    sqlite_only,
    to_channels,
    until_history,
    until_status,
)
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tidegate import Gateway, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.events.transports import JetStreamTransport, LiveTransport, RedisStreamTransport

LIMITS = pytest.mark.parametrize("limit", [{"max_msg_size": 20_000}, {"max_bytes": 60_000}])


def edit_stream(server, name, **settings):
    config = server.api(f"STREAM.INFO.{name}")["config"]
    assert "error" not in server.api(f"STREAM.UPDATE.{name}", **config | settings)


@pytest.mark.backends
@sqlite_only
@LIMITS
async def test_a_nats_stream_limit_leaves_a_gap_until_it_is_raised(url, limit):
    sizes = [8000, 8000, 8000, 70_000, 10]  # the first three exceed max_msg_size only together
    with nats_server() as server:
        gateway = Gateway(server.url, drain_seconds=0)
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            edit_stream(server, "tidegate_channels", **limit)
            events = [to_channels(n, text="x" * size) for n, size in enumerate(sizes)]
            await bus.publish_batch([*events, to_channels(5, "b")])
            await until_history(gateway, [0, 1, 2, "gap", 4])
            await until_history(gateway, [5], "b")
            await until_status(bus, backlog=0, dead=1)
            assert "max_msg_size" in (await bus.admin.records("dead"))[0].last_error
            edit_stream(server, "tidegate_channels", max_msg_size=-1, max_bytes=-1)
            await bus.admin.requeue()
            await until_history(gateway, [0, 1, 2, "gap", 4, 3])


@pytest.mark.backends
@sqlite_only
@LIMITS
async def test_a_jetstream_limit_does_not_stall_a_key(url, limit):
    with nats_server() as server:
        async with make_bus(url, JetStreamTransport(server.url)) as bus:
            edit_stream(server, "tidegate_events", **limit)
            await bus.publish_batch(map(item, ["a", "x" * 70_000, "b"]), key="k")
            await until_status(bus, backlog=0, dead=1)
            assert (await bus.admin.records("dead"))[0].attempts == 1
        info = server.api("STREAM.INFO.tidegate_events", subjects_filter="*.*.*.item")
        assert sum(info["state"]["subjects"].values()) == 2


@pytest.mark.backends
@pytest.mark.parametrize("limit", ["stream", "account"])
async def test_deleting_history_frees_a_full_nats_store(limit):
    accounts = "accounts { APP { jetstream: {max_file: 2MB}, users: [{user: app, password: app}] }}"
    options = {"accounts": f"{accounts}\nno_auth_user: app"} if limit == "account" else {}
    with nats_server(**options) as server:
        query = "?max_bytes=2000000" if limit == "stream" else ""
        async with Gateway(server.url + query, drain_seconds=0) as gateway:

            async def fill(size):
                while True:
                    await gateway.publish("a", "line", "x" * size)

            for size in 200_000, 5000, 10:
                with pytest.raises(BrokerUnavailable):
                    await fill(size)
            await gateway.remove_history("a")
            await gateway.publish("b", "line", {"n": 1, "text": "x" * 200_000})
            assert (await read_history(gateway), await read_history(gateway, "b")) == ([], [1])


@pytest.mark.parametrize(
    ("event_type", "data"),
    [
        (b"t", b'"caf\xe9"'),
        (b"t", b'{"\xed\xa0\x80": 1}'),
        (b"t", b"1e999"),
        (b"t", b"[" * 100_000 + b"]" * 100_000),
        (b"presence_join", b"1"),
    ],
    ids=["latin-1", "surrogate", "number", "depth", "presence"],
)
async def test_relay_route_validates_like_publish_route(event_type, data):
    namespaces = [Namespace(name="room", presence=True, join_leave=True)]
    gateway = Gateway(namespaces=namespaces, allow_unauthenticated=True, drain_seconds=0)
    event = b'"channel": "room:1", "type": "%b", "data": %b' % (event_type, data)
    body = b'{"source": "shop", "appends": [{"items": [{"key": "k", %b}]}]}' % event
    async with (
        gateway,
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://a") as http,
    ):
        http.headers["content-type"] = "application/json"
        assert (await http.post("/v1/publish", content=b"{%b}" % event)).status_code == 400
        response = await http.post("/v1/relay/append", content=body)
        assert response.status_code == 400 or response.json()[0][0]["code"] == "invalid_event"
        assert await read_history(gateway, "room:1") == []


@pytest.mark.slow
@sqlite_only
@pytest.mark.parametrize(
    ("limit", "acl"),
    [
        ("proto-max-bulk-len", "+@all"),
        ("proto-max-bulk-len", "+@all -config"),
        ("client-query-buffer-limit", "+@all"),
    ],
)
async def test_redis_size_limit_does_not_stall_relay(url, limit, acl):
    with redis_server(f"{limit} 1mb", f"user app on >app ~* &* {acl}") as server:
        redis_url = server.url.replace("//", "//app:app@")
        gateway = Gateway(redis_url, drain_seconds=0, max_event_bytes=4_000_000)
        targets = LiveTransport(gateway), RedisStreamTransport(redis_url)
        async with gateway, live_bus(url, *targets) as bus:
            sizes = [
                10,
                2**20 - 40,
                1_000_000,
            ]  # the second is the largest payload that the bus takes
            events = [to_channels(n, text="x" * size) for n, size in enumerate(sizes)]
            await bus.publish_batch(events, key="k")
            await until_history(gateway, [0, "gap", 2])
            await until_status(bus, backlog=0, dead=1)
            (dead,) = await bus.admin.records("dead")
            assert (dead.attempts, limit in dead.last_error) == (1, True)
            server.command("CONFIG", "SET", limit, "4mb")
            await bus.admin.requeue()
            await until_status(bus, backlog=0, dead=0)
        entries = server.command("XRANGE", "tidegate:events:item", "-", "+")
    numbers = [int(number) for number in re.findall(r'"n":(\d)', str(entries))]
    assert list(dict.fromkeys(numbers)) == [0, 2, 1]  # a stream can have repeats
