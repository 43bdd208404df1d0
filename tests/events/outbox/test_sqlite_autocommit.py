"""With sqlite3's ``autocommit=True``, only the application's own ``BEGIN`` makes a transaction."""

import sqlite3
from contextlib import asynccontextmanager, closing, nullcontext

import aiosqlite
import msgspec
import pytest
import sqlalchemy as sa
import wrapt
from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from tests.live.conftest import models
from tests.live.helpers import item, take_events
from tidegate import EventBus, Live, event
from tidegate.errors import InvalidConfig, TxRequired
from tidegate.events.sql import outbox_metadata
from tidegate.testing import capture_published

__all__ = ["models"]  # a fixture

SOURCES = ["arguments", "listener", "creator", "async arguments", "async creator"]


@event("autocommit.sent")
class Sent(msgspec.Struct):
    number: int


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "shop.db"
    engine = sa.create_engine(f"sqlite:///{path}")
    outbox_metadata(sa.MetaData()).create_all(engine)
    engine.dispose()
    return path


@pytest.fixture
def bus(path):
    return EventBus.durable(f"sqlite:///{path}")


def count_events(path):
    with closing(sqlite3.connect(path)) as database:
        return database.execute("SELECT count(*) FROM tidegate_outbox").fetchone()[0]


@asynccontextmanager
async def open_engine(path, source, autocommit, *, begins=False):
    if source == "async creator":  # its connections refuse other threads
        engine = create_async_engine(
            f"sqlite+aiosqlite:///{path}",
            async_creator=lambda: aiosqlite.connect(path, autocommit=autocommit),
        )
    elif source == "async arguments":
        engine = create_async_engine(
            f"sqlite+aiosqlite:///{path}", connect_args={"autocommit": autocommit}
        )
    elif source == "creator":
        engine = sa.create_engine(
            f"sqlite:///{path}",
            creator=lambda: sqlite3.connect(path, autocommit=autocommit, check_same_thread=False),
        )
    elif source == "listener":
        engine = sa.create_engine(f"sqlite:///{path}")
        sa.event.listen(
            engine, "connect", lambda driver, _: setattr(driver, "autocommit", autocommit)
        )
    else:
        engine = sa.create_engine(f"sqlite:///{path}", connect_args={"autocommit": autocommit})
    if begins:
        for verb in "begin", "commit", "rollback":
            sa.event.listen(
                getattr(engine, "sync_engine", engine),
                verb,
                lambda connection, verb=verb: connection.connection.cursor().execute(verb),
            )
    try:
        yield engine
    finally:
        if isinstance(engine, AsyncEngine):
            await engine.dispose()
        else:
            engine.dispose()


async def run(engine, kind, work):
    """Call `work` with a connection or a session."""

    def call(connection):
        if kind == "connection":
            return work(connection)
        with Session(connection) as session:
            return work(session)

    if isinstance(engine, AsyncEngine):
        async with engine.connect() as connection:
            return await connection.run_sync(call)
    with engine.connect() as connection:
        return call(connection)


async def publish(path, engine, kind, ending):
    async with EventBus.durable(f"sqlite:///{path}", relay=False) as bus:
        if isinstance(engine, AsyncEngine):
            opened = engine.connect() if kind == "connection" else async_sessionmaker(engine)()
            async with opened as tx:
                await bus.publish(Sent(1), tx=tx)
                await getattr(tx, ending)()
        else:
            with engine.connect() if kind == "connection" else Session(engine) as tx:
                await bus.publish(Sent(1), tx=tx)
                getattr(tx, ending)()


@pytest.mark.parametrize("kind", ["connection", "session"])
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("autocommit", [True, False, sqlite3.LEGACY_TRANSACTION_CONTROL])
async def test_a_real_transaction_is_accepted(path, source, kind, autocommit):
    async with open_engine(path, source, autocommit, begins=autocommit is True) as engine:
        await publish(path, engine, kind, "rollback")
        assert count_events(path) == 0
        await publish(path, engine, kind, "commit")
    assert count_events(path) == 1


@pytest.mark.parametrize("kind", ["connection", "session"])
@pytest.mark.parametrize("source", SOURCES)
async def test_autocommit_is_refused(path, source, kind):
    async with open_engine(path, source, autocommit=True) as engine:
        with pytest.raises(TxRequired, match="autocommit=True"):
            await publish(path, engine, kind, "rollback")
    assert count_events(path) == 0


@pytest.mark.parametrize("autocommit", [True, sqlite3.LEGACY_TRANSACTION_CONTROL])
def test_a_traced_connection_is_read_like_a_plain_one(path, bus, autocommit, caplog):
    with closing(wrapt.ObjectProxy(sqlite3.connect(path, autocommit=autocommit))) as connection:
        with pytest.raises(TxRequired) if autocommit is True else nullcontext():
            bus.publish_sync(Sent(1), tx=connection)
        connection.rollback()
    assert count_events(path) == 0
    assert "no longer uses" not in caplog.text


def test_a_transaction_that_raw_sql_has_ended_is_refused(path, bus):
    with closing(sqlite3.connect(path, autocommit=False)) as connection:
        bus.publish_sync(Sent(1), tx=connection)
        connection.execute("COMMIT")  # the driver begins the next one only in `commit()`
        with pytest.raises(TxRequired):
            bus.publish_sync(Sent(2), tx=connection)
    assert count_events(path) == 1


@pytest.mark.parametrize("source", ["arguments", "async creator"])
async def test_a_handlers_session_needs_a_transaction(path, source):
    async def handle_async(sent: Sent, tx):
        pass

    def handle(sent: Sent, tx):
        pass

    async def start(engine):
        is_async = isinstance(engine, AsyncEngine)
        factory = async_sessionmaker(engine) if is_async else sessionmaker(engine)
        events = {
            "database": {"url": f"sqlite:///{path}"},
            "transports": {"outbox": {"enabled": True}},
            "routing": [{"pattern": "*", "transports": ["outbox", "memory"]}],
            "inbox": {"mode": "transactional"},
        }
        bus = EventBus.from_config({"events": events}, session_factory=factory)
        bus.on(Sent, group="billing")(handle_async if is_async else handle)
        async with bus:
            pass

    async with open_engine(path, source, autocommit=True, begins=True) as engine:
        await start(engine)
    async with open_engine(path, source, autocommit=True) as engine:
        with pytest.raises(InvalidConfig, match="autocommit=True"):
            await start(engine)


@pytest.mark.parametrize("source", SOURCES)
async def test_a_watched_write_commits_with_its_event(tmp_path, models, source):
    path = tmp_path / "shop.db"

    def write(session):
        session.add(models.Item(id=1, owner_id=1))
        session.flush()
        session.rollback()  # it undoes nothing

    async with open_engine(path, source, autocommit=True) as engine:
        Live(engine).watch(models.Item, "user:{owner_id}")
        await run(engine, "connection", models.Base.metadata.create_all)
        with capture_published() as captured:
            await run(engine, "session", write)
    async with open_engine(path, "arguments", autocommit=False) as engine:
        assert take_events(engine) == [item("created", 1)]
    assert [event.type for event in captured] == ["item.created"]
