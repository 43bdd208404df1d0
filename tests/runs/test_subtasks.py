"""An adapter's check for a disconnect harms no response, whichever task or loop has made it."""

import asyncio

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Route

from tidegate import Gateway
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs


async def test_the_response_outlives_the_task_that_created_it():
    gateway = Gateway("memory:")
    runs = Runs(gateway)

    async def answer():
        yield "first "
        await asyncio.sleep(0.05)
        yield "last"

    async def send(request):
        return await asyncio.create_task(ai_sdk.stream(runs, request, "chat", answer(), user=1))

    transport = httpx.ASGITransport(Starlette(routes=[Route("/", send, methods=["POST"])]))
    async with gateway, runs, httpx.AsyncClient(transport=transport) as client:
        response = await client.post("http://127.0.0.1/", json={"messages": []})
    assert "last" in response.text
    assert response.text.endswith("[DONE]\n\n")


def test_requests_in_different_loops_may_share_a_scope():
    scope = {"type": "http", "method": "POST", "headers": [], "query_string": b"", "path": "/"}

    async def answer():
        await asyncio.sleep(0.05)
        yield "word"

    async def ask(*, reads):
        body = bytearray()

        async def send(message):
            body.extend(message.get("body", b""))

        async with Gateway("memory:") as gateway, Runs(gateway) as runs:
            request = Request(scope, asyncio.Event().wait)
            response = await ai_sdk.stream(runs, request, "chat", answer(), user=1, body={})
            if reads:
                await response(scope, asyncio.Event().wait, send)
        return body

    asyncio.run(ask(reads=False))
    assert b"word" in asyncio.run(ask(reads=True))
