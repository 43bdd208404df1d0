"""The size of the relay's batches, reading ahead, and the batches that follow a crash."""

import asyncio

import pytest

from tests.events.outbox.support import (
    Calls,
    Sink,
    item,
    live_bus,
    make_bus,
    postgres_only,
    run_program,
    servers_only,
    sql,
    sqlite_only,
    sync_engine,
    to_channels,
    until_status,
)
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.errors import DatabaseUnavailable
from tidegate.events.outbox.relay.checkpoint_sender import CheckpointSender
from tidegate.events.outbox.relay.store import OutboxStore
from tidegate.events.transports import LiveTransport

GROWN_SECONDS = "tidegate.events.outbox.relay.sizing._GROWN_SECONDS"


class OwnLive(LiveTransport):
    async def publish(self, frames):
        return await super().publish(frames)


@pytest.fixture(autouse=True)
def _ignore_load(monkeypatch):
    monkeypatch.setattr(GROWN_SECONDS, 600)


async def store(url, count, *channels, text=""):
    async with live_bus(url, LiveTransport(), relay=False) as writer:
        await writer.publish_batch(to_channels(n, *channels, text=text) for n in range(count))


async def drain(url, transport=LiveTransport, **settings):
    """Return the sizes of the batches, after checking that each row was sent once and in order."""
    gateway, calls = Gateway(), Calls()
    bus = live_bus(url, transport(gateway), middlewares=[calls], publish_timeout=200, **settings)
    async with gateway, bus:
        await until_status(bus, backlog=0, dead=0)
    assert calls.numbers == list(range(len(calls.numbers)))
    return calls.sizes


async def test_batches_grow_with_the_backlog(url):
    await store(url, 1300)
    read_ahead = url.startswith("postgresql")  # the second read precedes the first result
    assert await drain(url) == ([100, 100, 1000, 100] if read_ahead else [100, 1000, 200])


@sqlite_only
async def test_growth_is_bounded_in_channels(url):
    await store(url, 700, "a", "b")
    assert await drain(url) == [100, 500, 100]


@sqlite_only
async def test_grown_batch_shrinks_when_rows_have_more_channels(url):
    async with live_bus(url, LiveTransport(), relay=False) as writer:
        await writer.publish_batch(to_channels(n, "a", "ab"[n >= 100]) for n in range(950))
    assert await drain(url) == [100, 750, 100]


@sqlite_only
async def test_large_rows_prevent_growth(url):
    await store(url, 210, text="x" * 25_000)
    assert await drain(url) == [100, 100, 10]


@sqlite_only
async def test_a_slow_target_prevents_growth(url, monkeypatch):
    monkeypatch.setattr(GROWN_SECONDS, 1e-6)
    await store(url, 300)
    assert await drain(url) == [100] * 3


@sqlite_only
@pytest.mark.parametrize("size", [100, 150])
async def test_explicit_batch_size_is_fixed(url, size):
    await store(url, 3 * size)
    assert await drain(url, batch_size=size) == [size] * 3


@sqlite_only
async def test_overridden_publish_prevents_growth(url):
    await store(url, 300)
    assert await drain(url, OwnLive) == [100] * 3


@sqlite_only
async def test_custom_transport_gets_100_events_per_call(url):
    sink = Sink()
    async with make_bus(url, sink) as bus:
        await bus.publish_batch(map(item, range(300)))
        await until_status(bus, backlog=0)
    assert list(map(len, sink.calls)) == [100] * 3


@sqlite_only
async def test_burst_on_sqlite_takes_few_relay_transactions(url):
    """Each of them takes the only write lock. The trigger stands in for a slow disk."""
    await sql(
        url,
        "CREATE TRIGGER slow AFTER DELETE ON tidegate_outbox BEGIN SELECT count(*) FROM ("
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000) "
        "SELECT i FROM n); END",
    )
    async with make_bus(url, sink := Sink()) as bus:
        for n in range(40):
            await bus.publish(item(n))
            await asyncio.sleep(0.015)
        await until_status(bus, backlog=0)
    assert sink.data == list(range(40))
    assert len(sink.calls) <= 15


