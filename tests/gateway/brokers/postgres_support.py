"""Runs a PostgreSQL broker."""

from contextlib import asynccontextmanager

from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.testing.sinks import RecordingSink


@asynccontextmanager
async def running(url, sink=None, **options):
    broker = PostgresBroker(url, **options)
    await broker.start(sink or RecordingSink())
    try:
        yield broker
    finally:
        await broker.stop()
