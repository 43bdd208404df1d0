"""Both inbox modes on each database."""

import asyncio
import contextlib
import time

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from tests.events.outbox.support import ASYNC_DRIVERS, by_default_on, sql, sync_engine, with_driver
from tests.events.transports.durable.support import (
    FAST,
    behind_outbox,
    drained,
    identity,
    item,
    make_bus,
    record,
    until,
)
from tidegate import EventBus
from tidegate.backends.sql.database import Database
from tidegate.events import (
    DatabaseUnavailable,
    InboxRetentionTooShort,
    InvalidConfig,
    RawEvent,
    Retry,
    SchemaMismatch,
)
from tidegate.events.inbox.store import InboxStore
from tidegate.events.sql import upgrade
from tidegate.events.transports import Capabilities, MemoryTransport

INSERT = sa.text("INSERT INTO effect VALUES (:n)")
ONCE = Retry(attempts=1)
MODES = pytest.mark.parametrize("mode", ["lease", "transactional"])


def inbox(url, mode="lease", **settings):
    return {"database": {"url": url}, "inbox": {"mode": mode, **settings}}


async def test_lease_drops_duplicates_per_group(backend, url):
    bus = make_bus(backend, inbox(url))
    first, second = record(bus, "a"), record(bus, "A", concurrency=4)
    ids = ["e", "E", "e ", "é'%"]
    for _ in range(2):
        async with bus:
            for event_id in ids * 2:
                await bus.publish(item(event_id), id=event_id)
            await drained(bus)
    assert sorted(first) == sorted(second) == sorted(ids)


@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_effects_commit_once_and_failures_roll_back(redis, url, kind):
    await sql(url, "CREATE TABLE effect (n INTEGER)")
    engine = create_async_engine(with_driver(url, ASYNC_DRIVERS), poolclass=sa.NullPool)
    bus = make_bus(redis, inbox(url, "transactional"), async_sessionmaker(engine))

    def handle(tx, action):
        tx.execute(INSERT, {"n": 1})
        if action == "savepoints":
            with tx.begin_nested():
                tx.execute(INSERT, {"n": 2})
            with contextlib.suppress(KeyError), tx.begin_nested():
                tx.execute(INSERT, {"n": 3})
                raise KeyError
        elif action == "hidden rollback":
            tx.connection().connection.rollback()
            tx.execute(INSERT, {"n": 4})
        else:
            getattr(tx, action)()

    async def handle_async(action, tx):
        await tx.run_sync(handle, action)

    bus.subscribe("item", handle if kind == "sync" else handle_async, group="g", retry=ONCE)
    failing = ["commit", "rollback", "close", "hidden rollback", "no such method"]
    async with bus:
        for action in ["savepoints", *failing, "savepoints"]:
            await bus.publish(item(action), id=action)
        await drained(bus)
        letters = await bus.dlq.list()
    assert [letter.event_id for letter in letters] == failing
    assert all("must not commit or roll back" in letter.error for letter in letters[:4])
    assert sorted(await sql(url, "SELECT n FROM effect")) == [(1,), (2,)]


@MODES
async def test_a_concurrent_duplicate_waits_without_using_an_attempt(redis, url, mode, caplog):
    settings = inbox(url, mode, lock_timeout=0.05)
    buses = [make_bus(redis, settings, stream_prefix=prefix) for prefix in ("a:", "b:")]
    calls, gate = [], asyncio.Event()

    async def handler(tx=None):
        calls.append(tx)
        await gate.wait()

    for bus in buses:
        bus.subscribe("item", handler, group="g", retry=ONCE)
    async with buses[0], buses[1]:
        for bus in buses:
            await bus.publish(item(1), id="same")
        await until(lambda: "being handled elsewhere" in caplog.text)
        gate.set()
        for bus in buses:
            await drained(bus)
            assert not await bus.dlq.list()
    assert [tx is None for tx in calls] == [mode == "lease"]


