"""The two applications of `bench.live_cost`. Both stream new notes to their owners."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import AsyncIterator  # noqa: TC003 - FastAPI reads annotations
from contextlib import asynccontextmanager

import asyncpg
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tidegate import Live

FLOOR_TABLES = """
CREATE TABLE queued (id bigserial PRIMARY KEY, owner int, note int);
CREATE TABLE sent (id bigint PRIMARY KEY, owner int, note int)
"""
FLOOR_INSERT = sa.text(
    "INSERT INTO queued (owner, note) VALUES (:owner, :note) RETURNING pg_notify('queued', '')"
)
_FLOOR_MOVE = """
WITH taken AS (DELETE FROM queued RETURNING *)
INSERT INTO sent SELECT * FROM taken RETURNING owner, note
"""


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"

    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[int]


def create_engine(url: str) -> sa.Engine:
    return sa.create_engine(url.replace(":", "+psycopg:", 1))


def watch_notes(engine: sa.Engine) -> Live:
    # Every other setting is the default. The benchmark's clients do not reconnect.
    live = Live(engine, max_age=86_400)
    live.watch(Note, channel="user:{owner}")
    return live


def create_live() -> FastAPI:
    app = FastAPI()

    @watch_notes(create_engine(os.environ["DATABASE_URL"])).channels(app, "/live")
    async def channels(user: int) -> list[str]:
        return [f"user:{user}"]

    return app


def create_floor() -> FastAPI:
    """One committed statement per notification, with no lease, retry, resume or second worker."""
    queues: dict[int, asyncio.Queue[int]] = defaultdict(asyncio.Queue)
    notified = asyncio.Event()

    async def relay(connection: asyncpg.Connection) -> None:
        while await notified.wait():
            notified.clear()
            for owner, note in await connection.fetch(_FLOOR_MOVE):
                queues[owner].put_nowait(note)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        connection = await asyncpg.connect(os.environ["DATABASE_URL"])
        await connection.add_listener("queued", lambda *_: notified.set())
        task = asyncio.create_task(relay(connection))
        yield
        task.cancel()
        await connection.close()

    async def stream(user: int) -> AsyncIterator[str]:
        yield ": open\n\n"
        while True:
            yield f'data: {{"data":{{"id":{await queues[user].get()}}}}}\n\n'

    app = FastAPI(lifespan=lifespan)

    @app.get("/live")
    async def follow(user: int) -> StreamingResponse:
        return StreamingResponse(stream(user), media_type="text/event-stream")

    return app
