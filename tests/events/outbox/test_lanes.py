"""Order per channel, independent targets, and how relays share them."""

import asyncio
import random

import httpx
import pytest
import redis.asyncio
import sqlalchemy as sa

from tests.events.outbox.support import (
    Calls,
    Sink,
    by_default_on,
    item,
    live_bus,
    make_bus,
    sql,
    sqlite_only,
    sync_engine,
    to_channels,
    until_history,
    until_status,
)
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.cli.app import run
from tidegate.errors import SchemaMismatch
from tidegate.events import Permanent, TransportUnavailable
from tidegate.events.middleware import Middleware
from tidegate.events.sql import schema_sql
from tidegate.events.sql.tables import Tables
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Namespace


async def test_a_channel_keeps_its_order_across_keys_and_relays(url):
    gateway, calls = Gateway(), Calls()
    first, second = (live_bus(url, LiveTransport(gateway), middlewares=[calls]) for _ in "12")
    async with gateway, first, second:
        await second.publish_batch(map(to_channels, range(50)), key="k")
        await until_status(second, backlog=0)
        assert calls.sizes == [50]
        for n in range(50, 90):
            await second.publish(to_channels(n), key=[None, "k", str(n)][n % 3])
            if n == 70:
                await first.stop()
        await until_history(gateway, list(range(90)))


async def commit_backlog(url, rows):
    """Commit a row per ``(key, *channels)``."""
    async with live_bus(url, LiveTransport(), relay=False) as writer:
        with sync_engine(url).begin() as tx:
            for n, (key, *channels) in enumerate(rows):
                await writer.publish(to_channels(n, *channels), key=key, tx=tx)


async def drain_backlog(url, rows):
    """Return the indexes of the rows in the order of sending."""
    await commit_backlog(url, rows)
    gateway, calls = Gateway(), Calls()
    relay = live_bus(url, LiveTransport(gateway), middlewares=[calls], batch_size=10)
    async with gateway, relay:
        await until_status(relay, backlog=0)
    assert sorted(calls.numbers) == list(range(len(rows)))
    return calls.numbers


async def test_only_unrelated_rows_overtake_a_busy_channel(url):
    backlog = [(f"key {n}", "busy") for n in range(50)]
    shared = [
        ("key 49", "a"),
        (None, "a", "b"),
        ("other", "b"),
        ("other", "c"),
        (None, "busy", "d"),
    ]
    sent = await drain_backlog(url, [*backlog, *shared, ("free", "e"), (None, "e")])
    assert sent == [*range(10), 55, 56, *range(10, 55)]


