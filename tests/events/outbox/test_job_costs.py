"""What a job costs PostgreSQL, and the relay's transaction that adds it."""

import asyncio

import psycopg
import pytest

from tests.events.outbox.costs import (
    SESSIONS,
    count_rows_read,
    freeze_statistics,
    store_jobs,
)
from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, until_status
from tests.events.transports.durable.support import until
from tests.support.databases import pgbouncer
from tests.support.postgres_servers import query_in_thread
from tidegate.events import Retry

pytestmark = postgres_only


@pytest.mark.parametrize("backlog", ["queued", "unclaimed"])
@pytest.mark.parametrize("analyzed", [0, 50])
async def test_a_backlog_is_not_read_again_for_each_batch(url, backlog, analyzed):
    events = range(5000)
    bus = make_bus(url)
    seen = record(bus)
    if backlog == "queued":
        async with bus:
            pass
    await store_jobs(url, events[:analyzed], key="k")
    await freeze_statistics(url)
    await store_jobs(url, events[analyzed:], key="k")
    async with bus:
        await until(lambda: len(seen) == len(events))
    assert seen == list(events)
    assert await count_rows_read(url) < 15 * len(events)


@pytest.mark.parametrize("vacuumed", [False, True])
async def test_waiting_jobs_are_not_compared_with_every_failed_job(url, vacuumed):
    bus = make_bus(url)
    seen = record(bus)
    async with bus:
        pass
    await freeze_statistics(url)
    await store_jobs(url, range(1000))
    if vacuumed:  # the indexes of failed jobs then look empty, and so equally cheap
        await query_in_thread(url, "VACUUM ANALYZE tidegate_outbox_job")
    await sql(
        url,
        "UPDATE tidegate_outbox_job SET event_key = int8send(mod(id, 500)); "
        "UPDATE tidegate_outbox_job SET failed_key = event_key, due_at = now() + interval '1h' "
        "WHERE id <= 500",
    )
    async with bus:
        await bus.publish(item("healthy"), key="k")
        await until(lambda: seen)
    assert seen == ["healthy"]
    assert await count_rows_read(url) < 30_000


