import asyncio
import json
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi import FastAPI, Request
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Route

from tests.stream.driver import Exchange, make_request
from tests.support.servers import (
    eventually,
    open_stream,
    read_to_end,
    read_until,
    serve_app,
    unchunked,
    wait_until,
)
from tidegate.channel import Channel
from tidegate.sse import Decoder
from tidegate.stream import STATE_KEY, Drain, EventStream
from tidegate.stream.detach import DetachedSocket
from tidegate.stream.feed import ChannelFeed
from tidegate.stream.opening import Opened, OpeningDenied, OpeningRefused
from tidegate.stream.transport import transport_of


@pytest.fixture
def channel():
    return Channel("c", epoch="e0", max_subscribers=500)


def parse(body):
    return Decoder().feed(body)


class Answer:
    """The exchange of one EventStream, released at the end."""

    def __init__(self, source, *, extra=None, transport=False, **scope):
        self.exchange = Exchange(transport, **scope)
        self.response = EventStream(source, self.exchange.request, **(extra or {}))

    async def __aenter__(self):
        self.task = self.exchange.start(self.response)
        await eventually(lambda: self.task.done() or len(self.exchange.sent) > 1)
        return self.exchange

    async def __aexit__(self, *_):
        self.exchange.disconnect()
        await asyncio.wait_for(self.task, 20)


# -- the head ------------------------------------------------------------------------------


async def test_response_headers(channel):
    async with Answer(channel) as exchange:
        assert exchange.status == 200
        stream_id = exchange.headers.pop("tidegate-stream-id", None) or ""
        assert {k: v for k, v in exchange.headers.items() if k != "tidegate-stream-id"} == {
            "content-type": "text/event-stream",
            "cache-control": "no-cache, no-transform",
            "x-accel-buffering": "no",
            "tidegate-epoch": "e0",
            "x-qwen-event-epoch": "e0",
            "last-event-id": "e0-0",
        }
        assert stream_id


async def test_stream_ids_are_unique(channel):
    first, second = (EventStream(channel, make_request()) for _ in range(2))
    assert first.stream_id != second.stream_id
    assert first.headers["tidegate-stream-id"] == first.stream_id


async def test_extra_headers_and_cookies_are_sent(channel):
    response = EventStream(channel, make_request(), headers={"X-More": "1", "Content-Type": "x"})
    response.set_cookie("a", "b")
    assert response.headers["x-more"] == "1"
    assert response.headers["content-type"] == "text/event-stream"
    assert response.headers["set-cookie"].startswith("a=b")


@pytest.mark.parametrize(("draw", "retry"), [(0.0, 2400), (0.5, 3000), (1.0, 3600)])
@pytest.mark.slow
async def test_the_first_bytes_are_a_jittered_retry(channel, draw, retry):
    async with Answer(channel, extra={"rng": lambda: draw}) as exchange:
        assert exchange.body == f"retry: {retry}\nid: e0-0\n\n".encode()


# -- the cursor ----------------------------------------------------------------------------


async def replayed(channel, **scope):
    async with Answer(channel, **scope) as exchange:
        channel.publish("end")
        await exchange.until(b"event: end")
        return [(event.id, event.type) for event in parse(exchange.body)]


async def test_without_a_cursor_a_stream_is_live_only(channel):
    channel.publish("a")
    assert await replayed(channel) == [("e0-2", "end")]


async def test_the_cursor_of_the_header_resumes(channel):
    channel.publish("a")
    channel.publish("b")
    assert await replayed(channel, headers=[(b"Last-Event-ID", b"1")]) == [
        ("e0-2", "b"),
        ("e0-2", "replay_complete"),
        ("e0-3", "end"),
    ]


@pytest.mark.parametrize(
    "scope",
    [
        {"query": b"lastEventId=old-1"},
        {"query": b"lastEventId=1&epoch=old"},
        {"query": b"lastEventId=1", "headers": [(b"Tidegate-Epoch", b"old")]},
    ],
)
async def test_cursor_from_another_epoch_triggers_resync(channel, scope):
    channel.publish("a")
    (_, first), *_ = await replayed(channel, **scope)
    assert first == "state_resync_required"


