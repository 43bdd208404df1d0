"""The application's events, and the bus that ``tidegate worker`` runs."""

import asyncio
import os
from dataclasses import dataclass

from tests.chaos.programs.control import record
from tidegate import EventBus, event


@event("shop.changed", channel=["{first}", "{second}"])
@dataclass
class Changed:
    id: str
    first: str
    second: str


async def handle(changed: Changed):
    await asyncio.sleep(0.005)  # Lets a kill interrupt a handler.
    record(changed.id)


def build_worker():
    bus = EventBus.from_config(os.environ["CHAOS_CONFIG"])
    bus.subscribe(Changed, handle, group=os.environ["CHAOS_GROUP"], concurrency=4)
    return bus
