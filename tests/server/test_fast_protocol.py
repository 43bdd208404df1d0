"""Calls on the fast path get the same bytes as from uvicorn and the application."""

import asyncio
import hashlib
import json
import re

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tests.server.two_ways import answer_of, request, serving
from tests.support.servers import eventually, serve_app
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.stream._uvicorn.fast_protocol import FastProtocol

TOKEN = "a-token-of-many-characters"
EVENT = {"channel": "room", "type": "m", "data": {"n": 1}}
LARGE = 300_000
HEALTH = request("/healthz")


@pytest.fixture
async def served():
    async with serving() as served:
        yield served


def post(body, *headers, **options):
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    head = request(
        "/v1/publish",
        "Content-Type: application/json",
        f"Content-Length: {len(data)}",
        *headers,
        method="POST",
        **options,
    )
    return head + data


def plain_answer(raw):
    """Return a response with its headers sorted, and without the values unique to a publish."""
    text = re.sub(r'"id":"[^"]*"', '"id":"I"', answer_of(raw))
    head, _, body = text.partition("\r\n\r\n")
    first, *others = head.split("\r\n")
    return first, sorted(others), body


async def both(served, data):
    before = served.fast_path.called
    ours = plain_answer(await served.ask(data))
    called = served.fast_path.called - before
    return ours, plain_answer(await served.ask(data, plain=True)), called


OFFER = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAEAAEAAAAIAAAAB")


async def test_h2c_upgrade_is_ignored_and_body_read(served):
    body = json.dumps({**EVENT, "data": "\r\n\r\nupgrade: h2c\r\n"}).encode()
    answer = await served.ask(post(body, *OFFER))
    assert answer.startswith(b"HTTP/1.1 200 ")
    assert b'"results":[{"channel":"room"' in answer


async def test_h2c_body_is_not_parsed_as_request(served):
    smuggled = post({**EVENT, "channel": "smuggled"})
    data = post(smuggled, "Connection: Upgrade", "Upgrade: x") + HEALTH
    reader, writer = await served.connect()
    for at in range(0, len(data), 40):
        writer.write(data[at : at + 40])
        await writer.drain()
        await asyncio.sleep(0)
    async with asyncio.timeout(10):
        assert await reader.readline() == b"HTTP/1.1 400 Bad Request\r\n"
        response = await reader.readuntil(b"invalid_json")
    assert b"connection: close" in response  # uvicorn reads no request after such a body
    assert not [info for info in served.gateway.channels() if info.name == "smuggled"]


async def test_blank_lines_do_not_keep_connection_alive(served, monkeypatch):
    monkeypatch.setattr(FastProtocol, "head_seconds", 0.1)
    reader, writer = await served.connect()
    writer.write(post(EVENT))
    await reader.readuntil(b"}]}")
    writer.write(b"\r\n")
    async with asyncio.timeout(10):
        assert await reader.read() == b""


@pytest.mark.parametrize("held", [False, True])
async def test_publish_is_answered_despite_trailing_garbage(served, held):
    before = HEALTH if held else b""
    answer = await served.ask(before + post(EVENT) + b"\x01\x02 no request\r\n\r\n", frames=99)
    assert answer.count(b"HTTP/1.1 200 ") == 1 + held
    assert b"HTTP/1.1 400 " not in answer
    assert b'"results":[{"channel":"room"' in answer


async def test_any_connection_close_header_closes(served):
    reader, writer = await served.connect()
    writer.write(post(EVENT, "Connection: keep-alive", "Connection: close"))
    async with asyncio.timeout(10):
        answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 200 ")


CALLED = {
    "an event": post(EVENT),
    "some": post([EVENT, {**EVENT, "data": None}]),
    "for several channels": post({"channels": ["a", "b"], "type": "m", "data": 1}),
    "kept alive": post(EVENT, "Connection: keep-alive"),
    "kept alive, shouted": post(EVENT, "CONNECTION: Keep-Alive"),
    "from a page of this machine": post(EVENT, "Origin: http://localhost:5173"),
    "no json": post(b"{"),
    "nothing": post(b""),
    "another shape": post({"channel": 1}),
    "a bad name": post({**EVENT, "channel": "a b"}),
    "a reserved type": post({**EVENT, "type": "stream_open"}),
    "deep": post(b'{"channel":"a","type":"m","data":' + b"[" * 900 + b"]" * 900 + b"}"),
    "not utf-8": post(b'{"channel":"\xff"}'),
}


@pytest.mark.parametrize("data", CALLED.values(), ids=CALLED)
async def test_complete_publish_uses_the_fast_path(served, data):
    ours, theirs, called = await both(served, data)
    assert ours == theirs
    assert called == 1