async def test_ids_carry_the_epoch_and_are_resumable(channel):
    channel.publish("a")
    frames = await replayed(channel, query=b"lastEventId=e0-0")
    assert frames == [("e0-1", "a"), ("e0-1", "replay_complete"), ("e0-2", "end")]


@pytest.mark.parametrize(
    ("ids", "query", "expected"),
    [
        ("epoch", b"ids=plain", "e0-1"),
        ("plain", b"ids=epoch", "1"),
        ("auto", b"ids=plain", "1"),
        ("auto", b"ids=epoch", "e0-1"),
        ("auto", b"ids=other", "e0-1"),
    ],
)
async def test_server_can_choose_id_format(channel, ids, query, expected):
    async with Answer(channel, extra={"ids": ids}, query=query) as exchange:
        channel.publish("a")
        await exchange.until(b"event: a")
        (event,) = parse(exchange.body)
        assert (event.id, json.loads(event.data)["id"]) == (expected, 1)


@pytest.mark.parametrize(
    ("query", "from_beginning", "id_line"),
    [
        (b"", False, b"id: e0-2\n"),
        (b"format=raw", False, b"id: e0-2\n"),
        (b"lastEventId=invalid", False, b"id: e0-2\n"),
        (b"", True, b"id: e0-0\n"),
        (b"lastEventId=e0-1", False, b""),
        (b"lastEventId=old-1", True, b""),
        (b"ids=plain", False, b""),
        (b"ids=plain", True, b""),
    ],
)
async def test_only_epoch_ids_without_a_cursor_open_with_a_position(
    channel, query, from_beginning, id_line
):
    channel.publish("a")
    channel.publish("b")
    options = {"from_beginning": from_beginning, "rng": lambda: 0.5}
    async with Answer(channel, extra=options, query=query) as exchange:
        assert exchange.body.startswith(b"retry: 3000\n%b\n" % id_line)


@pytest.mark.parametrize("before", [0, 2])
async def test_a_client_that_resumes_from_its_last_id_notices_a_restart(before):
    old, new = Channel(), Channel()
    decoder = Decoder()
    async with Answer(old) as exchange:
        for _ in range(before):
            old.publish("a")
        old.close()
        await eventually(lambda: exchange.complete)
        decoder.feed(exchange.body)
    for _ in range(3):
        new.publish("b")
    frames = await replayed(new, headers=[(b"Last-Event-ID", decoder.last_event_id.encode())])
    assert [kind for _, kind in frames[:4]] == ["state_resync_required", "b", "b", "b"]


async def test_invalid_cursor_emits_one_diagnostic(channel, caplog):
    channel.publish("a")
    frames = await replayed(channel, headers=[(b"Last-Event-ID", "é\n".encode())])
    assert frames == [("e0-2", "end")]
    lines = [r.getMessage() for r in caplog.records if r.levelname == "WARNING"]
    assert lines == [r"invalid cursor ignored; sending live events only: '\xe9\n'"]


async def test_control_frames_carry_no_id_line(channel):
    async with Answer(channel, query=b"lastEventId=5") as exchange:
        await exchange.until(b"replay_complete")
        assert b"id:" not in exchange.body


# -- sources and options -------------------------------------------------------------------


async def test_object_with_channel_is_a_valid_source(channel):
    class Holder:
        pass

    holder = Holder()
    holder.channel = channel
    async with Answer(holder):
        assert channel.statistics().subscribers == 1
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize("source", [None, "c", object()])
def test_invalid_source_is_rejected(source):
    with pytest.raises(TypeError, match="source must be or have a Channel"):
        EventStream(source, make_request())


