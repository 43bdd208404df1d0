"""A stream's slot is acquired before it starts, and released however it ends."""

import asyncio

import pytest

from tests.stream.driver import Exchange
from tests.support.servers import eventually, open_stream, read_to_end, read_until, serve_app
from tidegate.channel import Channel
from tidegate.stream import Drain, EventStream
from tidegate.stream.opening import OpeningDenied, OpeningRefused


class Place:
    """A slot that records its calls, and refuses with the given refusal."""

    def __init__(self, refusal=None):
        self.refusal = refusal
        self.told = []
        self.stream = None

    def take(self):
        if self.refusal is not None:
            raise self.refusal
        self.told.append("taken")

    def began(self, stream):
        self.stream = stream
        self.told.append(f"began {stream.name}")

    def ended(self):
        self.told.append("ended")


class Broken:
    """A source that fails to open."""

    drain = None

    def __init__(self, error):
        self.error = error

    async def open_wire(self, cursor, *, max_queued):
        if self.error is None:
            await asyncio.Event().wait()
        raise self.error


def answering(source, place, **scope):
    exchange = Exchange(**scope)
    response = EventStream(source, exchange.request, place=place)
    return exchange, response, exchange.start(response)


async def test_slot_is_taken_and_released():
    place = Place()
    exchange, response, task = answering(Channel(), place)
    await exchange.until(b"retry")
    assert place.told == ["taken", f"began {response.stream_id}"]
    exchange.disconnect()
    await task
    assert place.told[2:] == ["ended"]


@pytest.mark.parametrize(
    ("accept", "refusal", "status"),
    [
        (b"*/*", OpeningRefused("stream_limit", "full"), 429),
        (b"text/event-stream", OpeningRefused("rate_limited", "full"), 200),
        (b"*/*", OpeningDenied(403, "revoked", "gone"), 403),
        (b"text/event-stream", OpeningDenied(403, "revoked", "gone"), 204),
        (b"text/event-stream", OpeningDenied(403, "access_denied", "no"), 403),
    ],
)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_denied_slot_rejects_the_client(accept, refusal, status, method):
    place, channel = Place(refusal), Channel()
    exchange, _, task = answering(channel, place, headers=[(b"accept", accept)], method=method)
    await task
    assert exchange.status == status
    assert place.told == []
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize(
    "error", [OpeningRefused("broker_unavailable", "away"), OpeningDenied(403, "x", "no")]
)
async def test_refused_open_releases_the_slot(error):
    place = Place()
    await answering(Broken(error), place)[2]
    assert place.told == ["taken", "ended"]


async def test_failure_or_cancellation_releases_the_slot():
    place = Place()
    with pytest.raises(ZeroDivisionError):
        await answering(Broken(ZeroDivisionError()), place)[2]
    assert place.told == ["taken", "ended"]
    place = Place()
    _, _, task = answering(Broken(None), place)
    await eventually(lambda: place.told)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert place.told == ["taken", "ended"]


async def test_head_request_releases_the_slot():
    place = Place()
    await answering(Channel(), place, method="HEAD")[2]
    assert place.told == ["taken", "ended"]


async def test_draining_takes_no_slot():
    drain, place = Drain(), Place()
    await drain.drain()
    exchange = Exchange()
    await exchange.start(EventStream(Channel(), exchange.request, drain=drain, place=place))
    assert place.told == []


def test_detached_stream_holds_slot_until_written():
    places, channels = [], []

    async def app(scope, receive, send):
        if scope["type"] != "http":
            return
        if not channels:
            channels.append(Channel())
        places.append(Place())
        exchange = Exchange()
        exchange.scope = scope
        await EventStream(channels[0], exchange.request, place=places[-1])(scope, receive, send)

    with serve_app(app, lifespan="off") as url:
        with open_stream(url.address, "/") as leaves, open_stream(url.address, "/") as stays:
            read_until(leaves, b"retry")
            read_until(stays, b"retry")
            assert [len(place.told) for place in places] == [2, 2]
            leaves.close()
            url.call(lambda: eventually(lambda: places[0].told[2:] == ["ended"]))
            assert len(places[1].told) == 2
            url.call(channels[0].close)
            read_to_end(stays)
        assert places[1].told[2:] == ["ended"]
