"""Events that end streams, and gateway operations from other threads and loops."""

import asyncio
import itertools
import threading
import time
from contextlib import ExitStack

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from msgspec.structs import replace
from sqlalchemy.orm import Session

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.support.servers import serve_app, wait_until
from tidegate import Live
from tidegate.errors import ConfigError
from tidegate.gateway import Gateway, Grant
from tidegate.gateway.wire.gaps import encode_gap
from tidegate.stream import DetachProtocol

CHANNELS = [*(f"team:{n}" for n in range(20)), "user:1"]


def serve(live, choose=lambda: Grant(user=1, subscribe=CHANNELS), **options):
    live.channels(app := FastAPI())(choose)
    return serve_app(app, **options)


def announce(live, engine):
    before = live.gateway.sync.channel("user:1")
    with Session(engine) as session, session.begin():
        live.publish(session, "user:1", "left", reauthorize=True)
    wait_until(lambda: live.gateway.sync.channel("user:1").position != before.position, 60)


@on_sqlite
@pytest.mark.parametrize("http", ["h11", DetachProtocol])
def test_the_event_ends_its_streams_once(live, engine, http):
    with serve(live, http=http) as url, ExitStack() as stack:
        start = httpx.get(f"{url}/live?tidegate_poll=1", timeout=60).headers["last-event-id"]
        viewers = [stack.enter_context(read_stream(f"{url}/live")) for _ in range(3)]
        live.gateway.sync.publish("user:1", "said", {"_meta": {"tidegate-reauthorize": True}})
        announce(live, engine)
        assert [[frame["type"] for frame in frames] for frames in viewers] == [["said", "left"]] * 3
        for cursor in "", start, "invalid":  # neither a replay nor a resync ends it again
            with read_stream(f"{url}/live", headers={"last-event-id": cursor}) as frames:
                live.gateway.sync.publish("user:1", "later", cursor)
                assert any(frame["data"] == cursor for frame in frames)


@on_sqlite
@pytest.mark.parametrize("is_followed", [False, True])
def test_an_event_during_the_authorization_counts(live, engine, is_followed):
    def choose(leaves: bool = False):
        if leaves:
            announce(live, engine)
            for channel in CHANNELS:
                live.gateway.sync.publish(channel, "said")
        return CHANNELS

    with serve(live, choose) as url, ExitStack() as stack:
        if is_followed:
            stack.enter_context(read_stream(f"{url}/live"))
        response = httpx.get(f"{url}/live?leaves=1", timeout=10)
        assert (response.status_code, "data:" in response.text) == (200, False)


@on_sqlite
def test_an_event_in_the_requests_first_millisecond_counts(live, monkeypatch):
    """The request starts at 0.7 ms, the event follows at 0.9 ms, and the stream opens at 5.1 ms."""
    second = int(time.time())
    started = time.monotonic()
    monkeypatch.setattr("tidegate.gateway.publish.reauthorization.monotonic", lambda: started)
    monkeypatch.setattr("tidegate.live.streams.source.monotonic", lambda: started + 0.0044)

    def choose():
        monkeypatch.setattr(live.gateway, "_clock", lambda: second + 0.0009)
        live.gateway.sync.publish("user:1", "left", reauthorize=True)
        monkeypatch.setattr(live.gateway.node, "_clock", lambda: second + 0.0051)
        return ["user:1"]

    with serve(live, choose) as url:
        response = httpx.get(f"{url}/live", timeout=10)
    assert (response.status_code, "data:" in response.text) == (200, False)


@on_sqlite
def test_a_publishers_own_timestamp_hides_no_event(live):
    now = time.time()
    stamps = [0, int(now), now * 1000 + 0.25, int(now * 2000)]
    publish = live.gateway.sync.publish

    def choose(channel: str, leaves: bool = False):
        kind, number = channel.split(":")
        own = {"serverTimestamp": stamps[int(number)]}
        if leaves:
            publish(channel, "left", reauthorize=True, meta=own if kind == "mark" else None)
            publish(channel, "said", meta=own if kind == "later" else None)
        return [channel]

    with serve(live, choose) as url:
        for kind, number in itertools.product(["mark", "later"], range(len(stamps))):
            response = httpx.get(f"{url}/live?channel={kind}:{number}&leaves=1", timeout=10)
            assert (response.status_code, "data:" in response.text) == (200, False)

        # An earlier event ends nothing, whatever time it claims.
        publish("earlier:0", "left", reauthorize=True, meta={"serverTimestamp": now * 2000})
        publish("earlier:0", "said", meta={"serverTimestamp": int(time.time() * 1000) + 900})
        time.sleep(0.01)
        with read_stream(f"{url}/live?channel=earlier:0") as frames:
            publish("earlier:0", "later", meta={"serverTimestamp": 5})
            assert next(frames)["_meta"] == {"serverTimestamp": 5}


