"""Concurrent single publishes share a call to the broker, and each gets its own response."""

import asyncio
import json
import re
import socket
import time

import jwt
import pytest

from tests.server.two_ways import request, serving
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import build_error
from tidegate.gateway.brokers.redis import RedisBroker

pytestmark = pytest.mark.linux

JWT_KEY = "j" * 32


def post(body, *headers):
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return request("/v1/publish", f"Content-Length: {len(data)}", *headers, method="POST") + data


def event(channel, **fields):
    return {"channel": channel, "type": "m", **fields}


def bearer(*, publish, **claims):
    claims = {"exp": time.time() + 600, "tidegate": {"publish": publish}, **claims}
    token = jwt.encode(claims, jwt.Key.load(JWT_KEY, "HS256"))
    return f"Authorization: Bearer {token}"


class RecordedBroker:
    """Records the channels of each call to `publish`, and holds the call while `open` is clear."""

    def __init__(self, served):
        broker = served.gateway.node.broker
        self.calls = []
        self.open = asyncio.Event()
        self.open.set()
        self._publish, broker.publish = broker.publish, self.publish

    async def publish(self, batch):
        self.calls.append([item.channel for item in batch])
        await self.open.wait()
        if batch[0].channel == "outage":
            raise BrokerUnavailable("the broker is unavailable")
        return [
            build_error(item, "no room") if item.channel == "full" else result
            for item, result in zip(batch, await self._publish(batch), strict=True)
        ]


async def read_response(reader):
    async with asyncio.timeout(30):
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
    return int(head.split()[1]), json.loads(body)


async def send_together(served, requests):
    """Send each request on its own connection, so that the server reads all in one iteration."""
    connections = [await served.connect() for _ in requests]
    for reader, writer in connections:
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        writer.write(request("/healthz"))
        await read_response(reader)
    for (_, writer), data in zip(connections, requests, strict=True):
        writer.write(data)
    time.sleep(0.05)  # noqa: ASYNC251 - the server shares this loop, and must not read yet
    return connections


async def ask_together(served, requests):
    return [await read_response(reader) for reader, _ in await send_together(served, requests)]


@pytest.fixture
async def served():
    async with serving() as served:
        served.broker = RecordedBroker(served)
        yield served


async def test_a_batch_has_at_most_64_events(served):
    """In one larger batch, the last 36 events would wait for the broker to store the first 64."""
    channels = [f"room{number}" for number in range(100)]
    served.broker.open.clear()
    connections = await send_together(served, [post(event(name)) for name in channels])
    await eventually(lambda: len(served.broker.calls) == 2)
    served.broker.open.set()
    responses = [await read_response(reader) for reader, _ in connections]
    assert [body["results"][0]["channel"] for _, body in responses] == channels
    assert [len(call) for call in served.broker.calls] == [64, 36]


async def test_each_request_of_a_mixed_batch_gets_its_own_response():
    memory = GatewayConfig(broker="memory:")
    async with serving(dev=False, access=AccessConfig(jwt_key=JWT_KEY), gateway=memory) as served:
        await served.gateway.revoke(user="revoked")
        broker = RecordedBroker(served)
        backend, member = bearer(sub="b", publish=["*"]), bearer(sub="m", publish=["room"])
        cases = [
            (post(event("room", idempotencyKey="k"), backend), 200, "stored"),
            (post(event("room", idempotencyKey="k"), member), 200, "stored"),
            (post(event("full"), backend), 503, "broker_unavailable"),
            (post(b"{", backend), 400, "invalid_json"),
            (post(event("no spaces"), backend), 400, "invalid_channel"),
            (post(event("room")), 401, "unauthorized"),
            (post(event("room"), bearer(sub="b", publish=["*"], exp=1)), 401, "token_expired"),
            (post(event("room"), bearer(sub="revoked", publish=["*"])), 403, "revoked"),
            (post(event("secret"), member), 200, "access_denied"),
            (
                post(event("room", meta={"tidegate-reauthorize": True}), member),
                403,
                "access_denied",
            ),
            (post([event("a"), event("b")], backend), 200, "stored"),
            (post(event("large", data="x" * 5000), backend), 200, "stored"),
            (post([event("listed")], backend), 200, "stored"),
        ]
        responses = await ask_together(served, [data for data, _, _ in cases])
        outcomes = [body.get("results", [body])[0] for _, body in responses]
        assert [status for status, _ in responses] == [status for _, status, _ in cases]
        assert [found.get("code", "stored") for found in outcomes] == [code for *_, code in cases]
        assert sorted(found["duplicate"] for found in outcomes[:2]) == [False, True]
        calls = sorted(map(sorted, broker.calls))
        assert calls == [["a", "b"], ["full", "listed", "room", "room"], ["large"]]


