"""`Sessions` mounted in an application on a real server."""

import asyncio
import re
from contextlib import ExitStack, asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.support.servers import open_stream, read_until, serve_app, wait_until
from tidegate.channel import history_budget
from tidegate.client import SessionView, connect_sync, load_session_sync
from tidegate.sessions import Sessions
from tidegate.stream import DetachProtocol

EVENTS = "/session/a/events"
PROTOCOLS = pytest.mark.parametrize("http", [DetachProtocol, "h11"])


def mount(sessions, **options):
    @asynccontextmanager
    async def lifespan(_):
        async with sessions:
            sessions.create("a")
            yield

    return serve_app(Starlette(routes=[Mount("/", sessions)], lifespan=lifespan), **options)


def burst(server, sessions, count):
    server.call(lambda: [sessions.get("a").publish("row", "x" * 200) for _ in range(count)])


def test_a_second_lifespan_streams_and_resyncs_a_qwen_client():
    sessions = Sessions(allow_unauthenticated=True)
    headers = ["Last-Event-ID: 1"]
    for restarted in (False, True):
        with mount(sessions) as server:
            burst(server, sessions, 3)
            with open_stream(server.address, EVENTS, *headers) as client:
                response = read_until(client, b"replay_complete").decode()
        assert ("epoch_reset" in response) == restarted
        headers.append(re.search(r"x-qwen-event-epoch: \w+", response)[0])


@PROTOCOLS
@pytest.mark.parametrize("clients", [1, 3])
def test_a_burst_larger_than_backlog_and_socket_reaches_every_reader(http, clients):
    sessions = Sessions(allow_unauthenticated=True)
    with mount(sessions, http=http) as server, ExitStack() as stack:
        streams = [stack.enter_context(open_stream(server.address, EVENTS)) for _ in range(clients)]
        for stream in streams:
            read_until(stream, b"retry:")
        burst(server, sessions, 5000)
        for stream in streams:
            received = read_until(stream, b"-5000\n")
            numbers = re.findall(rb"id: \w+-(\d+)\nevent: ", received)
            assert list(map(int, numbers)) == list(range(1, 5001))
            assert b"slow_client_warning" not in received


@PROTOCOLS
def test_a_client_with_a_full_socket_is_evicted_within_the_ring(http):
    sessions = Sessions(ring_size=1_000_000, allow_unauthenticated=True)
    with (
        mount(sessions, http=http) as server,
        open_stream(server.address, EVENTS, receive_buffer=4096) as client,
    ):
        read_until(client, b"retry:")
        wait_until(lambda: burst(server, sessions, 100) or sessions.evictions())
        assert sessions.evictions() == {"queue_overflow": 1}
        assert sessions.get("a").channel.first_event_id == 1


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({}, 403),
        ({"allow_unauthenticated": True}, 202),
        ({"authorize": lambda request: request.path_params["session_id"] == "a"}, 202),
        ({"authorize": lambda _: None}, 403),
        ({"authorize": lambda _: asyncio.sleep(0, False)}, 403),
    ],
)
def test_a_mount_authorizes_each_request(options, status):
    with mount(Sessions(**options)) as server, httpx.Client(trust_env=False, timeout=30) as http:
        for _ in range(2):
            assert http.post(server + EVENTS, json={"type": "a"}).status_code == status


@pytest.mark.slow
async def test_sessions_share_the_memory_budget(monkeypatch):
    monkeypatch.setattr(history_budget, "max_bytes", 20_000_000)
    async with Sessions(max_ring_bytes=None) as sessions:
        sessions.create("quiet").publish("a")
        for number in range(400):
            sessions.create(f"s{number // 50}").publish("a", "x" * 100_000)
        assert (
            sum(session.channel.statistics().ring_bytes for session in sessions.list()) < 10_000_000
        )
        assert sessions.get("quiet").channel.first_event_id == 1
        async with sessions.get("s0").channel.subscribe(last_event_id=0) as events:
            assert (await anext(events)).data["reason"] == "ring_evicted"


async def tokens(words):
    for word in words:
        yield "token", word


def test_the_python_client_reads_a_whole_second_run():
    def add_token(text, event):
        return text + event.data if event.type == "token" else text

    sessions = Sessions(allow_unauthenticated=True)
    with mount(sessions) as server:
        server.call(lambda: sessions.run("a", tokens("ab"), close=True))
        server.call(lambda: sessions.run("a", tokens("cdefg"), close=True))
        for query, cursor in ("", 0), ("", 3), ("?from=beginning", None):
            with connect_sync(server + EVENTS + query, last_event_id=cursor) as stream:
                assert [event.id for event in stream] == [4, 5, 6, 7, 8, 9, None]
        view = SessionView(lambda: load_session_sync(server + EVENTS), add_token, initial="")
        with view.follow_sync(server + EVENTS) as states:
            assert list(states)[-1] == "cdefg"
        assert (view.resyncs, view.complete) == (0, True)


@PROTOCOLS
@pytest.mark.parametrize("clients", [1, 3])
def test_a_closed_session_makes_room_after_its_slow_readers(http, clients):
    def create():
        return httpx.post(f"{server}/session", trust_env=False, timeout=30).status_code

    sessions = Sessions(max_sessions=1, allow_unauthenticated=True)
    with mount(sessions, http=http) as server, ExitStack() as stack:
        streams = [stack.enter_context(open_stream(server.address, EVENTS)) for _ in range(clients)]
        for stream in streams:
            read_until(stream, b"retry:")
        server.call(lambda: sessions.run("a", tokens(["x" * 50_000] * 30), close=True))
        for stream in streams:
            assert create() == 429
            read_until(stream, b"session_closed")
        wait_until(lambda: create() == 201)
