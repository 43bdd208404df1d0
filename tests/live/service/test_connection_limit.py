"""`max_connections`: bursts wait, while events and lease renewals continue."""

import asyncio
from contextlib import ExitStack

import psycopg
import pytest
import sqlalchemy as sa

from tests.live.helpers import on_postgres
from tests.support.databases import pgbouncer
from tests.support.postgres_servers import query
from tests.support.servers import eventually
from tidegate.events import RawEvent
from tidegate.live.service import LiveService

pytestmark = pytest.mark.slow

ROUTES = [{"pattern": "said", "transports": ["outbox", "live", "memory"], "channel": "news"}]


@pytest.fixture
def counts(live):
    """The number of open pooled connections, after each one that the test has opened."""
    opened, counts = set(), []

    def on_connect(_, record):
        opened.add(record)
        counts.append(sum(pooled.dbapi_connection is not None for pooled in opened))

    sa.event.listen(sa.Pool, "connect", on_connect)
    yield counts
    sa.event.remove(sa.Pool, "connect", on_connect)


@pytest.mark.parametrize(
    "database_url",
    ["postgresql", pytest.param("mariadb", marks=pytest.mark.backends)],
    indirect=True,
)
@pytest.mark.parametrize(("given", "limit"), [(3, 3), (None, 6)])
async def test_two_targets_work_within_the_limit(database_url, counts, given, limit):
    service, handled = LiveService(database_url, max_connections=given, routes=ROUTES), []

    @service.bus.on("said")
    async def handle(event):
        handled.append(event)

    async with service.lifespan(), service.gateway.subscribe("news") as events, asyncio.timeout(60):
        await asyncio.gather(*(service.bus.publish(RawEvent("said", {"n": n})) for n in range(30)))
        assert (await anext(events)).type == "stream_open"
        assert {(await anext(events)).data["n"] for _ in range(30)} == set(range(30))
        await eventually(lambda: len(handled) == 30, 60)
    assert max(counts) <= limit


@on_postgres
@pytest.mark.parametrize("pooled", [False, pytest.param(True, marks=pytest.mark.backends)])
@pytest.mark.parametrize(("given", "limit"), [(3, 3), (None, 4)])
async def test_the_lease_is_renewed_while_streams_wait(database_url, counts, pooled, given, limit):
    async def open_stream(number):
        async with service.gateway.subscribe(f"user:{number}", tail=1) as events:
            return (await anext(events)).type

    expiry = "SELECT id, expires_at FROM tidegate_outbox_relay"
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(database_url)) if pooled else database_url
        service = LiveService(url, max_connections=given, min_lease=3, relay_interval=0.5)
        async with service.lifespan():
            with psycopg.connect(database_url) as blocker:
                await asyncio.to_thread(blocker.execute, "LOCK tidegate_broker_channel")
                reads = [service.gateway.node.broker.history("news") for _ in range(5)]
                burst = asyncio.gather(*reads, *map(open_stream, range(90)))
                for _ in range(3):
                    before = query(database_url, expiry)
                    await eventually(lambda before=before: query(database_url, expiry) > before)
            assert (await burst)[5:] == ["stream_open"] * 90
    assert max(counts) <= limit