async def test_the_lease_is_renewed_while_the_loop_is_blocked(redis, url):
    bus, expiries = make_bus(redis, inbox(url, processing_lease=0.2)), set()
    engine = sync_engine(url)

    @bus.on("item", group="g")
    async def block():
        deadline = time.monotonic() + 30
        while len(expiries) < 3 and time.monotonic() < deadline:
            with engine.connect() as connection:
                expiries.add(connection.scalar(sa.text("SELECT expires_at FROM tidegate_inbox")))
            time.sleep(0.05)  # noqa: ASYNC251

    async with bus:
        await bus.publish(item(1))
        await drained(bus)
    assert len(expiries) == 3


async def test_a_handler_can_write_to_sqlite_on_the_event_loop(redis, sqlite_url):
    await sql(sqlite_url, "CREATE TABLE effect (n INTEGER)")
    bus, engine = make_bus(redis, inbox(sqlite_url)), sync_engine(sqlite_url)

    @bus.on("item", group="g", retry=ONCE)
    async def handler(number):
        await asyncio.sleep(0.002)
        with engine.begin() as connection:
            connection.execute(INSERT, {"n": number})

    async with bus:
        await bus.publish_batch(map(item, range(12)))
        await drained(bus)
        assert not await bus.dlq.list()


async def test_a_new_event_takes_two_statements_and_keeps_the_lock_timeout(redis, postgres_url):
    await upgrade(postgres_url)
    engine = sync_engine(postgres_url, connect_args={"options": "-c lock_timeout=77s"})
    bus = make_bus(redis, inbox(postgres_url, "transactional"), sessionmaker(engine))
    seen, statements = [], []
    bus.subscribe(
        "item", lambda tx: seen.append(tx.scalar(sa.text("SHOW lock_timeout"))), group="g"
    )
    async with bus:
        sa.event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
        await bus.publish(item(1))
        await drained(bus)
    assert seen == ["77s"]
    assert statements[1:-1] == ["SHOW lock_timeout"]


async def test_expired_leases_are_taken_over_and_old_rows_deleted(redis, url):
    e = identity("e")
    for row in (
        f"'{e}', 'g', 'processing'",
        f"'{e}', 'h', 'processing'",
        "'old', 'g', 'completed'",
    ):
        await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row}, 'x', '2001-01-01 00:00:00')")
    async with make_bus(redis, inbox(url)) as bus:
        seen = record(bus)
        await bus.publish(item(1), id="e")
        await until(lambda: seen)
    async with make_bus(redis, inbox(url, cleanup_interval=0.05)) as bus:
        record(bus)
        await until(lambda: sql(url, "SELECT count(*) FROM tidegate_inbox HAVING count(*) = 1"))
    assert await sql(url, "SELECT event_id, status FROM tidegate_inbox") == [(e, "completed")]


async def test_a_former_owner_cannot_release_a_lease_that_was_taken_over(url):
    store = InboxStore(Database(url), 600)
    former, owner, third = (store.create_lock() for _ in range(3))
    with sync_engine(url).begin() as connection:
        assert store.claim(connection, "g", former, ["e"]) == {"e": "acquired"}
        connection.exec_driver_sql("UPDATE tidegate_inbox SET expires_at = '2001-01-01 00:00:00'")
        assert store.claim(connection, "g", owner, ["e"]) == {"e": "acquired"}

        store.release(connection, "g", former, ["e"])
        assert store.claim(connection, "g", third, ["e"]) == {"e": "busy"}

        store.release(connection, "g", owner, ["e"])
        assert store.claim(connection, "g", third, ["e"]) == {"e": "acquired"}


@pytest.mark.parametrize("stored", [identity("e"), "e"], ids=["identity", "bare id"])
async def test_a_resent_event_does_not_wait_out_a_dead_workers_lease(
    redis, sqlite_url, monkeypatch, stored
):
    monkeypatch.setattr("tidegate.events.inbox.lease.ABANDONED_AFTER", 0.2)
    owner = InboxStore(Database(sqlite_url), 600).create_lock()
    lease = f"'{stored}', 'g', 'processing', '{owner}', datetime('now', '570 seconds')"
    await sql(sqlite_url, f"INSERT INTO tidegate_inbox VALUES ({lease})")
    async with make_bus(redis, inbox(sqlite_url)) as bus:
        seen = record(bus)
        await bus.publish(item(1), id="e")
        await until(lambda: seen)


