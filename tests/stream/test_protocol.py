import asyncio
import errno
import json
import socket
import subprocess
import sys

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

import tidegate.stream
from tests.stream.takers import BY_ASGI, Taker, ask
from tests.support.servers import (
    eventually,
    open_stream,
    read_to_end,
    read_until,
    serve_app,
    wait_until,
)
from tidegate.channel import Channel
from tidegate.stream import DetachProtocol, EventStream
from tidegate.stream.detach import detach_of
from tidegate.stream.transport import transport_of

LOOPS = pytest.mark.parametrize("loop", ["uvloop", "asyncio"])


class App:
    """Records the last request's extension, and sends the response that the test chooses."""

    def __init__(self):
        self.transport = None
        self.proceed = None

    async def __call__(self, scope, receive, send):
        if scope["type"] != "http":
            return
        self.transport = transport_of(scope)
        self.proceed = asyncio.Event()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"begin", "more_body": True})
        await self.proceed.wait()
        await send({"type": "http.response.body", "body": b"x" * 2_000_000, "more_body": False})


@LOOPS
def test_every_request_offers_detach(loop):
    seen = []

    async def endpoint(request):
        detach = detach_of(request.scope)
        seen.append((detach["version"], sorted(detach), detach["prepare"]()))
        return JSONResponse({})

    app = Starlette(routes=[Route("/", endpoint)])
    with serve_app(app, loop=loop) as url, httpx.Client(trust_env=False) as client:
        for _ in range(2):
            assert client.get(url).json() == {}
        # Prepared, and not taken: the connection is used again.
        assert len(client._transport._pool.connections) == 1
    assert seen == [(1, ["prepare", "take", "version"], True)] * 2


@LOOPS
def test_a_reset_reaches_a_client_that_never_reads(loop):
    app = App()
    with serve_app(app, loop=loop) as url:
        with open_stream(url.address, "/", receive_buffer=4096) as client:
            read_until(client, b"begin")
            url.call(app.proceed.set)
            wait_until(lambda: url.call(app.transport["buffered"]))
            url.call(app.transport["reset"])
            wait_until(
                lambda: client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET
            )
        wait_until(lambda: not url.server.server_state.connections)
        url.call(app.transport["reset"])


@LOOPS
def test_flush_ends_when_client_reads(loop):
    app = App()
    with (
        serve_app(app, loop=loop) as url,
        open_stream(url.address, "/", receive_buffer=4096) as client,
    ):
        read_until(client, b"begin")
        assert url.call(app.transport["buffered"]) == 0
        url.call(app.transport["flush"])
        url.call(app.proceed.set)
        wait_until(lambda: url.call(app.transport["buffered"]))
        flushing = asyncio.run_coroutine_threadsafe(app.transport["flush"](), url.loop)
        assert not flushing.done()
        read_until(client, b"0\r\n\r\n")
        flushing.result(20)
        assert url.call(app.transport["buffered"]) == 0


@LOOPS
def test_flush_ends_on_disconnect(loop):
    app = App()
    with serve_app(app, loop=loop) as url:
        with open_stream(url.address, "/", receive_buffer=4096) as client:
            read_until(client, b"begin")
            url.call(app.proceed.set)
            wait_until(lambda: url.call(app.transport["buffered"]))
            flushing = asyncio.run_coroutine_threadsafe(app.transport["flush"](), url.loop)
            url.call(app.transport["reset"])
            flushing.result(20)
        wait_until(lambda: not url.server.server_state.connections)
        asyncio.run_coroutine_threadsafe(app.transport["flush"](), url.loop).result(20)
        assert url.call(app.transport["buffered"]) == 0


@LOOPS
def test_cancelled_flush_raises_despite_disconnect(loop):
    app = App()
    with serve_app(app, loop=loop) as url:
        with open_stream(url.address, "/", receive_buffer=4096) as client:
            read_until(client, b"begin")
            url.call(app.proceed.set)
            wait_until(lambda: url.call(app.transport["buffered"]))

            async def cancelled():
                flushing = asyncio.ensure_future(app.transport["flush"]())
                await asyncio.sleep(0)
                (protocol,) = url.server.server_state.connections
                inner = protocol.transport._transport
                app.transport["reset"]()
                # Cancelled before uvicorn hears of it, and run when the loop has closed.
                protocol.flow.resume_writing = lambda: None
                await eventually(lambda: inner.get_extra_info("socket").fileno() == -1)
                flushing.cancel()
                await asyncio.wait([flushing])
                return flushing.cancelled()

            assert url.call(cancelled)
        wait_until(lambda: not url.server.server_state.connections)


