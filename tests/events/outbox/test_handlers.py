"""In-process handlers behind the outbox."""

import asyncio
import tracemalloc
from contextlib import suppress
from itertools import count
from zlib import crc32

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import (
    item,
    postgres_only,
    run_program,
    sql,
    sqlite_only,
    sync_engine,
    until_status,
)
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.events import RawEvent, Retry, Route, ShutdownTimeout
from tidegate.events.transports import MemoryTransport, OutboxTransport


@pytest.mark.parametrize("pattern", ["item", "it*"])
async def test_a_stop_keeps_the_backlog_and_the_cancelled_job(url, pattern):
    old, new = make_bus(url), make_bus(url)
    before = record(old, hang=[2], name="handler")
    after = record(new, pattern=pattern, name="handler")
    async with old:
        await old.publish_batch(map(item, range(300)), key="k")
        await until(lambda: 2 in before)
        await until_status(old, backlog=298, queued=298)
        with pytest.raises(ShutdownTimeout, match="handler"):
            await old.stop(0.5)
    async with make_bus(url, relay=False) as observer:  # a slow release leaves the lease to expire
        await until_status(observer, relays=[])
    async with new:
        await new.publish(item(300), key="k")
        await until(lambda: 300 in after)
        for handler in (await until_status(new, backlog=0, dead=0)).handlers:
            assert await new.admin.forget(handler.id) == (handler.state == "replaced")
        await until_status(new, unclaimed=0)
    assert (after, old.errors) == (list(range(2, 301)), [])


@pytest.fixture
async def running_call(url):
    """A started bus with one running call, and the event that lets the call return."""
    bus = make_bus(url)
    started = asyncio.Event()
    finish = asyncio.Event()

    @bus.on("item")
    async def handler():
        started.set()
        await finish.wait()

    async with bus:
        await bus.publish(item(1))
        await started.wait()
        yield bus, finish


@pytest.mark.parametrize("call", ["running", "returned"])
async def test_a_stop_waits_for_the_delete_of_a_finished_job(url, running_call, call):
    bus, finish = running_call
    with sync_engine(url).begin() as peer:
        await asyncio.to_thread(peer.exec_driver_sql, "UPDATE tidegate_outbox_job SET slot = 1")
        if call == "returned":
            finish.set()
            await asyncio.sleep(0.1)
        stop = asyncio.create_task(bus.stop(12))
        await asyncio.sleep(0.1)
        finish.set()
        await asyncio.sleep(5)  # a large part of the timeout
    await stop
    assert await sql(url, "SELECT id FROM tidegate_outbox_job") == []
    assert await sql(url, "SELECT id FROM tidegate_outbox_relay") == []


async def test_a_stop_gives_up_a_delete_that_stays_blocked(url, running_call):
    bus, finish = running_call
    with sync_engine(url).begin() as peer:
        await asyncio.to_thread(peer.exec_driver_sql, "UPDATE tidegate_outbox_job SET slot = 1")
        finish.set()
        with suppress(ShutdownTimeout):
            await bus.stop(1)
        assert peer.exec_driver_sql("SELECT count(*) FROM tidegate_outbox_job").scalar() == 1


async def test_each_subscription_gets_each_event_once_from_any_relay(url):
    script, a, b = make_bus(url), make_bus(url), make_bus(url)
    shared = record(a, group="g"), record(b, group="g")
    same_name, other = record(a, group="g"), record(b, "other", retry=Retry(attempts=None))
    async with script, a, b:
        await script.publish_batch(map(item, range(200)))
        await until_status(script, backlog=0, unclaimed=0)
    assert sorted(shared[0] + shared[1]) == sorted(same_name) == sorted(other) == list(range(200))


def key_in(slot):
    return next(key for key in map(str, count()) if crc32(key.encode()) % 64 == slot)


@sqlite_only
async def test_a_slow_job_keeps_its_slot_when_another_process_joins(url):
    first, second = make_bus(url), make_bus(url)
    seen = record(first, hang=["slow"], concurrency=2)
    joined = record(second, concurrency=2)
    async with first:
        await first.publish(item("slow"), key=key_in(63))
        await until(lambda: seen)
        async with second:
            await until_status(
                first, lambda s: [len(r.targets) > 0 for r in s.relays] == [True] * 2
            )
            with sync_engine(url).begin() as tx:
                for slot in range(64):
                    await first.publish(item(slot), id=key_in(slot), tx=tx)
            await until_status(first, backlog=1)
        with pytest.raises(ShutdownTimeout):
            await first.stop(0.2)
    assert sorted(seen[1:] + joined) == list(range(64))