NOT_CALLED = {
    "another origin": post(EVENT, "Origin: https://evil.example"),
    "another host": post(EVENT).replace(b"localhost", b"evil.example"),
    "the last request": post(EVENT, "Connection: close"),
    "the old protocol": post(EVENT, version="1.0"),
    "expecting": post(EVENT, "Expect: 200-please"),
    "a query": post(EVENT).replace(b"publish HTTP", b"publish?x=1 HTTP"),
    "no length": request("/v1/publish", "Transfer-Encoding: chunked", method="POST")
    + b"2\r\n{}\r\n0\r\n\r\n",
    "two lengths": post(EVENT, "Content-Length: 3"),
    "another path": post(EVENT).replace(b"/v1/publish", b"/v1/publics"),
    "another method": post(EVENT).replace(b"POST", b"PUT"),
    "large": post({**EVENT, "data": "x" * LARGE}),
    "too large": post({**EVENT, "data": "x" * 20_000_000}),
}


@pytest.mark.parametrize("data", NOT_CALLED.values(), ids=NOT_CALLED)
async def test_other_requests_fall_back_unchanged(served, data):
    ours, theirs, called = await both(served, data)
    assert ours == theirs
    assert called == 0


@pytest.mark.parametrize(
    ("headers", "called"),
    [
        ([f"Authorization: Bearer {TOKEN}"], 1),
        (["Authorization: Bearer wrong"], 0),
        ([], 0),
    ],
)
async def test_both_paths_check_the_token(headers, called):
    async with serving(dev=False, token=TOKEN) as served:
        ours, theirs, was_called = await both(served, post(EVENT, *headers))
        assert ours == theirs
        assert was_called == called


async def test_fast_and_regular_requests_share_a_connection(served):
    reader, writer = await served.connect()
    for number in range(30):
        writer.write(post({**EVENT, "data": number}))
        await reader.readuntil(b'"results"')
        await reader.readuntil(b"}]}")
        writer.write(request("/healthz"))
        await reader.readuntil(b'"alive"}')
    assert served.fast_path.called == 30


async def test_fragmented_requests_are_answered_in_order(served):
    data = b"".join(
        post({**EVENT, "channel": f"c{number}"}) + request("/healthz") for number in range(20)
    )
    for size in (1, 7, 100, 1000, len(data)):
        reader, writer = await served.connect()
        for at in range(0, len(data), size):
            writer.write(data[at : at + size])
            if size > 50:
                await asyncio.sleep(0)
        for number in range(20):
            assert f'"channel":"c{number}"'.encode() in await reader.readuntil(b"}]}")
            await reader.readuntil(b'"alive"}')
        writer.close()


class Slow:
    """Blocks publishes until it is released."""

    def __init__(self, broker):
        self.goes_on = asyncio.Event()
        self.waiting = 0
        self._publish = broker.publish
        broker.publish = self

    async def __call__(self, requests):
        self.waiting += 1
        await self.goes_on.wait()
        self.waiting -= 1
        return await self._publish(requests)


async def held_up(served):
    """Send a publish on a connection, and let the broker block it."""
    slow = Slow(served.gateway.node.broker)
    reader, writer = await served.connect()
    writer.write(post(EVENT))
    await eventually(lambda: slow.waiting == 1)
    return slow, reader, writer


async def test_pipelined_requests_wait_for_the_publish(served):
    slow, reader, writer = await held_up(served)
    writer.write(request("/healthz"))
    writer.write(post({**EVENT, "channel": "behind"}))
    health = await served.ask(request("/healthz"))
    assert b"alive" in health
    assert slow.waiting == 1
    slow.goes_on.set()
    await reader.readuntil(b'"channel":"room"')
    await reader.readuntil(b'"alive"}')
    await reader.readuntil(b'"channel":"behind"')


@pytest.mark.slow
@pytest.mark.parametrize("many", [2000, pytest.param(20_000, marks=pytest.mark.long)])
async def test_pipelining_during_publish_pauses_reading(served, many):
    slow, reader, writer = await held_up(served)
    writer.write(request("/healthz") * many)
    (connection,) = [
        protocol for protocol in served.server.server_state.connections if protocol._answering
    ]
    await eventually(lambda: not connection.transport.is_reading())
    assert len(connection._waiting) < 1024 * 1024
    slow.goes_on.set()
    for _ in range(many):
        await reader.readuntil(b'"alive"}')


async def send_for_ever(writer):
    while True:
        writer.write(b"x" * 10_000)
        await writer.drain()
        await asyncio.sleep(0)


async def test_garbage_after_publish_closes_the_connection(served):
    slow = Slow(served.gateway.node.broker)
    _, writer = await served.connect()
    # In one piece they go to uvicorn, which answers the first when it can.
    writer.write(post(EVENT) + b"\x01\x02\r\n\r\n")
    await eventually(lambda: slow.waiting == 1)
    async with asyncio.timeout(10):
        with pytest.raises(ConnectionError):
            await send_for_ever(writer)
    slow.goes_on.set()


@pytest.mark.slow
async def test_initial_pipeline_also_pauses_reading(served):
    slow = Slow(served.gateway.node.broker)
    _, writer = await served.connect()
    writer.write(post(EVENT) + HEALTH)
    await eventually(lambda: slow.waiting == 1)
    (connection,) = served.server.server_state.connections
    writer.write(HEALTH * 20_000)
    await eventually(lambda: not connection.transport.is_reading())
    assert len(connection.pipeline) < 10_000
    slow.goes_on.set()


