"""Delivery, ordering and recovery of the outbox relay on real databases."""

import asyncio
import logging
import random
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa

from tests.events.outbox.support import (
    Sink,
    by_default_on,
    item,
    make_bus,
    postgres_only,
    run_program,
    servers_only,
    sql,
    sync_engine,
    until_status,
)
from tests.support.databases import pgbouncer
from tests.support.servers import eventually
from tidegate.events import Envelope, Permanent, RawEvent, Route, TransportUnavailable
from tidegate.events.transports import MemoryTransport, OutboxTransport
from tidegate.testing import check_transport


async def test_the_outbox_passes_the_transport_contract(url):
    report = await check_transport(lambda: OutboxTransport(url))
    assert "after_a_stop_nothing_is_accepted" in report.passed


@by_default_on("sqlite")
async def test_subscribers_behind_the_outbox_pass_the_delivery_checks(url):
    class Relayed:
        name, capabilities = "relayed", MemoryTransport().capabilities

        def __init__(self):
            memory = MemoryTransport()
            bus = make_bus(url, memory)
            self.start, self.stop, self.subscribe = bus.start, bus.stop, memory.subscribe
            self.publish = bus.transports["outbox"].publish

    checks = [
        "an_event_arrives_as_it_was_published",
        "every_group_gets_every_event",
        "a_pattern_gets_what_it_matches",
        "the_events_of_a_key_come_in_order_and_one_by_one",
        "a_failed_event_is_tried_again_and_then_given_up",
    ]
    assert (await check_transport(Relayed, only=checks)).passed == checks


async def test_a_failed_row_blocks_only_its_key_and_retries_only_the_failed_target(url):
    good, bad = Sink("good"), Sink("bad", lambda n: OSError("token=abc\0") if n == 0 else None)
    async with make_bus(url, good, bad) as bus:
        await bus.publish_batch(map(item, range(1200)), key="k")
        for key in ("K", "k ", "k\0", None):
            await bus.publish(item("other"), key=key)
        await until_status(bus, failed=1, blocked=1199, pending=0)
        assert bad.data == ["other"] * 4
        (row,) = await bus.admin.records("failed")
        assert (row.key, row.last_error) == ("k", "OSError: token=***")
        bad.reject = lambda _: None
        await bus.admin.requeue(status="failed")
        await until_status(bus, backlog=0)
    assert bad.data[4:] == list(range(1200))
    assert good.data.count(0) == 1


async def test_a_dead_row_frees_its_key_is_announced_and_can_be_requeued(url):
    sink = Sink(reject={0: OSError("no"), 1: Permanent("never")}.get)
    bus, letters, handled = make_bus(url, sink, MemoryTransport(), max_retries=2), [], []

    @bus.on("tidegate-dlq.item")
    async def on_letter(envelope: Envelope):
        letters.append(envelope.headers)

    @bus.on("item")
    async def on_item(event):
        handled.append(event)

    async with bus:
        for n in range(3):
            await bus.publish(item(n), key="k", id=f"id{n}")
        await until_status(bus, dead=2, backlog=0)
        sink.reject = lambda _: None
        first, second = await bus.admin.records("dead")
        assert await bus.admin.requeue([first.id]) == await bus.admin.purge([second.id]) == 1
        await until_status(bus, dead=0, backlog=0)
    assert [frame.envelope.id for frame in sink.frames] == ["id2", "id0"]
    assert handled == [0, 1, 2]
    found = [(letter["tidegate.causation_id"], letter["tidegate.attempts"]) for letter in letters]
    assert found == [("id0", "2"), ("id1", "1")]


async def test_an_outage_counts_no_attempts(url):
    sink = Sink(reject=lambda _: TransportUnavailable("down"))
    async with make_bus(url, sink, max_retries=1) as bus:
        await bus.publish_batch(map(item, range(5)), key="k")
        await eventually(lambda: len(sink.calls) > 2)
        sink.reject = lambda _: None
        await until_status(bus, backlog=0, dead=0)
    assert sink.data == list(range(5))


@by_default_on("postgresql")
async def test_an_unavailable_target_does_not_hold_up_other_routes(url):
    up, down = Sink("up"), Sink("down", lambda _: TransportUnavailable("down"))
    routes = [Route("item", ["outbox", "down"]), Route("*", ["outbox", "up"])]
    async with make_bus(url, up, down, routes=routes, batch_size=5, max_retries=1) as bus:
        await bus.publish_batch(map(item, range(20)), key="k")
        await bus.publish(RawEvent("other", 1))
        await eventually(lambda: up.data)
        down.reject = lambda _: None
        await until_status(bus, backlog=0, dead=0)
    assert down.data == list(range(20))


async def test_a_delayed_event_joins_its_key_when_it_is_due(url):
    sink = Sink()
    async with make_bus(url, sink) as bus:
        await bus.publish(item("later"), key="k", deliver_at=datetime.now(UTC) + timedelta(1))
        await bus.publish(item("now"), key="k")
        due = datetime.now(UTC) + timedelta(seconds=0.4)
        await bus.publish(item("soon"), key="k", deliver_at=due, background=True)
        await eventually(lambda: len(sink.data) == 2)
        assert datetime.now(UTC) >= due
        await until_status(bus, delayed=1, backlog=0)
        with pytest.raises(ValueError, match="timezone-aware"):
            await bus.publish(item(1), deliver_at=due.replace(tzinfo=None))
    assert sink.data == ["now", "soon"]


