"""Publishing through ORM sessions with unflushed changes, and through tenants' connections."""

from contextlib import closing

import psycopg
import psycopg2.extras
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.events.outbox.orders import Base, Order
from tests.events.outbox.support import (
    ASYNC_DRIVERS,
    delivered,
    item,
    make_bus,
    servers_only,
    sql,
    sqlite_only,
    sync_engine,
    with_driver,
)
from tidegate.events import SchemaMismatch, TxRequired
from tidegate.events.sql import upgrade


@pytest.fixture
def engine(url):
    engine = sync_engine(url)
    Base.metadata.create_all(engine)
    return engine


@pytest.fixture
def publish(url):
    bus = make_bus(url)
    return lambda data, tx: bus.publish_sync(item(data), key="k", tx=tx)


@servers_only
@pytest.mark.parametrize("autoflush", [False, True])
async def test_event_order_matches_update_order(url, engine, publish, autoflush):
    await sql(url, "INSERT INTO orders VALUES (1, 0)")
    with Session(engine, autoflush=autoflush) as slow, Session(engine) as fast:
        for total, session in enumerate([slow, fast], 1):
            session.get(Order, 1).total = total
            publish(total, session)
        fast.commit()
        slow.commit()
    assert await delivered(url) == [2, 1]


async def test_delayed_inserts_follow_their_transaction(url, engine, publish):
    with Session(engine, autoflush=False) as session:
        for end in session.rollback, session.close:
            session.add(Order())
            publish("rolled back", session)
            end()
        session.add(half_built := Order())
        publish(1, session)
        publish(2, session.connection())
        half_built.total = 0
        savepoint = session.begin_nested()
        session.add(Order())
        publish("failed flush", session)
        with pytest.raises(sa.exc.DBAPIError):
            session.flush()
        savepoint.rollback()
        with session.begin_nested():
            half_built.total = 1
            publish(3, session)
        session.add(never_flushed := Order())
        publish(4, session)
        session.execute(sa.text("SAVEPOINT own"))
        publish("savepoint", session)
        session.execute(sa.text("ROLLBACK TO SAVEPOINT own"))
        publish(5, session)
        session.expunge(never_flushed)
        publish(6, session)
        session.commit()
    assert await delivered(url) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("flushes", [False, True])
async def test_a_failed_delayed_insert_fails_the_commit(url, engine, publish, flushes):
    with Session(engine) as session:
        publish(0, session)
    await sql(url, "ALTER TABLE tidegate_outbox RENAME TO gone")
    with Session(engine) as session:
        session.execute(sa.insert(Order).values(total=0))
        session.add(order := Order(total=1))
        publish(1, session)
        if not flushes:
            session.expunge(order)
        with pytest.raises(SchemaMismatch):
            session.commit()
    assert await sql(url, "SELECT * FROM orders") == []


@pytest.mark.usefixtures("engine")
async def test_hooks_of_an_async_session_publish(url):
    hooks = ["before_commit", "before_flush", "after_flush", "after_flush_postexec"]
    engine = create_async_engine(with_driver(url, ASYNC_DRIVERS), poolclass=sa.NullPool)
    async with make_bus(url, relay=False) as bus:
        for hook in hooks:
            async with AsyncSession(engine) as session:

                @sa.event.listens_for(session.sync_session, hook)
                def announce(tx, *_, hook=hook):
                    bus.publish_sync(item(hook), key="k", tx=tx)

                session.add(Order(total=0))
                await session.commit()
                session.add(Order(total=0))
                await bus.publish(item(0), key="k", tx=session)
                await session.commit()
    assert await delivered(url) == [data for hook in hooks for data in (hook, 0, hook)]


@sqlite_only
async def test_a_session_with_binds(url, engine, publish, tmp_path):
    other = sync_engine(f"sqlite:///{tmp_path}/other.db")
    for default in None, other:
        with Session(default, binds={Base: engine}) as session, session.begin():
            publish(1, session)
    with Session(binds={Base: other}) as session, pytest.raises(TxRequired, match="no engine"):
        publish(2, session)
    assert await delivered(url) == [1, 1]


@pytest.mark.parametrize("home", ["public", "app"])
async def test_tenant_schemas_publish_to_the_table_that_the_relay_reads(postgres_url, home):
    for schema in home, "tenant":
        await upgrade(postgres_url, schema=schema)
    url = postgres_url + "?options=-csearch_path%3Dapp" * (home == "app")
    tenant = f"{postgres_url}?options=-csearch_path%3Dtenant,public"
    for tx in (
        sync_engine(url).connect().execution_options(schema_translate_map={None: "tenant"}),
        Session(sync_engine(tenant)),
        psycopg.connect(tenant, row_factory=psycopg.rows.scalar_row),
        psycopg2.connect(tenant, cursor_factory=psycopg2.extras.RealDictCursor),
    ):
        with closing(tx):
            make_bus(url).publish_sync(item(1), tx=tx)
            tx.commit()
    engine = create_async_engine(with_driver(postgres_url, ASYNC_DRIVERS), poolclass=sa.NullPool)
    async with make_bus(url, relay=False) as bus, engine.begin() as tx:
        await tx.exec_driver_sql("SET LOCAL search_path = tenant")
        await bus.publish(item(1), tx=tx)
    assert await delivered(url) == [1] * 5
    with psycopg.connect(tenant) as tx, pytest.raises(TxRequired, match="Set schema"):
        make_bus(url.replace("postgres@", "unknown@")).publish_sync(item(1), tx=tx)


@pytest.mark.backends
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
async def test_a_tenant_database_selected_with_use(url, engine, publish, mariadb):
    await upgrade(tenant := mariadb.create_database())
    with engine.begin() as tx:
        tx.exec_driver_sql(f"USE {sa.make_url(tenant).database}")
        publish(1, tx)
    assert await delivered(url) == [1]
