"""On PostgreSQL, the lease inbox writes its claims and completions in one statement."""

import asyncio
import enum

import psycopg
import pytest

from tests.events.outbox.support import postgres_only, sql
from tests.events.transports.durable.support import drained, identity, item, make_bus, record, until
from tests.support.databases import pgbouncer
from tests.support.session_proxy import session_proxy
from tidegate import EventBus
from tidegate.events import Retry
from tidegate.events.sql import upgrade

pytestmark = postgres_only

STREAM = "tidegate:events:item"
EXECUTE = b"E\0\0\0\x09"  # starts the protocol's message that runs a statement
ROWS = "SELECT event_id, status, expires_at > now() FROM tidegate_inbox ORDER BY event_id"
SESSIONS = "pg_stat_activity WHERE datname = current_database() AND application_name = 'tidegate'"
BLOCKED = f"SELECT pid FROM {SESSIONS} AND wait_event_type = 'Lock'"


def make_memory_bus(url, **database):
    return EventBus.from_config({"events": {"database": {"url": url, **database}}})


def make_redis_bus(redis, url):
    return make_bus(redis, {"database": {"url": url}})


async def test_a_lone_event_takes_two_statements_and_no_transaction(redis, url):
    with session_proxy(url) as proxy:
        bus = make_redis_bus(redis, proxy.url)
        seen = record(bus)
        async with bus:
            for number in range(2):  # the first event prepares the connection
                proxy.requests.clear()
                await bus.publish(item(number))
                await drained(bus)
            assert proxy.requests.count(EXECUTE) == 2
            assert b"BEGIN" not in proxy.requests
    assert seen == [0, 1]


async def test_the_claim_commits_before_the_call_and_the_completion_before_the_next(url):
    bus = make_memory_bus(url)
    seen = []

    @bus.on("item", deduplicate=True)
    async def handler():
        seen.append(await sql(url, ROWS))

    async with bus:
        for event_id in "aab":
            await bus.publish(item(1), id=event_id)
        await until(lambda: len(seen) >= 2)
    assert seen == [
        [(identity("a"), "processing", True)],
        [(identity("a"), "completed", False), (identity("b"), "processing", True)],
    ]


@pytest.mark.parametrize("status", ["processing", "completed"])
async def test_a_lost_lease_warns_and_is_not_overwritten(url, status, caplog):
    bus = make_memory_bus(url)
    taken = []

    @bus.on("item", deduplicate=True)
    async def handler():
        take_over = f"UPDATE tidegate_inbox SET lock_id = 'peer', status = '{status}' RETURNING *"
        taken.extend(await sql(url, take_over))

    async with bus:
        await bus.publish(item(1))
        await until(lambda: "it may run twice" in caplog.text)
    assert await sql(url, "SELECT * FROM tidegate_inbox") == taken


async def test_a_completion_is_stored_after_its_lease_was_deleted(url):
    bus = make_memory_bus(url)

    @bus.on("item", deduplicate=True)
    async def handler():
        await sql(url, "DELETE FROM tidegate_inbox")

    async with bus:
        await bus.publish(item(1), id="e")
    assert await sql(url, ROWS) == [(identity("e"), "completed", False)]


@pytest.mark.parametrize("failing", ["a", None])
async def test_calls_that_end_together_are_all_recorded(url, failing):
    bus = make_memory_bus(url)
    started = []
    gate = asyncio.Event()

    @bus.on("item", deduplicate=True, concurrency=2)
    async def handler(name):
        started.append(name)
        await gate.wait()
        if name == failing:
            raise OSError

    async with bus:
        for name in "ab":
            await bus.publish(item(name), id=name)
        await until(lambda: len(started) == 2)
        gate.set()
    assert await sql(url, ROWS) == [
        (identity(name), "completed", False) for name in "ab" if name != failing
    ]


async def test_a_completion_and_a_claim_that_wait_together_are_both_written(url):
    bus = make_memory_bus(url)
    seen = []

    @bus.on("item", deduplicate=True, concurrency=2)
    async def handler(name):
        if name == "a":
            await bus.publish(item("b"), id="b")
        else:
            seen.extend(await sql(url, ROWS))

    async with bus:
        await bus.publish(item("a"), id="a")
        await until(lambda: seen)
    assert seen == [(identity("a"), "completed", False), (identity("b"), "processing", True)]