@pytest.mark.parametrize(
    "database_url",
    [
        "postgresql",
        pytest.param("mariadb", marks=pytest.mark.backends),
        pytest.param("sqlite", marks=pytest.mark.long),
    ],
    indirect=True,
)
@pytest.mark.parametrize("count", [300, pytest.param(1000, marks=pytest.mark.long)])
async def test_four_relays_keep_each_key_in_order_through_failures(url, count):
    failing = set(random.Random(1).sample(range(count), 8))

    def reject(n):
        if n in failing:
            failing.remove(n)
            return OSError("once")
        return None

    sink = Sink(reject=reject)
    async with AsyncExitStack() as stack:
        for part in range(4):
            bus = await stack.enter_async_context(make_bus(url, sink, batch_size=7))
            for key in range(25):
                numbers = range(part * count // 4 + key, (part + 1) * count // 4, 25)
                await bus.publish_batch(map(item, numbers), key=str(key))
        await until_status(bus, lambda s: [r.slots for r in s.relays] == [16] * 4, backlog=0)
    for key in range(25):
        assert [n for n in sink.data if n % 25 == key] == list(range(key, count, 25))


@postgres_only
async def test_the_lease_is_renewed_during_a_slow_send(url):
    sink = Sink()
    sink.gate.clear()
    query = "SELECT id, expires_at FROM tidegate_outbox_relay"
    async with make_bus(url, sink, min_lease=1, relay_interval=0.1) as bus:
        await bus.publish(item(1))
        await eventually(lambda: sink.calls)
        ((lease, first),) = await sql(url, query)
        while (row := (await sql(url, query))[0])[1] < first + timedelta(seconds=1):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        sink.gate.set()
        await until_status(bus, backlog=0)
    assert (row[0], sink.calls) == (lease, [[1]])


@servers_only
async def test_the_relay_survives_a_database_restart(url, request):
    server = request.getfixturevalue("postgres" if url.startswith("postgres") else "mariadb")
    sink = Sink()
    sink.gate.clear()
    async with make_bus(url, sink) as bus:
        await bus.publish(item(1), key="k")
        await eventually(lambda: sink.calls)
        await asyncio.to_thread(server.stop)
        sink.gate.set()
        await asyncio.to_thread(server.start)
        with sync_engine(url).begin() as connection:
            await bus.publish(item(2), key="k", tx=connection)
        await eventually(lambda: 2 in sink.data)
    assert list(dict.fromkeys(sink.data)) == [1, 2]


@pytest.mark.backends
@postgres_only
async def test_two_relays_work_through_pgbouncer(url, caplog):
    sink = Sink()
    with pgbouncer(url) as pooled:
        async with make_bus(pooled, sink) as bus, make_bus(pooled, sink):
            for n in range(30):
                await asyncio.gather(*(bus.publish(item([k, n]), key=k) for k in "abcdefgh"))
            await until_status(bus, lambda s: [r.slots for r in s.relays] == [32, 32], backlog=0)
    for key in "abcdefgh":
        assert [n for k, n in sink.data if k == key] == list(range(30))
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


CRASHING_RELAY = """
import asyncio, asyncpg, gc, os, sys
from tests.events.outbox.support import Sink, make_bus, until_status

async def main():
    sink = Sink(reject=lambda data: os._exit(9) if data == "poison" else None)
    async with make_bus(sys.argv[1], sink, max_retries=%d) as bus:
        await until_status(bus, backlog=0)

gc.freeze()
for _ in range(4):  # forked, to import only once
    if not os.fork():
        asyncio.run(main())
        sys.exit()
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@postgres_only
@pytest.mark.parametrize(("max_retries", "exit_codes"), [(1, [9, 9, 0, 0]), (2, [9, 9, 9, 0])])
async def test_poison_row_is_the_only_dead_row(url, max_retries, exit_codes):
    async with make_bus(url, relay=False) as bus:
        for data in ("before", "poison", "after"):
            await bus.publish(item(data), id=data)
        assert await run_program(CRASHING_RELAY % max_retries, url) == exit_codes
        assert [(r.event_id, r.status) for r in await bus.admin.records()] == [("poison", "dead")]


async def test_unreadable_and_exhausted_rows_become_dead(url, caplog):
    async with make_bus(url, relay=False) as bus:
        await bus.publish_batch(map(item, range(3)), key="k")
    await sql(url, "UPDATE tidegate_outbox SET frame = event_key WHERE id = 1")
    await sql(url, "UPDATE tidegate_outbox SET attempts = 7 WHERE id = 2")
    sink = Sink()
    async with make_bus(url, sink, max_retries=3) as bus:
        await until_status(bus, dead=2, backlog=0)
    assert sink.data == [2]
    assert "Outbox row 1 is unreadable" in caplog.text


async def test_stopping_during_a_send_counts_no_attempt(url):
    sink = Sink()
    sink.gate.clear()
    async with make_bus(url, sink) as bus:
        await bus.publish(item(1))
        await eventually(lambda: sink.calls)
        await bus.stop(2)
    assert await sql(url, "SELECT status, attempts FROM tidegate_outbox") == [("pending", 0)]


async def test_a_handler_can_publish_to_the_outbox_during_shutdown(url):
    bus = make_bus(url, routes=[Route("item", ["outbox", "sink"])])

    @bus.on("local")
    async def handler():
        await until_status(bus, lambda status: not status.relays)
        await bus.publish(item(1))

    async with bus:
        await until_status(bus, lambda status: status.relays)
        await bus.publish(RawEvent("local"))
    assert await sql(url, "SELECT event_type FROM tidegate_outbox") == [("item",)]


async def test_history_is_replayed_and_cleaned_up(url):
    first, second, start = Sink("one"), Sink("two"), datetime.now(UTC) - timedelta(seconds=1)
    async with make_bus(url, first, second) as bus:
        await bus.publish_batch(map(item, range(1100)), key="k")
        await until_status(bus, backlog=0)
        assert await bus.admin.replay(start + timedelta(hours=1)) == 0
        assert await bus.admin.purge(status="completed", older_than=3600) == 0
        assert await bus.admin.replay(start, transport="two") == 1100
        await until_status(bus, backlog=0)
    assert (first.data, second.data) == (list(range(1100)), list(range(1100)) * 2)
    async with make_bus(url, completed_ttl="0s") as bus:
        await bus.publish(item(1))
        await until_status(bus, backlog=0)
        while await bus.admin.records("completed"):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_a_replay_includes_events_that_are_dead_for_another_transport(url):
    first, second = Sink("one", {0: Permanent("no")}.get), Sink("two", {1: Permanent("no")}.get)
    start = datetime.now(UTC) - timedelta(seconds=1)
    async with make_bus(url, first, second) as bus:
        await bus.publish_batch(map(item, range(3)), key="k")
        await until_status(bus, backlog=0, dead=2)
        assert await bus.admin.replay(start + timedelta(hours=1), transport="two") == 0
        assert await bus.admin.replay(start, transport="two", event_type="other") == 0
        assert await bus.admin.replay(start, transport="unknown") == 0
        assert await bus.admin.replay(start, transport="two") == 2
        await until_status(bus, backlog=0, dead=2)
    assert (first.data, second.data) == ([1, 2], [0, 2, 0, 2])


async def test_a_batch_is_limited_in_bytes(url):
    sink = Sink()
    async with make_bus(url, sink) as bus:
        await bus.publish_batch([item("x" * 1_000_000)] * 12)
        await until_status(bus, backlog=0)
    assert [len(call) for call in sink.calls] == [9, 3]


async def fill_one_slot(url):
    """Store 8,192 delayed rows followed by 8,192 pending ones."""
    async with make_bus(url, relay=False) as bus:
        await bus.publish(item(0), key="k")
    names = "slot, event_id, event_type, event_key, frame, targets, channels, created_at, status"
    for _ in range(14):
        await sql(url, f"INSERT INTO tidegate_outbox ({names}) SELECT {names} FROM tidegate_outbox")
    delay = "status = 'delayed', due_at = '2999-01-01 00:00:00.000000'"
    await sql(url, f"UPDATE tidegate_outbox SET {delay} WHERE id <= 8192")


@pytest.mark.parametrize("analyzed", [False, True])
async def test_the_batch_queries_use_their_indexes(url, analyzed):
    dialect = url.split(":")[0]
    await fill_one_slot(url)
    if analyzed:
        await sql(url, f"ANALYZE {'TABLE' * (dialect == 'mysql')} tidegate_outbox")
    plans = []

    def explain(_connection, cursor, statement, parameters, *_):
        if "bytes_before" in statement:
            cursor.execute(
                f"EXPLAIN {'QUERY PLAN' * (dialect == 'sqlite')} {statement}", parameters
            )
            plans.append(str([tuple(row) for row in cursor.fetchall()]))

    def auto_explain(connection, _record):
        def on_notice(_driver, notice):
            if "bytes_before" in notice.message:
                plans.append(notice.message)

        setup = "SET auto_explain.log_min_duration = 0; SET auto_explain.log_level = notice"
        connection.run_async(lambda driver: driver.execute(f"LOAD 'auto_explain'; {setup}"))
        connection.driver_connection.add_log_listener(on_notice)

    hook = (sa.Engine, "before_cursor_execute", explain)
    if dialect == "postgresql":
        hook = (sa.Pool, "connect", auto_explain)
    sa.event.listen(*hook)
    try:
        async with make_bus(url):
            await eventually(lambda: len(plans) >= 2)
    finally:
        sa.event.remove(*hook)
    for plan in plans:
        assert "tidegate_outbox_status" in plan
        for step in ("Seq Scan", "Sort ", "SCAN tidegate_outbox", "'tidegate_outbox', 'ALL'"):
            assert step not in plan
