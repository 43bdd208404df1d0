"""The inbox at a shutdown, on a failing database, and with handlers that misuse it."""

import asyncio

import sqlalchemy as sa

from tests.events.outbox.support import postgres_only, sql
from tests.events.transports.durable.support import drained, identity, item, make_bus, until
from tidegate.events import Retry

ONCE = Retry(attempts=1)


def inbox_bus(backend, url, mode):
    return make_bus(backend, {"database": {"url": url}, "inbox": {"mode": mode}})


async def test_a_stop_releases_the_leases_of_events_that_have_not_started(redis, sqlite_url):
    async with make_bus(redis) as publisher:
        await publisher.publish_batch(map(item, range(3)))
    bus = inbox_bus(redis, sqlite_url, "lease")
    leases = []

    @bus.on("item", group="g")
    async def handler():
        leases.extend(await sql(sqlite_url, "SELECT event_id FROM tidegate_inbox"))
        await bus.subscriptions[0].unsubscribe()

    async with bus:
        await until(lambda: leases)
    assert await sql(sqlite_url, "SELECT status FROM tidegate_inbox") == [("completed",)]


async def test_a_stop_does_not_wait_for_an_inbox_that_keeps_failing(redis, sqlite_url, monkeypatch):
    monkeypatch.setattr("tidegate.events.inbox.inbox._FLUSH_TIMEOUT", 40)
    bus = inbox_bus(redis, sqlite_url, "lease")
    calls = []

    @bus.on("item", group="g")
    async def handler():
        calls.append(await sql(sqlite_url, "DROP TABLE tidegate_inbox"))

    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)
        await asyncio.wait_for(bus.stop(0.2), 20)
    assert redis.server.command("XPENDING", "tidegate:events:item", "g")[0] == 1


async def test_a_transactional_handler_waits_for_a_worker_that_uses_leases(redis, sqlite_url):
    lease = f"'{identity('e')}', 'g', 'processing', 'other', '2999-01-01 00:00:00'"
    await sql(sqlite_url, f"INSERT INTO tidegate_inbox VALUES ({lease})")
    bus = inbox_bus(redis, sqlite_url, "transactional")
    seen = []
    bus.subscribe("item", lambda data, tx: seen.append(data), group="g", retry=ONCE)
    async with bus:
        await bus.publish(item("leased"), id="e")
        await bus.publish(item("free"))
        await until(lambda: seen)
        await sql(
            sqlite_url, "DELETE FROM tidegate_inbox WHERE lock_id = 'other'"
        )  # its call failed
        await drained(bus)
    assert seen == ["free", "leased"]


async def test_a_coroutine_that_a_plain_handler_returns_does_not_complete_it(redis, sqlite_url):
    bus = inbox_bus(redis, sqlite_url, "transactional")
    bus.subscribe("item", lambda tx: asyncio.sleep(0), group="g", retry=ONCE)
    async with bus:
        await bus.publish(item(1))
        await drained(bus)
        (letter,) = await bus.dlq.list()
    assert "Use async def" in letter.error
    assert await sql(sqlite_url, "SELECT * FROM tidegate_inbox") == []


@postgres_only
async def test_a_handler_that_always_loses_its_connection_does_not_stall_its_key(redis, url):
    bus = inbox_bus(redis, url, "transactional")
    seen = []

    @bus.on("item", group="g", retry=ONCE)
    def handler(data, tx):
        seen.append(data)
        if data == "closes":
            tx.connection().connection.driver_connection.close()
            tx.execute(sa.text("SELECT 1"))

    async with bus:
        await bus.publish_batch([item("closes"), item("next")], key="k")
        await until(lambda: len(seen) >= 5)
    assert seen == ["closes"] * 4 + ["next"]