@LOOPS
def test_after_a_flush_the_connection_serves_further_requests(loop):
    async def endpoint(request):
        await transport_of(request.scope)["flush"]()
        return Response(b"y" * 1_000_000)

    app = Starlette(routes=[Route("/", endpoint)])
    with serve_app(app, loop=loop) as url, httpx.Client(trust_env=False) as client:
        for _ in range(3):
            assert len(client.get(url).content) == 1_000_000
        assert len(client._transport._pool.connections) == 1


@LOOPS
def test_a_reset_truncates_the_response_on_a_unix_socket(loop, tmp_path):
    app = App()
    path = str(tmp_path / "s")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    with serve_app(app, loop=loop, listener=listener) as url:
        client = socket.socket(socket.AF_UNIX)
        client.settimeout(20)
        client.connect(path)
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        read_until(client, b"begin")
        url.call(app.transport["reset"])
        # Unix sockets have no RST: only the missing last chunk distinguishes an abort.
        assert b"0\r\n\r\n" not in read_to_end(client)
        url.call(app.proceed.set)
        client.close()


def test_uvicorn_protocol_is_not_patched():
    for name in ("on_headers_complete", "data_received", "on_response_complete"):
        assert getattr(HttpToolsProtocol, name) is not getattr(DetachProtocol, name)
        assert getattr(HttpToolsProtocol, name).__module__ == HttpToolsProtocol.__module__
    assert "_reset" not in vars(HttpToolsProtocol)


def test_failed_self_check_falls_back_to_asgi(monkeypatch):
    monkeypatch.setattr("tidegate.stream._uvicorn.protocol.can_detach", lambda protocol: False)
    taker = Taker()
    with serve_app(taker) as url:
        assert BY_ASGI in ask(url)
    assert taker.offered == [True]
    assert taker.prepared == [False]


def test_client_input_on_asgi_stream_is_bounded(monkeypatch):
    monkeypatch.setattr("tidegate.stream._uvicorn.protocol.can_detach", lambda protocol: False)
    channel = Channel("c")

    async def app(scope, receive, send):
        if scope["type"] == "http":
            await EventStream(channel, Request(scope))(scope, receive, send)

    with serve_app(app) as url, open_stream(url.address, "/") as client:
        read_until(client, b"retry: ")
        client.sendall(b"x" * 60_000)
        url.call(lambda: channel.publish("n"))
        read_until(client, b"event: n")
        client.sendall(b"x" * 10_000)
        with pytest.raises(ConnectionResetError):
            read_to_end(client)
        wait_until(lambda: url.call(channel.statistics).subscribers == 0)


def test_foreign_scope_gets_no_extensions(monkeypatch):
    monkeypatch.setattr(HttpToolsProtocol, "on_headers_complete", lambda self: None)
    protocol = DetachProtocol.__new__(DetachProtocol)
    protocol.scope = None
    protocol.on_headers_complete()
    assert protocol.scope is None


def test_transport_without_socket_is_aborted():
    class Transport:
        aborted = False

        def get_extra_info(self, name):
            return None

        def abort(self):
            self.aborted = True

    protocol = DetachProtocol.__new__(DetachProtocol)
    protocol.transport = Transport()
    protocol.reset()
    assert protocol.transport.aborted


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["uvicorn", "httptools"])
def test_missing_packages_name_extra_and_streams_work(missing):
    code = f"""
import sys
sys.modules[{missing!r}] = None
import tidegate.stream
tidegate.stream.EventStream
try:
    tidegate.stream.DetachProtocol
except ImportError as error:
    assert "pip install 'tidegate[server]'" in str(error), error
else:
    raise SystemExit("it was imported")
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_unknown_package_attribute_raises():
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        tidegate.stream.nothing  # noqa: B018


@pytest.mark.parametrize(
    "garbage", [b"GARBAGE\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n", b"\x16\x03\x01\r\n\r\n"]
)
def test_invalid_http_gets_a_json_error(garbage):
    with serve_app(App()) as url, socket.create_connection(url.address, 20) as client:
        client.sendall(garbage)
        head, _, body = read_to_end(client).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert b"content-type: application/json" in head
    answer = json.loads(body)
    assert answer["code"] == "bad_request"
    assert answer["error"]


def test_detach_works_with_eager_tasks():
    taker = Taker()

    async def app(scope, receive, send):
        if scope["type"] == "lifespan":
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
            await receive()
            await send({"type": "lifespan.startup.complete"})
            await receive()
            await send({"type": "lifespan.shutdown.complete"})
        else:
            await taker(scope, receive, send)

    with serve_app(app, loop="asyncio") as url:
        ask(url)
    assert taker.prepared == [True]
