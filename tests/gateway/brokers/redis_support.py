"""Runs a Redis broker."""

from contextlib import asynccontextmanager

from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.testing.sinks import RecordingSink


@asynccontextmanager
async def running(url, sink=None, **options):
    broker = RedisBroker(url, **options)
    await broker.start(sink or RecordingSink())
    try:
        yield broker
    finally:
        await broker.stop()
