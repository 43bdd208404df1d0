"""Requests that wait in an adapter: releasing their resources, and detecting disconnects."""

import asyncio
from typing import Annotated

import httpx
import pytest
from fastapi import Depends, FastAPI
from starlette.requests import Request

from tests.runs.support import node, script
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.integrations import ai_sdk

BODY = {"messages": [{"id": "question", "role": "user", "parts": []}]}


def build_request(messages):
    """Build a request that, as under Hypercorn, receives each message only once."""
    scope = {"type": "http", "method": "POST", "headers": [], "query_string": b"", "path": "/"}
    return Request(scope, messages.get)


@pytest.mark.parametrize("releases", [True, False])
async def test_stream_queued_releases_the_dependencies_before_it_waits(releases):
    steps = []

    async def open_session():
        steps.append("opened")
        yield
        steps.append("closed")

    async with node(release_dependencies=releases) as runs:
        app = FastAPI()

        @app.post("/")
        async def ask(request: Request, _: Annotated[None, Depends(open_session)]):
            return await ai_sdk.stream_queued(runs, request, "k", user=1, body=BODY, previous=None)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
            asking = asyncio.create_task(http.post("http://site/", json=BODY))
            await eventually(lambda: steps)
            await asyncio.sleep(0.15)
            await eventually(lambda: ("closed" in steps) == releases)
            await ai_sdk.start(runs, "k", script("Hello"), user=1, body=BODY)
            assert "Hello" in (await asking).text
    assert steps == ["opened", "closed"]


async def test_stream_queued_stops_waiting_when_its_client_leaves():
    messages = asyncio.Queue()
    request = build_request(messages)
    async with node() as runs:
        options = {"user": 1, "body": BODY, "previous": None, "wait": 600}
        waiting = asyncio.create_task(ai_sdk.stream_queued(runs, request, "k", **options))
        await asyncio.wait([waiting], timeout=0.15)
        assert not waiting.done()
        messages.put_nowait({"type": "http.disconnect"})
        assert (await asyncio.wait_for(waiting, 30)).status_code == 499


async def test_a_stream_ends_at_a_disconnect_that_is_reported_once():
    messages = asyncio.Queue()
    request = build_request(messages)

    async def send(message):
        if b"first" in message.get("body", b""):
            messages.put_nowait({"type": "http.disconnect"})

    async with node() as runs, asyncio.timeout(30):
        source = script("first", 600.0)
        response = await ai_sdk.stream(runs, request, "k", source, user=1, body=BODY)
        await response(request.scope, request.receive, send)
        assert (await runs.get("k", user=1)).status == "running"


async def test_the_source_is_closed_if_the_client_has_left_and_the_broker_fails(monkeypatch):
    async def fail(*_, **__):
        raise BrokerUnavailable("cannot reach broker.internal")

    class Source(list):
        is_closed = False

        def close(self):
            self.is_closed = True

    messages = asyncio.Queue()
    messages.put_nowait({"type": "http.disconnect"})
    source = Source()
    async with node() as runs:
        await (await runs.start("k", script("earlier"), user=1)).wait()
        monkeypatch.setattr(MemoryBroker, "history", fail)
        request = build_request(messages)
        response = await ai_sdk.stream(runs, request, "k", source, user=1, body=BODY)
    assert (response.status_code, source.is_closed) == (503, True)
    assert b"broker.internal" not in response.body


async def test_an_answer_starts_if_the_check_for_a_disconnect_fails():
    async def receive():
        raise OSError("injected")

    request = Request(build_request(asyncio.Queue()).scope, receive)
    async with node() as runs:
        response = await ai_sdk.stream(runs, request, "k", script("word"), user=1, body=BODY)
        assert response.status_code == 200
        assert await (await runs.get("k", user=1)).wait() == "finished"


@pytest.mark.parametrize("route", ["streams", "fails"])
async def test_the_check_for_a_disconnect_ends_with_its_request(route):
    calls = []
    has_arrived = asyncio.Event()

    async def receive():
        calls.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def send(message):
        if b"word" in message.get("body", b""):
            has_arrived.set()

    async def generate():
        yield "word"
        await has_arrived.wait()

    async def answer():
        return await ai_sdk.stream(runs, request, "k", generate(), user=1, body=BODY)

    async def answer_and_fail():
        await answer()
        raise LookupError

    request = Request(build_request(asyncio.Queue()).scope, receive)
    async with node() as runs:
        if route == "streams":  # in a task that continues, as if it served the whole connection
            response = await answer()
            await response(request.scope, receive, send)
        else:
            with pytest.raises(LookupError):
                await asyncio.create_task(answer_and_fail())
        await eventually(calls[0].done)
