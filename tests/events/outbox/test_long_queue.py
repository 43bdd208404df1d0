"""Other processes change the job table behind the cursor of a worker."""

import asyncio
import json
import tracemalloc
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
import sqlalchemy as sa

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, sync_engine, until_status
from tests.events.transports.durable.support import until
from tidegate.events import Retry
from tidegate.events.outbox.handlers.cursor import Cursor
from tidegate.events.outbox.handlers.jobs import JobStore
from tidegate.events.outbox.handlers.long_queue import LongQueue
from tidegate.events.outbox.handlers.owners import Identity
from tidegate.events.outbox.handlers.registry import LOCK
from tidegate.events.sql.tables import Tables

MODULE = "tidegate.events.outbox.handlers.long_queue"
TABLES = Tables(sa.MetaData())
JOB = TABLES.job
HANDLER = TABLES.handler
UNCLAIMED = Identity("memory").id
OLD = Identity("memory", "old", None, "item").id
NEW = Identity("memory", "new", None, "item").id
LATER = datetime(2100, 1, 1, tzinfo=UTC)
BLOCKED = 40
HAS_ONLY_KEYS = (
    f"SELECT count(*) FROM tidegate_outbox_job WHERE handler = '{NEW}' "
    "HAVING count(*) = count(event_key)"
)

# The random histories of ``test_job_order.py`` run these statements on the other databases.
OTHERS = [pytest.param(kind, marks=pytest.mark.long) for kind in ("sqlite", "mariadb", "mysql")]
on_postgres = pytest.mark.parametrize("database_url", ["postgresql", *OTHERS], indirect=True)


@pytest.fixture(autouse=True)
def _eager_cursor(monkeypatch):
    monkeypatch.setattr(f"{MODULE}._MIN_JOBS", 1)
    monkeypatch.setattr(f"{MODULE}._MIN_LIFETIME", 3600)  # an expiry would hide a missed job


class Outage:
    """A worker whose key "down" waits for a retry. The job ids below 100 are unused."""

    def __init__(self, url):
        self.url = url
        self.bus = make_bus(url)
        self.seen = []
        self.finish = asyncio.Event()
        self.bus.subscribe("item", self.handle, name="new", concurrency=2, retry=Retry(base=3000))

    async def handle(self, data):
        self.seen.append(data)
        if data == "slow":
            await self.finish.wait()

    async def start(self):
        with self.begin() as tx:
            insert_stopped_handler(tx)
        await self.bus.start()
        await self.catch_up()
        with self.begin() as tx:
            change_row(tx, LOCK.id, last_job=100)
            publish(tx, "head", "down", due_at=LATER, failed_key=b"down")
            for _ in range(BLOCKED):
                publish(tx, "blocked", "down")
        await self.catch_up()

    def begin(self):
        return sync_engine(self.url).begin()

    async def catch_up(self):
        await self.bus.publish(item("healthy"))
        await until(lambda: "healthy" in self.seen)
        # The tests' transactions block the event loop, so the worker must hold no lock.
        await until(lambda: sql(self.url, HAS_ONLY_KEYS))
        self.seen.clear()

    async def expect(self, *calls):
        await until(lambda: len(self.seen) >= len(calls))
        assert self.seen[: len(calls)] == list(calls)


@pytest.fixture
async def outage(url):
    outage = Outage(url)
    try:
        await outage.start()
        yield outage
    finally:
        outage.finish.set()
        await outage.bus.stop(30)


def insert_stopped_handler(tx):
    """Register "old"."""
    now = datetime.now(UTC)
    row = {"id": OLD, "target": "memory", "name": "old", "pattern": "item", "state": "active"}
    row |= {"successors": "", "revision": "", "seen_at": now}
    row |= {"created_at": now - timedelta(hours=2), "newest_peer_at": now + timedelta(days=1)}
    tx.execute(HANDLER.insert().values(row))


