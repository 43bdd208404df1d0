"""A route may await an adapter in a task of its own, as ``asyncio.wait_for`` and ``shield`` do."""

import asyncio

import httpx
from starlette.applications import Starlette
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
