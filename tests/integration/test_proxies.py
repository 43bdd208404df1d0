"""Streams behind nginx and Caddy, with the configurations of ``examples/``."""

from __future__ import annotations

import json
import socket
import ssl
from contextlib import contextmanager
from uuid import uuid4

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from tests.integration.reverse_proxies import CONFIGURATIONS, PAGE, run_proxy
from tests.support.servers import read_until, serve_app, serve_process, wait_until
from tidegate.sse import Decoder

pytestmark = [pytest.mark.server, pytest.mark.backends]

COMPLETE = tuple(name for name in CONFIGURATIONS if "short" not in name)
VERSIONS = {"HTTP/1.1": {"http1": True}, "HTTP/2": {"http1": False, "http2": True}}


@pytest.fixture(scope="module")
def node():
    with serve_process("--dev") as served:
        yield served


@pytest.fixture(scope="module")
def direct(node):
    """A client that connects directly to the node."""
    with httpx.Client(base_url=str(node), trust_env=False, timeout=20) as client:
        yield client


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def proxy(request, node, tmp_path_factory):
    with run_proxy(request.param, tmp_path_factory.mktemp("proxy"), node.address) as running:
        yield running


@pytest.fixture(params=VERSIONS)
def client(request, proxy):
    with client_of(proxy, request.param) as client:
        yield client


@pytest.fixture(params=COMPLETE)
def configuration(request):
    return request.param


@pytest.fixture
def complete(configuration, node, tmp_path):
    with run_proxy(configuration, tmp_path, node.address) as running:
        yield running


@pytest.fixture
def proxy_and_node(configuration, tmp_path):
    """A proxy and a node that no other test uses."""
    with (
        serve_process("--dev") as node,
        run_proxy(configuration, tmp_path, node.address) as running,
    ):
        yield running, node


@pytest.fixture(scope="module")
def echo():
    """A server that responds with the headers that it received."""

    async def headers(request):
        return JSONResponse(dict(request.headers))

    with serve_app(Starlette(routes=[Route("/v1/headers", headers)])) as served:
        yield served


@pytest.fixture
def channel():
    """A name that no other test has."""
    return f"room:{uuid4().hex}"


@contextmanager
def client_of(proxy, version="HTTP/1.1"):
    with httpx.Client(
        base_url=proxy.url, verify=False, trust_env=False, timeout=20, **VERSIONS[version]
    ) as client:
        yield client


class Follower:
    """One stream, read incrementally."""

    def __init__(self, response):
        assert response.status_code == 200, response.read()
        self._pieces = response.iter_bytes()
        self._decoder = Decoder()
        self._events = []
        self.response = response

    def until(self, wanted):
        """Read until an event of this type has arrived, and no further."""
        while True:
            while self._events:
                event = self._events.pop(0)
                if event.type == wanted:
                    return event
            self._events += self._decoder.feed(next(self._pieces))

    @property
    def cursor(self):
        return self._decoder.last_event_id


@contextmanager
def following(client, channel, **headers):
    with client.stream(
        "GET", "/v1/stream", params={"channel": channel}, headers=headers
    ) as response:
        yield Follower(response)


