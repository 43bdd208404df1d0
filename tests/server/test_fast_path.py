"""Streams on the acceptor's fast path equal those of uvicorn and the application, byte for byte."""

import asyncio
import re

import pytest

from tests.gateway.access.support import SECRET, rights, token
from tests.server.two_ways import answer_of, request, serving
from tests.support.servers import eventually
from tidegate.config import AccessConfig
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.http.payloads import channel_cursor
from tidegate.gateway.namespaces import Namespace

STREAM = "/v1/stream?channel=room"
TOKEN = "a-token-of-many-characters"


def signed(*channels, **claims):
    return token(tidegate=rights(*channels), **claims)


@pytest.fixture
async def served():
    async with serving() as served:
        yield served


async def hold(served, *names):
    """Subscribe to channels, so that the node already has them."""
    query = "&".join(f"channel={name}" for name in names)
    reader, writer = await served.connect(plain=True)
    writer.write(request(f"/v1/stream?{query}"))
    await reader.readuntil(b"stream_open")
    return writer


async def both(served, data):
    """Return both servers' normalized responses, and whether the fast path was used."""
    before = served.fast_path.begun
    ours = answer_of(await served.ask(data))
    began = served.fast_path.begun - before
    return ours, answer_of(await served.ask(data, plain=True)), began


def lines(answer):
    """Return a response with its headers sorted. Of a stream, return two frames."""
    head, _, body = answer.partition("\r\n\r\n")
    first, *others = head.split("\r\n")
    return first, sorted(others), body.split("\n\n")[:2]


BEGUN = [
    request(STREAM),
    request(STREAM, "Accept: text/event-stream", "Cache-Control: no-cache"),
    request(STREAM, "Connection: close"),
    request(STREAM, "Connection: TE, Close", "TE: trailers"),
    request(STREAM, "Origin: http://localhost:3000"),
    request(STREAM, "Origin: https://elsewhere.example"),
    request(f"{STREAM}&channel=hall"),
    request(f"{STREAM}&channel=room"),
    request(f"{STREAM}&tags=a:b"),
    request(f"{STREAM}&nothing=of+interest&x=%20"),
    request(STREAM, "Last-Event-ID:"),
    request(STREAM, "Last-Event-ID: nonsense"),
    request(STREAM, "user-agent: x" * 300).replace(b"Host:", b"HOST:"),
]


@pytest.mark.parametrize("data", BEGUN)
async def test_subscribed_channels_use_the_fast_path(served, data):
    holding = await hold(served, "room", "hall")
    ours, theirs, began = await both(served, data)
    assert lines(ours) == lines(theirs)
    assert began == 1
    assert "stream_open" in ours
    holding.close()


NOT_BEGUN = {
    "a channel that nobody holds": request("/v1/stream?channel=nobody"),
    "one of two": request(f"{STREAM}&channel=nobody"),
    "no channel": request("/v1/stream?x=1"),
    "a bad name": request("/v1/stream?channel=%00"),
    "a refused last request": request("/v1/stream?x=1", "Connection: close"),
    "a request after the last": request(STREAM, "Connection: close") + request(STREAM),
    "another host": request(STREAM).replace(b"localhost", b"evil.example"),
    "two hosts": request(STREAM, "HOST: localhost"),
    "no host": request(STREAM).replace(b"Host: localhost\r\n", b""),
    "another path": request("/v1/streams?channel=room"),
    "the old protocol": request(STREAM, version="1.0"),
    "a head": request(STREAM, method="HEAD"),
    "another method": request(STREAM, method="PUT"),
    "a body": request(STREAM, "Content-Length: 2") + b"hi",
    "an expectation": request(STREAM, "Expect: 100-continue"),
    "no request": b"GET /v1/stream?channel=room HTTP/1.1\r\n:\r\n\r\n",
    "another version of http": request(STREAM, version="3.7"),
    "an upgrade": request(STREAM, "Connection: upgrade", "Upgrade: websocket"),
    "the history first": request(f"{STREAM}&tail=5"),
}


