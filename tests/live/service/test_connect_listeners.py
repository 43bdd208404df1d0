"""A ``connect`` listener on the `Engine` class also runs on Tidegate's own connections."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.live.helpers import on_sqlite
from tidegate import EventBus
from tidegate.errors import TidegateError
from tidegate.events.transports import OutboxTransport
from tidegate.live.service import LiveService

pytestmark = pytest.mark.slow


@pytest.fixture
def listen(request):
    def listen(listener, event="connect"):
        sa.event.listen(sa.Engine, event, listener)
        request.addfinalizer(lambda: sa.event.remove(sa.Engine, event, listener))

    return listen


def is_async(connection):
    return type(connection).__name__.startswith("AsyncAdapt")


async def deliver_event(database_url, live, engine):
    service = LiveService(database_url)
    try:
        await service.start()
        async with asyncio.timeout(30), service.gateway.subscribe("news") as events:
            with engine.begin() as connection:
                live.publish(connection, "news", "said", "a")
            assert await anext(event.data async for event in events if event.id) == "a"
    finally:
        await service.stop()


async def test_only_the_failing_listener_is_skipped(
    database_url, live, engine, listen, caplog, request
):
    def fails(connection, _record):
        connection.cursor().execute("SELECT 1")
        if is_async(connection):
            connection.only_in_the_applications_driver()

    fails.__qualname__ += request.node.name  # a process reports each name once
    later = []
    listen(fails)
    listen(lambda connection, _record: later.append(is_async(connection)))
    await deliver_event(database_url, live, engine)
    assert True in later
    (warning,) = [message for message in caplog.messages if "connect listener" in message]
    assert fails.__qualname__ in warning
    assert "only_in_the_applications_driver" in warning


@on_sqlite
async def test_the_applications_engines_keep_the_listener(database_url, live, engine, listen):
    def fails(_connection, _record):
        raise LookupError

    engine.connect().close()  # the pool's connection predates the listener
    listen(fails)
    await deliver_event(database_url, live, engine)
    with pytest.raises(LookupError):
        sa.create_engine(engine.url, poolclass=sa.NullPool).connect()
    url = engine.url.set(drivername="sqlite+aiosqlite")
    with pytest.raises(LookupError):
        await create_async_engine(url, poolclass=sa.NullPool).connect()


@pytest.mark.parametrize("wraps", [False, True])
async def test_a_database_error_is_never_skipped(database_url, live, engine, listen, wraps):
    def set_role(connection, _record):
        try:
            connection.cursor().execute("SET ROLE missing")
        except Exception as error:
            if wraps:
                raise RuntimeError("no role") from error
            raise

    listen(set_role)
    with pytest.raises((TidegateError, RuntimeError), match=r"(?i)role|SET|is not granted"):
        await deliver_event(database_url, live, engine)


@pytest.mark.parametrize("failure", ["parameter", "two"])
async def test_the_log_names_a_listener_that_fails_the_connection(
    database_url, live, engine, listen, failure, caplog, request
):
    calls = {"parameter": ("SELECT %s", (1,)), "two": ("SELECT 1; SELECT 2",)}
    if engine.dialect.name == "mysql":  # its async driver accepts both calls above
        calls = {"parameter": ("SELECT ?",), "two": ("SELECT 1 SELECT 2",)}
    arguments = calls[failure]

    def configure(connection, _record):
        if is_async(connection):
            connection.cursor().execute(*arguments)

    configure.__qualname__ += request.node.name  # a process reports each name once
    listen(configure)
    for _ in range(2):
        with pytest.raises(TidegateError):
            await deliver_event(database_url, live, engine)
    (warning,) = [message for message in caplog.messages if "connect listener" in message]
    assert configure.__qualname__ in warning
    assert "cannot open" in warning


@on_sqlite
@pytest.mark.parametrize("event", ["first_connect", "connect", "checkout", "checkin", "close"])
@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
async def test_a_listener_that_writes_does_not_fail_a_read(
    database_url, live, engine, listen, event, journal, caplog
):
    def write(connection, *_):
        if not is_async(connection):
            return  # SQLite refuses a checkpoint on the connection that has just switched to WAL
        cursor = connection.cursor()
        cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        cursor.fetchall()
        connection.cursor().execute("PRAGMA user_version = 7")

    with engine.connect() as connection:
        connection.exec_driver_sql(f"PRAGMA journal_mode = {journal}").all()
    listen(write, event)
    await deliver_event(database_url, live, engine)
    assert [record for record in caplog.records if record.levelname != "INFO"] == []


@on_sqlite
async def test_a_refused_write_is_never_skipped_on_a_writable_connection(
    database_url, live, listen
):
    def write(connection, *_):
        connection.cursor().execute("PRAGMA query_only = ON")
        connection.cursor().execute("PRAGMA user_version = 7")

    listen(write)
    with pytest.raises(TidegateError, match="readonly"):
        async with EventBus(transports=[OutboxTransport(database_url, relay=False)]):
            pass