async def test_an_outage_answers_every_request(served):
    responses = await ask_together(served, [post(event("outage"))] * 3)
    assert [(status, body["code"]) for status, body in responses] == [
        (503, "broker_unavailable")
    ] * 3


async def test_an_invalid_result_fails_only_its_request(served, caplog):
    async def publish(batch):
        return [
            build_error(item, object() if item.channel == "odd" else "no", code="broker_error")
            for item in batch
        ]

    served.gateway.node.broker.publish = publish
    responses = await ask_together(served, [post(event(name)) for name in ("a", "odd", "b")])
    assert [status for status, _ in responses] == [200, 500, 200]
    assert "result of a publish is invalid" in caplog.text


async def test_a_disconnecting_client_does_not_affect_its_batch(served):
    served.broker.open.clear()
    (_, leaving), (reader, _) = await send_together(served, [post(event("a")), post(event("b"))])
    await eventually(lambda: served.broker.calls)
    leaving.transport.abort()
    await eventually(lambda: len(served.server.server_state.connections) == 1)
    served.broker.open.set()
    assert (await read_response(reader))[0] == 200
    assert served.gateway.node.statistics().publications == 2


async def test_pipelined_requests_are_answered_in_order(served):
    served.broker.open.clear()
    connections = await send_together(served, [post(event("a1")), post(event("b1"))])
    await eventually(lambda: served.broker.calls)
    connections[0][1].write(post(event("a2")))
    connections[1][1].write(post(event("b2")) + post(event("b3")))
    protocols = served.server.server_state.connections
    await eventually(lambda: all(protocol._waiting for protocol in protocols))
    assert len(served.broker.calls) == 1
    served.broker.open.set()
    for (reader, _), names in zip(connections, ["a1 a2", "b1 b2 b3"], strict=True):
        for name in names.split():
            assert (await read_response(reader))[1]["results"][0]["channel"] == name


@pytest.mark.parametrize(("timed_out", "status"), [(False, b"200"), (True, b"503")])
async def test_shutdown_answers_each_request_once_and_closes(served, timed_out, status):
    state = served.server.server_state
    served.broker.open.clear()
    connections = await send_together(served, [post(event("room"))] * 3)
    await eventually(lambda: served.broker.calls)
    for protocol in state.connections:
        protocol.shutdown()
    (task,) = state.tasks  # uvicorn waits for it, and cancels it after its timeout
    if timed_out:
        task.cancel()
    served.broker.open.set()
    for reader, _ in connections:
        response = await reader.read()
        assert response.startswith(b"HTTP/1.1 " + status)
        assert response.count(b"HTTP/1.1") == 1


async def test_a_batch_that_is_cancelled_before_its_start_is_answered(served):
    state = served.server.server_state
    ((reader, _),) = await send_together(served, [b""])
    await eventually(lambda: not state.tasks)
    (protocol,) = state.connections
    protocol.data_received(post(event("room")))
    (task,) = state.tasks
    task.cancel()
    assert (await read_response(reader))[0] == 503
    assert (await ask_together(served, [post(event("later"))]))[0][0] == 200
    assert served.broker.calls == [["later"]]


@pytest.mark.slow
async def test_a_silent_redis_fails_every_request_and_then_recovers():
    requests = [post(event(f"room{number % 7}")) for number in range(70)]
    with redis_server() as redis:
        async with serving(gateway=GatewayConfig(broker=redis.url)) as served:
            broker = RecordedBroker(served)
            redis.freeze()
            try:
                responses = await ask_together(served, requests)
            finally:
                redis.thaw()
            assert [len(call) for call in broker.calls] == [64, 6]
            assert {(status, body["code"]) for status, body in responses} == {
                (503, "broker_unavailable")
            }
            async with asyncio.timeout(30):
                while (await ask_together(served, requests[:1]))[0][0] != 200:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            responses = await ask_together(served, requests)
            assert len({body["results"][0]["id"] for _, body in responses}) == 70


def test_redis_cluster_does_not_combine_requests():
    assert RedisBroker("redis://127.0.0.1").combines_publishes
    assert not RedisBroker("redis+cluster://127.0.0.1").combines_publishes
