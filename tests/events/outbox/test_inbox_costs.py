"""What the inbox adds to the cost of a durable handler's backlog."""

import asyncio

import psycopg
import pytest
import sqlalchemy as sa

from tests.events.outbox.costs import SESSIONS, store_jobs, until_empty
from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, sqlite_only, until_status
from tests.events.transports.durable.support import identity, until
from tests.support.session_proxy import session_proxy
from tidegate.errors import ShutdownTimeout
from tidegate.events.middleware import Middleware

DELETE_DELAY = "tidegate.events.outbox.handlers.worker._DELETE_DELAY"


@postgres_only
@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_handler_with_tx_takes_about_one_commit_per_event(url, kind, monkeypatch):
    monkeypatch.setattr(DELETE_DELAY, 3600)
    await store_jobs(url, range(200))
    bus = make_bus(url)
    seen = []

    def handler(number, tx):
        seen.append(number)

    async def async_handler(number, tx):
        seen.append(number)

    bus.subscribe("item", handler if kind == "plain" else async_handler, group="g")
    [(before,)] = await sql(url, "SELECT txid_current()")
    async with bus:
        await until(lambda: len(seen) == 200)
        await until_status(bus, backlog=0)
    [(after,)] = await sql(url, "SELECT txid_current()")
    assert seen == list(range(200))
    assert after - before < 1.4 * 200


@postgres_only
async def test_a_job_that_outlives_its_tx_is_not_called_again(url):
    await store_jobs(url, range(5))
    seen = []

    def make_worker():
        async def handler(number, tx):
            seen.append(number)

        bus = make_bus(url)
        bus.subscribe("item", handler, group="g")
        return bus

    await sql(url, "CREATE TABLE kept AS TABLE tidegate_outbox_job")
    async with make_worker() as bus:
        await until_status(bus, backlog=0, unclaimed=0)
    await sql(url, "INSERT INTO tidegate_outbox_job TABLE kept")  # as after a crash
    async with make_worker() as bus:
        await until_status(bus, backlog=0, unclaimed=0)
    assert seen == list(range(5))


@postgres_only
async def test_a_job_that_middleware_ends_without_its_tx_is_deleted_at_once(url, monkeypatch):
    monkeypatch.setattr(DELETE_DELAY, 3600)
    await store_jobs(url, range(5))
    finish = asyncio.Event()

    class Skip(Middleware):
        order = 1000

        async def around_handle(self, delivery, handle):
            if delivery.envelope.payload:
                await finish.wait()
                await handle(delivery)

    async def handler(tx):
        pass

    bus = make_bus(url, middlewares=[Skip()])
    bus.subscribe("item", handler, group="g")
    async with bus:
        try:
            await until_status(bus, queued=4, unclaimed=0)
        finally:
            finish.set()


@postgres_only
async def test_concurrent_calls_share_one_statement(url):
    await store_jobs(url, range(400))
    with session_proxy(url) as proxy:
        bus = make_bus(proxy.url)
        seen = record(bus, deduplicate=True, concurrency=8)
        async with bus:
            await until(lambda: len(seen) == 400)
    assert sorted(seen) == list(range(400))
    assert b"UPDATE tidegate_inbox SET status" not in proxy.requests


async def test_many_groups_take_turns_on_few_connections(url):
    bus = make_bus(url)
    seen = [record(bus, name=f"h{number}", deduplicate=True) for number in range(60)]
    borrowed = set()
    counts = []

    def note_checkout(_connection, entry, _proxy):
        borrowed.add(entry)
        counts.append(len(borrowed))

    def note_checkin(_connection, entry):
        borrowed.discard(entry)

    async with bus:
        sa.event.listen(sa.Pool, "checkout", note_checkout)
        sa.event.listen(sa.Pool, "checkin", note_checkin)
        try:
            await bus.publish(item(1))
            await until_status(bus, backlog=0)
        finally:
            sa.event.remove(sa.Pool, "checkout", note_checkout)
            sa.event.remove(sa.Pool, "checkin", note_checkin)
    assert seen == [[1]] * 60
    assert max(counts) < 30  # with those of the outbox


