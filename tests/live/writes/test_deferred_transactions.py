"""On SQLite, the relay's writes do not fail a transaction that reads before it writes."""

import asyncio
import fcntl
import os
import threading
import time
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.live.helpers import on_sqlite
from tidegate.live.service import LiveService

pytestmark = [on_sqlite, pytest.mark.slow]


def send_own_begin(engine, statement="BEGIN"):
    """Apply SQLAlchemy's recipe for working savepoints."""
    sa.event.listen(
        engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None)
    )
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(statement))


def set_journal_mode(engine, mode):
    with engine.connect() as connection:
        connection.exec_driver_sql(f"PRAGMA journal_mode = {mode}")
    engine.dispose()


@asynccontextmanager
async def expect_events(database_url, count):
    service = LiveService(database_url, broker="memory:")  # whose relay writes
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        assert (await anext(events)).type == "stream_open"
        yield
        async with asyncio.timeout(60):
            received = [(await anext(events)).type for _ in range(count)]
        assert received == ["item.created"] * count


@pytest.fixture
def long_waits(monkeypatch):
    """On a busy machine, either side could give up waiting."""
    monkeypatch.setattr("tidegate.live.sqlite._GATE_WAIT_SECONDS", 20)
    monkeypatch.setattr("tidegate.backends.sql.sqlite_gate._WAIT_SECONDS", 20)


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
async def test_read_then_write(live, engine, models, database_url, mode, long_waits):
    set_journal_mode(engine, mode)
    send_own_begin(engine)
    with engine.begin() as connection:
        connection.execute(sa.select(models.User)).all()
    async with expect_events(database_url, 20):
        for number in range(20):
            with engine.begin() as connection:
                assert len(connection.execute(sa.select(models.Item)).all()) == number
                await asyncio.sleep(0.05)  # the relay has the previous event to record
                connection.execute(sa.insert(models.Item).values(owner_id=1))
            await asyncio.sleep(number / 1000)


@pytest.mark.parametrize("sender", ["event", "driver"])
async def test_async_engine(live, engine, models, database_url, sender, long_waits):
    other = create_async_engine(
        engine.url.set(drivername="sqlite+aiosqlite"),
        poolclass=sa.NullPool,
        connect_args={"autocommit": False} if sender == "driver" else {},
    )
    if sender == "event":
        send_own_begin(other.sync_engine)
    async with other.begin() as connection:
        await connection.execute(sa.select(models.User))
    async with expect_events(database_url, 20):
        for number in range(20):
            async with other.begin() as connection:
                await connection.execute(sa.select(models.Item))
                await asyncio.sleep(0.05)
                await connection.execute(sa.insert(models.Item).values(owner_id=1))
            await asyncio.sleep(number / 1000)


async def test_back_to_back_transactions_do_not_block_events(
    live, engine, models, database_url, long_waits
):
    set_journal_mode(engine, "WAL")
    sa.event.listen(
        engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF")
    )
    send_own_begin(engine)
    engine.connect().begin().connection.close()  # creates the gate before the relay starts
    stop = threading.Event()

    def write():
        while not stop.is_set():
            with engine.begin() as connection:
                connection.execute(sa.select(models.Item)).all()
                stop.wait(0.3)
                connection.execute(sa.insert(models.Item).values(owner_id=1))

    writing = asyncio.create_task(asyncio.to_thread(write))
    try:
        async with expect_events(database_url, 5):
            pass
    finally:
        stop.set()
        await writing


async def test_begin_listener_for_all_engines(live, engine, database_url, long_waits):
    def begin(connection):
        connection.exec_driver_sql("BEGIN")

    sa.event.listen(sa.Engine, "begin", begin)
    try:
        engine.connect().begin().connection.close()  # creates the gate before the relay starts
        async with expect_events(database_url, 1):
            with engine.begin() as connection:
                live.publish(connection, "user:1", "item.created")
    finally:
        sa.event.remove(sa.Engine, "begin", begin)


async def test_open_transaction_does_not_stop_events(live, engine, models, database_url):
    set_journal_mode(engine, "WAL")
    send_own_begin(engine)
    with engine.begin() as reader:
        reader.execute(sa.select(models.Item)).all()
        async with expect_events(database_url, 1):
            with engine.begin() as writer:
                writer.execute(sa.insert(models.Item).values(owner_id=1))


@pytest.mark.parametrize("begin", [None, "BEGIN IMMEDIATE", "BEGIN"])
def test_only_deferred_transactions_create_a_file(live, engine, models, tmp_path, begin):
    if begin:
        send_own_begin(engine, begin)
    with engine.begin() as connection:
        connection.execute(sa.select(models.Item)).all()
        connection.execute(sa.update(models.Item).values(owner_id=2))
        connection.execute(sa.select(models.Item)).all()
    assert any(tmp_path.glob("*-tidegate-gate")) == (begin == "BEGIN")


async def test_transaction_after_a_long_write(live, engine, models, database_url, monkeypatch):
    monkeypatch.setattr("tidegate.live.sqlite._GATE_WAIT_SECONDS", 20)
    monkeypatch.setattr("tidegate.live.sqlite._YIELD_SECONDS", 0)
    monkeypatch.setattr("tidegate.backends.sql.sqlite_gate._WAIT_SECONDS", 1)
    set_journal_mode(engine, "WAL")
    send_own_begin(engine)
    engine.connect().begin().connection.close()  # creates the gate before the relay starts

    def write(*, before=0.0, after=0.0):
        with engine.begin() as connection:
            connection.execute(sa.select(models.Item)).all()
            time.sleep(before)
            connection.execute(sa.insert(models.Item).values(owner_id=1))
            time.sleep(after)

    def import_batches():
        write()
        write(after=2)  # the relay has the previous event to record, and stops waiting
        monkeypatch.setattr("tidegate.live.sqlite._YIELD_SECONDS", 0.2)  # for a busy machine
        write(before=0.3)

    async with expect_events(database_url, 3):
        await asyncio.to_thread(import_batches)


@pytest.mark.parametrize("mode", [0o600, 0o664])
def test_gate_has_the_databases_owner_and_permissions(live, engine, mode):
    database = Path(engine.url.database)
    database.chmod(mode)
    if os.geteuid() == 0:
        os.chown(database, 4321, 4322)
    send_own_begin(engine)
    with engine.begin():
        gate, model = Path(f"{database}-tidegate-gate").stat(), database.stat()
    assert (gate.st_mode, gate.st_uid, gate.st_gid) == (model.st_mode, model.st_uid, model.st_gid)


def test_frozen_relay_stops_delaying_reads(live, engine, models, monkeypatch):
    def read():
        with engine.begin() as connection:
            connection.execute(sa.select(models.Item)).all()

    send_own_begin(engine)
    read()
    with Path(f"{engine.url.database}-tidegate-gate").open() as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        read()
        monkeypatch.setattr("tidegate.live.sqlite._GATE_WAIT_SECONDS", 60)
        reader = threading.Thread(target=read)
        reader.start()
        reader.join(30)
        waits = reader.is_alive()
    reader.join()
    assert not waits


def test_autocommit_set_by_a_listener(live, engine, models, tmp_path):
    engine.dispose()
    sa.event.listen(
        engine,
        "connect",
        lambda dbapi_connection, _: setattr(dbapi_connection, "autocommit", False),
    )
    with engine.begin() as connection:
        connection.execute(sa.select(models.Item)).all()
    assert any(tmp_path.glob("*-tidegate-gate"))
