"""An event is a repeat only if its source, its type and its id are all equal."""

import asyncio
import json

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from tests.events.outbox.support import ASYNC_DRIVERS, sql, with_driver
from tests.events.transports.durable.support import drained, item, make_bus, record, until
from tidegate import EventBus, Gateway
from tidegate.events import Envelope, RawEvent, Retry
from tidegate.events.inbox.store import storable
from tidegate.events.transports import LiveTransport

IDS = ["1042", "é " * 40, "x" * 128]
KINDS = [("order.paid", "north"), ("order.refunded", "north"), ("order.paid", "south")]
MODES = pytest.mark.parametrize("mode", ["lease", "async tx", "sync tx"])


async def publish_each_twice(bus):
    events = [[kind, source, event_id] for event_id in IDS for kind, source in KINDS]
    for kind, source, event_id in events * 2:
        event = RawEvent(kind, [kind, source, event_id])
        await bus.publish(event, id=event_id, source=source, key="k")
    return events


def subscribe(bus, mode):
    seen = []

    async def lease(data):
        seen.append(data)

    async def async_tx(data, tx):
        seen.append(data)

    def sync_tx(data, tx):
        seen.append(data)

    handler = {"lease": lease, "async tx": async_tx, "sync tx": sync_tx}[mode]
    bus.subscribe("order.*", handler, group="g", deduplicate=mode == "lease")
    return seen


def make_memory_bus(url, **options):
    events = {"database": {"url": url}, "inbox": {"mode": "transactional"}}
    return EventBus.from_config({"events": events}, **options)


async def store_bare(url, event_id, status, expires_at, group="g"):
    row = f"'{storable(event_id)}', '{group}', '{status}', 'peer', '{expires_at}-01-01 00:00:00'"
    await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row})")


@MODES
async def test_the_inbox_skips_only_true_repeats(url, mode):
    bus = make_memory_bus(url)
    seen = subscribe(bus, mode)
    async with bus:
        events = await publish_each_twice(bus)
        await bus.publish(RawEvent("order.paid", "last"), key="k")
        await until(lambda: "last" in seen)
    assert seen == [*events, "last"]


async def test_a_stream_delivers_events_that_share_an_id(backend, sqlite_url):
    bus = make_bus(backend, {"database": {"url": sqlite_url}})
    seen = subscribe(bus, "lease")
    async with bus:
        events = await publish_each_twice(bus)
        await until(lambda: len(seen) >= len(events))
        await drained(bus)
    assert sorted(seen) == sorted(events)


async def test_browsers_get_events_that_share_an_id():
    route = {"pattern": "order.*", "transports": ["live"], "channel": "orders"}
    async with Gateway("memory:") as gateway:
        async with EventBus(routes=[route], transports=[LiveTransport(gateway)]) as bus:
            events = await publish_each_twice(bus)
        page = await gateway.history("orders")
    assert [json.loads(event.payload)["data"] for event in page.publications] == events


async def test_events_that_share_an_id_have_different_dead_letters():
    bus = EventBus()
    letters = []

    @bus.on("order.*", retry=Retry(attempts=1))
    async def fail():
        raise OSError

    @bus.on("tidegate-dlq.order.*")
    async def note(envelope: Envelope):
        letters.append(envelope.id)

    async with bus:
        events = await publish_each_twice(bus)
        await until(lambda: len(letters) == 2 * len(events))
    assert len(set(letters)) == len(events)


@MODES
async def test_a_stored_bare_id_counts_as_handled_by_its_group(url, mode):
    for event_id in IDS:
        await store_bare(url, event_id, "completed", 2100)
    await store_bare(url, "expired lease", "processing", 2001)
    await store_bare(url, "other group", "completed", 2100, group="other")
    bus = make_memory_bus(url)
    seen = subscribe(bus, mode)
    async with bus:
        for event_id in *IDS, "expired lease", "other group":
            await bus.publish(RawEvent("order.paid", event_id), id=event_id, key="k")
        await until(lambda: "other group" in seen)
    assert seen == ["expired lease", "other group"]


@MODES
async def test_an_event_waits_for_the_lease_of_its_bare_id(redis, sqlite_url, mode):
    await store_bare(sqlite_url, "e", "processing", 2100)
    bus = make_bus(redis, {"database": {"url": sqlite_url}, "inbox": {"mode": "transactional"}})
    seen = subscribe(bus, mode)
    async with bus:
        await bus.publish(RawEvent("order.paid", "leased"), id="e", key="a")
        await bus.publish(RawEvent("order.paid", "free"), key="b")
        await until(lambda: seen)
        assert seen == ["free"]
        await sql(sqlite_url, "DELETE FROM tidegate_inbox WHERE event_id = 'e'")
        await drained(bus)
    assert seen == ["free", "leased"]


async def test_the_read_of_a_bare_id_makes_no_serializable_handlers_conflict(postgres_url):
    url = with_driver(postgres_url, ASYNC_DRIVERS)
    engine = create_async_engine(url, poolclass=sa.NullPool, isolation_level="SERIALIZABLE")
    bus = make_memory_bus(postgres_url, session_factory=async_sessionmaker(engine))
    await bus.create_tables()
    await store_bare(postgres_url, "0", "completed", 2100)
    together = asyncio.Barrier(4)

    @bus.on("item", group="g", concurrency=4, retry=Retry(attempts=1))
    async def handler(tx):
        await together.wait()

    failed = record(bus, "failures", pattern="tidegate-dlq.item")
    async with bus:
        for number in range(5):
            await bus.publish(item(number), id=str(number))
        done = "SELECT count(*) FROM tidegate_inbox HAVING count(*) = 5"
        await until(lambda: failed or sql(postgres_url, done))
    assert not failed
