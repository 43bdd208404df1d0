"""``timeout=`` and stuck calls on the outbox, Redis and NATS, and with ``tx``."""

import asyncio
import threading
from contextlib import suppress

import pytest
import sqlalchemy as sa

from tests.events.outbox import durable
from tests.events.outbox.support import create_tables, sql
from tests.events.transports.durable.support import drained, item, make_bus, until
from tidegate.events import InboxRetentionTooShort, Retry

INSERT = sa.text("INSERT INTO effect VALUES (:n)")
FAILED = 0


@pytest.fixture(params=["outbox", "redis", pytest.param("nats", marks=pytest.mark.backends)])
def bus(request, sqlite_url):
    if request.param == "outbox":
        return durable.make_bus(sqlite_url)
    return make_bus(request.getfixturevalue(request.param))


async def test_a_hanging_call_becomes_a_dead_letter_and_its_key_continues(bus):
    seen = durable.record(bus, hang=[1], group="g", timeout=0.02, retry=Retry(2, base=0.01))
    async with bus:
        await bus.publish_batch(map(item, range(3)), key="k")
        await until(lambda: 2 in seen)
        (letter,) = await until(bus.dlq.list)
    assert seen == [0, 1, 1, 2]
    assert "exceeded its timeout" in letter.error


async def test_a_cancellation_just_after_a_call_does_not_block_its_key(backend):
    bus = make_bus(backend)
    seen = []

    async def handler(number):
        if not seen:
            asyncio.current_task().cancel()  # as the application's own, late deadline would
        seen.append(number)

    bus.subscribe("item", handler, group="g")
    async with bus:
        await bus.publish_batch(map(item, range(2)), key="k")
        await until(lambda: 1 in seen or len(seen) > 3)
        assert seen == [0, 1]
        await drained(bus)


async def test_each_stuck_call_is_logged_once(bus, monkeypatch, caplog):
    monkeypatch.setattr("tidegate.events.consume.handler_health._STUCK_SECONDS", 0.05)
    released = asyncio.Event()
    slow_calls = []

    @bus.on("item", group="a", concurrency=2)
    async def stuck():
        await released.wait()

    @bus.on("item", group="b", timeout=600)
    async def slow(number):
        slow_calls.append(number)
        await released.wait()

    async with bus:
        for name in "first", "second":
            await bus.publish(item(1), id=name)
            await until(lambda name=name: f"from item '{name}'" in caplog.text and slow_calls)
        await asyncio.sleep(0.2)
        assert caplog.text.count(".stuck has not returned") == 2
        assert ".slow has not returned" not in caplog.text
        released.set()


async def test_timeout_replaces_handler_timeout(backend):
    bus = make_bus(backend, handler_timeout=0.01)

    @bus.on("item", group="g", timeout=60, retry=Retry(attempts=1))
    async def slow():
        await asyncio.sleep(0.1)

    async with bus:
        await bus.publish(item(1))
        await drained(bus)
        assert not await bus.dlq.list()


async def test_the_retention_must_cover_each_attempts_timeout(sqlite_url):
    bus = durable.make_bus(sqlite_url)
    durable.record(bus, deduplicate=True, timeout=86400, retry=Retry(attempts=100, base=0))
    with pytest.raises(InboxRetentionTooShort):
        await bus.start()


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_tx_rolls_back_while_its_call_hangs(url, kind, caplog):
    await sql(url, "CREATE TABLE effect (n INTEGER)")
    bus = durable.make_bus(url)
    hanging = threading.Event()
    released = threading.Event()
    returned = threading.Event()

    async def write_async(number, tx):
        if hanging.is_set():
            await tx.execute(INSERT, {"n": number})
            return
        hanging.set()
        with suppress(asyncio.CancelledError):
            await tx.execute(INSERT, {"n": FAILED})
            await asyncio.Event().wait()
        returned.set()

    def write(number, tx):
        if hanging.is_set():
            tx.execute(INSERT, {"n": number})
            return
        hanging.set()
        with suppress(sa.exc.DBAPIError):
            tx.execute(INSERT, {"n": FAILED})
            released.wait(100)
            with tx.begin_nested():  # outside a transaction, SQLite would commit this
                tx.execute(INSERT, {"n": FAILED})
        returned.set()

    handler = write_async if kind == "async" else write
    bus.subscribe("item", handler, group="g", timeout=0.5, retry=Retry(attempts=20, cap=0.01))
    async with bus:
        await bus.publish(item(1))
        try:
            await until(lambda: sql(url, "SELECT n FROM effect"))
        finally:
            released.set()
        await until(returned.is_set)
        await bus.publish(item(2))
        await until(lambda: sql(url, "SELECT n FROM effect WHERE n = 2"))
    assert await sql(url, "SELECT n FROM effect ORDER BY n") == [(1,), (2,)]
    assert "returned with" not in caplog.text


@pytest.mark.parametrize(
    ("database_url", "endless"),
    [
        pytest.param("postgresql", "SELECT pg_sleep(100)", id="postgresql"),
        pytest.param(
            "mariadb",  # its SLEEP would notice the closed socket
            "SELECT BENCHMARK(1000000000, SHA2('x', 512))",
            id="mariadb",
            marks=pytest.mark.backends,
        ),
    ],
    indirect=["database_url"],
)
@pytest.mark.parametrize("through", ["session", "driver"])
async def test_a_tx_rolls_back_while_its_statement_hangs(url, endless, through):
    """A busy server does not notice a closed socket, and would keep the retry's locks."""
    await sql(url, "CREATE TABLE effect (n INTEGER)")
    bus = durable.make_bus(url)
    hanging = threading.Event()

    @bus.on("item", group="g", timeout=0.5, retry=Retry(attempts=20, cap=0.01))
    def write(number, tx):
        if hanging.is_set():
            tx.execute(INSERT, {"n": number})
            return
        tx.execute(INSERT, {"n": FAILED})
        hanging.set()
        if through == "session":
            tx.execute(sa.text(endless))
        else:  # SQLAlchemy does not see this statement fail, so its pool ends no session
            with tx.connection().connection.cursor() as cursor:
                cursor.execute(endless)

    async with bus:
        await bus.publish(item(1))
        assert await until(lambda: sql(url, "SELECT n FROM effect")) == [(1,)]


@pytest.mark.backends
async def test_mysql_allows_ten_idle_minutes_or_the_timeout(mariadb):
    bus = durable.make_bus(await create_tables(mariadb.create_database()))
    limits = {}
    for timeout in None, 60, 3600:

        async def read_limit(_number, tx, key=timeout):
            limits[key] = await tx.scalar(sa.text("SELECT @@wait_timeout"))

        bus.subscribe("item", read_limit, group=f"g{timeout}", timeout=timeout)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: len(limits) == 3)
    assert limits == {None: 600, 60: 600, 3600: 3630}
