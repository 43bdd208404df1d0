"""Which transactions `tx=` accepts, and that events commit and roll back with them."""

import asyncio
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import psycopg
import psycopg2
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.events.outbox.support import (
    ASYNC_DRIVERS,
    Sink,
    by_default_on,
    delivered,
    item,
    make_bus,
    sqlite_only,
    sync_engine,
    until_status,
    with_driver,
)
from tidegate.events import SchemaMismatch, TxRequired


async def test_async_sessions_and_connections_with_savepoints(url):
    urls = [with_driver(url, ASYNC_DRIVERS)] + [with_driver(url)] * url.startswith("postgres")
    async with make_bus(url, relay=False) as bus:
        for engine_url in urls:
            engine = create_async_engine(engine_url, poolclass=sa.NullPool)
            for opened in (AsyncSession(engine), engine.connect()):
                async with opened as tx:
                    await bus.publish(item("rolled back"), tx=tx)
                    await tx.rollback()
                    await bus.publish(item(1), tx=tx)
                    savepoint = await tx.begin_nested()
                    await bus.publish(item("savepoint"), tx=tx)
                    await savepoint.rollback()
                    await bus.publish_batch([item(2), item(3)], tx=tx)
                    await tx.commit()
    assert await delivered(url) == [1, 2, 3] * 2 * len(urls)


async def test_sync_transactions_need_no_started_bus(url):
    bus, engine = make_bus(url), sync_engine(url)
    arguments, options = engine.dialect.create_connect_args(engine.url)
    transactions = [
        Session(engine),
        scoped_session(sessionmaker(engine)),
        engine.connect(),
        engine.dialect.connect(*arguments, **options),
    ]
    if url.startswith("postgres"):
        transactions += [psycopg.connect(url), psycopg2.connect(url)]
    for tx in transactions:
        with closing(tx):
            bus.publish_sync(item("rolled back"), tx=tx)
            tx.rollback()
            bus.publish_sync(item("'%s :slot \N{SNOWMAN}"), tx=tx, key="k")
            bus.publish_sync(item(0), tx=tx, deliver_at=datetime.now(UTC) + timedelta(minutes=10))
            tx.commit()
    count = len(transactions)
    assert await delivered(url, delayed=count) == ["'%s :slot \N{SNOWMAN}"] * count


@sqlite_only
async def test_blocking_sqlite_writes_on_the_event_loop_do_not_deadlock_with_the_relay(url):
    sink, engine = Sink(), sync_engine(url, connect_args={"timeout": 30})
    async with make_bus(url, sink) as bus:
        for n in range(100):
            with engine.begin() as tx:
                await bus.publish(item(n), key="k", tx=tx)
            await asyncio.sleep(0.002)
        await until_status(bus, backlog=0)
    assert sink.data == list(range(100))


DJANGO = """
import sys, pymysql, pytest, sqlalchemy
from django.conf import settings
from django.db import connection, transaction
from tests.events.outbox.support import item, make_bus
from tidegate.events import TxRequired

pymysql.install_as_MySQLdb()
url = sqlalchemy.make_url(sys.argv[1])
settings.configure(DEBUG=True, DATABASES={"default": {
    "ENGINE": "django.db.backends." + url.drivername.replace("sqlite", "sqlite3"),
    "NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port,
    "PASSWORD": url.password,
}})
bus = make_bus(sys.argv[1])
with pytest.raises(TxRequired, match="transaction.atomic"):
    bus.publish_sync(item("autocommit"), tx=connection)
with transaction.atomic():
    with pytest.raises(KeyError), transaction.atomic():
        bus.publish_sync(item("savepoint"), tx=connection)
        raise KeyError
    bus.publish_sync(item("100%"), tx=connection, key="k")
"""


async def test_django_atomic(url):
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", DJANGO, url)
    assert await process.wait() == 0
    assert await delivered(url) == ["100%"]


@by_default_on("sqlite")
async def test_a_rejected_mysql_transaction_does_not_affect_the_next(url):
    bus = make_bus(url)
    other = SimpleNamespace(  # Django's connection
        in_atomic_block=True, vendor="mysql", settings_dict={"NAME": "other"}, get_autocommit=bool
    )
    with pytest.raises(TxRequired, match="the relay reads"):
        bus.publish_sync(item(1), tx=other)
    with sync_engine(url).begin() as tx:
        bus.publish_sync(item(2), tx=tx)
    assert await delivered(url) == [2]


async def test_unusable_transactions_are_rejected(url, tmp_path):
    bus, other = make_bus(url), tmp_path / "other.db"
    for tx, message in [
        (sync_engine(url, isolation_level="AUTOCOMMIT").connect(), "AUTOCOMMIT"),
        (sync_engine(url).connect().execution_options(isolation_level="AUTOCOMMIT"), "AUTOCOMMIT"),
        (sync_engine(f"sqlite:///{other}").connect(), "other.db"),
        (sqlite3.connect(other), "other.db"),
    ]:
        with closing(tx), pytest.raises(TxRequired, match=message):
            bus.publish_sync(item(1), tx=tx)
    with pytest.raises(TxRequired, match="Engine"):
        bus.publish_sync(item(1), tx=sync_engine(url))
    with sync_engine(url).connect() as tx, pytest.raises(TxRequired, match="the relay reads"):
        make_bus(f"{url}2").publish_sync(item(1), tx=tx)
    engine = create_async_engine(
        with_driver(url, ASYNC_DRIVERS), poolclass=sa.NullPool, isolation_level="AUTOCOMMIT"
    )
    async with make_bus(url, relay=False) as bus, AsyncSession(engine) as tx:
        with pytest.raises(TxRequired, match="AUTOCOMMIT"):
            await bus.publish(item(1), tx=tx)
    assert await delivered(url) == []


async def test_missing_tables_name_the_command(database_url):
    bus = make_bus(database_url)
    with pytest.raises(SchemaMismatch, match="tidegate db upgrade"):
        await bus.start()
    with sync_engine(database_url).connect() as tx, pytest.raises(SchemaMismatch):
        make_bus(database_url).publish_sync(item(1), tx=tx)
