"""An unused process sleeps, and catches up when it is needed."""

import asyncio
import logging
import shutil
import sqlite3
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
import sqlalchemy as sa

from tests.live.helpers import count_waiting, on_postgres, on_sqlite
from tests.live.outside_writes import count_rows, read, write_by_sql, write_elsewhere
from tests.support.postgres_servers import query
from tests.support.servers import eventually
from tidegate import EventBus, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.events import RawEvent
from tidegate.events.outbox import OutboxTransport
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Gateway, Grant
from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.live.service import LiveService

SESSIONS = """
SELECT pid, query_start FROM pg_stat_activity
WHERE datname = current_database() AND application_name LIKE 'tidegate%'"""


@pytest.fixture(autouse=True)
def _sleep_soon(monkeypatch):
    monkeypatch.setattr("tidegate._internal.activity.SLEEP_AFTER", 0.2)


@pytest.fixture
async def start(live, database_url):
    """Starts a service. Each gets its own connections, as if it were in another process."""
    started = []

    async def start(url=database_url, **options):
        if url.startswith("postgresql"):
            url += f"?application_name=tidegate{len(started)}"
        started.append(service := LiveService(url, **options))
        await service.start()
        return service

    yield start
    for service in started:
        await service.stop()


async def until_asleep(*services):
    """Wait until the database shows no relay at work."""
    for service in services:
        admin, activity = service.bus.transports["outbox"].admin, service.gateway.node.activity
        await eventually(lambda activity=activity: not activity.awake, 60)
    async with asyncio.timeout(60):
        while any("asleep" not in relay.host for relay in (await admin.status()).relays):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@on_postgres
async def test_sleep_keeps_one_silent_connection(start, database_url, engine):
    service = await start()
    await until_asleep(service)
    await eventually(lambda: len(query(database_url, SESSIONS)) == 1)
    before = query(database_url, SESSIONS)
    await asyncio.sleep(3.5)  # longer than any timer of a process that is awake
    assert query(database_url, SESSIONS) == before
    assert count_rows(engine, "outbox_claim") == count_rows(engine, "broker_node") == 0


@on_postgres
async def test_resume_after_sleep_and_a_dropped_connection(start, database_url, caplog):
    first, second = await start(), await start()
    _, cursor = await read(first, None, 0)
    await until_asleep(first, second)
    await eventually(lambda: len(query(database_url, SESSIONS)) == 2)
    caplog.clear()
    query(database_url, f"SELECT pg_terminate_backend(pid) FROM ({SESSIONS}) own")
    write_by_sql(database_url, "a")
    write_by_sql(database_url, "b")
    await asyncio.sleep(1.5)
    assert query(database_url, SESSIONS) == []
    assert first.gateway.node.health.faults() == []
    assert (await read(second, cursor, 2))[0] == ["a", "b"]
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@on_postgres
async def test_notification_wakes(start, database_url, engine):
    await until_asleep(await start())
    await write_elsewhere(database_url, "a")
    await eventually(lambda: count_waiting(engine) == 0)


async def test_local_write_wakes(start, live, engine, database_url):
    service = await start(notify="off")
    await eventually(lambda: not service.gateway.node.activity.awake, 60)
    with engine.begin() as connection:
        live.publish(connection, "user:1", "said")
    await eventually(lambda: count_waiting(engine) == 0)


@on_sqlite
async def test_delayed_row_wakes(start, engine):
    service = await start(
        routes=[{"pattern": "*", "transports": ["outbox", "live"], "channel": "user:1"}]
    )
    due = datetime.now(UTC) + timedelta(seconds=6)
    await service.bus.publish(RawEvent("said", {}), deliver_at=due)
    await eventually(lambda: count_waiting(engine) == 0)


@on_sqlite
async def test_periodic_wake_relays_unannounced_rows(start, database_url, engine, monkeypatch):
    monkeypatch.setattr("tidegate._internal.activity.MAX_SLEEP", 4.0)
    await until_asleep(await start())
    await write_elsewhere(database_url, "a")
    await eventually(lambda: count_waiting(engine) == 0)


@on_postgres
async def test_claims_pass_to_the_node_with_streams(start, database_url):
    owner, other = await start(), await start()
    async with other.gateway.subscribe("user:1") as events, asyncio.timeout(60):
        await eventually(lambda: not owner.gateway.node.activity.awake, 60)
        write_by_sql(database_url, "a")
        assert await anext(event.data async for event in events if event.id) == "a"


@on_postgres
async def test_node_without_a_relay_keeps_others_awake(start, database_url):
    await until_asleep(await start())
    async with Gateway(database_url) as plain, plain.subscribe("user:1") as events:
        await asyncio.sleep(3)  # the relay would have gone back to sleep
        write_by_sql(database_url, "a")
        async with asyncio.timeout(60):
            assert await anext(event.data async for event in events if event.id) == "a"


@on_sqlite
async def test_other_shared_broker_prevents_sleep(start, database_url, redis_url, engine):
    await start(broker=redis_url)
    await asyncio.sleep(2.5)
    await write_elsewhere(database_url, "a")
    await eventually(lambda: count_waiting(engine) == 0)