async def test_a_takeover_does_not_try_the_single_statement_first(redis, url):
    row = f"'{identity('e')}', 'g', 'processing', 'peer', now()"
    await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row})")
    command = redis.server.command
    with session_proxy(url) as proxy:
        async with make_redis_bus(redis, proxy.url) as bus:
            await bus.publish(item(1), id="e")
            command("XGROUP", "CREATE", STREAM, "g", 0)
            [(_, [(entry, _)])] = command(
                "XREADGROUP", "GROUP", "g", "peer", "STREAMS", STREAM, ">"
            )
            command("XCLAIM", STREAM, "g", "peer", 0, entry, "IDLE", 100_000, "JUSTID")
            seen = record(bus)
            await drained(bus)
    before_the_claim = proxy.requests.partition(b"DO NOTHING")[0]
    assert b"DO UPDATE" not in before_the_claim
    assert seen == [1]


@pytest.mark.parametrize("step", ["claim", "completion"])
async def test_a_write_that_loses_its_connection_is_repeated(redis, url, step):
    bus = make_redis_bus(redis, url)
    calls = []

    @bus.on("item", group="g", retry=Retry(attempts=1))
    async def handler(number):
        calls.append(number)
        if step == "completion":
            await peer.execute("LOCK tidegate_inbox")

    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        if step == "claim":
            await peer.execute("LOCK tidegate_inbox")
        await bus.publish(item(1), id="e")
        await until(lambda: sql(url, f"SELECT pg_terminate_backend(pid) FROM ({BLOCKED}) blocked"))
        assert redis.server.command("XPENDING", STREAM, "g")[0] == 1
        await peer.rollback()
        await drained(bus)
    assert calls == [1]
    assert await sql(url, ROWS) == [(identity("e"), "completed", False)]


async def test_a_blocked_claim_times_out_and_ends_its_session(redis, url, monkeypatch, caplog):
    bus = make_redis_bus(redis, url)
    seen = record(bus, retry=Retry(attempts=1))
    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        await peer.execute("LOCK tidegate_inbox")
        with monkeypatch.context() as patch:
            patch.setattr("tidegate.events.inbox.store.TIMEOUT", 0.3)
            await bus.publish(item(1))
            [(pid,), *_] = await until(lambda: sql(url, BLOCKED))
            await until(lambda: "timed out waiting for the server" in caplog.text)
            ended = f"SELECT 1 WHERE {pid} NOT IN (SELECT pid FROM {SESSIONS})"
            await until(lambda: sql(url, ended))
        await peer.rollback()
        await drained(bus)
    assert seen == [1]


async def test_a_claim_that_loses_a_race_does_not_fail_under_serializable(redis, url, caplog):
    name = url.rpartition("/")[2]
    await sql(url, f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    bus = make_redis_bus(redis, url)
    seen = record(bus)
    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        row = f"'{identity('e')}', 'g', 'completed', 'x', now()"
        await peer.execute(f"INSERT INTO tidegate_inbox VALUES ({row})")
        await bus.publish(item(1), id="e")
        await until(lambda: sql(url, BLOCKED))
        await peer.commit()
        await drained(bus)
    assert seen == []
    assert "is waiting" not in caplog.text


async def test_the_schema_and_a_group_from_an_enum_are_respected(url):
    await sql(url, 'CREATE SCHEMA "Order"')
    await upgrade(url, schema="Order")
    bus = make_memory_bus(url, schema="Order")
    record(bus, enum.Enum("Group", {"BILLING": "billing"}, type=str).BILLING, deduplicate=True)
    async with bus:
        await bus.publish(item(1))
    stored = await sql(url, 'SELECT group_name, status FROM "Order".tidegate_inbox')
    assert stored == [("billing", "completed")]
    assert await sql(url, ROWS) == []


@pytest.mark.backends
async def test_lone_ids_pass_through_pgbouncer(url, caplog):
    with pgbouncer(url) as pooled:
        bus = make_memory_bus(pooled)
        first = record(bus, "a", deduplicate=True)
        second = record(bus, "b", deduplicate=True)
        async with bus:
            for number in *range(10), *range(11):
                await bus.publish(item(number), id=str(number))
            await until(lambda: 10 in first and 10 in second)
    assert first == second == list(range(11))
    assert not caplog.records
