"""Concurrent reads on PostgreSQL take few statements, and stay independent."""

import asyncio
import random
from contextlib import asynccontextmanager

import psycopg
import pytest

from tests.gateway.brokers.postgres_support import running
from tests.support.databases import pgbouncer
from tests.support.postgres_servers import create_owned_database, query, query_in_thread
from tests.support.servers import eventually
from tidegate._internal.clock import monotonic
from tidegate.backends.postgres.session import Session
from tidegate.errors import BrokerUnavailable
from tidegate.events.sql import schema_sql
from tidegate.gateway.brokers.base import PAGE_BYTES, PublishError, PublishResult
from tidegate.gateway.brokers.memory import KEEP_SECONDS
from tidegate.gateway.brokers.postgres import reader
from tidegate.testing.broker_harness import requests_for, stored

pytestmark = pytest.mark.slow

AGE_CHANNELS = "UPDATE tidegate_broker_channel SET used = used - 0.75 * keep"
COUNT_FRESH = """
SELECT count(*) FROM tidegate_broker_channel WHERE used + keep / 2 > date_part('epoch', now())"""
LOCK_WAITS = "SELECT 1 FROM pg_stat_activity WHERE usename = user AND wait_event_type = 'Lock'"


@pytest.fixture
def url(postgres):
    url = create_owned_database(postgres)
    query(url, schema_sql("postgresql"))
    return url


@pytest.fixture(params=["direct", pytest.param("pooled", marks=pytest.mark.backends)])
def broker_url(request, url):
    if request.param == "direct":
        yield url
    else:
        with pgbouncer(url) as pooled:
            yield pooled


@pytest.fixture
async def broker(broker_url):
    async with running(broker_url, timeout=60) as broker:
        yield broker


@pytest.fixture
def responses(monkeypatch):
    """The rows of each statement that has succeeded."""
    responses = []
    fetch = Session.fetch

    async def record(*arguments, **options):
        responses.append(await fetch(*arguments, **options))
        return responses[-1]

    monkeypatch.setattr(Session, "fetch", record)
    return responses


@pytest.fixture(params=["history", "subscribe"])
def read_head(request):
    async def read_head(broker, name):
        if request.param == "history":
            return (await broker.history(name)).head
        return (await broker.subscribe([name]))[name]

    return read_head


async def publish(broker, names, data=1):
    return stored(await broker.publish([requests_for(name, [data])[0] for name in names]))


@asynccontextmanager
async def transaction(url, statement, *arguments):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute(statement, arguments)
        yield connection


def creating(url, names):
    return transaction(url, "SELECT tidegate_broker_open(%s)", names)


@pytest.mark.parametrize("age", ["new", "fresh", "old"])
async def test_a_wave_takes_few_statements(url, broker, responses, read_head, age):
    names = [f"user:{n}" for n in range(1000)]
    if age != "new":
        await publish(broker, names)
    if age == "old":
        await query_in_thread(url, AGE_CHANNELS)
    responses.clear()
    heads = await asyncio.gather(*(read_head(broker, name) for name in names))
    assert len(responses) < 100
    assert query(url, COUNT_FRESH) == [(1000,)]
    assert dict(zip(names, heads, strict=True)) == await broker.heads(names)


@pytest.mark.parametrize("method", ["history", "get_snapshot"])
async def test_a_publish_overtakes_a_wave(broker, method):
    reads = [asyncio.create_task(getattr(broker, method)(f"new:{n}")) for n in range(2000)]
    await reads[0]
    await publish(broker, ["a"])
    assert sum(read.done() for read in reads) < 1900
    await asyncio.gather(*reads)


async def test_combined_pages_equal_single_pages(broker):
    rng = random.Random(1)
    results = await publish(broker, rng.choices("abc", k=30))
    await broker.remove_history("c")
    bounds = [None, "", *(result.position for result in results)]

    def read(seed):
        choose = random.Random(seed).choice
        options = {"limit": choose([0, 1, 5, 100]), "newest_first": choose([False, True])}
        return broker.history(choose("abcd"), after=choose(bounds), **options)

    assert await asyncio.gather(*map(read, range(200))) == [await read(n) for n in range(200)]


