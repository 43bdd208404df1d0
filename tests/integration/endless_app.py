"""An application whose streams never end. ``SHUTDOWN_TIMEOUT`` holds that option, as JSON."""

import asyncio
import json
import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from tidegate import Channel, EventStream
from tidegate.sessions import Sessions

sessions = Sessions(shutdown_timeout=json.loads(os.environ["SHUTDOWN_TIMEOUT"]), per_process=True)
news = Channel("news")


async def tick():
    while True:
        yield "price", 1
        await asyncio.sleep(0.1)


@asynccontextmanager
async def lifespan(_):
    async with sessions:
        sessions.start("prices", tick())
        yield
        print("the pool has closed", flush=True)  # noqa: T201


app = FastAPI(lifespan=lifespan)


@app.get("/healthz")
async def healthz() -> None:
    pass


@app.get("/{name}")
async def follow(request: Request, name: str) -> EventStream:
    return EventStream(news if name == "news" else sessions.get(name), request, per_process=True)