@on_sqlite
@pytest.mark.parametrize("mark", ["event", "gap"])
def test_an_event_without_a_usable_time_hides_no_mark(live, mark):
    gateway = live.gateway
    payloads = [
        b'{"data":"from another program","_meta":{}}',
        b'{"data":"from a clock that is ahead","_meta":{"serverTimestamp":99999999999999}}',
    ]

    def choose():
        gap = encode_gap("user:1", "", gateway.namespaces, int(time.time() * 1000))
        if mark == "gap":
            url.call(lambda: gateway.publish_encoded([gap]))
        else:
            gateway.sync.publish("user:1", "left", reauthorize=True)
        later = [replace(gap, type="said", payload=payload) for payload in payloads]
        url.call(lambda: gateway.publish_encoded(later))
        return ["user:1"]

    with serve(live, choose) as url, httpx.stream("GET", f"{url}/live", timeout=60) as response:
        assert response.status_code == 200
        assert not any(line.startswith("data:") for line in response.iter_lines())


@on_sqlite
def test_a_gap_ends_its_streams(live):
    gateway = live.gateway
    gap = encode_gap("user:1", "", gateway.namespaces, 0)
    with serve(live) as url:
        for lose in (
            lambda: gateway.publish_encoded([gap]),
            lambda: gateway.remove_history("user:1"),
        ):
            with read_stream(f"{url}/live") as frames:
                url.call(lose)
                assert [frame["type"] for frame in frames] == ["state_resync_required"]


@on_sqlite
def test_the_server_takes_over_from_an_operations_thread(live, engine, models):
    with engine.begin() as connection:  # holds SQLite's write lock
        connection.execute(sa.delete(models.User))
        assert live.gateway.sync.revoke(user=1) == 0
    with serve(live) as url:
        assert "tidegate" not in [thread.name for thread in threading.enumerate()]
        assert httpx.get(f"{url}/live", timeout=60).status_code == 403
        assert asyncio.run(live.gateway.unrevoke(user=1))
        with read_stream(f"{url}/live") as frames:
            asyncio.run(live.gateway.publish("team:1", "said"))
            assert next_event(frames) == ("team:1", "said", None)
            assert len(asyncio.run(live.gateway.cluster.streams()).streams) == 1
            with pytest.raises(RuntimeError, match="await"):
                url.call(lambda: live.gateway.sync.disconnect(user=1))
            assert live.gateway.sync.disconnect(user=1) == 1


@on_sqlite
def test_a_script_does_not_displace_the_only_server(engine):
    gateway = Live(engine, broker="memory:").gateway
    with pytest.raises(ConfigError, match="shared broker"):
        gateway.sync.revoke(user=1)
    with pytest.raises(ConfigError, match="shared broker"):
        asyncio.run(gateway.revoke(user=1))
    assert gateway.revocations.is_revoked(Grant(user=1))
    assert not gateway.is_running


def test_operations_work_in_tests_on_a_memory_database():
    gateway = Live(sa.create_engine("sqlite://")).gateway
    assert gateway.sync.publish("news", "said").channel == "news"
    assert asyncio.run(gateway.disconnect(user=1)) == 0
    assert not gateway.is_running


@pytest.mark.parametrize("http", ["h11", DetachProtocol])
def test_a_gateway_stream_can_end_after_its_replay(http):
    gateway = Gateway(allow_unauthenticated=True)
    with serve_app(gateway, http=http) as url:
        address = f"{url}/v1/stream?channel=a&tidegate_poll=1"
        first = httpx.get(address, timeout=10)
        assert '"poll":true' in first.text
        url.call(lambda: gateway.publish("a", "said"))
        cursor = {"last-event-id": first.headers["last-event-id"]}
        assert httpx.get(address, headers=cursor, timeout=10).text.count("event: said") == 1


@pytest.mark.parametrize(("pattern", "status"), [("room", 403), ("**", 200)])
def test_only_a_backend_may_reauthorize_over_http(pattern, status):
    event = {"channel": "room", "type": "said", "meta": {"tidegate-reauthorize": True}}
    with serve_app(Gateway(authorize=lambda *_: Grant(publish=[pattern]))) as url:
        assert httpx.post(f"{url}/v1/publish", json=event, timeout=60).status_code == status


@on_sqlite
def test_the_cursor_header_shows_a_gap_mark_in_the_replay(live):
    def read_header(cursor=None):
        headers = {"last-event-id": cursor} if cursor else {}
        with httpx.stream("GET", f"{url}/live", headers=headers, timeout=60) as response:
            return response.headers.get("last-event-id")

    async def choose(loses: bool = False):
        if loses:
            node = live.gateway.node
            await node.broker.publish([encode_gap("user:1", "", node.namespaces, 1)])
        return Grant(user=1, subscribe=["user:1"])

    with serve(live, choose) as url:
        cursor = read_header()
        assert cursor
        live.gateway.sync.publish("user:1", "said")
        wait_until(lambda: read_header(cursor) == cursor, 60)
        httpx.get(f"{url}/live?tidegate_poll=1&loses=1", timeout=60).raise_for_status()
        wait_until(lambda: read_header(cursor) == "earliest", 60)
