"""The workers of a bus share their small reads and deletes, and stay independent."""

import asyncio
import re
from collections import Counter
from contextlib import contextmanager

import psycopg
import pytest
import sqlalchemy as sa

from tests.events.outbox.costs import SESSIONS, count_rows_read, freeze_statistics, until_empty
from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import (
    item,
    postgres_only,
    servers_only,
    sql,
    sync_engine,
    until_status,
)
from tests.events.transports.durable.support import until
from tidegate.backends.postgres.session import Session
from tidegate.events import RawEvent, Retry

HANDLERS = 70  # more than one statement serves
ON_JOBS = re.compile(r"(SELECT|DELETE)\b.*\btidegate_outbox_job\b", re.DOTALL)
BLOCKED = f"SELECT pid FROM {SESSIONS} AND wait_event_type = 'Lock'"


@contextmanager
def record_job_statements(monkeypatch):
    statements = []
    fetch = Session.fetch

    def note(statement):
        if ON_JOBS.match(statement.lstrip("(")):
            statements.append(statement)

    def on_execute(_connection, _cursor, statement, *_):
        note(statement)

    def fetch_and_note(session, statement, *arguments, **options):
        note(statement)
        return fetch(session, statement, *arguments, **options)

    monkeypatch.setattr(Session, "fetch", fetch_and_note)
    sa.event.listen(sa.Engine, "before_cursor_execute", on_execute)
    try:
        yield statements
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", on_execute)


def subscribe_many(bus, **options):
    return [record(bus, f"h{n}", f"kind{n}", name=f"h{n}", **options) for n in range(HANDLERS)]


async def publish_to_each(bus, seen, data):
    await bus.publish_batch(RawEvent(f"kind{n}", f"{n} {data}") for n in range(HANDLERS))
    await until(lambda: all(f"{n} {data}" in seen[n] for n in range(HANDLERS)))


@pytest.mark.parametrize("load", ["small", "large", "beside a retry"])
async def test_a_batch_for_many_handlers_takes_few_statements(url, load, monkeypatch):
    bus = make_bus(url, pattern="*")
    failing = [f"{n} first" for n in range(HANDLERS) if load == "beside a retry"]
    seen = subscribe_many(bus, fail=failing, retry=Retry(attempts=2, base=3600))
    data = "x" * (5000 if load == "large" else 1)
    settled = "SELECT count(*) FROM tidegate_outbox_job HAVING count(*) = count(due_at)"
    async with bus:
        await publish_to_each(bus, seen, "first")
        await until(lambda: sql(url, settled))
        with record_job_statements(monkeypatch) as statements:
            await publish_to_each(bus, seen, data)
        assert 0 < len(statements) < HANDLERS / 2
        await until_status(bus, backlog=len(failing))
    assert seen == [[f"{n} first", f"{n} {data}"] for n in range(HANDLERS)]


async def test_a_shared_delete_keeps_the_other_handlers_job_of_the_same_event(url):
    bus = make_bus(url)
    finish = asyncio.Event()
    for name, slow in ("first", 1), ("second", 0):

        async def handler(number, slow=slow):
            if number == slow:
                await finish.wait()

        bus.subscribe("item", handler, name=name, concurrency=2)
    async with bus:
        await bus.publish_batch(map(item, range(2)))
        try:
            await until_status(bus, pending=0, queued=2)
            jobs = await sql(url, "SELECT handler, id FROM tidegate_outbox_job")
        finally:
            finish.set()
    assert len({job.handler for job in jobs}) == len({job.id for job in jobs}) == 2


@servers_only
async def test_a_locked_job_holds_up_no_other_handler_and_runs_once(url):
    bus = make_bus(url)
    calls = Counter()
    finish = asyncio.Event()

    def subscribe(name):
        async def handler(number):
            calls[name, number] += 1
            await finish.wait()

        bus.subscribe("item", handler, name=name)

    for name in "locked", "free":
        subscribe(name)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: len(calls) == 2)
        [(owner,)] = await sql(url, "SELECT id FROM tidegate_outbox_handler WHERE name = 'locked'")
        [(job_id,), _] = await sql(url, "SELECT id FROM tidegate_outbox_job")
        own = f"handler = '{owner}' AND id = {job_id}"
        with sync_engine(url).begin() as peer:
            # On PostgreSQL, the commit also moves the row to another address.
            peer.exec_driver_sql(f"UPDATE tidegate_outbox_job SET last_error = 'x' WHERE {own}")
            finish.set()
            await until_status(bus, pending=0, queued=1)
            await bus.publish(item(2))
            await until(lambda: calls["free", 2])
            await until_status(bus, pending=0, queued=2)
        await until_status(bus, backlog=0)
    assert calls == {(name, number): 1 for name in ("locked", "free") for number in (1, 2)}


@postgres_only
async def test_a_shared_delete_that_loses_its_connection_repeats_no_job(url):
    bus = make_bus(url)
    calls = []

    async def handler(number):
        calls.append(number)
        if len(calls) == 1:
            await peer.execute("LOCK tidegate_outbox_job IN SHARE MODE")
            locked.set()
        await locked.wait()

    locked = asyncio.Event()
    for name in "abc":
        bus.subscribe("item", handler, name=name)
    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        await bus.publish(item(1))
        await until(lambda: sql(url, f"SELECT pg_terminate_backend(pid) FROM ({BLOCKED}) blocked"))
        await peer.rollback()
        await until_status(bus, backlog=0)
    assert calls == [1, 1, 1]


@postgres_only
async def test_a_stop_ends_a_shared_delete_that_is_blocked(url):
    bus = make_bus(url)

    @bus.on("item")
    async def handler():
        await peer.execute("LOCK tidegate_outbox_job IN SHARE MODE")

    async with await psycopg.AsyncConnection.connect(url) as peer:
        before = asyncio.all_tasks()
        async with bus:
            await bus.publish(item(1))
            await until(lambda: sql(url, BLOCKED))
            await bus.stop(0.5)
        await until(lambda: asyncio.all_tasks() <= before, 10)


@postgres_only
@pytest.mark.parametrize("statistics", ["ANALYZE", "none"])
async def test_shared_statements_do_not_read_another_handlers_backlog(url, statistics):
    bus = make_bus(url, pattern="*")
    seen = subscribe_many(bus)
    if statistics == "ANALYZE":
        await freeze_statistics(url)
    else:
        await sql(url, "ALTER TABLE tidegate_outbox_job SET (autovacuum_enabled = off)")
    columns = "handler, id, slot, event_id, event_type, frame, targets, channels, created_at"
    values = "'@absent', n, 0, n, 'other', repeat('x', 300)::bytea, 'memory', '', now()"
    await sql(
        url,
        f"INSERT INTO tidegate_outbox_job ({columns}) "
        f"SELECT {values} FROM generate_series(1, 20000) n",
    )
    async with bus:
        for number in range(30):
            await publish_to_each(bus, seen, str(number) * 5000)
        await until_empty(url, "tidegate_outbox_job WHERE handler > '@absent'")
    assert await count_rows_read(url) < 20 * 20_000  # the start reads them a few times