@pytest.mark.parametrize("data", NOT_BEGUN.values(), ids=NOT_BEGUN)
async def test_other_requests_fall_back_unchanged(served, data):
    holding = await hold(served, "room", "hall")
    ours, theirs, began = await both(served, data)
    assert lines(ours) == lines(theirs)
    assert began == 0
    holding.close()


async def test_resume_uses_the_fast_path(served):
    holding = await hold(served, "room")
    await served.gateway.publish("room", "m", 1)
    raw = await served.ask(request(f"{STREAM}&from=beginning"), frames=3)
    cursor = next(line[4:] for line in raw.decode().split("\n") if line.startswith("id: "))
    await served.gateway.publish("room", "m", 2)
    ours, theirs, began = await both(served, request(STREAM, f"Last-Event-ID: {cursor}"))
    assert lines(ours) == lines(theirs)
    assert '"recovered":true' in ours
    assert began == 1
    holding.close()


@pytest.mark.parametrize("connection", ["keep-alive", "close"])
async def test_a_resume_that_waits_for_the_broker_bypasses_uvicorn(served, connection):
    first = await served.gateway.publish("room", "m", 0)
    for number in range(1, 11):
        await served.gateway.publish("room", "m", number)
    reader, writer = await served.connect()
    served.server.config.loaded_app = None  # uvicorn could not respond
    cursor = channel_cursor("room", first.epoch, first.id)
    writer.write(request(STREAM, f"Last-Event-ID: {cursor}", f"Connection: {connection}"))
    response = await reader.readuntil(b"replay_complete")
    assert re.findall(rb'"data":(\d+)', response) == [b"%d" % n for n in range(1, 11)]


@pytest.mark.parametrize(
    ("headers", "began"),
    [
        ([f"Authorization: Bearer {TOKEN}"], 1),
        (["Authorization: Bearer wrong"], 0),
        (["Cookie: a=b; tidegate=wrong"], 0),
        ([], 0),
    ],
)
async def test_both_paths_check_the_token(headers, began):
    async with serving(dev=False, token=TOKEN) as served:
        reader, writer = await served.connect(plain=True)
        writer.write(request(STREAM, f"Authorization: Bearer {TOKEN}"))
        await reader.readuntil(b"stream_open")
        ours, theirs, begun = await both(served, request(STREAM, *headers))
        assert lines(ours) == lines(theirs)
        assert begun == began
        writer.close()


@pytest.mark.parametrize(
    ("headers", "query", "began"),
    [
        ([f"Authorization: Bearer {signed('room')}"], "", 1),
        ([f"Cookie: tidegate_token={signed('room')}"], "", 1),
        ([f"Authorization: Bearer {signed('room')}"], "&channel=hall", 1),
        ([f"Authorization: Bearer {signed('hall')}"], "", 0),
        ([f"Authorization: Bearer {signed('room', exp=1)}"], "", 0),
        (["Authorization: Bearer wrong"], "", 0),
        ([], "&ticket=wrong", 0),
        ([], "", 0),
    ],
)
async def test_jwt_uses_the_fast_path(headers, query, began):
    async with serving(dev=False, access=AccessConfig(jwt_key=SECRET)) as served:
        reader, writer = await served.connect(plain=True)
        whole = signed("**")
        target = "/v1/stream?channel=room&channel=hall"
        writer.write(request(target, f"Authorization: Bearer {whole}"))
        await reader.readuntil(b"stream_open")
        ours, theirs, begun = await both(served, request(f"{STREAM}{query}", *headers))
        assert lines(ours) == lines(theirs)
        assert begun == began
        assert ('"denied":{"hall":"access_denied"}' in ours) is ("hall" in query)
        writer.close()


async def test_both_paths_reject_a_full_channel():
    async with serving(namespaces=(Namespace(max_subscribers=3),)) as served:
        holding = await hold(served, "room")
        kept = [await served.connect() for _ in range(2)]
        for reader, writer in kept:
            writer.write(request(STREAM))
            await reader.readuntil(b"stream_open")
        ours, theirs, began = await both(served, request(STREAM))
        assert lines(ours) == lines(theirs)
        assert ours.startswith("HTTP/1.1 429")
        assert began == 0
        for _, writer in [*kept, (None, holding)]:
            writer.close()