async def test_a_backlog_is_counted_rarely_until_the_metrics_are_read(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.transport._STATUS_INTERVAL", 0.05)
    monkeypatch.setattr("tidegate.events.outbox.transport._UNWANTED_COUNT_RATE", 1)
    worker = make_bus(url)
    record(worker)
    async with worker:
        pass
    await store_jobs(url, range(100))
    before = await count_rows_read(url)
    async with make_bus(url):
        await asyncio.sleep(2)  # time for further counts
    assert await count_rows_read(url) - before <= 300  # one count, and the cleanup's two reads
    async with make_bus(url) as bus:
        await asyncio.sleep(0.3)  # time for the first count
        await bus.publish(item(100))
        await until(lambda: bus.transports["outbox"].readings().get("outbox_backlog") == 101)


@pytest.mark.parametrize(("matching", "batches"), [(1, [20]), (10, [9, 9, 2])])
async def test_a_batch_is_limited_by_the_bytes_of_its_jobs(url, matching, batches):
    workers = make_bus(url, pattern="*")
    for number in range(10):
        record(workers, f"handler{number}", "item" if number < matching else "other")
    async with workers:
        pass
    await store_jobs(url, ["x" * 100_000] * 20)
    by_transaction = "FROM tidegate_outbox_job GROUP BY xmin::text ORDER BY min(id)"
    found = await sql(url, f"SELECT count(DISTINCT id), count(*) {by_transaction}")
    assert found == [(events, events * matching) for events in batches]


async def test_a_subscription_that_registers_while_the_relay_waits_gets_its_job(url):
    worker = make_bus(url)
    record(worker)
    async with worker:
        pass
    await sql(url, "UPDATE tidegate_outbox_handler SET state = 'ended'")
    async with make_bus(url) as relay:
        async with await psycopg.AsyncConnection.connect(url) as tx:
            await tx.execute("SELECT FROM tidegate_outbox_handler WHERE target = '' FOR UPDATE")
            await relay.publish(item(1))
            await until(lambda: sql(url, f"SELECT 1 FROM {SESSIONS} AND wait_event_type = 'Lock'"))
            await tx.execute("UPDATE tidegate_outbox_handler SET state = 'active' WHERE name > ''")
        status = await until_status(relay, pending=0)
    assert (status.queued, status.unclaimed) == (1, 0)


@pytest.mark.parametrize("connections", [3, 20])
async def test_a_row_stays_in_the_outbox_if_its_job_cannot_be_stored(url, connections, caplog):
    bus = make_bus(url)
    bus.transports["outbox"].limit_connections(connections)
    seen = record(bus)
    async with bus:
        await bus.publish(item(1))
        await until_status(bus, backlog=0)
        await sql(url, "ALTER TABLE tidegate_outbox_job ADD CONSTRAINT broken CHECK (false)")
        await bus.publish(item(2))
        await until(lambda: "Outbox rows are waiting" in caplog.text)
        assert (await bus.admin.status()).pending == 1
        await sql(url, "ALTER TABLE tidegate_outbox_job DROP CONSTRAINT broken")
        await until_status(bus, backlog=0)
        assert len(await bus.admin.records("completed")) == 2
    assert seen == [1, 2]


async def test_a_relay_that_loses_its_lease_during_a_batch_adds_each_job_once(url):
    async with make_bus(url) as relay:
        async with await psycopg.AsyncConnection.connect(url) as tx:
            await tx.execute("DELETE FROM tidegate_outbox_relay")
            await relay.publish(item(1))
            completing = f"SELECT 1 FROM {SESSIONS} AND strpos(query, 'archived') > 0"
            await until(lambda: sql(url, completing))
        assert (await until_status(relay, pending=0)).unclaimed == 1


@pytest.mark.parametrize("slow", [2, 40], ids=["short_queue", "long_queue"])
async def test_two_workers_pass_a_slow_key_and_repeat_no_job(url, slow):
    first = make_bus(url)
    second = make_bus(url)
    seen = []
    finish = asyncio.Event()

    async def handler(data):
        seen.append(data)
        if data == "slow":
            await finish.wait()

    for bus in first, second:
        bus.subscribe("item", handler, concurrency=2)
    async with first, second:
        await until_status(first, lambda s: [bool(r.targets) for r in s.relays] == [True, True])
        await first.publish_batch(map(item, ["slow"] * slow), key="k")
        await first.publish_batch(map(item, range(20)))
        await until(lambda: len(seen) >= 21)
        finish.set()
        await until_status(first, backlog=0)
    assert len(seen) == slow + 20


async def test_an_unrouted_subscription_registers_before_its_first_job(url):
    routed = make_bus(url)
    record(routed, group="routed")  # with this owner, the event is not kept as unclaimed
    async with routed:
        pass
    unrouted = make_bus(url, pattern="other")
    seen = record(unrouted, "unrouted")
    async with unrouted, make_bus(url, relay=False) as publisher:
        await publisher.publish(item(1))
        await until(lambda: seen)
    assert seen == [1]


@pytest.mark.backends
async def test_jobs_pass_through_pgbouncer_and_leave_its_sessions_unchanged(url):
    events = [*range(300), "x" * 10_000]
    with pgbouncer(url) as pooled:
        bus = make_bus(pooled)
        seen = record(bus, fail=[0], retry=Retry(attempts=2, base=0))
        async with bus:
            for _ in range(2):
                await bus.publish_batch(map(item, events), key="k")
                await until_status(bus, backlog=0)
        changed = "SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val"
        for _ in range(10):  # the pooler rotates its sessions
            assert set(await sql(pooled, changed)) <= {("application_name",)}
    assert seen == [0, *events] * 2
