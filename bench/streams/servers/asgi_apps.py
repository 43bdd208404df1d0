"""Two ASGI applications that stream the same bytes: a mounted gateway and a bare one."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount, Route

from bench.streams.servers.queues import Queues
from tidegate import Gateway

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.types import ASGIApp, Receive, Scope, Send

_FRAME = (
    "id: 1b9f4b.6eRFgSGr0001dfxiAW4YROuX\nevent: tick\n"
    'data: {"id":"0001dfxiAW4YROuX","v":1,"type":"tick","channel":"bench:1",'
    '"epoch":"07c6c7b2d00fcaa6","prev":"0001dfxiAW4YROuW","data":"%s",'
    '"_meta":{"serverTimestamp":1700000000000}}\n\n'
)


def create_mounted() -> ASGIApp:
    gateway = Gateway(open_to_all=True, allow_unauthenticated=True)

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        async with gateway:
            yield

    routes = [Route("/ping", Response(status_code=204)), Mount("/", gateway)]
    return Starlette(routes=routes, lifespan=lifespan)


def create_bare() -> ASGIApp:
    """Return an application with a queue per stream, which does not notice disconnects."""
    queues = Queues()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") == "/v1/stream":
            headers = [(b"content-type", b"text/event-stream")]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            async for text in queues.listen(""):
                await send({"type": "http.response.body", "body": text.encode(), "more_body": True})
        elif scope["type"] == "http":
            if body := (await receive())["body"]:
                queues.publish("", _FRAME % json.loads(body)["data"])
            await Response(status_code=204)(scope, receive, send)

    return app
