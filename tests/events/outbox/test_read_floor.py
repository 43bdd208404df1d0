"""The relay's read floor skips deleted rows, and no row of an open transaction."""

import asyncio

import psycopg
import pytest

from tests.events.outbox.support import (
    Sink,
    create_tables,
    item,
    make_bus,
    postgres_only,
    servers_only,
    sql,
    sync_engine,
    until_status,
)
from tests.support.postgres_servers import create_owned_database, query, query_in_thread
from tests.support.servers import eventually
from tidegate.events.outbox.relay.postgres import PostgresStore

STORE = "tidegate.events.outbox.relay.store"
PAUSE_INSERTS = """
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock(1);
    RETURN NEW;
END $$;
CREATE TRIGGER pause BEFORE INSERT ON tidegate_outbox
FOR EACH ROW WHEN (NEW.event_key = 'k') EXECUTE FUNCTION pause()
"""
PAUSED = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
ROWS = 10_000
MULTIPLY_ROW = f"""
INSERT INTO tidegate_outbox
(slot, event_id, event_type, frame, targets, channels, status, created_at)
SELECT slot, event_id, event_type, frame, targets, channels, status, created_at
FROM tidegate_outbox, generate_series(2, {ROWS})
"""
OTHER_SESSIONS = """
SELECT 1 FROM pg_stat_activity WHERE datname = current_database()
AND backend_type = 'client backend' AND pid NOT IN (pg_backend_pid(), {})
"""
ENTRIES_READ = (
    "SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'tidegate_outbox'"
)


@pytest.fixture(autouse=True)
def timers(monkeypatch):
    monkeypatch.setattr(f"{STORE}._RESCAN_INTERVAL", 3600)  # A rescan would find a skipped row.
    monkeypatch.setattr(f"{STORE}._INSERT_SECONDS", 0)


async def offer_a_higher_floor(bus, sink):
    """Relay enough rows, and then enough batches, for the relay to try raising its floor."""
    await bus.publish_batch(map(item, range(1100)))
    await until_status(bus, backlog=0)
    for name in "abcd":
        await asyncio.sleep(0.06)  # The relay tries at its first read after 50 ms.
        await bus.publish(item(name))
        await eventually(lambda: name in sink.data)  # noqa: B023
    sink.data.clear()


@servers_only
async def test_a_low_id_that_commits_late_is_delivered_before_its_successor(url):
    sink = Sink()
    async with make_bus(url, sink) as bus:
        with sync_engine(url).begin() as slow:
            await bus.publish(item("first"), key="k", tx=slow)
            await offer_a_higher_floor(bus, sink)
        await bus.publish(item("second"), key="k")
        await eventually(lambda: "second" in sink.data)
    assert sink.data == ["first", "second"]


@postgres_only
@pytest.mark.parametrize("writer", ["bus", "function"])
async def test_paused_insert_is_not_skipped(url, writer):
    """PostgreSQL would assign the transaction's id only when it writes the row."""

    def insert():
        with sync_engine(url).begin() as tx:
            if writer == "bus":
                make_bus(url).publish_sync(item("first"), key="k", tx=tx)
            else:
                tx.exec_driver_sql(
                    """SELECT tidegate_publish('a', 't', '"first"', 'k', '{sink}')"""
                )

    sink = Sink()
    await sql(url, PAUSE_INSERTS)
    async with make_bus(url, sink) as bus, asyncio.TaskGroup() as tasks:
        await bus.publish(item(0))  # A sequence's first use assigns a transaction id too.
        with psycopg.connect(url, autocommit=True) as lock:
            lock.execute("SELECT pg_advisory_lock(1)")
            inserting = tasks.create_task(asyncio.to_thread(insert))
            await eventually(lambda: lock.execute(PAUSED).fetchall())
            await offer_a_higher_floor(bus, sink)
        await inserting
        await bus.publish(item("second"), key="k")
        await eventually(lambda: "second" in sink.data)
    assert sink.data == ["first", "second"]


@postgres_only
@pytest.mark.slow
@pytest.mark.parametrize("middle", ["commit", "rollback"])
async def test_open_transactions_that_end_in_any_order_are_delivered(url, middle):
    sink, engine = Sink(), sync_engine(url)
    with engine.connect() as old, engine.connect() as between, engine.connect() as new:
        async with make_bus(url, sink) as bus:
            for name, tx in {"old": old, "between": between, "new": new}.items():
                tx.begin()
                with tx.begin_nested():
                    await bus.publish(item(name), key="k", tx=tx)
                await offer_a_higher_floor(bus, sink)
            getattr(between, middle)()
            await bus.publish(item("after between"), key="k")
            await eventually(lambda: "after between" in sink.data)
            assert sink.data == ["between"] * (middle == "commit") + ["after between"]
            for name, tx in {"new": new, "old": old}.items():
                await offer_a_higher_floor(bus, sink)
                tx.commit()
                await eventually(lambda: sink.data == [name])  # noqa: B023


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["SELECT pg_current_xact_id()", "publish"])
async def test_an_open_transaction_does_not_make_reads_scan_deleted_rows(postgres_url, statement):
    url, sink = await create_tables(postgres_url), Sink()
    with psycopg.connect(url) as held:

        async def count_entries_read():
            """A session reports its statistics when it ends, at the latest."""
            await eventually(lambda: not query(url, OTHER_SESSIONS.format(held.info.backend_pid)))
            return query(url, ENTRIES_READ)[0][0]

        async with make_bus(url, relay=False) as bus:
            if statement == "publish":
                await bus.publish(item("held"), tx=held)
            else:
                held.execute(statement)
            await bus.publish(item(0))
        query(url, MULTIPLY_ROW)
        async with make_bus(url, sink):
            await eventually(lambda: len(sink.data) == ROWS, 60)
        # From the start of the index, the 100 batches would read each row 50 times on average.
        draining = await count_entries_read()
        assert ROWS <= draining < 15 * ROWS

        async with make_bus(url, sink) as bus:  # a new relay, which finds an empty table
            for number in range(1, 61):
                await bus.publish(item(number))
                await eventually(lambda: sink.data[-1] == number)  # noqa: B023
        assert await count_entries_read() - draining < 30 * ROWS


@pytest.mark.slow
@pytest.mark.parametrize("restore", ["table", "rows"])
@pytest.mark.parametrize("sequence", ["readable", "unreadable"])
async def test_rows_are_found_after_ids_restart(postgres, sequence, restore, monkeypatch):
    """A pooler can hide a restore from the relay."""
    url, sink = await create_tables(create_owned_database(postgres)), Sink()
    admin = f"postgresql://postgres@{url.partition('@')[2]}"
    monkeypatch.setattr(PostgresStore, "_sample_interval", lambda _: 0.1)
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._SLOW_POLL", 0.2)
    if sequence == "unreadable":
        query(url, "REVOKE ALL ON SEQUENCE tidegate_outbox_id_seq FROM CURRENT_USER")
        if restore == "rows":  # only a rescan can notice this
            monkeypatch.setattr(f"{STORE}._RESCAN_INTERVAL", 0.5)
    async with make_bus(url, sink) as bus:
        await offer_a_higher_floor(bus, sink)
        if restore == "table":
            await query_in_thread(admin, "TRUNCATE tidegate_outbox RESTART IDENTITY")
        else:
            query(admin, "SELECT setval('tidegate_outbox_id_seq', 1)")
        await bus.publish(item("restored"))
        await eventually(lambda: sink.data == ["restored"], 60)
