"""Connections with a slow or oversized request, or a stalled reader, are closed. Others stay."""

import asyncio
import json
import socket
import time

import pytest
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from tests.support.servers import open_stream, read_to_end, read_until, serve_app
from tidegate.stream import DetachProtocol

REQUEST = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


class Hasty(DetachProtocol):
    """A protocol whose timeouts are a quarter of a second."""

    head_seconds = 0.25
    unread_seconds = 0.25


async def hello(_):
    return PlainTextResponse("hello")


async def slow(_):
    await asyncio.sleep(1.0)
    return PlainTextResponse("slow")


async def large(_):
    return PlainTextResponse("x" * 5_000_000)


async def early(_):
    return PlainTextResponse("no", 413)


ROUTES = [
    Route("/", hello),
    Route("/slow", slow),
    Route("/large", large),
    Route("/early", early, methods=["POST"]),
]


@pytest.fixture(params=["uvloop", "asyncio"])
def url(request):
    with serve_app(Starlette(routes=ROUTES), http=Hasty, loop=request.param) as served:
        yield served


def connected(url):
    return socket.create_connection(url.address, timeout=20)


def dribble(sock, data):
    """Send single bytes slowly until the server gives up, and return its response."""
    sock.settimeout(0.02)
    received = b""
    deadline = time.monotonic() + 20
    at = 0
    while time.monotonic() < deadline:
        try:
            sock.sendall(data[at % len(data) : at % len(data) + 1])
            at += 1
            piece = sock.recv(65536)
        except TimeoutError:
            continue
        except ConnectionError:
            return received
        if not piece:
            return received
        received += piece
    raise AssertionError("it was never closed")


def test_a_connection_without_a_request_is_closed(url):
    with connected(url) as sock:
        assert sock.recv(1) == b""


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\nHost: a\r\nX-Y: " + b"z" * 9999, b"G" * 9999])
def test_trickled_request_head_times_out(url, data):
    with connected(url) as sock:
        answer = dribble(sock, data)
    assert answer.startswith((b"HTTP/1.1 408 Request Timeout\r\n", b"HTTP/1.1 400 Bad Request"))


def test_blank_lines_do_not_extend_head_timeout(url):
    with connected(url) as sock:
        assert dribble(sock, b"\r\n") == b""


def test_second_request_has_same_head_timeout(url):
    with connected(url) as sock:
        for _ in range(3):
            sock.sendall(REQUEST)
            read_until(sock, b"hello")
        answer = dribble(sock, b"GET / HTTP/1.1\r\nX: " + b"z" * 9999)
    head, _, body = answer.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 408 ")
    assert json.loads(body)["code"] == "head_too_slow"


def test_fragmented_head_within_timeout_is_served(url):
    with connected(url) as sock:
        for _ in range(2):
            for part in (REQUEST[:5], REQUEST[5:20], REQUEST[20:]):
                sock.sendall(part)
                time.sleep(0.02)
            read_until(sock, b"hello")
        time.sleep(2 * Hasty.head_seconds)
        # Between two requests uvicorn's own limit holds, which is longer.
        sock.sendall(REQUEST)
        read_until(sock, b"hello")


def test_slow_response_outlives_head_timeout(url):
    with connected(url) as sock:
        sock.sendall(b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n" + REQUEST[:10])
        time.sleep(2 * Hasty.head_seconds)
        sock.sendall(REQUEST[10:])
        assert b"slow" in read_until(sock, b"hello")


def test_oversized_head_is_rejected(url):
    with connected(url) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nX: ")
        time.sleep(0.02)
        try:
            for _ in range(100):
                sock.sendall(b"z" * 10_000)
            answer = read_to_end(sock)
        except ConnectionError:
            # Closed with bytes unread, as it has to be.
            return
    assert answer == b"" or answer.startswith(b"HTTP/1.1 431 ")


def test_oversized_pipelined_head_closes_connection(url):
    with connected(url) as sock:
        sock.sendall(b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.1\r\nX: ")
        time.sleep(0.02)
        with pytest.raises(ConnectionError):
            sock.sendall(b"z" * 50_000_000)


def test_rest_of_rejected_body_is_not_awaited(url):
    with connected(url) as sock:
        sock.sendall(b"POST /early HTTP/1.1\r\nHost: a\r\nContent-Length: 99999\r\n\r\n")
        read_until(sock, b"no")
        assert dribble(sock, b"z") == b""


def test_a_client_that_has_read_a_large_response_keeps_its_connection(url):
    with open_stream(url.address, "/large") as sock:
        sock.sendall(REQUEST.replace(b"/", b"/slow", 1))
        assert read_until(sock, b"slow").count(b"200 OK") == 2


def test_stalled_reader_is_reset_but_slow_kept(url):
    with (
        open_stream(url.address, "/large", receive_buffer=4096) as stalled,
        open_stream(url.address, "/large", receive_buffer=65536) as slowly,
    ):
        received = 0
        while received < 5_000_000:
            piece = slowly.recv(65536)
            assert piece
            received += len(piece)
            time.sleep(0.01)
        with pytest.raises(ConnectionError):
            read_to_end(stalled)
