"""A writer with a plain connection wakes the relay with the documented NOTIFY."""

import asyncio

import psycopg
import pytest

from tests.events.outbox.support import Sink, item, make_bus, postgres_only
from tests.events.transports.durable.support import until

pytestmark = postgres_only

RELAY = "tidegate.events.outbox.relay"


@pytest.fixture(autouse=True)
def _no_polls(monkeypatch):
    """A poll would hide a missed wake-up."""

    async def skip_poll(_):
        pass

    monkeypatch.setattr(f"{RELAY}.wakeups.Wakeups.poll", skip_poll)
    monkeypatch.setattr(f"{RELAY}.lane.Lane._idle_seconds", lambda *_: 600)


async def test_notify_after_the_commit_wakes_the_relay(url):
    sink = Sink()
    writer = make_bus(url, relay=False)

    def write(number):
        with psycopg.connect(url) as connection:
            writer.publish_sync(item(number), tx=connection)
            connection.commit()
            connection.execute("NOTIFY tidegate_outbox")
            connection.commit()

    async with make_bus(url, sink):
        # A starting relay reads without a notification, so one event would prove nothing.
        for number in range(10):
            await asyncio.to_thread(write, number)
            await until(lambda number=number: number in sink.data)
    assert sink.data == list(range(10))
