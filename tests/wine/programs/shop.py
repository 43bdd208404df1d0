"""A bus for `tidegate worker`. As a script, it commits one event to the outbox."""

# ruff: noqa: T201 - the test reads the output

import asyncio
import time
from pathlib import Path

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tidegate import EventBus
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade

bus = EventBus.from_config("shop.toml", relay=False)


def bill(paid):
    print("billing")
    while not Path("approved").exists():
        time.sleep(0.05)
    print("billed", paid["order"])


async def pay():
    await upgrade("sqlite:///shop.db")
    engine = create_async_engine("sqlite+aiosqlite:///shop.db")
    async with bus, AsyncSession(engine) as session:
        await bus.publish(RawEvent("order.paid", {"order": 7}), tx=session)
        await session.commit()
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(pay())
else:
    bus.subscribe("order.paid", bill, group="billing")