@pytest.mark.parametrize("option", ["heartbeat", "write_timeout"])
@pytest.mark.parametrize("seconds", [0, -1, None])
def test_durations_are_positive(channel, option, seconds):
    with pytest.raises(ValueError, match=f"{option} must be positive, in seconds, not {seconds}"):
        EventStream(channel, make_request(), **{option: seconds})


def test_invalid_epoch_is_rejected():
    with pytest.raises(ValueError, match="epoch"):
        EventStream(Channel(epoch="a b"), make_request())


async def test_constructor_does_not_subscribe(channel):
    EventStream(channel, make_request())
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize(("max_queued", "warned_at"), [(4, 3), (None, 9)])
async def test_max_queued_comes_from_stream_or_channel(max_queued, warned_at):
    channel = Channel(max_queued=12, ring_size=0)
    async with Answer(channel, extra={"max_queued": max_queued}) as exchange:
        for _ in range(10):
            channel.publish("a")
        await exchange.until(b"slow_client_warning")
        warning = next(e for e in parse(exchange.body) if e.type == "slow_client_warning")
        assert json.loads(warning.data)["data"]["queueSize"] == warned_at


async def test_max_queued_defaults_to_the_source(channel):
    for source, cap in ((Channel(max_queued=12, ring_size=0), 12), (Channel(ring_size=0), 256)):
        async with Answer(source) as exchange:
            await exchange.until(b"retry")
            exchange.open.clear()
            for _ in range(300):
                source.publish("a")
            exchange.open.set()
            await exchange.until(b"client_evicted")
            assert json.loads(parse(exchange.body)[-1].data)["data"]["maxQueued"] == cap


async def test_a_background_task_runs_after_the_end(channel):
    ran = []
    extra = {"background": BackgroundTask(lambda: ran.append(channel.statistics().subscribers))}
    async with Answer(channel, extra=extra):
        assert ran == []
    assert ran == [0]


async def test_closed_channel_ends_the_stream(channel):
    channel.close()
    async with Answer(channel) as exchange:
        await eventually(lambda: exchange.complete)
        assert exchange.body.startswith(b"retry: ")


