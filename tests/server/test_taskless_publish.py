"""Publishes that wait for a `Completion`, which the fast path answers without a task."""

import asyncio
import json

import pytest

from tests.server.two_ways import request, serving
from tests.support.servers import eventually
from tidegate._internal.completion import Completion


def post(*channels):
    body = json.dumps([{"channel": name, "type": "m"} for name in channels]).encode()
    return request("/v1/publish", f"Content-Length: {len(body)}", method="POST") + body


class HeldBroker:
    """Stores a batch at once, and withholds its results until `release`."""

    def __init__(self, broker):
        self.held = []
        self._publish, broker.publish = broker.publish, self.publish

    async def publish(self, batch):
        completion = Completion()
        self.held.append((completion, await self._publish(batch)))
        return await completion

    async def release(self):
        await eventually(lambda: self.held)
        completion, results = self.held.pop(0)
        completion.complete(results)


@pytest.fixture
async def served():
    async with serving() as served:
        served.broker = HeldBroker(served.gateway.node.broker)
        yield served


async def start_publish(served, *channels):
    reader, writer = await served.connect()
    writer.write(post(*channels))
    await eventually(lambda: served.broker.held)
    return reader, writer


async def test_response_is_written_inside_complete(served):
    state = served.server.server_state
    reader, _ = await start_publish(served, "room")
    assert not state.tasks
    before = state.total_requests
    await served.broker.release()
    assert state.total_requests == before + 1
    assert not state.tasks
    assert (await reader.readuntil(b"]}")).startswith(b"HTTP/1.1 200")


async def test_pipelined_request_waits_for_the_response(served):
    reader, writer = await start_publish(served, "first")
    writer.write(post("second"))
    (connection,) = served.server.server_state.connections
    await eventually(lambda: connection._waiting)
    assert len(served.broker.held) == 1
    for name in (b"first", b"second"):
        await served.broker.release()
        assert name in await reader.readuntil(b"]}")


async def test_batch_of_several_chunks(served):
    channels = [f"room{number}" for number in range(100)]
    reader, _ = await start_publish(served, *channels)
    await served.broker.release()
    await served.broker.release()
    body = (await reader.readuntil(b"]}")).partition(b"\r\n\r\n")[2]
    assert [result["channel"] for result in json.loads(body)["results"]] == channels


async def test_client_disconnects_before_the_result(served):
    _, writer = await start_publish(served, "room")
    writer.close()
    state = served.server.server_state
    await eventually(lambda: not state.connections)
    (task,) = state.tasks  # a graceful shutdown waits for it
    await served.broker.release()
    await task
    assert served.gateway.node.statistics().publications == 1


@pytest.mark.parametrize(("timed_out", "status"), [(False, b"200"), (True, b"503")])
async def test_shutdown_answers_and_closes(served, timed_out, status):
    state = served.server.server_state
    reader, _ = await start_publish(served, "room")
    (connection,) = state.connections
    connection.shutdown()
    (task,) = state.tasks
    if timed_out:
        await asyncio.sleep(0)
        task.cancel()
    await served.broker.release()
    response = await reader.read()
    assert response.startswith(b"HTTP/1.1 " + status)
    assert response.count(b"HTTP/1.1") == 1