@servers_only
async def test_grown_batch_does_not_wait_for_an_open_transaction(url):
    """The second target makes the relay update the rows, and not only delete them."""
    gateway, calls, sink = Gateway(), Calls(), Sink()
    sink.gate.clear()
    relay = live_bus(url, LiveTransport(gateway), sink, middlewares=[calls], publish_timeout=200)
    async with gateway, live_bus(url, LiveTransport(), sink, relay=False) as writer:
        await writer.publish_batch(map(to_channels, range(1300)))
        with sync_engine(url).connect() as uncommitted:
            uncommitted.begin()
            await writer.publish(to_channels(-1), tx=uncommitted)
            async with relay:
                try:
                    await eventually(lambda: 1299 in calls.numbers, 45)
                finally:
                    sink.gate.set()
    assert calls.numbers == list(range(1300))


@postgres_only
async def test_read_ahead_finds_a_lower_id_that_commits_late(url):
    sink = Sink()
    sink.gate.clear()
    async with make_bus(url, sink, batch_size=2) as bus:
        with sync_engine(url).begin() as slow:
            await bus.publish(item("first"), key="k", tx=slow)
            await bus.publish_batch(map(item, range(4)))
            await eventually(lambda: sink.calls)
        await bus.publish(item("second"), key="k")
        sink.gate.set()
        await until_status(bus, backlog=0)
    assert [payload for payload in sink.data if isinstance(payload, str)] == ["first", "second"]
    assert len(sink.data) == 6


@postgres_only
async def test_failed_read_ahead_repeats_no_event(url, monkeypatch, caplog):
    read, failures = OutboxStore.read_pending, []

    async def fail_ahead(store, limit, sending=()):
        if sending:
            failures.append(sending)
            raise DatabaseUnavailable("no")
        return await read(store, limit)

    monkeypatch.setattr(OutboxStore, "read_pending", fail_ahead)
    await store(url, 5)
    assert await drain(url, batch_size=2) == [2, 2, 1]
    assert len(failures) == 2
    assert "Outbox rows are waiting" not in caplog.text


@postgres_only
async def test_a_send_that_raises_during_a_read_ahead_is_logged(url, monkeypatch, caplog):
    send = CheckpointSender.send

    async def fail_once(*_):
        monkeypatch.setattr(CheckpointSender, "send", send)
        raise DatabaseUnavailable("the journal is locked")

    monkeypatch.setattr(CheckpointSender, "send", fail_once)
    await store(url, 5)
    assert await drain(url, batch_size=2) == [2, 2, 1]
    assert "the journal is locked" in caplog.text


CRASHING_RELAYS = """
import asyncio, asyncpg, gc, os, sys
from tests.events.outbox.support import Calls, live_bus, until_status
from tidegate import Gateway
from tidegate.events.transports import LiveTransport
from tidegate.events.outbox.relay import sizing

class Crash(Calls):
    async def around_send(self, transport, frames, send):
        if any(b'"n":250,' in frame.body for frame in frames):
            print(len(frames), flush=True)
            os._exit(9)
        return await send(frames)

async def main():
    gateway = Gateway()
    settings = {"middlewares": [Crash()], "max_retries": 2, "publish_timeout": 200}
    async with gateway, live_bus(sys.argv[1], LiveTransport(gateway), **settings) as bus:
        await until_status(bus, backlog=0)

sizing._GROWN_SECONDS = 600
gc.freeze()
for _ in range(%d):  # forked, to import only once
    if not os.fork():
        asyncio.run(main())
        sys.exit()
    os.wait()
"""


@postgres_only
async def test_takeover_after_a_crash_sends_batches(url):
    await store(url, 500)
    assert await run_program(CRASHING_RELAYS % 1, url) == [300]
    gateway, calls = Gateway(), Calls()
    async with gateway, live_bus(url, LiveTransport(gateway), middlewares=[calls]) as bus:
        await until_status(bus, backlog=0, dead=0)
    assert (calls.sizes, calls.numbers) == ([100] * 3, list(range(200, 500)))


@postgres_only
async def test_poison_row_in_a_grown_batch_is_the_only_dead_row(url):
    await store(url, 500)
    assert await run_program(CRASHING_RELAYS % 4, url) == [300, 100, 1]
    async with live_bus(url, LiveTransport(), relay=False) as bus:
        assert [(row.id, row.status) for row in await bus.admin.records()] == [(251, "dead")]