def open_tls_stream(proxy, path):
    """Request a stream on a socket that only the test reads."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    host, port = proxy.url.removeprefix("https://").split(":")
    sock = context.wrap_socket(socket.create_connection((host, int(port)), timeout=20))
    sock.sendall(f"GET {path} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
    return sock


def publish(client, channel, *data):
    items = [{"channel": channel, "type": "said", "data": item} for item in data]
    assert client.post("/v1/publish", json=items).status_code == 200


def subscribers(client, channel):
    return client.get(f"/v1/channels/{channel}").json()["subscribers"]


def test_events_are_not_buffered(client, direct, channel):
    with following(client, channel) as stream:
        assert stream.response.http_version == client.get("/v1/channels").http_version
        stream.until("stream_open")
        for number in range(20):
            publish(direct, channel, number)
            assert json.loads(stream.until("said").data)["data"] == number


def test_a_client_that_leaves_is_noticed(proxy, direct, channel):
    # With HTTP/2 the connection goes on: see tests/browser/test_http2.py.
    with client_of(proxy) as client, following(client, channel) as stays:
        stays.until("stream_open")
        with client_of(proxy) as other, following(other, channel) as leaves:
            leaves.until("stream_open")
            assert subscribers(direct, channel) == 2
        wait_until(lambda: subscribers(direct, channel) == 1)
        publish(direct, channel, "still here")
        stays.until("said")


def test_proxy_serves_pages_beside_streams(complete):
    with client_of(complete) as client:
        assert client.get("/").text == PAGE
        assert client.get("/v1/nothing").json()["code"] == "not_found"


@pytest.mark.parametrize("compressing", ["gzip_types *;"])
def test_compression_does_not_buffer_events(node, direct, channel, tmp_path, compressing):
    with (
        run_proxy("nginx/short.conf", tmp_path, node.address, more=compressing) as proxy,
        client_of(proxy) as client,
        following(client, channel) as stream,
    ):
        assert stream.response.headers["content-encoding"] == "gzip"
        stream.until("stream_open")
        for number in range(20):
            publish(direct, channel, number)
            assert json.loads(stream.until("said").data)["data"] == number


def test_reload_keeps_streams_open(proxy, direct, channel):
    with client_of(proxy) as client, following(client, channel) as stream:
        stream.until("stream_open")
        proxy.reload()
        with client_of(proxy) as later, following(later, channel) as second:
            second.until("stream_open")
            publish(direct, channel, "to both")
            stream.until("said")
            second.until("said")


def test_stream_resumes_after_proxy_restart(proxy, direct, channel):
    with client_of(proxy) as client, following(client, channel) as stream:
        stream.until("stream_open")
        publish(direct, channel, 1)
        stream.until("said")
        proxy.stop()
        with pytest.raises((httpx.TransportError, StopIteration)):
            stream.until("nothing")
    publish(direct, channel, 2, 3)
    wait_until(lambda: subscribers(direct, channel) == 0)
    proxy.start()
    with (
        client_of(proxy) as client,
        following(client, channel, **{"Last-Event-ID": stream.cursor}) as stream,
    ):
        assert [json.loads(stream.until("said").data)["data"] for _ in range(2)] == [2, 3]


def test_stalled_reader_receives_eviction_frame(proxy, direct, channel):
    # Some megabytes later than without a proxy, which takes that much for it.
    with open_tls_stream(proxy, f"/v1/stream?channel={channel}") as stalled:
        read_until(stalled, b"stream_open")
        for _ in range(4000):
            publish(direct, channel, "x" * 20_000)
            if not subscribers(direct, channel):
                break
        assert not subscribers(direct, channel)
        read_until(stalled, b"event: client_evicted")


def test_node_outage_gives_a_retryable_stream(proxy_and_node):
    proxy, node = proxy_and_node
    browser = {"Accept": "text/event-stream"}
    with client_of(proxy) as client:
        assert client.get("/v1/channels").status_code == 200
        node.terminate()
        refused = client.get("/v1/stream?channel=a", headers=browser)
        assert (refused.status_code, refused.text) == (200, "retry: 5000\n\n")
        assert refused.headers["content-type"] == "text/event-stream"
        fetch = browser | {"Sec-Fetch-Mode": "cors"}
        assert client.get("/v1/stream?channel=a", headers=fetch).status_code == 502
        event_source = fetch | {"Cache-Control": "no-cache"}
        assert client.get("/v1/stream?channel=a", headers=event_source).status_code == 200
        assert client.get("/v1/stream?channel=a").status_code == 502
        assert client.post("/v1/publish", json=[]).status_code == 502


def test_a_page_logs_in_and_publishes(configuration, tmp_path):
    """The origin check and the cookie work, because the proxy forwards the scheme and host."""
    with (
        serve_process("--token", "secret") as node,
        run_proxy(configuration, tmp_path, node.address) as proxy,
        client_of(proxy) as client,
    ):
        assert client.get("/v1/stream?channel=a").status_code == 401
        page = {"Origin": proxy.url}
        login = client.post("/login", json={"token": "secret"}, headers=page)
        assert "secure" in login.headers["set-cookie"].lower()
        item = {"channel": "a", "type": "said", "data": 1}
        assert client.post("/v1/publish", json=item, headers=page).status_code == 200
        foreign = {"Origin": "https://elsewhere.example"}
        assert client.post("/v1/publish", json=item, headers=foreign).status_code == 403


def test_forwarded_headers_reach_the_node(echo, tmp_path, configuration):
    with run_proxy(configuration, tmp_path, echo.address) as proxy, client_of(proxy) as client:
        seen = client.get("/v1/headers", headers={"X-Forwarded-For": "10.1.2.3"}).json()
        assert seen["x-forwarded-for"] == "127.0.0.1"
        assert seen["x-forwarded-proto"] == "https"
        assert f"https://{seen['host']}" == proxy.url