async def test_publish_completes_after_client_disconnects(served):
    slow, _, writer = await held_up(served)
    writer.close()
    await writer.wait_closed()
    slow.goes_on.set()
    await eventually(lambda: not served.server.server_state.tasks)
    page = await served.gateway.history("room")
    assert len(page.publications) == 1


async def test_shutdown_waits_for_the_publish_response(served):
    slow, reader, _ = await held_up(served)
    for connection in list(served.server.server_state.connections):
        connection.shutdown()
    slow.goes_on.set()
    raw = await reader.read()
    assert raw.startswith(b"HTTP/1.1 200")
    assert raw.endswith(b"}]}")


async def test_publish_cancelled_by_shutdown_gets_503(served, caplog):
    _, reader, _ = await held_up(served)
    for task in list(served.server.server_state.tasks):
        task.cancel()
    raw = await reader.read()
    assert raw.startswith(b"HTTP/1.1 503")
    assert json.loads(raw.partition(b"\r\n\r\n")[2])["code"] == "draining"
    assert "shutdown interrupted a request" in caplog.text


async def test_an_endpoint_that_fails_is_logged_and_answered_with_500(served, caplog):
    async def publish(requests):
        raise ZeroDivisionError

    served.gateway.node.broker.publish = publish
    reader, writer = await served.connect()
    writer.write(post(EVENT))
    raw = await reader.readuntil(b"}")
    assert raw.startswith(b"HTTP/1.1 500")
    assert b'"code":"internal"' in raw
    assert "ZeroDivisionError" in caplog.text
    # The connection is still good.
    writer.write(request("/healthz"))
    await reader.readuntil(b'"alive"}')


async def test_unread_responses_close_the_connection(served, monkeypatch):
    monkeypatch.setattr("tidegate.stream._uvicorn.fast_protocol._UNREAD_SECONDS", 0.05)
    slow, reader, _ = await held_up(served)
    (connection,) = [
        protocol for protocol in served.server.server_state.connections if protocol._answering
    ]
    # As the transport says when more waits for the client than it should.
    connection.pause_writing()
    slow.goes_on.set()
    await reader.read()
    await eventually(lambda: not served.server.server_state.tasks)
    await eventually(lambda: not served.server.server_state.connections)


async def exchange(connection, data):
    reader, writer = connection
    writer.write(data)
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
    return int(head.split()[1])


async def test_repeated_headers_are_parsed_once_for_any_body_length(served):
    connection = await served.connect()
    texts = ["", "x" * 1000, "y" * 100]
    for text in texts:
        assert await exchange(connection, post({**EVENT, "data": text})) == 200
    assert await exchange(connection, post(b"{")) == 400
    assert served.fast_path.called == 1
    page = await served.gateway.history("room")
    assert [json.loads(publication.payload)["data"] for publication in page.publications] == texts


async def test_a_body_that_looks_like_the_previous_request_is_not_published(served):
    connection = await served.connect()
    inner = post(EVENT)
    assert await exchange(connection, inner) == 200
    (protocol,) = served.server.server_state.connections
    connection[1].write(post(inner).removesuffix(inner))
    await eventually(lambda: protocol.begun)
    assert await exchange(connection, inner) == 400
    assert len((await served.gateway.history("room")).publications) == 1


async def test_a_connection_does_not_keep_a_changed_or_revoked_api_key():
    key = "k" * 32
    valid = post(EVENT, f"Authorization: Bearer {key}")
    memory = GatewayConfig(broker="memory:")
    async with serving(dev=False, access=AccessConfig(api_keys=(key,)), gateway=memory) as served:
        connection = await served.connect()
        requests = [valid, valid, valid.replace(b"kk", b"kx"), valid, post(EVENT), valid]
        statuses = [await exchange(connection, data) for data in requests]
        assert statuses == [200, 200, 401, 200, 401, 200]
        digest = hashlib.sha256(hashlib.sha256(key.encode()).digest()).hexdigest()
        await served.gateway.revoke(token_id=f"key-{digest[:12]}")
        assert await exchange(connection, valid) == 403


async def test_a_webhook_decides_for_each_channel_of_a_connection():
    async def decide(asked):
        if b"secret" in await asked.body():
            return Response(status_code=403)
        return Response('{"publish":["*"]}')

    with serve_app(Starlette(routes=[Route("/", decide, methods=["POST"])])) as url:
        async with serving(dev=False, access=AccessConfig(webhook=f"{url}/")) as served:
            connection = await served.connect()
            for channel, status in [("room", 200), ("room", 200), ("secret", 403)]:
                data = post({**EVENT, "channel": channel}, "Authorization: Bearer x")
                assert await exchange(connection, data) == status


async def test_publishing_postpones_the_keep_alive_timeout(served):
    connection = await served.connect()
    for _ in range(2):
        await exchange(connection, post(EVENT))
    (protocol,) = served.server.server_state.connections
    protocol.timeout_keep_alive_handler()
    assert await exchange(connection, post(EVENT)) == 200
    protocol.timeout_keep_alive = 0.01
    protocol.timeout_keep_alive_handler()
    assert await connection[0].read() == b""