@sqlite_only
async def test_stop_releases_unstarted_jobs(url):
    old, new, finish = make_bus(url), make_bus(url), asyncio.Event()
    started, seen = [], record(new)

    async def handler(data):
        started.append(data)
        await finish.wait()

    # With the name of the new bus's handler, both buses share one subscription.
    handler.__module__ = record.__module__
    handler.__qualname__ = "handler"
    old.subscribe("item", handler)
    async with old:
        await old.publish(item("slow"), key=key_in(0))
        await until(lambda: started)
        stop = asyncio.create_task(old.stop(600))
        async with new:
            try:
                with sync_engine(url).begin() as tx:
                    for slot in range(64):
                        await new.publish(item(slot), key=key_in(slot), tx=tx)
                await until_status(new, backlog=2)
                assert sorted(seen) == list(range(1, 64))
            finally:
                finish.set()
                await stop
            await until_status(new, backlog=0)
    assert (started, seen[63:]) == (["slow"], [0])


async def test_unclaimed_events_are_reported_and_adopted_in_order(url, caplog):
    async with make_bus(url) as script:
        await script.publish_batch(map(item, range(250)), key="k")
        await until_status(script, unclaimed=250, backlog=0)
        assert "No handler is registered for item" in caplog.text
        assert {row.status for row in await script.admin.records("unclaimed")} == {"unclaimed"}
        bus = make_bus(url)
        first, second = record(bus), record(bus, "second", "*")
        async with bus:
            await script.publish(item(250), key="k")
            await until_status(script, unclaimed=0, backlog=0)
    assert first == second == list(range(251))


async def test_a_removed_handlers_jobs_stay_visible(url):
    old = make_bus(url)
    record(old)
    async with old:
        pass
    async with make_bus(url) as bus:
        await bus.publish_batch([item(1), item(2)])
        [handler] = (await until_status(bus, queued=2, backlog=2)).handlers
        assert (handler.running, handler.jobs) == (False, 2)
        assert await bus.admin.purge(status="unclaimed") == 0
        assert await bus.admin.forget(handler.id)
        row, _ = await bus.admin.records("unclaimed")
        assert await bus.admin.purge([row.id], status="unclaimed") == 1
        await until_status(bus, unclaimed=1)


async def test_requeueing_a_dead_job_runs_only_its_handler(url):
    bus, broken = make_bus(url), [1]
    good, bad = record(bus, "good"), record(bus, "bad", fail=broken, group="g")
    notices = record(bus, pattern="tidegate-dlq.item")
    async with bus:
        await bus.publish_batch([item(1), item(2)], key="k")
        await until_status(bus, dead=1, backlog=0)
        [letter] = [stored async for stored in bus.transports["outbox"].dead_letters.scan(None)]
        assert (letter.kind, letter.group, letter.attempts) == ("handler", "g", 1)
        broken.clear()
        await bus.admin.requeue()
        await until_status(bus, dead=0, backlog=0)
    assert (good, bad, notices, len(bus.errors)) == ([1, 2], [1, 2, 1], [1], 1)


async def test_attempts_and_delays_survive_a_restart(url):
    bus = make_bus(url)
    seen = record(bus, fail=[1], retry=Retry(attempts=2, base=3000))
    async with bus:
        await bus.publish_batch([item(1), item(2)], key="k")
        await until(lambda: seen)
    async with bus:
        await bus.publish(item(3))
        await until(lambda: 3 in seen)
        assert await bus.admin.requeue(status="failed") == 1
        await until_status(bus, dead=1, backlog=0)
    assert seen == [1, 3, 1, 2]


@postgres_only
async def test_slow_and_failing_keys_do_not_block_others(url):
    bus, big = make_bus(url), "x" * 500_000
    async with bus:
        await bus.publish_batch(map(item, ["slow"] + [big] * 80 + [0] * 300), key="k")
        await bus.publish_batch(map(item, ["bad"] * 3 + ["traced"]))
        await until_status(bus, backlog=0)
        tracemalloc.start()
        try:
            seen = record(bus, hang=["slow"], fail=["bad"], concurrency=2, retry=Retry(base=3000))
            await until(lambda: "traced" in seen, 100)  # tracing memory is slow
            assert tracemalloc.get_traced_memory()[1] < 25_000_000
        finally:
            tracemalloc.stop()
        await bus.publish_batch(map(item, ["bad"] * 150 + ["last"]))  # more than a worker holds
        await until(lambda: "last" in seen, 100)
        with pytest.raises(ShutdownTimeout):
            await bus.stop(0.2)


@sqlite_only
@pytest.mark.parametrize(("concurrency", "key"), [(1, None), (4, "k")])
async def test_jobs_and_direct_events_share_the_limits(url, concurrency, key):
    bus, calls = make_bus(url), []

    @bus.on("*", transport="memory", concurrency=concurrency)
    async def handler(data):
        calls.append(data)
        if data == "job":
            await bus.publish(RawEvent("direct", "direct"), key=key)
            await bus.admin.status()
        calls.append(data)

    async with bus:
        await bus.publish(item("job"), key=key)
        await until(lambda: len(calls) == 4)
    assert calls == ["job", "job", "direct", "direct"]


