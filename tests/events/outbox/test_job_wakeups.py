"""Workers learn of jobs by notification, and poll quickly where notifications may be missing.

The slow poll is off here, because it would hide a missed wake-up.
"""

import asyncio
from urllib.parse import quote

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import (
    item,
    postgres_only,
    sql,
)
from tests.events.transports.durable.support import until
from tests.support.databases import pgbouncer
from tidegate import EventBus
from tidegate.backends.postgres.listener import Listener, NotifySubscription
from tidegate.backends.sql.database import Database
from tidegate.events import Retry
from tidegate.events.outbox.handlers.jobs import JobStore
from tidegate.events.sql import upgrade
from tidegate.live.service import LiveService

pytestmark = postgres_only

QUEUE = "tidegate.events.outbox.handlers.queue"


@pytest.fixture(autouse=True)
def _no_slow_poll(monkeypatch):
    monkeypatch.setattr(f"{QUEUE}._LISTENING_POLL", 3600)


@pytest.fixture
def _no_quick_poll(monkeypatch):
    monkeypatch.setattr(f"{QUEUE}._POLL", 3600)


async def handle_singly(publisher, *handlers):
    """Publish each event after all handlers have the previous event."""
    for _ in range(5):
        expected = list(range(len(handlers[0]) + 1))
        await publisher.publish(item(expected[-1]))
        await until(lambda expected=expected: all(seen == expected for seen in handlers))


@pytest.mark.usefixtures("_no_quick_poll")
@pytest.mark.parametrize("payload_limit", [7999, 40], ids=["listed", "too many to list"])
async def test_a_relay_without_handlers_notifies_every_worker(url, monkeypatch, payload_limit):
    monkeypatch.setattr("tidegate.events.outbox.handlers.batch._MAX_PAYLOAD", payload_limit)
    first = make_bus(url)
    second = make_bus(url)
    handlers = record(first, group="first"), record(second, group="second")
    async with make_bus(url) as relay, first, second:
        await handle_singly(relay, *handlers)


@pytest.mark.parametrize(("in_relay", "in_worker"), [("off", "on"), ("on", "off")])
async def test_a_worker_polls_quickly_unless_both_sides_notify(url, in_relay, in_worker):
    worker = make_bus(url, notify=in_worker)
    seen = record(worker)
    async with make_bus(url, notify=in_relay) as relay, worker:
        await handle_singly(relay, seen)


@pytest.mark.backends
async def test_a_worker_behind_a_pooler_polls_quickly(url):
    with pgbouncer(url) as pooled:
        worker = make_bus(pooled)
        seen = record(worker)
        async with make_bus(url) as relay, worker:
            await handle_singly(relay, seen)


@pytest.mark.backends
@pytest.mark.usefixtures("_no_quick_poll")
async def test_a_relay_behind_a_pooler_notifies_a_worker_with_a_listen_url(url):
    with pgbouncer(url) as pooled:
        worker = make_bus(f"{pooled}?listen_url={quote(url, safe='')}")
        seen = record(worker)
        async with make_bus(pooled) as relay, worker:
            await handle_singly(relay, seen)


async def test_jobs_arrive_after_the_connections_are_terminated(url):
    worker = make_bus(f"{url}?application_name=worker")
    seen = record(worker)
    async with make_bus(url) as relay, worker:
        await handle_singly(relay, seen)
        own = "datname = current_database() AND application_name = 'worker'"
        assert await sql(url, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {own}")
        await handle_singly(relay, seen)


async def test_a_manual_retry_notifies_the_worker(url):
    worker = make_bus(url)
    seen = record(worker, fail=[1], retry=Retry(base=3000))
    async with worker, make_bus(url, relay=False) as operator:
        await operator.publish(item(1))
        await until(lambda: seen)
        await asyncio.sleep(0.3)  # the worker's first polls end
        await until(lambda: operator.admin.requeue(status="failed"))
        await until(lambda: seen == [1, 1])


@pytest.mark.usefixtures("_no_quick_poll")
@pytest.mark.parametrize("connections", [None, 3])
async def test_handlers_share_the_listening_connection_with_a_gateway(url, connections):
    routes = [{"pattern": "item", "transports": ["outbox", "live", "memory"], "channel": "a"}]
    first = LiveService(url, routes=routes, max_connections=connections)
    second = LiveService(url, routes=routes, max_connections=connections)
    handlers = record(first.bus, group="first"), record(second.bus, group="second")
    async with first.lifespan(), second.lifespan():
        await handle_singly(first.bus, *handlers)

        async def has_all_events():
            return len((await second.gateway.history("a")).publications) == 5

        await until(has_all_events)


async def test_a_gateways_read_overtakes_those_of_handlers(url):
    database = Database(url)
    listener = Listener(database, asyncio.Semaphore(), None)
    listener.wanted.set()
    subscription = NotifySubscription("news", lambda _: None, lambda: None)
    listener.subscribe(subscription)
    try:
        await until(lambda: listener.serves(subscription))
        reads = [
            listener.fetch("SELECT clock_timestamp()", [], combine=False, low_priority=low, wait=30)
            for low in (True, True, False)
        ]
        first, second, gateways = await asyncio.gather(*reads)
        assert gateways < first < second
    finally:
        await listener.close()
        await database.close()


async def test_the_jobs_of_another_schema_wake_no_worker(url, monkeypatch):
    await sql(url, "CREATE SCHEMA other")
    await upgrade(url, schema="other")
    events = {
        "database": {"url": url, "schema": "other"},
        "transports": {"outbox": {"enabled": True}},
        "routing": [{"pattern": "item", "transports": ["outbox", "memory"]}],
    }
    idle = EventBus.from_config({"events": events})
    record(idle)
    busy = make_bus(url)
    seen = record(busy)
    stores = []
    scan = JobStore.scan
    monkeypatch.setattr(
        JobStore, "scan", lambda store, *rest: stores.append(store) or scan(store, *rest)
    )
    async with idle:
        await until(lambda: stores)
        async with busy:
            for _ in range(4):
                await handle_singly(busy, seen)
    assert stores.count(stores[0]) < 10
