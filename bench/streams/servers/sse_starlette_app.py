"""sse-starlette on Starlette, under uvicorn with uvloop and httptools."""

from __future__ import annotations

from typing import TYPE_CHECKING

import uvicorn
from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from bench.streams.servers.queues import Queues, port_argument

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request


_queues = Queues()


async def _events(request: Request) -> EventSourceResponse:
    async def frames() -> AsyncIterator[dict[str, str]]:
        async for data in _queues.listen(request.query_params["c"]):
            yield {"data": data}

    return EventSourceResponse(frames())


async def _publish(request: Request) -> Response:
    _queues.publish(request.query_params["c"], (await request.body()).decode())
    return Response(status_code=204)


async def _ping(_: Request) -> Response:
    return Response(status_code=204)


app = Starlette(
    routes=[
        Route("/events", _events),
        Route("/pub", _publish, methods=["POST"]),
        Route("/ping", _ping),
    ]
)

if __name__ == "__main__":
    uvicorn.run(
        app,
        port=port_argument(),
        loop="uvloop",
        http="httptools",
        access_log=False,
        log_level="warning",
    )