def change_row(tx, handler_id, **values):
    tx.execute(HANDLER.update().where(HANDLER.c.id == handler_id).values(values))


def insert_job(tx, job_id, data, key, owner=NEW, **columns):
    event = {"specversion": "1.0", "id": uuid4().hex, "type": "item", "source": "shop"}
    frame = json.dumps(event | {"partitionkey": key, "data": data}).encode()
    columns |= {"event_id": event["id"], "event_type": "item", "event_key": key.encode()}
    columns |= {"slot": 0, "frame": frame, "targets": "memory", "channels": ""}
    created_at = datetime.now(UTC) - timedelta(hours=1)
    tx.execute(JOB.insert().values(handler=owner, id=job_id, created_at=created_at, **columns))
    change_row(tx, owner, revision=uuid4().hex)


def take_id(tx):
    change_row(tx, LOCK.id, last_job=HANDLER.c.last_job + 1)
    return tx.scalar(sa.select(HANDLER.c.last_job).where(HANDLER.c.id == LOCK.id))


def publish(tx, data, key, **columns):
    """Add a job as a relay would. Its revision hides that of an earlier copy."""
    insert_job(tx, take_id(tx), data, key, **columns)


@on_postgres
@pytest.mark.parametrize("trace", [{"last_job": 1}, {"newest_peer_at": LATER}], ids=["some", "all"])
async def test_a_job_that_an_earlier_release_inherits_precedes_a_newer_job(outage, trace):
    with outage.begin() as tx:
        insert_job(tx, 50, "copy", "k")
        change_row(tx, OLD, **trace)
        publish(tx, "newer", "k")
    await outage.expect("copy", "newer")


@on_postgres
async def test_a_job_that_an_earlier_release_adopts_precedes_a_newer_job(outage):
    with outage.begin() as tx:
        publish(tx, "adopted", "k", owner=UNCLAIMED)
    await outage.catch_up()
    with outage.begin() as tx:
        tx.execute(JOB.update().where(JOB.c.handler == UNCLAIMED).values(handler=NEW))
        publish(tx, "newer", "k")
    await outage.expect("adopted", "newer")


@on_postgres
async def test_a_job_that_is_handed_over_precedes_a_newer_job(outage, monkeypatch):
    scan = JobStore.scan
    may_scan = asyncio.Event()

    async def delay_scan(*arguments):
        await may_scan.wait()
        return await scan(*arguments)

    monkeypatch.setattr(JobStore, "scan", delay_scan)
    with outage.begin() as tx:
        insert_job(tx, 50, "copy", "k", owner=OLD)
    try:
        assert await outage.bus.admin.forget(OLD, successor=NEW)
        with outage.begin() as tx:
            publish(tx, "newer", "k")
    finally:
        may_scan.set()
    await outage.expect("copy", "newer")


@postgres_only
async def test_copies_that_commit_during_a_read_stay_in_order(outage, monkeypatch):
    list_more = LongQueue._list_more
    unused = []

    async def copy_first(*arguments):
        if unused:
            with outage.begin() as tx:
                insert_job(tx, 50, "first", "k")
                insert_job(tx, unused.pop(), "second", "k")
                change_row(tx, OLD, last_job=1)
        return await list_more(*arguments)

    monkeypatch.setattr(LongQueue, "_list_more", copy_first)
    with outage.begin() as tx:
        unused.append(take_id(tx))
        publish(tx, "third", "k")
    await outage.expect("first", "second", "third")


@on_postgres
async def test_an_older_copy_precedes_its_keys_retry(outage):
    with outage.begin() as tx:
        insert_job(tx, 50, "copy", "down")
        change_row(tx, OLD, last_job=1)
        publish(tx, "other head", "other", due_at=LATER, failed_key=b"other")
    await outage.catch_up()
    with outage.begin() as tx:
        tx.execute(JOB.update().where(JOB.c.id == 101).values(due_at=JOB.c.created_at))
        publish(tx, "newer", "down")
    await outage.expect("copy", "head", *["blocked"] * BLOCKED, "newer")


