"""A FastAPI application of one's own, with streams of a Gateway in its own routes.

Run by uvicorn with ``--http tidegate.stream:DetachProtocol``; its middleware adds a header to every
response, the streams included, and answers browsers of another origin.
"""

import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from fastapi import FastAPI, Query, Request, Response
from pydantic import BaseModel
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.middleware.cors import CORSMiddleware

from tidegate import Drain, EventStream, Gateway
from tidegate.stream import STATE_KEY

gateway = Gateway()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, Any]]:
    async with gateway, Drain() as drain:
        # As docs/operations/deploy.md advises for an application of one's own.
        gc.collect()
        gc.freeze()
        yield {STATE_KEY: drain}


class Named(BaseHTTPMiddleware):
    async def dispatch(self, request: Request, call_next: RequestResponseEndpoint) -> Response:
        response = await call_next(request)
        response.headers["X-App"] = "bench"
        return response


class Event(BaseModel):
    channel: str
    data: str


app = FastAPI(lifespan=lifespan)
app.add_middleware(Named)
app.add_middleware(CORSMiddleware, allow_origins=["https://app.example"])


@app.get("/events")
async def events(request: Request, channel: Annotated[list[str], Query()]) -> EventStream:
    return EventStream(gateway.subscribe(*channel), request)


@app.post("/pub", status_code=204)
async def publish(event: Event) -> Response:
    await gateway.publish(event.channel, "tick", event.data)
    return Response(status_code=204)


@app.get("/ping", status_code=204)
async def ping() -> Response:
    return Response(status_code=204)
