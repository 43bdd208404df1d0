"""The relay's read floor stays below the rows of open transactions."""

import asyncio

import psycopg
import pytest

from tests.events.outbox.support import (
    Sink,
    item,
    make_bus,
    postgres_only,
    servers_only,
    sql,
    sync_engine,
    until_status,
)
from tests.servers import eventually

STORE = "tidegate.events.transports.outbox.store"
PAUSE_INSERTS = """
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock(1);
    RETURN NEW;
END $$;
CREATE TRIGGER pause BEFORE INSERT ON tidegate_outbox
FOR EACH ROW WHEN (NEW.event_key = 'k') EXECUTE FUNCTION pause()
"""
PAUSED = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"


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
async def test_an_insert_that_pauses_after_taking_its_id_is_delivered(url, writer):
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
