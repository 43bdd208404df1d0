"""Prints another process's event, although the database's metadata never changes.

NTFS may update a timestamp late. The argument is a broker URL, or "write" for that other process.
"""

# ruff: noqa: T201 - the test reads the output

import asyncio
import sys
from unittest.mock import patch

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tidegate import Live
from tidegate.backends.sql import sqlite_watcher
from tidegate.live.service import LiveService

DATABASE = "sqlite:///notes.db"


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)


async def receive(broker):
    service = LiveService(DATABASE, broker=broker)
    async with service.lifespan(), service.gateway.subscribe("notes") as events:
        await anext(events)
        await asyncio.sleep(12)  # the watcher repeats its first report for up to 10 s
        print("subscribed")
        print("received", (await anext(events)).data)


engine = create_engine(DATABASE)
live = Live(engine)
live.watch(Note, channel="notes")
if sys.argv[1] == "write":
    with Session(engine) as session, session.begin():
        session.add(Note(id=7))
else:
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    Base.metadata.create_all(engine)
    with patch.object(sqlite_watcher, "_read_state", return_value=None):
        asyncio.run(receive(sys.argv[1]))
