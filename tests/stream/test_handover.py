import asyncio
import gc
import logging
import os
import resource
import socket
import ssl
import struct
import weakref
from pathlib import Path

import pytest

from tests.stream.takers import BY_ASGI, WRITTEN, Taker, ask, parted, turns
from tests.support.certificates import make_certificate
from tests.support.servers import (
    eventually,
    open_stream,
    read_to_end,
    read_until,
    serve_app,
    unchunked,
    wait_until,
)
from tidegate.stream import DetachProtocol
from tidegate.stream._uvicorn import protocol as handover
from tidegate.stream._uvicorn.protocol import SEND_BUFFER
from tidegate.stream.detach import detach_of
from tidegate.stream.transport import transport_of

LOOPS = pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
REQUEST = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"


def connected(url):
    return socket.create_connection(url.address[:2], 20)


def protocol_of(url):
    (protocol,) = url.server.server_state.connections
    return protocol


def condition_of(url_of, test):
    """A hook of a `Taker` that waits until ``test`` holds for the connection's protocol."""

    async def hook(scope, receive, send):
        protocol = protocol_of(url_of[0])
        await eventually(lambda: test(protocol))

    return hook


# -- what is taken -------------------------------------------------------------------------


@LOOPS
def test_detached_socket_is_ready_for_the_engine(loop, tmp_path):
    taker = Taker(keep=True)
    # As a user's own server: nothing set on its listener.
    listener = socket.create_server(("127.0.0.1", 0))
    with serve_app(taker, loop=loop, listener=listener) as url, connected(url) as client:
        client.sendall(REQUEST)
        read_until(client, b"\r\n\r\n")
        wait_until(lambda: taker.returned)
        taken = taker.taken[0]
        host, port = client.getsockname()
        assert taken.peer == f"{host}:{port}"
        assert not os.get_blocking(taken.fd)
        assert not os.get_inheritable(taken.fd)
        with socket.socket(fileno=taken.fd) as sock:
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 2 * SEND_BUFFER
            linger = sock.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)
            assert struct.unpack("ii", linger)[0] == 0
            # The loop has closed its own, and says nothing of this one any more.
            inode = os.fstat(taken.fd).st_ino
            wait_until(lambda: descriptors_of(inode) == [taken.fd])
            assert f"ino:{inode:x} " not in watched_by_epoll()
            client.sendall(b"of no interest")
            wait_until(lambda: readable(sock))
            assert sock.recv(100) == b"of no interest"
            taker.finish(taken)
            sock.detach()
        assert unchunked(b"\r\n\r\n" + read_to_end(client)) == WRITTEN


def readable(sock):
    try:
        return sock.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return b""


def descriptors_of(inode):
    found = []
    for path in Path("/proc/self/fd").iterdir():
        try:
            if path.stat().st_ino == inode:
                found.append(int(path.name))
        except OSError:
            continue
    return found


def watched_by_epoll():
    texts = []
    for path in Path("/proc/self/fdinfo").iterdir():
        try:
            texts.append(path.read_text())
        except OSError:
            continue
    return "".join(texts)


@LOOPS
def test_unix_socket_can_be_detached(loop, tmp_path):
    taker = Taker()
    path = str(tmp_path / "s")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    with serve_app(taker, loop=loop, listener=listener), socket.socket(socket.AF_UNIX) as client:
        client.settimeout(20)
        client.connect(path)
        client.sendall(REQUEST)
        assert parted(read_to_end(client))[1] == WRITTEN
    assert taker.taken[0].peer == "unix"


def test_ipv6_peer_is_bracketed():
    taker = Taker()
    listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
    with serve_app(taker, listener=listener) as url, connected(url) as client:
        client.sendall(REQUEST)
        read_to_end(client)
        assert taker.taken[0].peer == f"[::1]:{client.getsockname()[1]}"


@LOOPS
def test_later_keep_alive_request_can_detach(loop):
    asked = 0

    class Third(Taker):
        async def __call__(self, scope, receive, send):
            nonlocal asked
            asked += 1
            if asked == 3:
                await super().__call__(scope, receive, send)
            elif scope["type"] == "http":
                headers = [(b"content-length", b"2")]
                await send({"type": "http.response.start", "status": 200, "headers": headers})
                await send({"type": "http.response.body", "body": b"ok"})

    taker = Third()
    with serve_app(taker, loop=loop, lifespan="off") as url, connected(url) as client:
        for _ in range(2):
            client.sendall(REQUEST)
            assert read_until(client, b"ok").endswith(b"\r\n\r\nok")
        client.sendall(REQUEST)
        assert parted(read_to_end(client))[1] == WRITTEN
        wait_until(lambda: url.server.server_state.total_requests == 3)


