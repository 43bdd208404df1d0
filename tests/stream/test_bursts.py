"""The heartbeat after each burst, through ASGI and on detached sockets."""

from contextlib import ExitStack

import pytest
from starlette.applications import Starlette
from starlette.routing import Route

from tests.support.servers import open_stream, read_until, serve_app
from tidegate.channel import Channel
from tidegate.stream import DetachProtocol, EventStream

pytestmark = pytest.mark.server

ASKS = "Content-Language: x-heartbeat"
PLAIN = "Content-Language: en"
BEAT = b": hb\n\n"


class Site:
    def __init__(self, url, channel, sockets):
        self._url = url
        self._channel = channel
        self._sockets = sockets

    def connect(self, header, **options):
        sock = open_stream(self._url.address, "/", header, **options)
        return self._sockets.enter_context(sock)

    def publish(self, data):
        self._url.call(lambda: self._channel.publish("n", data))


@pytest.fixture(params=[DetachProtocol, "h11"], ids=["detached", "asgi"])
def site(request):
    channel = Channel("c")

    async def stream(request):
        return EventStream(channel, request, heartbeat=600)

    app = Starlette(routes=[Route("/", stream)])
    with serve_app(app, http=request.param) as url, ExitStack() as sockets:
        yield Site(url, channel, sockets)


def read_burst(sock, last):
    """Read up to the heartbeat that follows `last`."""
    received = read_until(sock, last)
    if BEAT not in received.partition(last)[2]:
        received += read_until(sock, BEAT)
    return received


def test_a_lone_client_gets_a_heartbeat_after_the_opening_and_each_burst(site):
    sock = site.connect(ASKS)
    read_burst(sock, b"retry:")
    site.publish("first")
    site.publish("last")
    read_burst(sock, b"last")


@pytest.mark.slow
def test_only_the_members_of_a_group_that_ask_get_one_heartbeat_per_burst(site):
    plain = site.connect(PLAIN)
    received = read_until(plain, b"retry:")
    asking = [site.connect(ASKS) for _ in range(2)]
    for sock in asking:
        read_burst(sock, b"retry:")
    for data in (b"first", b"second"):
        site.publish(data.decode())
        for sock in asking:
            assert read_burst(sock, data).count(BEAT) == 1
    asking[0].settimeout(1.5)
    with pytest.raises(TimeoutError):
        asking[0].recv(1)
    assert BEAT not in received + read_until(plain, b"second")
    plain.setblocking(False)
    with pytest.raises(BlockingIOError):
        plain.recv(1)


@pytest.mark.slow
def test_a_burst_that_fills_the_socket_gets_its_heartbeat(site):
    slow = site.connect(ASKS, receive_buffer=4096)
    fast = site.connect(ASKS)
    for sock in (slow, fast):
        read_burst(sock, b"retry:")
    site.publish("x" * 500_000 + "last")
    read_burst(fast, b"last")  # the slow client has been blocked for longer than a burst's end
    read_burst(slow, b"last")
