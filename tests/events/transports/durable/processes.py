"""Relays and consumers as processes. They fork from a preloaded server, so restarts are cheap."""

import asyncio
import logging
import multiprocessing
import os
import signal

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tidegate import EventBus
from tidegate.events import Retry

GROUPS = ("billing", "search")
INSERT = sa.text("INSERT INTO effect (consumer_group, number) VALUES (:group, :number)")
PRELOAD = [
    __name__,
    "asyncpg",
    "tidegate.events.inbox",
    "tidegate.events.transports.jetstream",
    "tidegate.events.outbox",
    "tidegate.events.transports.redis_stream",
]


def spawn(build, config):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOAD)
    process = context.Process(target=_run, args=(build, config), daemon=True)
    process.start()
    return process


def kill(process):
    process.kill()
    process.join(30)
    process.close()


def _run(build, config):
    async def run():
        async with build(config):
            await asyncio.Event().wait()

    logging.disable(logging.WARNING)
    asyncio.run(run())


def relay(config):
    return EventBus.from_config(config, relay=True)


def consumer(config):
    bus = EventBus.from_config(config, relay=False)
    engine = create_async_engine(config["events"]["database"]["url"].replace(":", "+asyncpg:", 1))
    for group in GROUPS:

        @bus.on("item", group=group, concurrency=3, retry=Retry(attempts=50, base=0.01, cap=0.1))
        async def handler(number, tx=None, group=group):
            row = {"group": group, "number": number}
            if tx is None:
                async with engine.begin() as connection:
                    await connection.execute(INSERT, row)
            else:
                await tx.execute(INSERT, row)
            await asyncio.sleep(0.02)  # makes it likely that a kill interrupts a handler

    return bus


def poisoned_consumer(config):
    bus = EventBus.from_config(config)

    @bus.on("item", group="g", concurrency=4, retry=Retry(attempts=1))
    async def handler(data):
        await asyncio.sleep(0.01 if data == "poison" else 0.03)
        if data == "poison":
            os.kill(os.getpid(), signal.SIGKILL)

    return bus
