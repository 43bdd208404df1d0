"""The workers of the fault matrix."""

import os
import tomllib
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from tidegate import EventBus, event

INSERT = text("INSERT INTO handled VALUES (:path, :number)")


@event("test.relayed", channel="relayed")
@dataclass
class Relayed:
    number: int


@event("test.streamed")
@dataclass
class Streamed:
    number: int


@event("test.queued")
@dataclass
class Queued:
    number: int


async def run_job(message: Queued, tx: AsyncSession):
    await tx.execute(INSERT, {"path": "durable handler", "number": message.number})


async def relayed(message: Relayed, tx: AsyncSession):
    await tx.execute(INSERT, {"path": "relay to stream", "number": message.number})


async def consume(message: Streamed, tx: AsyncSession):
    await tx.execute(INSERT, {"path": "async consumer", "number": message.number})


def consume_plain(message: Streamed, tx: Session):
    tx.execute(INSERT, {"path": "plain consumer", "number": message.number})


def consume_leased(message: Streamed):
    with Path(os.environ["CHAOS_RECORDS"]).open("a") as records:
        records.write(f'["lease consumer", {message.number}]\n')


def build():
    bus = EventBus.from_config(os.environ["CHAOS_CONFIG"], relay=False)
    bus.subscribe(Relayed, relayed, group="relayed")
    for handler in consume, consume_plain, consume_leased:
        bus.subscribe(Streamed, handler, group=handler.__name__)
    return bus


def build_local():
    """An application that has only the database."""
    events = tomllib.loads(Path(os.environ["CHAOS_CONFIG"]).read_text())["events"]
    events["transports"] = {"outbox": {"enabled": True}}
    events["routing"] = [route for route in events["routing"] if "memory" in route["transports"]]
    bus = EventBus.from_config({"events": events})
    bus.subscribe(Queued, run_job, group="local")
    return bus
