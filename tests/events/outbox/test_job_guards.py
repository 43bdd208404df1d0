"""Races in which a job must neither start nor disappear."""

import asyncio
from contextlib import suppress

import psycopg
import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, sqlite_only, until_status
from tests.events.transports.durable.support import until
from tidegate.errors import ShutdownTimeout
from tidegate.events import RawEvent, Retry
from tidegate.events.outbox.handlers.jobs import JobStore

COPY_FIRST_JOB = """
INSERT INTO tidegate_outbox_job
    (handler, id, slot, event_id, event_type, event_key, targets, channels, created_at, frame)
SELECT handler, 1000, slot, event_id, event_type, event_key, targets, channels, created_at,
    replace(encode(frame, 'escape'), 'first', 'second')::bytea
FROM tidegate_outbox_job
"""
WAITING_READS = """
SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
AND strpos(query, 'tidegate_outbox_job.due_at') > 0
"""


@postgres_only
async def test_a_job_that_is_read_while_its_predecessor_fails_does_not_overtake_it(url):
    bus = make_bus(url)
    seen = []
    fail = asyncio.Event()

    @bus.on("item", retry=Retry(base=3000))
    async def handler(data):
        seen.append(data)
        if data == "first":
            await fail.wait()
            seen.append("failed")
            raise OSError

    async with bus:
        await bus.publish(item("first"), key="k")
        await until(lambda: seen)
        async with await psycopg.AsyncConnection.connect(url) as tx:
            await tx.execute("LOCK TABLE tidegate_outbox_job")
            await tx.execute(COPY_FIRST_JOB)
            await sql(url, "UPDATE tidegate_outbox_handler SET revision = 'new'")
            await until(lambda: sql(url, WAITING_READS))
            fail.set()
            await until(lambda: "failed" in seen)
        await bus.publish(item("other"))
        await until(lambda: "other" in seen)
    assert seen == ["first", "failed", "other"]


@postgres_only
async def test_no_job_starts_while_the_lease_cannot_be_renewed(url):
    bus = make_bus(url, min_lease=1, relay_interval=0.1)
    seen = []
    finish = asyncio.Event()

    @bus.on("item")
    async def handler(data):
        seen.append(data)
        await finish.wait()

    async with bus:
        await bus.publish_batch([item(1), item(2)], key="k")
        await until(lambda: seen)
        async with await psycopg.AsyncConnection.connect(url) as tx:
            await tx.execute("SELECT FROM tidegate_outbox_relay FOR UPDATE")
            await asyncio.sleep(1)  # the lease expires
            finish.set()
            await until_status(bus, lambda status: status.queued < 2)
            assert seen == [1]
        await until_status(bus, backlog=0)
    assert seen == [1, 2]


@sqlite_only
async def test_a_deduplicated_job_stays_until_its_id_is_recorded(url):
    await sql(
        url,
        "CREATE TRIGGER broken BEFORE UPDATE ON tidegate_inbox WHEN NEW.status = 'completed' "
        "BEGIN SELECT RAISE(ABORT, 'no'); END",
    )
    bus = make_bus(url)
    seen = record(bus, deduplicate=True)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen)
        await asyncio.sleep(0.5)  # time for a premature delete
        queued = (await bus.admin.status()).queued
        await sql(url, "DROP TRIGGER broken")
        await until_status(bus, backlog=0)
    assert (queued, seen) == (1, [1])
    assert await sql(url, "SELECT status FROM tidegate_inbox") == [("completed",)]


@sqlite_only
async def test_a_job_that_was_read_under_an_earlier_lease_does_not_start(url, monkeypatch):
    load = JobStore.load
    loaded = asyncio.Event()
    respond = asyncio.Event()

    async def delay_first_load(store, jobs):
        events = await load(store, jobs)
        if not loaded.is_set():
            loaded.set()
            await respond.wait()
        return events

    monkeypatch.setattr(JobStore, "load", delay_first_load)
    bus = make_bus(url, pattern="*", min_lease=1, relay_interval=0.1)
    seen = record(bus)
    probes = record(bus, "probe", "probe")
    async with bus:
        await bus.publish(item(1))
        await until(loaded.is_set)
        # Another process removes this one's lease, and completes the job.
        await sql(url, "DELETE FROM tidegate_outbox_relay")
        await sql(url, "DELETE FROM tidegate_outbox_job")
        await bus.publish(RawEvent("probe", 0))
        await until(lambda: probes)  # so this process has a new lease
        respond.set()
        await bus.publish(item(2))
        await until(lambda: 2 in seen)
    assert 1 not in seen


@sqlite_only
async def test_a_direct_event_that_waits_behind_a_job_fails_after_an_unsubscribe(url):
    bus = make_bus(url)
    seen = []
    finish = asyncio.Event()

    @bus.on("*", transport="memory")
    async def handler(data):
        seen.append(data)
        await finish.wait()

    async with bus:
        await bus.publish(item("job"))
        await until(lambda: seen)
        await bus.publish(RawEvent("unrouted", "direct"))
        await asyncio.sleep(0.01)  # it leaves the memory queue, and waits for a free call
        await bus.subscriptions[0].unsubscribe()
        finish.set()
    assert seen == ["job"]
    assert "unsubscribed before delivery" in str(bus.errors[0])


@sqlite_only
async def test_a_job_that_outlasts_the_shutdown_stays_in_the_table(url):
    bus = make_bus(url)
    calls = []
    finish = asyncio.Event()

    @bus.on("item")
    async def handler():
        calls.append(asyncio.current_task())
        while not finish.is_set():
            with suppress(asyncio.CancelledError):
                await finish.wait()

    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)
        try:
            with pytest.raises(ShutdownTimeout):
                await bus.stop(0.5)
        finally:
            finish.set()
    await until(calls[0].done)
    assert await sql(url, "SELECT attempts FROM tidegate_outbox_job") == [(0,)]
