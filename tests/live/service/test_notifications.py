"""No durable commit of Tidegate's holds PostgreSQL's notification lock."""

import asyncio

import psycopg
import pytest
import sqlalchemy as sa

from tests.live.helpers import on_postgres
from tests.live.outside_writes import read, write_by_sql
from tests.live.routes import publish
from tests.support.databases import postgres_server
from tests.support.postgres_servers import create_owned_database, query, query_in_thread
from tests.support.servers import eventually
from tidegate import Live
from tidegate.backends.postgres.schema import build_broker_schema
from tidegate.events.sql import schema_sql
from tidegate.gateway import Gateway
from tidegate.live.service import LiveService

pytestmark = pytest.mark.slow

# Only the commits that have written to one table wait for the absent standby.
STALL_COMMITS = """
CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN SET LOCAL synchronous_commit = on; RETURN NULL; END';
CREATE TRIGGER stall AFTER INSERT ON tidegate_{} FOR EACH ROW EXECUTE FUNCTION stall()"""
STALLED = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
HAS_STORE = "SELECT to_regproc('tidegate_broker_store') IS NOT NULL"
# Like an earlier release's schema: `append` stores and notifies, and there is no `store`.
DOWNGRADE = """
ALTER FUNCTION tidegate_broker_store RENAME TO earlier;
DO $$ BEGIN EXECUTE replace(
    pg_get_functiondef('tidegate_broker_append'::regproc), 'tidegate_broker_store', 'earlier');
END $$"""


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        server.execute("ALTER SYSTEM SET synchronous_commit = local")
        server.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        server.stop()
        server.start()
        yield server


@pytest.mark.parametrize("action", ["claim", "relay", "publish", "reset"])
async def test_a_slow_commit_blocks_no_notification(server, action):
    url = server.create_database()
    query(url, schema_sql("postgresql"))
    query(url, STALL_COMMITS.format("outbox_claim" if action == "claim" else "broker_event"))
    service = LiveService(url)

    async def act():
        await service.start()
        if action == "relay":
            write_by_sql(url, "a")
        elif action == "publish":
            await service.gateway.publish("news", "said", 1)
        elif action == "reset":
            await service.gateway.node.broker.remove_history("news")

    acting = asyncio.create_task(act())
    try:
        await eventually(lambda: query(url, STALLED), 60)
        await query_in_thread(url, "SET lock_timeout = '2s'; NOTIFY application")
    finally:
        query(url, f"SELECT pg_cancel_backend(pid) FROM ({STALLED}) stalled")
        await acting
        await service.stop()


@on_postgres
@pytest.mark.parametrize("migrated", [True, False])
async def test_events_arrive_without_a_poll(live, database_url, monkeypatch, migrated):
    monkeypatch.setattr("tidegate.gateway.brokers.postgres.tail._SAFETY_POLL", 3000)
    if not migrated:
        query(database_url, DOWNGRADE)
    service = LiveService(database_url)
    async with service.lifespan():
        _, cursor = await read(service, None, 0)
        write_by_sql(database_url, "a")
        assert (await read(service, cursor, 1))[0] == ["a"]
        await query_in_thread(database_url, f"DO $do$ {build_broker_schema(None)} $do$")
        assert query(database_url, HAS_STORE) == [(True,)]
        write_by_sql(database_url, "b")
        assert (await read(service, cursor, 2))[0] == ["a", "b"]
        async with Gateway(database_url) as script:
            await script.publish("user:1", "said", "c")
        assert (await read(service, cursor, 3))[0] == ["a", "b", "c"]


def test_a_user_who_cannot_add_the_function_gets_no_error(postgres):
    url = create_owned_database(postgres)
    admin = url.replace(f"{sa.make_url(url).username}@", "postgres@")
    query(admin, schema_sql("postgresql") + DOWNGRADE)
    query(url, f"DO $do$ {build_broker_schema(None)} $do$")
    assert query(url, HAS_STORE) == [(False,)]


@on_postgres
@pytest.mark.parametrize(("notify", "first"), [("on", "single"), ("off", "end")])
def test_writers_follow_the_notify_setting(live, engine, database_url, notify, first):
    with psycopg.connect(database_url, autocommit=True) as listener:
        listener.execute("LISTEN tidegate_outbox")
        publish(Live(engine, metadata=sa.MetaData(), notify=notify), engine, "news")
        query(database_url, "NOTIFY tidegate_outbox, 'end'")
        received = list(listener.notifies(timeout=60, stop_after=1))
    assert received[0].payload == first
