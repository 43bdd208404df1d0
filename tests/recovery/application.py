"""The worker of the fault matrix."""

import os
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


async def relayed(one: Relayed, tx: AsyncSession):
    await tx.execute(INSERT, {"path": "relay to stream", "number": one.number})


async def consume(one: Streamed, tx: AsyncSession):
    await tx.execute(INSERT, {"path": "async consumer", "number": one.number})


def consume_plain(one: Streamed, tx: Session):
    tx.execute(INSERT, {"path": "plain consumer", "number": one.number})


def consume_leased(one: Streamed):
    with Path(os.environ["CHAOS_RECORDS"]).open("a") as records:
        records.write(f'["lease consumer", {one.number}]\n')


def build():
    bus = EventBus.from_config(os.environ["CHAOS_CONFIG"], relay=False)
    bus.subscribe(Relayed, relayed, group="relayed")
    for handler in consume, consume_plain, consume_leased:
        bus.subscribe(Streamed, handler, group=handler.__name__)
    return bus