@sqlite_only
async def test_sqlite_writes_a_completion_and_the_next_claim_in_one_statement(url):
    bus = make_bus(url)
    seen = record(bus, deduplicate=True)
    statements = []

    def note(_connection, _cursor, statement, *_):
        if "tidegate_inbox" in statement:
            statements.append(statement)

    async with bus:
        sa.event.listen(sa.Engine, "before_cursor_execute", note)
        try:
            await bus.publish_batch(map(item, range(30)))
            await until_status(bus, backlog=0)
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", note)
    assert seen == list(range(30))
    assert len(statements) < 1.5 * 30


@sqlite_only
async def test_sqlite_is_not_polled_quickly_while_a_backlog_runs(url):
    bus = make_bus(url)
    seen = record(bus, deduplicate=True)
    reads = []

    def note(_connection, _cursor, statement, *_):
        if statement.startswith("SELECT anon_1.id, anon_1.slot, anon_1.status"):
            reads.append(statement)

    async with bus:
        sa.event.listen(sa.Engine, "before_cursor_execute", note)
        try:
            await bus.publish_batch(map(item, range(30)))
            await until(lambda: len(seen) == 30)
            await asyncio.sleep(3)
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", note)
    assert 0 < len(reads) < 25  # a poll every 0.1 s would make 35


async def test_one_write_tells_new_events_from_stored_ones(url):
    stored = {
        identity("done"): "completed",
        identity("expired"): "processing",
        "bare done": "completed",
        "bare expired": "processing",
    }
    for event_id, status in stored.items():
        row = f"'{event_id}', 'g', '{status}', 'peer', '2001-01-01 00:00:00'"
        await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row})")
    async with make_bus(url, relay=False) as publisher:
        for name in "first", "done", "expired", "bare done", "bare expired", "last":
            await publisher.publish(item(name), id=name)
    bus = make_bus(url)
    seen = record(bus, group="g", deduplicate=True, concurrency=8)
    async with bus:
        await until_status(bus, backlog=0, unclaimed=0)
    assert sorted(seen) == ["bare expired", "expired", "first", "last"]


@postgres_only
async def test_claims_do_not_scan_an_inbox_that_was_small(url):
    await sql(url, "ALTER TABLE tidegate_inbox SET (autovacuum_enabled = off)")
    await sql(url, "ANALYZE tidegate_inbox")
    await store_jobs(url, range(400))
    bus = make_bus(url)
    seen = record(bus, deduplicate=True, concurrency=4)
    async with bus:
        await until(lambda: len(seen) == 400)
    await until_empty(url, SESSIONS)  # a session reports its counts when it ends
    counts = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'tidegate_inbox'"
    [(rows,)] = await sql(url, counts)
    assert rows < 2000


@postgres_only
async def test_a_locked_lease_does_not_hold_up_the_renewal_of_others(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.inbox.store.ABANDONED_AFTER", 0.4)
    bus = make_bus(url)
    seen = record(bus, hang=["a", "b"], deduplicate=True, concurrency=2)
    expiry = f"SELECT expires_at FROM tidegate_inbox WHERE event_id = '{identity('b')}'"
    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        for name in "ab":
            await bus.publish(item(name), id=name)
        await until(lambda: len(seen) == 2)
        await peer.execute(
            "SELECT FROM tidegate_inbox WHERE event_id = %s FOR UPDATE", [identity("a")]
        )
        try:
            for _ in range(2):
                [(last,)] = await sql(url, expiry)
                await until(lambda last=last: sql(url, f"{expiry} AND expires_at > '{last}'"), 20)
        finally:
            await peer.rollback()
            with pytest.raises(ShutdownTimeout):
                await bus.stop(0.1)


@postgres_only
async def test_a_claim_does_not_wait_for_the_lock_on_a_stored_row(url):
    row = f"'{identity('done')}', 'g', 'completed', 'peer', now()"
    await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row})")
    bus = make_bus(url)
    seen = record(bus, group="g", deduplicate=True)
    async with bus, await psycopg.AsyncConnection.connect(url) as peer:
        await peer.execute("SELECT FROM tidegate_inbox FOR UPDATE")
        for name in "done", "new":
            await bus.publish(item(name), id=name)
        await until(lambda: seen, 20)
    assert seen == ["new"]