@pytest.mark.slow
def test_missing_starlette_names_the_extra():
    code = """
import sys
sys.modules["starlette"] = None
try:
    import tidegate.stream
except ImportError as error:
    assert "pip install 'tidegate[server]'" in str(error), error
else:
    raise SystemExit("it was imported")
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


# -- refusals ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("accept", "extra", "status"),
    [
        (b"text/event-stream", {}, 200),
        (b"*/*", {}, 429),
        (b"text/event-stream", {"refusal": "status"}, 429),
    ],
)
async def test_subscriber_limit_refuses_a_client(accept, extra, status):
    channel = Channel(max_subscribers=1)
    async with channel.subscribe():
        async with Answer(channel, headers=[(b"Accept", accept)], extra=extra) as exchange:
            assert exchange.status == status
            assert exchange.complete
            assert b"subscriber_limit" in exchange.body
        assert channel.statistics().subscribers == 1


@pytest.mark.parametrize(("accept", "status"), [(b"text/event-stream", 200), (b"*/*", 503)])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_draining_refuses_a_client(channel, accept, status, method):
    drain = Drain()
    await drain.drain()
    scope = {"headers": [(b"Accept", accept)], "method": method, "state": {STATE_KEY: drain}}
    async with Answer(channel, **scope) as exchange:
        assert exchange.status == status
        assert exchange.complete
        assert b"draining" in exchange.body


@pytest.mark.parametrize("given", [True, False])
async def test_drain_comes_from_argument_or_state(channel, given):
    drain = Drain()
    extra, state = ({"drain": drain}, {}) if given else ({}, {STATE_KEY: drain})
    async with Answer(channel, extra=extra, state=state) as exchange:
        assert drain.open_streams == 1
        await drain.drain()
        assert drain.open_streams == 0
        assert parse(exchange.body)[-1].type == "stream_error"
        assert exchange.complete


# -- the end -------------------------------------------------------------------------------


async def test_a_disconnect_releases_an_idle_stream(channel):
    async with Answer(channel) as exchange:
        exchange.post({"type": "http.request", "body": b"noise", "more_body": False})
        assert channel.statistics().subscribers == 1
        exchange.disconnect()
        await eventually(lambda: channel.statistics().subscribers == 0)


async def test_a_receive_that_fails_counts_as_a_disconnect(channel):
    async with Answer(channel) as exchange:
        exchange.post(RuntimeError("the server is confused"))
        await eventually(lambda: channel.statistics().subscribers == 0)


async def test_cancellation_releases_everything(channel):
    drain = Drain()
    exchange = Exchange()
    response = EventStream(channel, exchange.request, drain=drain)
    task = exchange.start(response)
    await eventually(lambda: exchange.sent)
    before = len(asyncio.all_tasks())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert channel.statistics().subscribers == 0
    assert drain.open_streams == 0
    assert len(asyncio.all_tasks()) == before - 2


async def test_cancellation_before_the_first_byte_releases_everything(channel):
    exchange = Exchange()
    exchange.open.clear()
    task = exchange.start(EventStream(channel, exchange.request))
    await eventually(lambda: exchange.blocked)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert channel.statistics().subscribers == 0


async def test_unstarted_response_leaks_nothing(channel):
    exchange = Exchange()
    task = exchange.start(EventStream(channel, exchange.request))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert channel.statistics().subscribers == 0


# -- sources that subscribe their clients themselves -----------------------------------------


class Wires:
    """A custom source that provides a channel's frames once its gate opens."""

    def __init__(self, channel, error=None, drain=None):
        self.channel_behind = channel
        self.error = error
        self.drain = drain
        self.gate = asyncio.Event()
        self.gate.set()
        self.cursors = []

    async def open_wire(self, cursor, *, max_queued):
        self.cursors.append(cursor)
        subscription = self.channel_behind.subscribe(max_queued=max_queued)
        try:
            await self.gate.wait()
        except BaseException:
            subscription.abort()
            raise
        if self.error is not None:
            subscription.abort()
            raise self.error
        return Opened(
            feed=ChannelFeed(subscription), stream_id="s1", headers={"last-event-id": "x"}
        )


@pytest.mark.parametrize(
    ("scope", "cursor"),
    [
        ({}, None),
        ({"query": b"lastEventId=q"}, "q"),
        ({"query": b"lastEventId=q", "headers": [(b"Last-Event-ID", "é".encode())]}, "é"),
        ({"query": b"lastEventId=q", "headers": [(b"Last-Event-ID", b"")]}, "q"),
    ],
)
async def test_custom_source_receives_raw_cursor(channel, scope, cursor):
    source = Wires(channel)
    async with Answer(source, **scope) as exchange:
        assert source.cursors == [cursor]
        assert exchange.headers["tidegate-stream-id"] == "s1"
        assert exchange.headers["last-event-id"] == "x"
        assert "tidegate-epoch" not in exchange.headers
        channel.publish("a")
        await exchange.until(b"event: a")
    assert channel.statistics().subscribers == 0


async def test_head_returns_headers_without_subscribing(channel):
    async with Answer(channel) as exchange:
        wanted = exchange.headers
    async with Answer(channel, method="HEAD") as exchange:
        assert exchange.status == 200
        got = exchange.headers
        assert got.pop("tidegate-stream-id") != wanted.pop("tidegate-stream-id")
        assert got == wanted
        assert exchange.complete
        assert exchange.body == b""
        assert channel.statistics().subscribers == 0


async def test_head_does_not_open_a_lazy_source(channel):
    source = Wires(channel)
    async with Answer(source, method="HEAD") as exchange:
        assert exchange.status == 200
        assert exchange.headers["tidegate-stream-id"]
        assert source.cursors == []


async def test_head_is_rejected_like_get():
    channel = Channel("c", max_subscribers=1)
    async with channel.subscribe(), Answer(channel, method="HEAD") as exchange:
        assert exchange.status == 429