async def test_draining_bypasses_the_fast_path(served):
    holding = await hold(served, "room")
    await served.drain()
    ours, theirs, began = await both(served, request(STREAM))
    assert lines(ours) == lines(theirs)
    assert ours.startswith("HTTP/1.1 503")
    assert began == 0
    holding.close()


async def test_each_frame_is_a_chunk_of_its_own(served):
    holding = await hold(served, "room")
    body = (await served.ask(request(STREAM))).partition(b"\r\n\r\n")[2]
    chunks = []
    while body:
        size, _, rest = body.partition(b"\r\n")
        chunks.append(rest[: int(size, 16)])
        body = rest[int(size, 16) + 2 :]
    assert served.fast_path.begun == 1
    assert [chunk.count(b"\n\n") for chunk in chunks] == [1, 1]
    holding.close()


async def test_fast_path_streams_receive_events_and_count(served):
    holding = await hold(served, "room")
    streams = [await served.connect() for _ in range(20)]
    for reader, writer in streams:
        writer.write(request(STREAM))
        await reader.readuntil(b"stream_open")
    assert served.fast_path.begun == 20
    assert served.gateway.node.statistics().streams == 21
    for number in range(5):
        await served.gateway.publish("room", "m", number)
    for reader, _ in streams:
        for number in range(5):
            await reader.readuntil(b'"data":%d' % number)
    for _, writer in streams:
        writer.close()
    await eventually(lambda: served.gateway.node.statistics().streams == 1)
    assert served.drain.open_streams == 1
    holding.close()


@pytest.mark.slow
async def test_concurrent_joins_receive_events_exactly_once(served):
    holding = await hold(served, "room")
    published = 0
    joined = asyncio.Event()

    async def publish():
        nonlocal published
        while not joined.is_set() and published < 5000:
            published += 1
            await served.gateway.publish("room", "m", published)
            await asyncio.sleep(0)

    async def join():
        streams = []
        for _ in range(60):
            reader, writer = await served.connect()
            writer.write(request(STREAM))
            streams.append((reader, writer))
            await asyncio.sleep(0)
        joined.set()
        return streams

    _, streams = await asyncio.gather(publish(), join())
    # Behind this one nothing is missing any more.
    await served.gateway.publish("room", "end")
    for reader, writer in streams:
        raw = (await reader.readuntil(b"event: end")).decode()
        numbers = [int(number) for number in re.findall(r'"data":(\d+)', raw)]
        assert numbers == list(range(published - len(numbers) + 1, published + 1))
        # The first one follows where it was told that it starts.
        if numbers:
            (start,) = re.findall(r'"position":"([^"]*)"', raw)
            assert re.findall(r'"prev":"([^"]*)"', raw)[0] == start
        writer.close()
    assert served.fast_path.begun
    holding.close()


async def test_a_refusal_by_the_broker_is_not_awaited_twice(served, monkeypatch):
    attempts = []

    async def fail(channels):
        attempts.append(list(channels))
        raise BrokerUnavailable("the broker is away")

    with monkeypatch.context() as outage:
        outage.setattr(served.gateway.node.broker, "subscribe", fail)
        ours = answer_of(await served.ask(request(STREAM)))
    assert ours.startswith("HTTP/1.1 503")
    assert "the broker is unavailable" in ours
    assert "the broker is away" not in ours
    assert attempts == [["room"]]
    assert b"stream_open" in await served.ask(request(STREAM))


@pytest.mark.parametrize("plain", [False, True])
async def test_a_user_who_is_disconnected_while_subscribing_gets_no_event(monkeypatch, plain):
    async with serving(dev=False, access=AccessConfig(jwt_key=SECRET)) as served:
        broker = served.gateway.node.broker
        subscribe = broker.subscribe

        async def subscribe_late(channels):
            await served.gateway.disconnect(user="ann")
            await served.gateway.publish("room", "secret")
            return await subscribe(channels)

        monkeypatch.setattr(broker, "subscribe", subscribe_late)
        login = f"Authorization: Bearer {signed('room', sub='ann')}"
        data = request(f"{STREAM}&tail=1", login, "Connection: close")
        response = await served.ask(data, plain=plain, frames=99)
    assert response.startswith(b"HTTP/1.1 200")
    assert b"secret" not in response