@postgres_only
@pytest.mark.parametrize("last_job", [None, 50], ids=["unchanged", "lower"])
async def test_a_job_that_no_publish_explains_is_found(outage, last_job):
    with outage.begin() as tx:
        insert_job(tx, 50, "restored", "k")
        if last_job:
            change_row(tx, LOCK.id, last_job=last_job)
    await outage.expect("restored")


@postgres_only
@pytest.mark.backends
async def test_a_job_that_is_back_after_a_failover_precedes_a_newer_job(outage, postgres):
    await asyncio.to_thread(postgres.stop)
    await asyncio.to_thread(postgres.start)
    with outage.begin() as tx:
        insert_job(tx, 50, "restored", "k")
        publish(tx, "newer", "k")
    await outage.expect("restored", "newer")


@postgres_only
async def test_a_key_continues_when_its_slot_returns_from_another_worker(outage):
    with outage.begin() as tx:
        tx.execute(JOB.update().where(JOB.c.id == 101).values(event_key=b"x", failed_key=b"x"))
    await sql(outage.url, "DELETE FROM tidegate_outbox_relay")
    await outage.expect(*["blocked"] * BLOCKED)


@postgres_only
async def test_a_key_continues_after_its_failed_job_was_deleted(url, monkeypatch):
    monkeypatch.setattr(f"{MODULE}._MIN_LIFETIME", 1)
    monkeypatch.setattr(f"{MODULE}._RELISTING_SHARE", 1)
    outage = Outage(url)
    try:
        await outage.start()
        with outage.begin() as tx:
            tx.execute(JOB.delete().where(JOB.c.id == 101))
            publish(tx, "other head", "other", due_at=LATER, failed_key=b"other")
        await outage.expect(*["blocked"] * BLOCKED)
    finally:
        await outage.bus.stop(30)


@postgres_only
async def test_jobs_that_another_process_has_run_hold_up_no_other_job(outage):
    with outage.begin() as tx:
        publish(tx, "slow", "k")
        for _ in range(300):
            publish(tx, "passed", "k")
    await outage.catch_up()
    with outage.begin() as tx:
        tx.execute(JOB.delete().where(JOB.c.event_key == b"k"))
        publish(tx, "last", "k")
    outage.finish.set()
    await until(lambda: "last" in outage.seen)


@postgres_only
async def test_a_full_cursor_is_left_to_the_plain_scan(url, monkeypatch):
    monkeypatch.setattr(f"{MODULE}._MAX_BYTES", 1000)
    sizes = []
    add = Cursor.add

    def measure(cursor, *arguments, **options):
        add(cursor, *arguments, **options)
        sizes.append(cursor.size)

    monkeypatch.setattr(Cursor, "add", measure)
    bus = make_bus(url)
    seen = record(bus, fail=["bad"], retry=Retry(base=3000))
    async with bus:
        await bus.publish_batch(map(item, ["bad"] + ["blocked"] * 300), key="down")
        await bus.publish_batch(map(item, range(200)), key="k")
        await until_status(bus, pending=0, queued=301)
    assert seen == ["bad", *range(200)]
    assert 1000 < max(sizes) < 1400


@pytest.mark.parametrize("keys", [1, 100, 5000])
def test_a_cursor_takes_no_more_memory_than_it_counts(keys):
    tracemalloc.start()
    try:
        cursor = Cursor()
        for job_id in range(5000):
            cursor.add(job_id, b"%0100d" % (job_id % keys), is_blocked=True)
        own = [tracemalloc.Filter(True, path) for path in (__file__, "*/handlers/cursor.py")]
        traces = tracemalloc.take_snapshot().filter_traces(own).traces
    finally:
        tracemalloc.stop()
    assert cursor.size / 2 < sum(trace.size for trace in traces) < cursor.size + 2000
