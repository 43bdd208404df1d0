"""What the outbox's work costs while many other rows wait."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import sqlalchemy as sa

from tests.events.outbox.costs import count_rows_read, freeze_statistics, store_jobs
from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import (
    item,
    postgres_only,
    sql,
    sqlite_only,
    sync_engine,
    until_status,
)
from tests.events.transports.durable.support import until
from tidegate.backends.sql.database import Database
from tidegate.events import Retry
from tidegate.events.outbox.admin import OutboxAdmin
from tidegate.events.outbox.handlers.statements import Statements
from tidegate.events.sql.tables import Tables

JOBS = 1500
FAIL = "UPDATE tidegate_outbox_job SET failed_key = event_key, due_at = now() + interval '1h'"
FILL_SQLITE = """
WITH RECURSIVE numbers(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM numbers LIMIT 5000)
INSERT INTO tidegate_outbox_job
    (handler, due_at, id, slot, event_id, event_type, frame, targets, channels, created_at)
SELECT ?, ?, id, 0, id, 'item', '', 'memory', '', datetime() FROM numbers
"""


async def register(url):
    worker = make_bus(url)
    record(worker)
    async with worker:
        pass
    await freeze_statistics(url)


async def read_transaction_id(url):
    [(number,)] = await sql(url, "SELECT txid_current()")
    return number


@postgres_only
@pytest.mark.parametrize(
    "cause",
    [
        "a failed key",
        "another worker",
        *(pytest.param(cause, marks=pytest.mark.long) for cause in ("retries", "a slow key")),
    ],
)
async def test_healthy_events_do_not_read_the_waiting_jobs_again(url, cause, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.long_queue._MIN_LIFETIME", 3600)
    await register(url)
    await store_jobs(url, ["slow"] * JOBS, key=None if cause == "retries" else "k")
    if cause in ("retries", "a failed key"):
        await sql(url, FAIL if cause == "retries" else f"{FAIL} WHERE id = 1")
    seen = []
    finish = asyncio.Event()

    async def handler(data):
        if data == "slow":
            await finish.wait()
        seen.append(data)

    handler.__module__ = record.__module__
    handler.__qualname__ = "handler"
    workers = [make_bus(url) for _ in range(2 if cause == "another worker" else 1)]
    before = await count_rows_read(url)
    async with AsyncExitStack() as stack:
        for worker in workers:
            worker.subscribe("item", handler, concurrency=2)
            await stack.enter_async_context(worker)
        claims = "SELECT 1 FROM tidegate_outbox_claim WHERE name ~ '^@' AND slots > ''"
        await until(lambda: sql(url, f"{claims} OFFSET {len(workers) - 1}"))
        for number in range(40):
            await worker.publish(item(number), id=str(number))
            await until(lambda number=number: number in seen)
        await sql(url, "DELETE FROM tidegate_outbox_job")  # which reads them once more
        finish.set()
    assert await count_rows_read(url) - before < 20 * JOBS


@sqlite_only
@pytest.mark.parametrize(
    ("owner", "due_at"), [("own", None), ("other", "2100-01-01")], ids=["backlog", "others_retries"]
)
async def test_sqlite_finds_the_next_retry_without_reading_many_jobs(url, owner, due_at):
    tables = Tables(sa.MetaData())
    statement = Statements(Database(url), tables, "lock").next_retry
    steps = []
    with sync_engine(url).begin() as connection:
        connection.exec_driver_sql(FILL_SQLITE, (owner, due_at))
        connection.connection.set_progress_handler(lambda: steps.append(100), 100)
        assert connection.scalar(statement, {"owner": "own"}) is None
    assert sum(steps) < 2000


async def test_failures_that_are_stored_together_keep_their_own_delays(url):
    class ByAttempt(Retry):
        def delay(self, error, attempt, random):
            return error.__cause__.args[0]

    bus = make_bus(url)
    delays = [1000, 5000, 1e15, None, None]

    @bus.on("item", concurrency=5, retry=ByAttempt())
    async def handler(number):
        raise OSError(delays[number], number)

    async with bus:
        await bus.publish_batch(map(item, range(5)))
        await until_status(bus, dead=2, queued=3)
        failed = "SELECT 1 FROM tidegate_outbox_job WHERE attempts = 1 LIMIT 1 OFFSET 2"
        await until(lambda: sql(url, failed))
        jobs = await bus.admin.records("queued")
        letters = await bus.admin.records("dead")
    waits = [(job.due_at - job.created_at).total_seconds() for job in jobs]
    assert [wait // 1000 for wait in waits[:2]] == [1, 5]
    assert waits[2] > 1e9
    for number, row in enumerate(jobs):
        assert str(number) in row.last_error
    assert [letter.attempts for letter in letters] == [1, 1]
    assert len({letter.last_error for letter in letters}) == 2


@postgres_only
@pytest.mark.parametrize(("action", "by_id"), [("requeue", False), ("purge", True)])
async def test_dead_letters_are_changed_in_batches(url, action, by_id, monkeypatch):
    monkeypatch.setattr("tidegate.events.dlq_admin._BATCH", 25)
    async with make_bus(url, relay=False) as bus:
        await bus.publish_batch(map(item, range(60)))
        await sql(url, "UPDATE tidegate_outbox SET status = 'dead'")
        ids = [letter.id for letter in await bus.dlq.list(limit=60)]
        before = await read_transaction_id(url)
        assert await getattr(bus.dlq, action)(ids if by_id else None) == 60
        assert await read_transaction_id(url) - before < 25
        await until_status(bus, dead=0, pending=60 if action == "requeue" else 0)


@sqlite_only
async def test_named_dead_letters_are_requeued_once_in_the_given_order(url):
    async with make_bus(url, relay=False) as bus:
        for name in "abcd":
            await bus.publish(item(name), id=name)
        await sql(url, "UPDATE tidegate_outbox SET status = 'dead'")
        ids = {letter.event_id: letter.id for letter in await bus.dlq.list()}
        assert await bus.dlq.requeue([ids[name] for name in "cdaac"] + ["outbox:x"]) == 3
        assert [row.event_id for row in await bus.admin.records("pending")] == list("cda")


@sqlite_only
@pytest.mark.parametrize("status", ["delayed", "dead", "unclaimed"])
async def test_rows_outside_the_backlog_are_counted_rarely(url, status, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.transport._STATUS_INTERVAL", 0.02)
    monkeypatch.setattr("tidegate.events.outbox.transport._UNWANTED_COUNT_RATE", 0.01)
    async with make_bus(url, relay=status == "unclaimed") as bus:
        await bus.publish(item(1))
        if status != "unclaimed":
            await sql(url, f"UPDATE tidegate_outbox SET status = '{status}', due_at = '2100-01-01'")
        found = await until_status(bus, **{status: 1})
    counts = []

    async def count(_admin):  # it takes no time, so only the rows can cause a pause
        counts.append(found)
        return found

    monkeypatch.setattr(OutboxAdmin, "_count_rows", count)
    async with make_bus(url):
        await until(lambda: counts)
        await asyncio.sleep(0.3)  # time for further counts
    assert len(counts) == 1


@postgres_only
async def test_a_purge_passes_the_jobs_that_stay_only_once(url):
    await register(url)
    await store_jobs(url, range(3000))
    await sql(url, "UPDATE tidegate_outbox_job SET handler = '@x' || mod(id, 2) WHERE id > 1000")
    before = await count_rows_read(url)
    async with make_bus(url, relay=False) as bus:
        assert await bus.admin.purge(status="unclaimed") == 2000
    assert await count_rows_read(url) - before < 3 * 3000
    assert await sql(url, "SELECT count(*) FROM tidegate_outbox_job") == [(1000,)]


@postgres_only
@pytest.mark.parametrize(("concurrency", "key"), [(1, None), (4, "k")])
async def test_deduplicate_takes_about_one_commit_per_event(url, concurrency, key, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.worker._DELETE_DELAY", 3600)
    await register(url)
    await store_jobs(url, range(300), key=key)
    bus = make_bus(url)
    seen = record(bus, deduplicate=True, concurrency=concurrency)
    before = await read_transaction_id(url)
    async with bus:
        await until(lambda: len(seen) == 300)
        await until_status(bus, backlog=0)
    assert seen == list(range(300))
    assert await read_transaction_id(url) - before < 1.5 * 300