@sqlite_only
async def test_subscribing_and_unsubscribing_at_runtime(url):
    async with make_bus(url) as bus:
        first = record(bus)
        await bus.publish(item(1))
        await until_status(bus, backlog=0, unclaimed=0)
        await bus.subscriptions[0].unsubscribe()
        await bus.publish(item(2))
        await until_status(bus, backlog=0, unclaimed=1)
        second = record(bus)
        await until_status(bus, backlog=0, unclaimed=0)
    assert (first, second) == ([1], [2])


@sqlite_only
@pytest.mark.parametrize("write", ["DELETE ON tidegate_outbox_job", "INSERT ON tidegate_inbox"])
async def test_a_database_failure_neither_repeats_a_job_nor_uses_its_attempt(url, write, caplog):
    await sql(url, f"CREATE TRIGGER broken BEFORE {write} BEGIN SELECT RAISE(ABORT, 'no'); END")
    bus, in_tx = make_bus(url), []
    seen = record(bus)

    @bus.on("item", group="g")
    async def handler(data, tx):
        in_tx.append(data)

    async with bus:
        await bus.publish(item(1))
        await until(lambda: "is waiting" in caplog.text)
        await sql(url, "DROP TRIGGER broken")
        await until_status(bus, backlog=0, dead=0)
    assert seen == in_tx == [1]


@sqlite_only
async def test_a_bus_without_a_relay_runs_no_jobs(url):
    web, worker = make_bus(url, relay=False), make_bus(url)
    in_web, in_worker = record(web), record(worker)
    async with web, worker:
        await web.publish_batch(map(item, range(100)))
        await until_status(web, backlog=0)
    assert (in_web, sorted(in_worker)) == ([], list(range(100)))


@sqlite_only
async def test_unrouted_subscription_registers_on_first_row(url):
    bus = EventBus(transports=[OutboxTransport(url)])
    bus.admin, seen = bus.transports["outbox"].admin, record(bus)
    async with bus:
        await bus.publish(item("direct"))
        await until_status(bus, handlers=[])
        async with make_bus(url, relay=False) as other:
            await other.publish(item("stored"))
        await until_status(bus, backlog=0, unclaimed=0)
    assert seen == ["direct", "stored"]


@sqlite_only
async def test_a_memory_subclass_with_its_own_publish_still_sees_every_event(url):
    published = []

    class Counting(MemoryTransport):
        async def publish(self, frames, **options):
            published.extend(frames)
            return await super().publish(frames, **options)

    transports = [OutboxTransport(url), Counting(name="counting")]
    bus = EventBus(transports=transports, routes=[Route("*", ["outbox", "counting"])])
    seen = record(bus)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen)
    assert len(published) == 1


@sqlite_only
@pytest.mark.parametrize("busy", [False, True])
async def test_the_relay_can_be_paused(url, busy):
    bus, seen, gate = make_bus(url), [], asyncio.Event()

    @bus.on("item")
    async def handler(data):
        seen.append(data)
        if busy:
            await gate.wait()

    async with bus:
        await bus.publish(item(1))
        await (until(lambda: seen) if busy else until_status(bus, backlog=0))
        await bus.transports["outbox"].stop_relay(30)
        await bus.publish(item(2))
        await until_status(bus, pending=1)
        bus.transports["outbox"].start_relay()
        gate.set()
        await until_status(bus, backlog=0)
    assert seen == [1, 2]


PROGRAM = """
import asyncio, gc, os, signal, sys
import aiosqlite, asyncpg, sqlalchemy.dialects.postgresql, sqlalchemy.dialects.sqlite
from tidegate import EventBus
from tidegate.events import Route
from tidegate.events.transports import OutboxTransport

async def handle(number):
    if number == 5:
        os.kill(os.getpid(), signal.SIGKILL)
    await asyncio.sleep(0.02)
    print(number, flush=True)

async def main():
    outbox = OutboxTransport(sys.argv[1])
    bus = EventBus(transports=[outbox], routes=[Route("*", ["outbox", "memory"])])
    bus.subscribe("item", handle, concurrency=3)
    async with bus:
        while (await outbox.admin.status()).backlog:
            await asyncio.sleep(0.1)

gc.freeze()
for _ in range(7):  # forked, to import only once
    if not os.fork():
        asyncio.run(main())
        break
    if os.wait()[1] == 0:
        break
"""


@pytest.mark.timeout(180)
async def test_jobs_survive_sigkill_except_poison_job(url):
    async with make_bus(url, relay=False) as bus:
        for number in range(20):
            await bus.publish(item(number), id=str(number))
        assert set(await run_program(PROGRAM, url)) == set(range(20)) - {5}
        assert [row.event_id for row in await bus.admin.records("dead")] == ["5"]