@MODES
async def test_a_database_failure_uses_no_attempts(redis, sqlite_url, mode, caplog):
    bus, calls = make_bus(redis, inbox(sqlite_url, mode)), []
    bus.subscribe("item", lambda tx=None: calls.append(tx), group="g", retry=ONCE)
    async with bus:
        await sql(sqlite_url, "ALTER TABLE tidegate_inbox RENAME TO hidden")
        await bus.publish(item(1))
        await until(lambda: "is waiting" in caplog.text)
        await sql(sqlite_url, "ALTER TABLE hidden RENAME TO tidegate_inbox")
        await drained(bus)
    assert len(calls) == 1


async def test_a_failed_completion_is_retried_before_the_acknowledgement(redis, sqlite_url):
    bus, calls = make_bus(redis, inbox(sqlite_url)), []

    @bus.on("item", group="g", retry=FAST)
    async def handler():
        calls.append(await sql(sqlite_url, "ALTER TABLE tidegate_inbox RENAME TO hidden"))

    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)
        await asyncio.sleep(0.1)
        assert redis.server.command("XPENDING", "tidegate:events:item", "g")[0] == 1
        await sql(sqlite_url, "ALTER TABLE hidden RENAME TO tidegate_inbox")
        await drained(bus)
    assert await sql(sqlite_url, "SELECT status FROM tidegate_inbox") == [("completed",)]
    assert len(calls) == 1


async def test_a_handler_publishes_in_its_transaction(redis, url):
    bus = make_bus(redis, behind_outbox(redis, url) | inbox(url, "transactional"))
    seen, attempts = record(bus, pattern="reply"), []

    @bus.on("item", group="g", retry=FAST)
    async def handler(tx):
        attempts.append(await bus.publish(RawEvent("reply", len(attempts)), tx=tx))
        assert len(attempts) == 2

    async with bus:
        await bus.publish(item(1))
        assert await until(lambda: seen) == [1]


async def test_start_rejects_an_unsafe_setup(redis, sqlite_url, tmp_path):
    other, transactional = f"sqlite:///{tmp_path}/other.db", inbox(sqlite_url, "transactional")
    autocommit = sessionmaker(sync_engine(sqlite_url, isolation_level="AUTOCOMMIT"))
    relayed = behind_outbox(redis, sqlite_url) | inbox(sqlite_url, retention="10m")
    for events, factory, retry, error in [
        (inbox(other), None, None, SchemaMismatch),
        (inbox(sqlite_url), None, Retry(attempts=None), InboxRetentionTooShort),
        (relayed, None, ONCE, InboxRetentionTooShort),
        (transactional, sessionmaker(sync_engine(other)), None, InvalidConfig),
        (transactional, autocommit, None, InvalidConfig),
        (transactional, dict, None, InvalidConfig),
    ]:
        bus = make_bus(redis, events, factory)
        bus.subscribe("item", lambda tx=None: tx, group="g", retry=retry)
        with pytest.raises(error):
            await bus.start()


class Custom(MemoryTransport):
    capabilities = Capabilities(at_least_once=True)


async def test_a_custom_transport_uses_the_inbox(sqlite_url):
    bus = EventBus.from_config({"events": inbox(sqlite_url)}, transports=[Custom()])
    seen = record(bus)
    async with bus:
        for number in range(2):
            await bus.publish(item(number), id="same")
    assert seen == [0]


async def test_a_custom_transport_does_not_start_without_its_inbox(tmp_path):
    (tmp_path / "empty.db").touch()
    events = inbox(f"sqlite:///{tmp_path}/empty.db")
    bus = EventBus.from_config({"events": events}, transports=[Custom()])
    record(bus)
    with pytest.raises(SchemaMismatch):
        await bus.start()


@by_default_on("sqlite")
@pytest.mark.parametrize("error", [DatabaseUnavailable, SchemaMismatch])
async def test_a_handlers_own_database_error_counts_as_an_attempt(redis, url, error):
    bus, seen = make_bus(redis, inbox(url)), []

    async def handle(value):
        seen.append(value)
        raise error("raised by the handler")

    bus.subscribe("item", handle, group="g", retry=ONCE)
    async with bus:
        for value in "ab":
            await bus.publish(item(value), key="k")
        await drained(bus)
    assert seen == ["a", "b"]