@pytest.mark.parametrize("takes", [False, True])
async def test_drain_during_detach_ends_the_stream(channel, takes):
    drain = Drain()
    ours, theirs = socket.socketpair()

    async def take():
        await drain.drain()
        return DetachedSocket(ours.detach(), chunked=True, peer="test") if takes else None

    exchange = Exchange()
    exchange.scope["extensions"] = {
        "tidegate.detach": {"version": 1, "prepare": lambda: True, "take": take}
    }
    with ours, theirs:
        ours.setblocking(False)
        await asyncio.wait_for(
            exchange.start(EventStream(channel, exchange.request, drain=drain)), 20
        )
        body = unchunked(b"\r\n\r\n" + theirs.recv(65536)) if takes else exchange.body
        assert b"draining" in body
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize(
    ("error", "accept", "status", "code"),
    [
        (OpeningDenied(403, "access_denied", "no"), b"text/event-stream", 403, b"access_denied"),
        (OpeningDenied(400, "unknown_namespace", "no"), b"*/*", 400, b"unknown_namespace"),
        (OpeningRefused("broker_unavailable", "away"), b"*/*", 503, b"broker_unavailable"),
        (
            OpeningRefused("broker_unavailable", "away"),
            b"text/event-stream",
            200,
            b"broker_unavailable",
        ),
    ],
)
async def test_source_refusal_becomes_a_response(channel, error, accept, status, code):
    async with Answer(Wires(channel, error), headers=[(b"Accept", accept)]) as exchange:
        assert exchange.status == status
        assert code in exchange.body
        assert exchange.complete
    assert channel.statistics().subscribers == 0


async def test_drain_during_open_rejects_the_stream(channel):
    source = Wires(channel, drain=Drain())
    source.gate.clear()
    exchange = Exchange(headers=[(b"Accept", b"*/*")])
    task = exchange.start(EventStream(source, exchange.request))
    await eventually(lambda: source.cursors)
    await source.drain.drain()
    source.gate.set()
    await asyncio.wait_for(task, 20)
    assert exchange.status == 503
    assert channel.statistics().subscribers == 0


async def test_cancellation_during_open_leaks_nothing(channel):
    source = Wires(channel)
    source.gate.clear()
    exchange = Exchange()
    task = exchange.start(EventStream(source, exchange.request))
    await eventually(lambda: source.cursors)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize("given", [True, False])
async def test_source_drain_is_the_default(channel, given):
    own, other = Drain(), Drain()
    extra = {"drain": other} if given else {}
    async with Answer(Wires(channel, drain=own), extra=extra):
        assert (own.open_streams, other.open_streams) == ((0, 1) if given else (1, 0))


# -- under real servers --------------------------------------------------------------------


def app_of(channel, *middleware, **options):
    async def events(request):
        return EventStream(channel, request, **options)

    return Starlette(routes=[Route("/events", events)], middleware=list(middleware))


class Passing(BaseHTTPMiddleware):
    async def dispatch(self, request, call_next):
        return await call_next(request)


STACKS = {
    "bare": [],
    "one BaseHTTPMiddleware": [Middleware(Passing)],
    "four BaseHTTPMiddleware": [Middleware(Passing)] * 4,
    "gzip": [Middleware(GZipMiddleware, minimum_size=1)],
}


@pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)
def test_live_delivery_and_idle_disconnect(channel, stack):
    with serve_app(app_of(channel, *stack)) as url:
        with open_stream(url.address, "/events", "Accept-Encoding: gzip") as client:
            read_until(client, b"retry: ")
            assert channel.statistics().subscribers == 1
            for number in range(3):
                url.call(lambda number=number: channel.publish("m", number))
                read_until(client, b'"data":%d' % number)
        wait_until(lambda: channel.statistics().subscribers == 0)


@pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)
def test_channel_close_completes_the_response(channel, stack):
    with serve_app(app_of(channel, *stack)) as url:
        with httpx.stream("GET", f"{url}/events", trust_env=False) as response:
            lines = response.iter_lines()
            assert next(lines).startswith("retry: ")
            url.call(channel.close)
            assert list(lines) == ["id: e0-0", ""]
        wait_until(lambda: not url.server.server_state.tasks)


@pytest.mark.parametrize("http", ["httptools", "h11"])
def test_works_with_stock_uvicorn_protocols(channel, http):
    with serve_app(app_of(channel), http=http, loop="asyncio") as url:
        with open_stream(url.address, "/events") as client:
            read_until(client, b"retry: ")
            url.call(lambda: channel.publish("m"))
            read_until(client, b"event: m")
        wait_until(lambda: channel.statistics().subscribers == 0)


@pytest.mark.slow
def test_early_resets_leak_no_subscribers(channel):
    with serve_app(app_of(channel)) as url:
        for _ in range(200):
            client = open_stream(url.address, "/events")
            # A zero linger time: closing sends a reset.
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
        with open_stream(url.address, "/events") as last:
            read_until(last, b"retry: ")
            wait_until(lambda: channel.statistics().subscribers == 1)
        wait_until(lambda: channel.statistics().subscribers == 0)


def test_head_leaves_the_connection_usable(channel):
    with serve_app(app_of(channel)) as url, httpx.Client(trust_env=False) as client:
        for _ in range(3):
            answer = client.head(f"{url}/events")
            assert answer.status_code == 200
            assert answer.headers["content-type"] == "text/event-stream"
            assert "content-length" not in answer.headers
            assert channel.statistics().subscribers == 0
        assert len(client._transport._pool.connections) == 1


def leave_detach(request, way):
    """Keep a stream on ASGI if the test asks for that."""
    if way == "asgi":
        del request.scope["extensions"]["tidegate.detach"]


def check_cut(client, way, words):
    """Read the rest, and check what a client sees after it was disconnected while stalled."""
    if way == "asgi":
        with pytest.raises(ConnectionResetError):
            read_to_end(client)
        return
    received = read_to_end(client)
    assert [event.type for event in parse(unchunked(received))][-len(words) :] == words
    assert not received.endswith(b"0\r\n\r\n")


@pytest.mark.parametrize("way", ["detached", "asgi"])
def test_only_stalled_client_is_warned_and_evicted(way):
    reports = []
    channel = Channel(
        "c",
        max_queued_bytes=2**40,
        on_diagnostic=lambda *report: reports.append(report),
    )

    async def strict(request):
        leave_detach(request, way)
        return EventStream(channel, request, max_queued=64)

    async def graceful(request):
        leave_detach(request, way)
        return EventStream(channel, request, max_queued=2**40)

    app = Starlette(routes=[Route("/strict", strict), Route("/patient", graceful)])
    with (
        serve_app(app) as url,
        open_stream(url.address, "/strict", receive_buffer=4096) as stalled,
        open_stream(url.address, "/patient") as reader,
        ThreadPoolExecutor() as pool,
    ):
        reading = pool.submit(read_until, reader, b"event: last")
        wait_until(lambda: channel.statistics().subscribers == 2)

        async def publish_until_cut():
            while channel.statistics().subscribers == 2:
                channel.publish("m", "x" * 10_000)
                await asyncio.sleep(0)
            channel.publish("last")

        url.call(publish_until_cut)
        ids = [event.id for event in parse(unchunked(reading.result(20))) if event.type == "m"]
        assert ids == [f"{channel.epoch}-{number}" for number in range(1, channel.last_event_id)]
        assert [kind for kind, _ in reports] == ["slow_client_warning", "client_evicted"]
        check_cut(stalled, way, ["slow_client_warning", "client_evicted"])


