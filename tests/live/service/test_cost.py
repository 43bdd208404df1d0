"""The statements and connections that default `Live` costs PostgreSQL while it has streams."""

import asyncio
import time
from contextlib import aclosing, suppress

import psycopg
import pytest
import sqlalchemy as sa

from tests.live.helpers import sync_url
from tests.support.databases import postgres_server
from tests.support.postgres_servers import create_owned_database, query
from tests.support.servers import eventually
from tidegate import Live
from tidegate.errors import BrokerUnavailable
from tidegate.events.sql import schema_sql
from tidegate.live.service import LiveService

EVENTS = 50


class Site:
    """The service connects as the database's owner, and the test as the superuser."""

    def __init__(self, server):
        self.url = create_owned_database(server)
        self.name = sa.make_url(self.url).database
        self.admin = self.url.replace(f"{self.name}@", "postgres@")
        query(self.url, schema_sql("postgresql"))
        query(self.admin, "CREATE EXTENSION pg_stat_statements")
        self.engine = sa.create_engine(sync_url(self.admin))
        self.live = Live(self.engine, metadata=sa.MetaData())

    def count_statements(self):
        own = f"userid = '{self.name}'::regrole"
        return query(self.admin, f"SELECT sum(calls) FROM pg_stat_statements WHERE {own}")[0][0]

    def list_sessions(self):
        own = f"usename = '{self.name}'"
        return query(self.admin, f"SELECT pid, application_name FROM pg_stat_activity WHERE {own}")

    def publish(self, number):
        with self.engine.begin() as connection:
            self.live.publish(connection, "user:1", "said", number)


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        server.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")
        server.stop()
        server.start()
        yield server


@pytest.fixture
async def site(server, request):
    site = Site(server)
    site.service = LiveService(site.url, **getattr(request, "param", {}))
    async with (
        site.service.lifespan(),
        site.service.gateway.subscribe("user:1") as subscription,
        aclosing(event.data async for event in subscription if event.id) as site.events,
    ):
        yield site
    site.engine.dispose()


async def relay_one_by_one(site, count):
    for number in range(count):
        site.publish(number)
        assert await asyncio.wait_for(anext(site.events), 40) == number
        await asyncio.sleep(0.01)  # or the notifier would treat them as a burst


async def has_window_within(site, work, budget):
    """Return whether some run of the work needs at most ``budget(seconds)`` statements.

    The first runs still open connections, and a busy machine can split a combined check.
    """
    deadline = time.monotonic() + 45
    while time.monotonic() < deadline:
        before, started = site.count_statements(), time.monotonic()
        await work()
        if site.count_statements() - before <= budget(time.monotonic() - started):
            return True
    return False


async def test_statements_and_connections(site):
    def per_second(seconds):
        return 2 * seconds

    def per_event(seconds):
        return 4 * EVENTS + 2 * seconds + 2

    assert await has_window_within(site, lambda: relay_one_by_one(site, EVENTS), per_event)
    assert await has_window_within(site, lambda: asyncio.sleep(3), per_second)
    await eventually(lambda: len(site.list_sessions()) <= 3)
    assert {name for _, name in site.list_sessions()} == {"tidegate"}


@pytest.mark.parametrize("site", [{"relay_interval": 3000}], indirect=True, ids=["no polls"])
async def test_last_commit_of_a_burst_needs_no_poll(site, monkeypatch):
    """The notifier announces two of these commits, and the relay has to read once more."""
    for name in "notifier", "relay.lane":
        monkeypatch.setattr(f"tidegate.events.outbox.{name}.QUIET_SECONDS", 2.0)
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._SLOW_POLL", 3000)
    monkeypatch.setattr("tidegate.events.outbox.relay.wakeups._LISTENING_POLL", 3000)
    await asyncio.sleep(1.5)  # the last poll
    await relay_one_by_one(site, 3)


async def test_lease_is_renewed_while_the_outbox_is_locked(site):
    await relay_one_by_one(site, 1)
    expiry = "SELECT id, expires_at FROM tidegate_outbox_relay"

    def lock_tables():
        # Waiting would block the event loop, on which the lock's holder has to commit.
        with suppress(psycopg.errors.LockNotAvailable):
            return blocker.execute("LOCK TABLE tidegate_outbox, tidegate_broker_event NOWAIT")
        blocker.rollback()
        return None

    with psycopg.connect(site.admin) as blocker:
        await eventually(lock_tables, 60)
        for _ in range(2):
            before = query(site.admin, expiry)
            await eventually(lambda before=before: query(site.admin, expiry) > before)
    await relay_one_by_one(site, 1)


async def test_sql_error_keeps_its_connection(site):
    broker = site.service.gateway.node.broker
    sessions = "SELECT sessions FROM pg_stat_database WHERE datname = current_database()"
    before = query(site.admin, sessions)[0][0]
    for _ in range(100):
        with pytest.raises(BrokerUnavailable, match="0x00"):
            await broker.has_channel("\0")
    assert query(site.admin, sessions)[0][0] - before < 20