@LOOPS
def test_consumed_body_allows_detach(loop):
    async def read(scope, receive, send):
        message = await receive()
        while message["more_body"]:
            message = await receive()

    taker = Taker(before_start=read)
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        client.sendall(
            b"POST / HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 3\r\n\r\n"
        )
        assert read_until(client, b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        client.sendall(b"abc")
        assert parted(read_to_end(client))[1] == WRITTEN


@LOOPS
def test_head_is_flushed_before_detach(loop):
    fill = b"f" * 3_000_000
    taker = Taker(headers=[(b"x-fill", fill)], timeout=20, empty_first=False)
    with (
        serve_app(taker, loop=loop) as url,
        open_stream(url.address, "/", receive_buffer=4096) as client,
    ):
        wait_until(lambda: taker.started)
        assert url.call(protocol_of(url).transport.get_write_buffer_size)
        assert taker.taken == []
        head, body = parted(read_to_end(client))
    assert b"x-fill: " + fill in head
    assert body == WRITTEN
    assert taker.taken[0] is not None


@LOOPS
def test_second_take_and_transport_calls_are_harmless(loop):
    scopes = []

    async def remember(scope, receive, send):
        scopes.append(scope)

    taker = Taker(before_start=remember, keep=True)
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        client.sendall(REQUEST)
        wait_until(lambda: taker.returned)
        detach, transport = detach_of(scopes[0]), transport_of(scopes[0])
        assert url.call(detach["take"]) is None
        assert url.call(detach["prepare"]) is False
        url.call(transport["hold"])
        url.call(transport["reset"])
        url.call(transport["flush"])
        assert url.call(transport["buffered"]) == 0
        taker.finish(taker.taken[0])
        assert parted(read_to_end(client))[1] == WRITTEN


def test_app_failure_after_detach_is_harmless(caplog):
    class Failing(Taker):
        async def __call__(self, scope, receive, send):
            await super().__call__(scope, receive, send)
            if scope["type"] == "http":
                raise ArithmeticError("afterwards")

    with serve_app(Failing()) as url:
        assert parted(ask(url))[1] == WRITTEN
        wait_until(lambda: not url.server.server_state.tasks)
    (record,) = [record for record in caplog.records if record.levelno > logging.INFO]
    assert "afterwards" in str(record.exc_info[1])


# -- what is not ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "header"),
    [
        (201, (b"x", b"y")),
        (200, (b"content-encoding", b"br")),
        (200, (b"content-length", b"%d" % len(BY_ASGI))),
    ],
)
def test_other_response_kinds_are_not_detached(status, header):
    taker = Taker(status=status, headers=[header])
    with serve_app(taker) as url:
        assert parted(ask(url, "connection: close"))[1] == BY_ASGI
    assert taker.prepared == [True]
    assert taker.taken == [None]


def test_bodyless_response_is_not_detached():
    taker = Taker()
    with serve_app(taker) as url:
        assert ask(url, "connection: close", method="HEAD").endswith(b"\r\n\r\n")
    assert taker.prepared == [False]


def test_prepare_after_head_fails():
    late = []

    async def prepare(scope, receive, send):
        late.append(detach_of(scope)["prepare"]())

    with serve_app(Taker(before_take=prepare)) as url:
        assert parted(ask(url))[1] == WRITTEN
    assert late == [False]


