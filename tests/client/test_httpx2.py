"""Each function that takes an httpx client also takes one of httpx2, with the same behaviour."""

import asyncio
import socket

import httpx
import httpx2
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.testclient import TestClient

from tests.client.support import frame, in_turn, scripted, steady
from tidegate.client import (
    Publisher,
    SessionPublisher,
    connect,
    connect_sync,
    load_channel,
    load_channel_sync,
    load_session,
    load_session_sync,
)
from tidegate.errors import ClientError, StreamUnavailable

NO_DELAY = {"retry": 0.0, "random": lambda: 0.0}
LAST_FRAME = frame(3, "session_closed")


@pytest.fixture(params=[httpx, httpx2], ids=["httpx", "httpx2"])
def library(request):
    return request.param


@pytest.fixture(params=["async", "sync"])
def read_ids(request, library):
    """Return a function that reads a whole stream with the library's client."""

    async def read(url, **options):
        async with (
            library.AsyncClient() as client,
            connect(url, client=client, **NO_DELAY, **options) as stream,
        ):
            return [event.id async for event in stream]

    def read_sync(url, **options):
        with (
            library.Client() as client,
            connect_sync(url, client=client, **NO_DELAY, **options) as stream,
        ):
            return [event.id for event in stream]

    if request.param == "async":
        return read
    return lambda url, **options: asyncio.to_thread(read_sync, url, **options)


@pytest.fixture
def closed_url():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def hang_up(peer):
    peer.cut()


def truncate(peer):
    peer.stream(b"retry: 0\n\n", frame(1), frame(2))


def finish(peer):
    peer.stream(LAST_FRAME)
    peer.end()


async def test_stream_resumes_after_connection_errors(read_ids):
    with scripted(in_turn(hang_up, truncate, finish)) as server:
        assert await read_ids(server.session) == [1, 2, 3]
    assert server.streams()[-1].cursor == "e1-2"


@pytest.mark.slow
async def test_stream_resumes_after_a_stall(read_ids):
    with scripted(in_turn(steady, finish)) as server:
        assert (await read_ids(server.session, stall_timeout=0.5))[-1] == 3


async def test_stream_counts_refused_connections(read_ids, closed_url):
    with pytest.raises(StreamUnavailable, match="ConnectError"):
        await read_ids(f"{closed_url}/session/a1", max_attempts=2)


async def test_redirect_loop_is_not_retried(read_ids):
    with (
        scripted(lambda peer: peer.answer(307, location=peer.target)) as server,
        pytest.raises(ClientError, match="too many redirects"),
    ):
        await read_ids(server.session)


async def test_failed_load_raises_client_error(library, closed_url):
    session = f"{closed_url}/session/a1"
    async with library.AsyncClient() as client:
        with pytest.raises(ClientError, match="ConnectError"):
            await load_session(session, client=client)
        with pytest.raises(ClientError, match="ConnectError"):
            await load_channel(closed_url, "a", client=client)
    with library.Client() as client:
        with pytest.raises(ClientError, match="ConnectError"):
            load_session_sync(session, client=client)
        with pytest.raises(ClientError, match="ConnectError"):
            load_channel_sync(closed_url, "a", client=client)


async def test_publisher_retries_a_lost_response(library):
    def accept(peer):
        peer.answer(200, {"results": [{"channel": "a", "id": "p01", "epoch": "e1"}]})

    with scripted(in_turn(hang_up, accept)) as server:
        async with (
            library.AsyncClient() as client,
            Publisher(server.url, client=client, random=lambda: 0.0) as publisher,
        ):
            assert (await publisher.publish("a", "tick")).id == "p01"
    assert len(server.requests) == 2


async def test_session_publisher_retries_a_request_that_was_never_sent(library, closed_url):
    class Retrying(BaseException):
        pass

    def stop(_):
        raise Retrying

    async with (
        library.AsyncClient() as client,
        SessionPublisher(closed_url, client=client, on_state=stop) as publisher,
    ):
        with pytest.raises(Retrying):
            await publisher.publish("a1", [{"type": "tick"}])


def test_starlette_test_client_is_a_sync_client():
    app = Starlette(
        routes=[
            Route("/session/a1/events", Response(LAST_FRAME, media_type="text/event-stream")),
            Route("/v1/channels/a/snapshot", JSONResponse({"state": None})),
        ]
    )
    with TestClient(app) as client:
        with connect_sync("http://testserver/session/a1", client=client) as stream:
            assert [event.id for event in stream] == [3]
        assert load_channel_sync("http://testserver", "a", client=client).state is None


async def test_client_of_the_wrong_kind_is_refused(library, closed_url):
    session = f"{closed_url}/session/a1"
    with library.Client() as blocking:
        for client in blocking, TestClient(Starlette()):
            for create in connect, Publisher, SessionPublisher:
                with pytest.raises(TypeError, match="Pass an AsyncClient"):
                    create(session, client=client)
            with pytest.raises(TypeError, match="Pass an AsyncClient"):
                await load_session(session, client=client)
    async with library.AsyncClient() as client:
        for call in connect_sync, load_session_sync:
            with pytest.raises(TypeError, match="Pass a Client"):
                call(session, client=client)
