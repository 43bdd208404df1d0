"""A send that exceeds ``publish_timeout`` is repeated, and does not count as an attempt."""

import asyncio

import pytest

from tests.events.outbox.support import (
    Sink,
    item,
    live_bus,
    make_bus,
    read_history,
    sqlite_only,
    to_channels,
    until_status,
)
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.events.transports import LiveTransport

# Only for relays. A writer would raise on a busy machine.
IMPATIENT = {"publish_timeout": 0.5, "max_retries": 1}


class HangingLive(LiveTransport):
    """Never returns from the first append with an entry that `hangs_on` accepts."""

    hangs_on = None
    stores = False  # whether that append reaches the gateway

    async def append(self, source, appends):
        entries = [entry for append in appends for entry in append.items]
        if self.hangs_on is None or not any(map(self.hangs_on, entries)):
            return await super().append(source, appends)
        self.hangs_on = None
        if self.stores:
            await super().append(source, appends)
        return await asyncio.Event().wait()


@sqlite_only
async def test_a_timed_out_publish_is_repeated(url):
    sink = Sink()
    sink.gate.clear()
    async with make_bus(url, relay=False) as writer:
        await writer.publish_batch(map(item, range(3)), key="k")
        async with make_bus(url, sink, **IMPATIENT):
            await eventually(lambda: len(sink.calls) > 1)
            sink.gate.set()
            await until_status(writer, backlog=0)
    assert sink.data == [0, 1, 2]


@pytest.mark.parametrize("stores", [False, True], ids=["request lost", "response lost"])
@pytest.mark.parametrize("entry", ["event", "gap"])
@pytest.mark.parametrize(
    ("database_url", "broker"),
    [("sqlite", "memory"), ("sqlite", "redis"), ("postgresql", "database")],
    indirect=["database_url"],
)
async def test_a_timed_out_append_is_stored_once(url, broker, entry, stores, request):
    brokers = {"memory": "memory:", "database": url}
    broker = brokers.get(broker) or request.getfixturevalue("redis_url")
    gateway = Gateway(broker, drain_seconds=0, max_event_bytes=2000)
    live = HangingLive(gateway)
    live.hangs_on, live.stores = (
        lambda appended: (appended.frame is None) == (entry == "gap"),
        stores,
    )
    async with gateway, live_bus(url, LiveTransport(), relay=False) as writer:
        await writer.publish_batch(to_channels(n, text="x" * 3000 * (n == 1)) for n in range(3))
        async with live_bus(url, live, **IMPATIENT):
            await until_status(writer, backlog=0)
        assert await read_history(gateway) == [0, "gap", 2]
    assert live.hangs_on is None


@sqlite_only
async def test_a_timed_out_repair_is_repeated(url):
    with redis_server() as server:
        gateway = Gateway(server.url, drain_seconds=0)
        live = HangingLive(gateway)
        writer = live_bus(url, LiveTransport(), relay=False)
        async with gateway, writer, live_bus(url, live, **IMPATIENT):
            await writer.publish(to_channels(0))
            await until_status(writer, backlog=0)
            server.command("SAVE")
            await writer.publish(to_channels(1))
            await until_status(writer, backlog=0)
            live.hangs_on = lambda _: True
            server.restart()
            await eventually(lambda: live.hangs_on is None)
            await writer.publish(to_channels(2))
            await until_status(writer, backlog=0)
            assert await read_history(gateway) == [0, 1, 2]