@LOOPS
def test_incomplete_request_is_not_detached(loop):
    taker = Taker()
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        client.sendall(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\n\r\nab")
        assert parted(read_until(client, b"\r\n0\r\n\r\n"))[1] == BY_ASGI
    assert taker.prepared == [False]


PIPELINED = pytest.mark.parametrize("behind", [REQUEST, b"G", b"GET / HTTP/1.1\r\nhos"])


@LOOPS
@PIPELINED
def test_pipelined_request_prevents_detach(loop, behind):
    taker = Taker()
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        client.sendall(REQUEST + behind)
        answer = read_until(client, b"\r\n0\r\n\r\n")
        client.sendall(REQUEST[len(behind) :])
        answer += read_to_end(client)
    assert answer.index(BY_ASGI) < answer.index(WRITTEN)
    assert taker.prepared == [False, True]


@LOOPS
@PIPELINED
def test_late_pipelined_data_prevents_detach(loop, behind):
    urls = []
    taker = Taker(before_take=condition_of(urls, lambda protocol: protocol.begun > 1))
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        urls.append(url)
        client.sendall(REQUEST)
        read_until(client, b"\r\n\r\n")
        client.sendall(behind)
        read_until(client, b"\r\n0\r\n\r\n")
        assert taker.prepared[0] is True
        assert taker.taken[0] is None
        taker.before_take = None
        client.sendall(REQUEST[len(behind) :])
        read_to_end(client)
    assert taker.taken[1] is not None


@LOOPS
def test_late_head_falls_back_to_asgi(loop):
    class Holding(Taker):
        async def __call__(self, scope, receive, send):
            held = []

            async def hold(message):
                held.append(message)
                if message.get("body"):
                    for message in held:
                        await send(message)
                    held.clear()

            await super().__call__(scope, receive, hold)
            for message in held:
                await send(message)

    taker = Holding(timeout=0.05)
    with serve_app(taker, loop=loop, lifespan="off") as url:
        assert parted(ask(url))[1] == BY_ASGI
    assert taker.prepared == [True]
    assert taker.taken == [None]


@LOOPS
def test_unread_head_falls_back_to_asgi(loop):
    taker = Taker(headers=[(b"x-fill", b"f" * 3_000_000)], timeout=0.05, empty_first=False)
    with (
        serve_app(taker, loop=loop) as url,
        open_stream(url.address, "/", receive_buffer=4096) as client,
    ):
        wait_until(lambda: taker.taken)
        assert parted(read_until(client, b"\r\n0\r\n\r\n"))[1] == BY_ASGI
    assert taker.taken == [None]


@LOOPS
@pytest.mark.parametrize("leave", ["close", "half"])
def test_disconnected_client_is_not_detached(loop, leave):
    urls = []
    gone = condition_of(urls, lambda protocol: protocol.transport.is_closing())
    taker = Taker(before_take=gone)
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        urls.append(url)
        client.sendall(REQUEST)
        read_until(client, b"\r\n\r\n")
        if leave == "close":
            client.close()
        else:
            client.shutdown(socket.SHUT_WR)
        wait_until(lambda: taker.taken)
    assert taker.taken == [None]


@LOOPS
def test_disconnect_ends_the_wait_for_head(loop):
    waiting = []

    class Never(Taker):
        async def __call__(self, scope, receive, send):
            detach = detach_of(scope)
            assert detach["prepare"]()
            waiting.append(asyncio.current_task())
            # Far longer than the test may last.
            self.taken.append(await detach["take"](3600))

    taker = Never()
    with serve_app(taker, loop=loop, lifespan="off") as url:
        with connected(url) as client:
            client.sendall(REQUEST)
            wait_until(lambda: waiting)
        wait_until(lambda: taker.taken)
    assert taker.taken == [None]


@LOOPS
def test_cancelled_take_does_not_detach(loop):
    class Cancelled(Taker):
        async def __call__(self, scope, receive, send):
            detach = detach_of(scope)
            assert detach["prepare"]()
            taking = asyncio.ensure_future(detach["take"](3600))
            await turns()
            taking.cancel()
            await asyncio.wait([taking])
            assert taking.cancelled()
            await super().__call__(scope, receive, send)

    taker = Cancelled()
    with serve_app(taker, loop=loop, lifespan="off") as url:
        assert parted(ask(url))[1] == WRITTEN


@LOOPS
@pytest.mark.parametrize("version", ["1.1", "1.0"])
def test_descriptor_exhaustion_prevents_detach(loop, version):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    async def use_up(scope, receive, send):
        lowest_free = os.dup(0)
        os.close(lowest_free)
        # What is open stays so; nothing more can be opened, in the whole process.
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))

    class Relieved(Taker):
        async def __call__(self, scope, receive, send):
            async def relieve(message):
                if message.get("body"):
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
                await send(message)

            await super().__call__(scope, receive, relieve)

    taker = Relieved(before_take=use_up)
    try:
        with serve_app(taker, loop=loop) as url:
            head, body = parted(ask(url, version=version))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert taker.prepared == [True]
    assert taker.taken == [None]
    assert body == BY_ASGI
    assert (b"transfer-encoding: chunked" in head) is (version == "1.1")


@LOOPS
@pytest.mark.parametrize("version", ["1.1", "1.0"])
def test_tls_is_not_detached(loop, version, tmp_path):
    certificate, key = make_certificate(tmp_path)
    taker = Taker()
    context = ssl.create_default_context(cafile=certificate)
    context.check_hostname = False
    tls = {"ssl_keyfile": str(key), "ssl_certfile": str(certificate)}
    with (
        serve_app(taker, loop=loop, **tls) as url,
        context.wrap_socket(connected(url)) as client,
    ):
        request = REQUEST.replace(b"1.1", version.encode())
        client.sendall(request.replace(b"\r\n\r\n", b"\r\nconnection: close\r\n\r\n"))
        head, body = parted(read_to_end(client))
    assert taker.prepared == [False]
    assert body == BY_ASGI
    assert (b"transfer-encoding: chunked" in head) is (version == "1.1")


def test_missing_epoll_prevents_detach(monkeypatch):
    monkeypatch.setattr(handover, "_HAS_EPOLL", False)
    taker = Taker()
    with serve_app(taker) as url:
        assert parted(ask(url))[1] == BY_ASGI
    assert taker.prepared == [False]