async def test_a_statement_returns_a_bounded_number_of_bytes(broker, responses):
    await publish(broker, ["large"] * 4, "x" * (PAGE_BYTES // 8))
    responses.clear()
    pages = await asyncio.gather(*map(broker.history, ["large"] * 8))
    assert [len(page.publications) for page in pages] == [4] * 8
    assert max(len(repr(list(map(tuple, rows)))) for rows in responses) < 2 * PAGE_BYTES


async def test_a_read_sees_every_earlier_publish(broker, read_head):
    async def work(worker):
        for turn in range(10):
            (result,) = await publish(broker, [f"room:{turn}:{worker % 5}"])
            assert (await read_head(broker, result.channel)).position >= result.position
            await read_head(broker, f"room:{turn + 1}:{-worker % 5}")  # beside its first publish

    await asyncio.gather(*map(work, range(20)))


@pytest.mark.parametrize("locked_first", [False, True])
async def test_locked_channels_hold_up_no_other(url, broker, read_head, locked_first):
    locked = [f"locked:{n}" for n in range(5)]
    others = ["fresh", "old", "a-new", "z-new"]
    await publish(broker, ["old"])
    await query_in_thread(url, AGE_CHANNELS)
    await publish(broker, ["fresh"])
    async with creating(url, locked) as connection:
        await connection.execute("UPDATE tidegate_broker_channel SET used = used")
        names = locked + others if locked_first else others + locked
        reads = {name: asyncio.create_task(read_head(broker, name)) for name in names}
        await asyncio.gather(*(reads[name] for name in others))
        await read_head(broker, "later")
        await broker.heads([])
        await publish(broker, ["a-new"])
        assert not any(reads[name].done() for name in locked)
    assert {name: await reads[name] for name in locked} == await broker.heads(locked)


@pytest.mark.parametrize("ending", ["commit", "rollback"])
async def test_a_read_waits_only_for_its_own_lock(url, broker, read_head, ending):
    async with creating(url, ["a"]), creating(url, ["b"]) as connection:
        abandoned = asyncio.create_task(read_head(broker, "a"))
        await eventually(lambda: query(url, LOCK_WAITS))
        abandoned.cancel()
        await asyncio.wait([abandoned])
        read = asyncio.create_task(read_head(broker, "b"))
        await asyncio.create_task(read_head(broker, "c"))
        await getattr(connection, ending)()
        await read
        assert query(url, LOCK_WAITS)


async def test_invalid_and_cancelled_reads_leave_the_others(broker, read_head):
    invalid = ["\0", "\ud800", random.Random(1).randbytes(4000).hex()]
    for turns in range(1, 30, 7):
        names = [f"{turns}:{n}" for n in range(10)] + invalid
        reads = [asyncio.create_task(read_head(broker, name)) for name in names]
        for _ in range(turns):
            await asyncio.sleep(0)
        for read in reads[:5]:
            read.cancel()
        results = await asyncio.gather(*reads, return_exceptions=True)
        assert [head.position for head in results[5:10]] == [""] * 5
        assert [type(error) for error in results[10:]] == [BrokerUnavailable] * 3


async def test_queued_reads_time_out_together(url, read_head):
    async with running(url, timeout=3) as broker:
        async with transaction(url, "LOCK tidegate_broker_channel"):
            reads = [asyncio.create_task(read_head(broker, "a")) for _ in range(1000)]
            await asyncio.wait([reads[300]])  # of the second batch
            await asyncio.sleep(1)
        results = await asyncio.gather(*reads, return_exceptions=True)
        assert set(map(type, results)) == {BrokerUnavailable}
        await asyncio.gather(*(read_head(broker, name) for name in "abc"))


async def test_a_stop_fails_waiting_reads(url, broker, read_head):
    async with creating(url, ["a"]):
        reads = [asyncio.create_task(read_head(broker, "a")) for _ in range(3)]
        await asyncio.create_task(read_head(broker, "b"))
        reads += [asyncio.create_task(read_head(broker, "a")) for _ in range(600)]
        await asyncio.sleep(0)
        await broker.stop()
        errors = await asyncio.gather(*reads, return_exceptions=True)
    assert set(map(str, errors)) == {"the broker is not running"}


async def test_every_concurrent_check_notices_a_read_only_server(url, postgres):
    name = url.rpartition("/")[2]
    async with running(url) as broker:
        await publish(broker, ["a"])
        postgres.execute(f"ALTER ROLE {name} SET default_transaction_read_only = on")
        postgres.execute(
            f"SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = '{name}'"
        )
        for _ in range(3):
            reads = broker.heads(["a"]), broker.heads([]), broker.history("a")
            results = await asyncio.gather(*reads, return_exceptions=True)
            assert set(map(type, results)) == {BrokerUnavailable}


async def test_reads_work_with_the_page_function_of_an_early_release(url):
    definition = "SELECT pg_get_functiondef('tidegate_broker_{}'::regproc)"
    ((page,),) = query(url, definition.format("page"))
    ((history,),) = query(url, definition.format("history"))
    query(url, "DROP FUNCTION tidegate_broker_page")
    query(url, page.replace("SETOF record", "SETOF tidegate_broker_event"))
    query(url, history.partition(" AS e (")[0] + " e; END $function$")
    async with running(url) as broker:
        await publish(broker, "abc")
        pages = await asyncio.gather(*map(broker.history, "abc"))
    assert [len(page.publications) for page in pages] == [1, 1, 1]


async def test_publishes_work_as_soon_as_a_read_does(url, monkeypatch):
    async def time_out(*_):
        raise TimeoutError

    monkeypatch.setattr("tidegate.gateway.brokers.postgres.pool._FAIL_FAST_SECONDS", 3600)
    async with running(url, timeout=60) as broker:
        with monkeypatch.context() as outage:
            outage.setattr(Session, "borrow", time_out)
            (refused,) = await broker.publish(requests_for("a", [1]))
        assert isinstance(refused, PublishError)
        await broker.heads([])
        (accepted,) = await broker.publish(requests_for("a", [1]))
        assert isinstance(accepted, PublishResult)


async def test_reads_wait_for_a_connection_if_the_server_refuses_another(
    url, postgres, read_head, monkeypatch
):
    refusals = []
    borrow = Session.borrow

    async def record(database):
        try:
            return await borrow(database)
        except Exception as error:
            refusals.append(error)
            raise

    monkeypatch.setattr(Session, "borrow", record)
    async with running(url, timeout=60) as broker:
        # The listener takes the pool's connection, so give the pool another one before the limit
        # applies. PostgreSQL may refuse both of two clients that race for its last slot.
        await broker.subscribe(["first"])
        await eventually(lambda: broker._running.shared.listener._accepting)
        await broker.history("first")
        async with transaction(url, "LOCK tidegate_broker_channel"):
            postgres.execute(f"ALTER ROLE {url.rpartition('/')[2]} CONNECTION LIMIT 0")
            reads = [asyncio.create_task(read_head(broker, f"a:{n}")) for n in range(20)]
            reads.append(asyncio.create_task(publish(broker, ["b"])))
            await eventually(lambda: refusals)
        await asyncio.gather(*reads)


async def test_a_refused_read_reaches_the_idle_connection(url, postgres, monkeypatch):
    refusals = []
    borrow = Session.borrow

    async def record(database):
        try:
            return await borrow(database)
        except Exception as error:
            refusals.append(error)
            raise

    monkeypatch.setattr(Session, "borrow", record)
    async with running(url, timeout=60) as broker:
        shared = broker._running.shared
        async with shared.session() as lost, shared.session() as healthy:
            postgres.execute(f"ALTER ROLE {url.rpartition('/')[2]} CONNECTION LIMIT 0")
            await healthy.release()
            await lost.discard()  # its entry is the newest in the pool
        await asyncio.wait_for(broker.history("a"), 20)
        assert len(refusals) < 5


async def test_a_locked_channel_holds_up_no_other_on_four_connections(url, read_head):
    async with running(url, timeout=60, max_connections=4) as broker:
        relay = broker._running.shared.keep_session()
        async with relay, creating(url, ["locked"]):
            locked = asyncio.create_task(broker.subscribe(["locked"]))
            await asyncio.sleep(0.2)
            await read_head(broker, "other")
            assert not locked.done()
        await locked


async def test_known_channels_take_the_prepared_call_on_four_connections(url, monkeypatch):
    are_prepared = []
    fetch = Session.fetch

    async def record(session, statement, arguments, **options):
        if ["polled"] in arguments:
            are_prepared.append(options["reuse"])
        return await fetch(session, statement, arguments, **options)

    monkeypatch.setattr(Session, "fetch", record)
    monkeypatch.setattr(reader, "_MAX_KNOWN", 2)
    async with (
        running(url, timeout=60, max_connections=4) as broker,
        broker._running.shared.keep_session(),
    ):
        heads = await broker.heads(["polled"])
        await query_in_thread(url, AGE_CHANNELS)
        async with transaction(url, "UPDATE tidegate_broker_channel SET used = used"):
            assert await broker.heads(["polled"]) == heads
        await broker.heads(["too", "many"])
        await broker.heads(["polled"])
    assert are_prepared == [False, True, False]


async def test_a_channel_is_forgotten_before_a_sweep_can_remove_it(url, monkeypatch):
    async with running(url, timeout=60, max_connections=4) as broker:
        async with broker._running.shared.keep_session():
            await broker.heads(["swept"])
            monkeypatch.setattr(reader, "monotonic", lambda: monotonic() + KEEP_SECONDS / 2)
            await query_in_thread(url, "DELETE FROM tidegate_broker_channel")
            async with creating(url, ["swept"]):
                locked = asyncio.create_task(broker.heads(["swept"]))
                await asyncio.sleep(0.2)
                await asyncio.wait_for(broker.heads(["other"]), 20)
        await locked


async def test_a_read_fails_at_once_if_the_server_refuses_every_connection(url, postgres):
    name = url.rpartition("/")[2]
    async with running(url, timeout=600) as broker:
        postgres.execute(f"ALTER ROLE {name} CONNECTION LIMIT 0")
        postgres.execute(
            f"SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = '{name}'"
        )
        for _ in range(3):
            reads = broker.heads(["a"]), broker.heads(["b"]), broker.history("a")
            results = await asyncio.gather(*reads, return_exceptions=True)
        assert all("too many connections" in str(error) for error in results)


async def test_reads_leave_one_of_four_connections_for_publishes(url):
    async with running(url, timeout=60, max_connections=4) as broker:
        relay = broker._running.shared.keep_session()
        async with relay, transaction(url, "LOCK tidegate_broker_snapshot"):
            reads = [asyncio.create_task(broker.get_snapshot(name)) for name in "ab"]
            await eventually(lambda: query(url, LOCK_WAITS))
            await asyncio.sleep(0.5)  # the pool would have grown for the second read
            await asyncio.wait_for(publish(broker, ["c"]), 20)
            assert not any(read.done() for read in reads)
        await asyncio.gather(*reads)