@on_postgres
async def test_revocation_during_sleep_applies_to_the_first_request(start):
    sleeper = await start(authorize=lambda *_: Grant(user="ada", subscribe=["*"]))
    other = await start()
    await until_asleep(sleeper, other)
    await other.gateway.revoke(user="ada")
    transport = httpx.ASGITransport(sleeper.gateway)
    async with httpx.AsyncClient(transport=transport, base_url="http://node") as client:
        response = await client.head("/v1/stream?channel=user:1")
    assert response.status_code == 403


@on_postgres
async def test_wake_during_an_outage_refuses_and_recovers(start, database_url, postgres):
    service = await start()
    _, cursor = await read(service, None, 0)
    await until_asleep(service)
    await eventually(lambda: len(query(database_url, SESSIONS)) == 1)
    write_by_sql(database_url, "a")
    name = sa.make_url(database_url).database
    postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    with pytest.raises(BrokerUnavailable):
        await read(service, cursor, 1)
    assert not service.gateway.node.healthy
    postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    await eventually(lambda: service.gateway.node.healthy)
    assert (await read(service, cursor, 1))[0] == ["a"]


@on_sqlite
async def test_sqlite_sleeper_writes_nothing_and_keeps_ownership(start, database_url):
    path = sa.make_url(database_url).database
    owner = await start(broker="memory:", min_lease=2, relay_interval=0.5)
    _, cursor = await read(owner, None, 0)
    await until_asleep(owner)
    with closing(sqlite3.connect(path)) as database:
        version = database.execute("PRAGMA data_version").fetchone()
        await asyncio.sleep(2.5)  # longer than its lease
        assert database.execute("PRAGMA data_version").fetchone() == version
    second = await start(broker="memory:")
    assert second.gateway.node.standby is not None
    await write_elsewhere(database_url, "a")
    assert (await read(owner, cursor, 1))[0] == ["a"]
    await owner.stop()
    await eventually(lambda: second.gateway.node.standby is None)
    await second.stop()
    assert not Path(f"{path}-tidegate").exists()  # noqa: ASYNC240


@on_sqlite
async def test_copy_of_a_sleepers_database_has_no_owner(start, database_url, tmp_path):
    await until_asleep(await start(broker="memory:"))
    shutil.copy(sa.make_url(database_url).database, tmp_path / "copy.db")
    restored = await start(f"sqlite:///{tmp_path / 'copy.db'}")
    assert restored.gateway.node.standby is None


@on_postgres
async def test_unshared_broker_keeps_renewing_on_postgres(start, database_url):
    owner = await start(broker="memory:", min_lease=2, relay_interval=0.5)
    _, cursor = await read(owner, None, 0)
    await eventually(lambda: not owner.gateway.node.activity.awake, 60)
    expiry = "SELECT expires_at FROM tidegate_outbox_relay"
    for _ in range(3):
        before = query(database_url, expiry)
        await eventually(lambda before=before: query(database_url, expiry) > before)
    write_by_sql(database_url, "a")
    assert (await read(owner, cursor, 1))[0] == ["a"]


@on_sqlite
async def test_relay_wakes_when_its_gateway_restarts(live, database_url, engine):
    gateway = Gateway()

    bus = EventBus(
        routes=[{"pattern": "*", "transports": ["outbox", "live"]}],
        transports=[OutboxTransport(database_url), LiveTransport(gateway)],
    )
    async with AsyncExitStack() as stack:
        async with gateway:
            await stack.enter_async_context(bus)
            await eventually(lambda: not gateway.node.activity.awake, 60)
        async with gateway, gateway.subscribe("user:1") as events, asyncio.timeout(60):
            await write_elsewhere(database_url, "a")
            assert await anext(event.data async for event in events if event.id) == "a"


@on_postgres
async def test_gateway_with_another_broker_cannot_displace_a_sleeper(start, monkeypatch):
    first = await start()
    await read(first, None, 0)
    await until_asleep(first)
    with monkeypatch.context() as patch:
        patch.setattr("tidegate._internal.activity.SLEEP_AFTER", 60)
        patch.setattr("tidegate.events.outbox.relay.relay._SLEEPERS_TURN", 4.0)
        second = await start(broker="memory:")
    await read(first, None, 0)
    await asyncio.sleep(2.5)  # the first would have gone back to sleep
    assert second.gateway.node.standby is not None
    await read(first, None, 0)


@on_sqlite
async def test_new_stream_skips_rows_committed_during_sleep(start, database_url):
    service = await start()
    await until_asleep(service)
    await write_elsewhere(database_url, "old")
    async with service.gateway.subscribe("user:1") as events, asyncio.timeout(60):
        await service.gateway.publish("user:1", "said", "new")
        assert await anext(event.data async for event in events if event.id) == "new"


@on_postgres
async def test_cleanup_resumes_after_sleep(start, database_url, engine):
    service = await start(
        broker=PostgresBroker(database_url, sweep_interval=0.3),
        namespaces=[Namespace(name="user", history_size=1)],
        completed_ttl=0.1,
        cleanup_interval=0.7,
    )
    await until_asleep(service)
    async with service.gateway.subscribe("user:1"):
        for text in "ab":
            write_by_sql(database_url, text)
        tables = "outbox", "outbox_history", "broker_event"
        await eventually(lambda: [count_rows(engine, table) for table in tables] == [0, 0, 1], 60)