@by_default_on("postgresql")
async def test_overtaking_keeps_the_order_of_every_key_and_channel(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.lookahead._TIME_SHARE", 1)
    rng, rows = random.Random(1), []
    for n in range(300):
        names = [f"busy{n // 60}" if rng.random() < 0.75 else f"c{rng.randrange(40)}" for _ in "12"]
        rows.append((rng.choice([None, f"k{rng.randrange(60)}"]), *names[: 1 + (n % 20 == 0)]))
    sent = await drain_backlog(url, rows)
    assert sent != sorted(sent)
    for name in {name for row in rows for name in row} - {None}:
        assert (numbers := [n for n in sent if name in rows[n]]) == sorted(numbers)


@sqlite_only
async def test_unsendable_overtaking_row_is_deferred(url):
    class Unreachable(Calls):
        async def around_send(self, transport, frames, send):
            if "quiet" in frames[0].channels:
                return [TransportUnavailable("no route")]
            return await super().around_send(transport, frames, send)

    await commit_backlog(url, [*[(None, "busy")] * 40, (None, "quiet")])
    gateway, calls = Gateway(), Unreachable()
    async with (
        gateway,
        live_bus(url, LiveTransport(gateway), middlewares=[calls], batch_size=10) as bus,
    ):
        await until_status(bus, failed=1, pending=0)
    assert calls.sizes == [10] * 4


@sqlite_only
async def test_unrecorded_overtaking_rows_are_not_duplicated(url, redis_url):
    class Stall(Middleware):
        """Hangs after the second batch has been stored."""

        batches = 0

        async def around_send(self, transport, frames, send):
            results = await send(frames)
            self.batches += 1
            return results if self.batches < 2 else await asyncio.Event().wait()

    await commit_backlog(url, [*[(None, "busy")] * 50, (None, "quiet")])
    async with Gateway(redis_url) as gateway, redis.asyncio.from_url(redis_url) as client:
        for size in 10, 1:  # Batches of one row are never overtaken.
            stall = Stall()
            async with live_bus(
                url, LiveTransport(gateway), middlewares=[stall], batch_size=size
            ) as bus:
                await eventually(lambda: stall.batches == 2)  # noqa: B023
                await bus.stop(0.5)
            await until_history(gateway, [50], "quiet")
        await client.delete(*await client.keys("*idempotency*"))
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await until_status(bus, backlog=0)
        await until_history(gateway, list(range(50)), "busy")
        await until_history(gateway, [50], "quiet")


async def test_a_failed_row_holds_its_channels_until_its_gap_is_stored(url):
    """Event 1 also goes to a namespace that the gateway lacks."""
    gateway = Gateway(namespaces=[Namespace(name="n")])
    async with gateway, live_bus(url, LiveTransport(), relay=False) as writer:
        async with live_bus(url, LiveTransport(gateway)):
            await writer.publish(to_channels(1, "n:a", "unknown:x"))
            await until_status(writer, failed=1)
        await writer.publish(to_channels(2, "n:a", "n:b"))
        await writer.publish_batch([to_channels(3, "n:b"), to_channels(4, "n:c")])
        async with live_bus(url, LiveTransport(gateway)):
            await until_status(writer, failed=1, blocked=2, pending=0)
            await until_history(gateway, [4], "n:c")
        async with live_bus(url, LiveTransport(gateway), max_retries=1):
            await writer.admin.requeue(status="failed")
            await until_status(writer, dead=1, backlog=0)
        await until_history(gateway, [1, 2], "n:a")
        await until_history(gateway, [2, 3], "n:b")


@sqlite_only
async def test_oversized_and_unreadable_rows_leave_gaps_in_their_place(url):
    async with live_bus(url, LiveTransport(), relay=False) as writer:
        await writer.publish_batch(to_channels(n, text="x" * 3000 * (n % 2)) for n in range(6))
    await sql(url, "UPDATE tidegate_outbox SET frame = x'00' WHERE id = 4")
    gateway = Gateway(max_event_bytes=2000)
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        await until_status(bus, dead=3, backlog=0)
        await until_history(gateway, [0, "gap", 2, "gap", 4, "gap"])
        assert await bus.admin.purge([]) == await bus.admin.requeue([]) == 0


async def test_target_failures_are_isolated(url):
    good, hung = Sink("good"), Sink("hung")
    failing = Sink("failing", {1: OSError("no")}.get)
    refusing = Sink("refusing", {1: Permanent("no"), 2: TransportUnavailable("no")}.get)
    hung.gate.clear()
    async with make_bus(url, good, hung, failing, refusing) as bus:
        await bus.publish_batch(map(item, range(5)), key="k")
        await eventually(lambda: len(good.data) == 5 and [2] in refusing.calls)
        refusing.reject = lambda _: None
        await eventually(lambda: refusing.data == [0, 2, 3, 4] and [1] in failing.calls)
        failing.reject = lambda _: None
        await eventually(lambda: len(failing.data) == 5)
        hung.gate.set()
        await until_status(bus, backlog=0, dead=1)
        await bus.admin.requeue()
        await until_status(bus, backlog=0, dead=0)
    assert good.data == hung.data == failing.data == list(range(5))
    assert refusing.data == [0, 2, 3, 4, 1]


async def test_relay_skips_rows_of_unknown_transport(url):
    first, second = Sink("sink"), Sink("SINK")
    async with (
        make_bus(url, first, max_retries=1),
        make_bus(url, first, second, relay=False) as writer,
    ):
        await writer.publish_batch(map(item, range(20)))
        await eventually(lambda: len(first.data) == 20)
        async with make_bus(url, second):
            await until_status(writer, backlog=0, dead=0)
    assert first.data == second.data == list(range(20))


@sqlite_only
async def test_unreachable_target_moves_to_another_relay(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._LONG_OUTAGE", 0.3)
    gateway, cut_off = Gateway(), Calls(TransportUnavailable("no route"))
    first = live_bus(url, LiveTransport(gateway), middlewares=[cut_off])
    async with gateway, first, live_bus(url, LiveTransport(gateway)):
        await first.publish_batch(map(to_channels, range(3)))
        await until_history(gateway, [0, 1, 2])
    assert cut_off.sizes


async def stream_status(gateway):
    """Return 503 if the gateway refuses streams, and 200 if it opens one."""
    transport = httpx.ASGITransport(gateway)
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as http:
        request = asyncio.create_task(http.get("/v1/stream?channel=probe"))
        await eventually(lambda: request.done() or any(c.subscribers for c in gateway.channels()))
        if request.done():
            return request.result().status_code
        request.cancel()
        await asyncio.wait([request])
        return 200


@sqlite_only
@pytest.mark.parametrize("kind", ["memory", "redis"])
async def test_a_gateway_with_another_broker_stands_by_until_the_first_stops(
    url, redis_url, kind, caplog
):
    brokers = ["memory:" if kind == "memory" else f"{redis_url}?prefix=p{n}" for n in "12"]
    first_gateway, second_gateway = (
        Gateway(broker, allow_unauthenticated=True, drain_seconds=0) for broker in brokers
    )
    first, second = (
        live_bus(url, LiveTransport(first_gateway)),
        live_bus(url, LiveTransport(second_gateway)),
    )
    async with first_gateway, second_gateway, first, second:
        assert (await stream_status(first_gateway), await stream_status(second_gateway)) == (
            200,
            503,
        )
        assert "--broker" in caplog.text
        await second.publish_batch(map(to_channels, range(20)))
        await until_history(first_gateway, list(range(20)))
        await first.stop()
        await second.publish(to_channels(20))
        await until_history(second_gateway, [20])
        assert await stream_status(second_gateway) == 200


async def test_rows_that_failed_before_an_upgrade_are_retried_in_their_channels_order(url):
    """Until then, each key had its own retries."""
    await commit_backlog(url, [("first", "a"), ("first", "a"), ("second", "a"), ("third", "a")])
    failed = "UPDATE tidegate_outbox SET status = 'failed', failed_key = event_key, due_at"
    await sql(url, f"{failed} = '2001-01-02 00:00:00.000000' WHERE id = 1")
    await sql(url, f"{failed} = '2001-01-01 00:00:00.000000' WHERE id = 3")
    gateway = Gateway()
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        await until_status(bus, backlog=0)
        await until_history(gateway, [0, 1, 2, 3])


@pytest.mark.parametrize("migration", ["command", "sql"])
async def test_an_old_database_is_refused_until_it_is_migrated(url, migration):
    await commit_backlog(url, [("first", "a"), ("second", "a")])
    for table in Tables(sa.MetaData()).added:
        await sql(url, f"DROP TABLE {table.name}")
    async with Gateway() as gateway:
        with pytest.raises(SchemaMismatch, match=r"tidegate_outbox_claim.*`tidegate db upgrade`"):
            await live_bus(url, LiveTransport(gateway)).start()
        if migration == "command":
            assert await asyncio.to_thread(run, ["db", "upgrade", "--url", url]) == 0
        else:
            for statement in schema_sql(url.split(":")[0], upgrade=True).split(";")[:-1]:
                await sql(url, statement)
        async with live_bus(url, LiveTransport(gateway)):
            await until_history(gateway, [0, 1])