@pytest.mark.parametrize("names", ["_PROTOCOL_ATTRIBUTES", "_CYCLE_ATTRIBUTES"])
def test_incompatible_uvicorn_warns_once(names, monkeypatch, caplog):
    monkeypatch.setattr(handover, names, (*getattr(handover, names), "no_such_thing"))
    handover._warn_once.cache_clear()
    taker = Taker()
    with serve_app(taker) as url:
        for _ in range(2):
            assert parted(ask(url))[1] == BY_ASGI
    handover._warn_once.cache_clear()
    assert taker.prepared == [False, False]
    (record,) = [record for record in caplog.records if record.levelno > logging.INFO]
    assert "no_such_thing" in record.getMessage()


def test_object_without_weakref_support_is_kept():
    slotted = object()
    assert handover.Handover(None, slotted, 1)._cycle() is slotted


# -- HTTP/1.0 ------------------------------------------------------------------------------


@LOOPS
def test_http_1_0_gets_an_identity_body_from_the_socket(loop):
    taker = Taker()
    with serve_app(taker, loop=loop) as url:
        head, body = parted(ask(url, version="1.0"))
    assert taker.taken[0].chunked is False
    assert not any(line.startswith(b"transfer-encoding") for line in head)
    assert body == WRITTEN


@LOOPS
def test_http_1_0_gets_an_identity_body_through_asgi_too(loop):
    taker = Taker(status=201)
    with serve_app(taker, loop=loop) as url:
        head, body = parted(ask(url, "connection: keep-alive", version="1.0"))
    assert taker.taken == [None]
    assert not any(line.startswith(b"transfer-encoding") for line in head)
    assert body == BY_ASGI


@LOOPS
def test_http_1_0_fallback_uses_identity_body(loop):
    taker = Taker()
    with serve_app(taker, loop=loop) as url, connected(url) as client:
        client.sendall(b"POST / HTTP/1.0\r\ncontent-length: 3\r\n\r\nab")
        head, body = parted(read_to_end(client))
    assert taker.prepared == [False]
    assert not any(line.startswith(b"transfer-encoding") for line in head)
    assert body == BY_ASGI


# -- what is left --------------------------------------------------------------------------


class Probe:
    """An object in a scope, whose lifetime a test can observe."""


@LOOPS
@pytest.mark.parametrize("detached", [True, False])
def test_detach_needs_no_garbage_collection(loop, detached):
    """That holds for a detached request, and for a connection that ended normally."""
    remains = []
    urls = []

    async def remember(scope, receive, send):
        protocol = protocol_of(urls[0])
        scope["tidegate.probe"] = Probe()
        for thing in (protocol, protocol.cycle, protocol.parser, protocol.transport):
            try:
                remains.append(weakref.ref(thing))
            except TypeError:
                continue
        remains.append(weakref.ref(scope["tidegate.probe"]))

    taker = Taker(before_start=remember, status=200 if detached else 201)
    with serve_app(taker, loop=loop) as url:
        urls.append(url)
        gc.disable()
        try:
            with connected(url) as client:
                client.sendall(REQUEST)
                read_until(client, b"\r\n0\r\n\r\n")
            wait_until(lambda: not url.server.server_state.tasks)
            wait_until(lambda: not url.server.server_state.connections)
            assert len(remains) >= 3
            wait_until(lambda: [ref() for ref in remains if ref() is not None] == [], 5)
        finally:
            gc.enable()
    assert (taker.taken[0] is not None) is detached


def test_detached_sockets_do_not_delay_shutdown():
    taker = Taker(keep=True)
    with serve_app(taker, timeout_graceful_shutdown=None) as url:
        client = connected(url)
        client.sendall(REQUEST)
        read_until(client, b"\r\n\r\n")
        wait_until(lambda: taker.returned)
    taker.finish(taker.taken[0])
    with client:
        assert WRITTEN in read_to_end(client)


def test_websockets_work_through_watched_transport():
    async def app(scope, receive, send):
        assert scope["type"] == "websocket"
        await receive()
        await send({"type": "websocket.accept"})
        text = (await receive())["text"]
        await send({"type": "websocket.send", "text": text.upper()})
        await send({"type": "websocket.close"})

    with (
        serve_app(app, ws="wsproto", lifespan="off") as url,
        open_stream(
            url.address,
            "/",
            "connection: upgrade",
            "upgrade: websocket",
            "sec-websocket-version: 13",
            "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==",
        ) as client,
    ):
        assert read_until(client, b"\r\n\r\n").startswith(b"HTTP/1.1 101 ")
        # A text of two bytes, masked with zeros.
        client.sendall(b"\x81\x82\0\0\0\0hi")
        assert b"\x81\x02HI" in read_until(client, b"HI")


@pytest.fixture(autouse=True)
def self_checked():
    """Cache the self-check before a test injects faults that would fail it."""
    assert handover.can_detach(DetachProtocol)
