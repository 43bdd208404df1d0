"""The application's table and events, and the bus that ``tidegate worker`` runs."""

import asyncio
import os
from dataclasses import dataclass

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tests.chaos.programs.control import record
from tidegate import EventBus, event
from tidegate._internal import activity

MAX_EVENT_BYTES = 4096
SLEEP_AFTER = 1.0


class Base(DeclarativeBase):
    pass


class Change(Base):
    """An event's place in one channel, and how it was written. With padding, it is too large."""

    __tablename__ = "changes"

    channel: Mapped[str] = mapped_column(primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    id: Mapped[str]
    padding: Mapped[str]
    api: Mapped[str]
    shape: Mapped[str]


@event("shop.changed", channel=["{first}", "{second}"])
@dataclass
class Changed:
    id: str
    first: str
    second: str
    padding: str


async def handle(changed: Changed):
    await asyncio.sleep(0.005)  # Lets a kill interrupt a handler.
    record(changed.id)


def build_worker():
    bus = EventBus.from_config(os.environ["CHAOS_CONFIG"])
    bus.subscribe(Changed, handle, group=os.environ["CHAOS_GROUP"], concurrency=4)
    return bus


def sleep_early():
    """Make this process sleep after `SLEEP_AFTER`."""
    activity.SLEEP_AFTER = SLEEP_AFTER
