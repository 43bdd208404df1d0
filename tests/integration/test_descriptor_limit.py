"""A server that is low on descriptors refuses new streams, but still serves other requests."""

import shlex
import socket
import sys

import httpx
import pytest

from tests.support.servers import serve_command, wait_until
from tidegate.stream.descriptors import RESERVE

LIMIT = 300


@pytest.fixture
def served():
    serve = shlex.join([sys.executable, "-m", "tidegate", "serve", "--dev", "--port", "0"])
    with serve_command("/bin/sh", "-c", f"ulimit -n {LIMIT}; exec {serve}") as url:
        yield url


def stream(address, accept="*/*"):
    sock = socket.create_connection(address, timeout=10)
    sock.sendall(
        b"GET /v1/stream?channel=room HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: %b\r\n\r\n"
        % accept.encode()
    )
    head = b""
    while b"\r\n\r\n" not in head:
        head += sock.recv(4096)
    return sock, head


@pytest.mark.server
def test_descriptor_limit_rejects_only_new_streams(served):
    address = served.address
    streams = []
    while len(streams) < LIMIT:
        sock, head = stream(address)
        if not head.startswith(b"HTTP/1.1 200"):
            sock.close()
            break
        streams.append(sock)
    assert head.startswith(b"HTTP/1.1 429")
    assert b"retry-after: " in head
    assert LIMIT - RESERVE - 40 <= len(streams) <= LIMIT - RESERVE
    # A browser is told in the stream, and comes back by itself.
    sock, head = stream(address, "text/event-stream")
    while b"stream_limit" not in head:
        head += sock.recv(4096)
    assert head.startswith(b"HTTP/1.1 200")
    sock.close()
    with httpx.Client(base_url=str(served), trust_env=False) as client:
        assert client.get("/healthz").status_code == 200
        answer = client.post("/v1/publish", json={"channel": "room", "type": "m", "data": 1})
        assert answer.status_code == 200
        for sock in streams[:10]:
            sock.close()

        def subscribers():
            (room,) = client.get("/v1/channels").json()["channels"]
            return room["subscribers"]

        wait_until(lambda: subscribers() == len(streams) - 10)
    # As many find room again.
    for _ in range(10):
        sock, head = stream(address)
        assert head.startswith(b"HTTP/1.1 200")
        streams.append(sock)
    for sock in streams:
        sock.close()
