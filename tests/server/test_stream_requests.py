"""The cursor parameters of polyfills, and `Connection: close` on detached streams."""

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Route

from tests.support.servers import open_stream, read_until, serve_app, serve_process
from tidegate import Channel, EventStream
from tidegate.stream import DetachProtocol


@pytest.fixture(scope="module")
def node():
    with (
        serve_process("--dev") as url,
        httpx.Client(base_url=url, trust_env=False, timeout=30) as http,
    ):
        http.post("/session", json={"sessionId": "a"})
        for data in "first", "second":
            http.post("/v1/publish", json={"channel": "a", "type": "tick", "data": data})
            http.post("/session/a/events", json={"type": "tick", "data": data})
        yield url


def read(node, path, until):
    with open_stream(node.address, path) as client:
        return read_until(client, until)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lastEventID", "Last-Event-ID", "evs_last_event_id"])
@pytest.mark.parametrize(
    "path", ["/v1/stream?channel=a&from=beginning", "/session/a/events?lastEventId=0"]
)
def test_a_polyfills_cursor_overrides_the_start_in_the_url(node, path, name):
    frames = read(node, path, b"second").split(b"\n\n")
    first = next(frame for frame in frames if b"first" in frame)
    cursor = first.partition(b"id: ")[2].split()[0].decode()
    assert b"first" not in read(node, f"{path}&{name}={cursor}", b"second")


@pytest.mark.slow
def test_the_server_closes_first_and_later_streams_of_a_channel(node):
    # The second stream takes the fast path.
    with open_stream(node.address, "/v1/stream?channel=b") as first:
        heads = [read_until(first, b"stream_open"), read(node, "/v1/stream?channel=b", b"\r\n\r\n")]
    assert [head.count(b"\r\nconnection: close\r\n") for head in heads] == [1, 1]


@pytest.mark.parametrize(("http", "value"), [(DetachProtocol, b"close"), ("h11", b"keep-alive")])
def test_only_a_detached_stream_replaces_the_connection_header(http, value):
    async def stream(request):
        return EventStream(Channel(), request, headers={"Connection": "keep-alive"})

    with serve_app(Starlette(routes=[Route("/", stream)]), http=http) as url:
        lines = read(url, "/", b"\r\n\r\n").lower().split(b"\r\n")
    assert [line for line in lines if line.startswith(b"connection")] == [b"connection: " + value]