@pytest.mark.parametrize("way", ["detached", "asgi"])
def test_a_blocked_write_times_out(channel, way):
    async def events(request):
        leave_detach(request, way)
        return EventStream(channel, request, heartbeat=0.1, write_timeout=0.2)

    with serve_app(Starlette(routes=[Route("/events", events)])) as url:
        stalled = open_stream(url.address, "/events", receive_buffer=4096)
        wait_until(lambda: channel.statistics().subscribers == 1)

        async def fill():
            for _ in range(100):
                channel.publish("m", "x" * 100_000)
                await asyncio.sleep(0)

        url.call(fill)
        wait_until(lambda: channel.statistics().subscribers == 0)
        assert channel.statistics().evicted == 1
        check_cut(stalled, way, ["client_evicted"])
        stalled.close()


def test_an_explicit_drain_ends_the_streams_of_a_server_in_a_thread(channel):
    drain = Drain()
    with serve_app(app_of(channel, drain=drain)) as url:
        clients = [open_stream(url.address, "/events") for _ in range(5)]
        wait_until(lambda: drain.open_streams == 5)
        url.call(drain.drain)
        for client in clients:
            assert b'"errorKind":"draining"' in read_until(client, b"0\r\n\r\n")
            client.close()
        refused = httpx.get(f"{url}/events", trust_env=False)
        assert refused.status_code == 503
        assert 10 <= int(refused.headers["retry-after"]) <= 30


def test_drain_resets_client_with_unread_bytes(channel):
    """The data is too small to block a write, but its last bytes are never delivered."""
    drain = Drain(farewell_seconds=0.1)
    offered = []

    async def events(request):
        offered.append(transport_of(request.scope))
        del request.scope["extensions"]["tidegate.detach"]
        return EventStream(channel, request, drain=drain)

    with (
        serve_app(Starlette(routes=[Route("/events", events)])) as url,
        open_stream(url.address, "/events", receive_buffer=4096) as stalled,
    ):
        wait_until(lambda: channel.statistics().subscribers == 1)

        async def fill_the_socket():
            while offered[0]["buffered"]() < 30_000:
                channel.publish("m", "x" * 1000)
                await asyncio.sleep(0)

        url.call(fill_the_socket)
        url.call(drain.drain)
        assert drain.open_streams == 0
        wait_until(lambda: not url.server.server_state.connections)
        with pytest.raises(ConnectionResetError):
            read_to_end(stalled)


def test_fastapi_route_can_return_event_stream(channel):
    app = FastAPI()

    @app.get("/events")
    async def events(request: Request) -> EventStream:
        return EventStream(channel, request)

    with serve_app(app) as url:
        with open_stream(url.address, "/events") as client:
            head = read_until(client, b"retry: ")
            assert b"content-type: text/event-stream\r\n" in head
            assert b"content-length" not in head
        wait_until(lambda: channel.statistics().subscribers == 0)


# -- credentials that end ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({"expires": 1000.1}, b"token_expired"),
        ({"expires": 999.0}, b"token_expired"),
        ({"expires": 1000.1, "max_age": 3600}, b"token_expired"),
        ({"expires": 5000.0, "max_age": 0.1}, None),
        ({"expires": float("inf"), "max_age": 0.1}, None),
    ],
)
@pytest.mark.parametrize("detached", [True, False])
def test_stream_ends_at_expiry_or_max_age(options, kind, detached):
    channel = Channel(max_subscribers=9)

    async def route(request):
        return EventStream(channel, request, clock=lambda: 1000.0, retry_ms=10, **options)

    app = Starlette(routes=[Route("/", route)])
    protocol = {} if detached else {"http": "httptools"}
    with serve_app(app, **protocol) as url, open_stream(url.address, "/") as client:
        body = unchunked(read_to_end_of_body(client))
    events = parse(body)
    assert body.count(b"retry: ") == 2
    if kind is None:
        assert events == []
    else:
        assert [event.type for event in events] == ["stream_error"]
        assert kind in body


def read_to_end_of_body(client):
    received = b""
    while not received.endswith(b"\r\n0\r\n\r\n"):
        chunk = client.recv(65536)
        assert chunk, received
        received += chunk
    return received
