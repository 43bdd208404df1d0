"""`Sessions` with a job per visit, which is a generator or publishes from threads."""

import asyncio
import random
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from tests.soak.programs.work import count_steps
from tests.soak.shortened import HISTORY_TTL
from tidegate import Sessions


def create_app(_options):
    sessions = Sessions(idle_seconds=HISTORY_TTL, shutdown_timeout=0)

    @asynccontextmanager
    async def lifespan(_app):
        async with sessions:
            yield

    app = FastAPI(lifespan=lifespan)

    async def publish_from_threads(session):
        async for kind, data in count_steps():
            await asyncio.to_thread(session.publish, kind, data)

    @app.post("/jobs/{name}")
    async def start(name: str):
        if name in sessions:
            return
        if random.random() < 0.5:
            sessions.start_task(name, publish_from_threads)
        else:
            sessions.start(name, count_steps())

    @app.get("/jobs/{name}")
    async def read(name: str, request: Request):
        return sessions.stream(name, request)

    return app
