"""Runs a PostgreSQL broker."""

from contextlib import asynccontextmanager

from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.testing.sinks import RecordingSink


@asynccontextmanager
async def running(url, sink=None, *, max_connections=None, **options):
    broker = PostgresBroker(url, **options)
    if max_connections is not None:
        broker.limit_connections(max_connections)
    await broker.start(sink or RecordingSink())
    try:
        yield broker
    finally:
        await broker.stop()
