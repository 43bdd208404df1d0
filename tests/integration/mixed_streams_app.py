"""Serves /theirs with sse-starlette, and /ours with the part of Tidegate that HOST_KIND names."""

import asyncio
import os
from contextlib import asynccontextmanager, nullcontext

from fastapi import FastAPI, Request

import tidegate
from tidegate.sessions import Sessions

KIND = os.environ["HOST_KIND"]
HOSTS = {"gateway": tidegate.Gateway, "sessions": Sessions}
host = HOSTS[KIND](per_process=True) if KIND in HOSTS else nullcontext()


@asynccontextmanager
async def lifespan(_):
    async with host:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/theirs")
async def stream_theirs():
    # A worker imports its application after uvicorn has installed the signal handlers, too late
    # for sse-starlette's patch of them. This import has that order in a single process too.
    from sse_starlette import EventSourceResponse

    async def wait():
        yield "waiting"
        await asyncio.Event().wait()

    return EventSourceResponse(wait())


if KIND == "live":
    from sqlalchemy import create_engine

    live = tidegate.Live(create_engine(os.environ["DATABASE_URL"]))

    @live.channels(app, "/ours")
    def choose_channels(channel: str = "news"):
        return [channel]

else:

    @app.get("/ours")
    async def stream_ours(request: Request):
        source = host.subscribe("news") if KIND == "gateway" else host.create("news")
        return tidegate.EventStream(source, request)
