"""A node with more work than it can do slows its runs, but a silent broker still ends them."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, aclosing

import pytest

from tests.runs.support import Save, first_event, node, read, script
from tests.support.nats_servers import nats_server
from tests.support.postgres_servers import postgres_broker
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Gateway
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.nats import broker as nats_broker
from tidegate.gateway.brokers.nats.broker import NatsBroker
from tidegate.gateway.brokers.postgres.pool import Pool
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.node import hub, joins
from tidegate.gateway.node.node import Node
from tidegate.gateway.publish.publishing import DeliveryBudget
from tidegate.runs import Runs, backpressure, producer, reader, urgent_joins
from tidegate.runs.claims import StartRules


class Gated(MemoryBroker):
    """Holds writes, and reads from a run's start, while their gates are closed."""

    _reads_take_turns = NatsBroker._reads_take_turns

    def __init__(self):
        super().__init__()
        self.writes, self.reads = asyncio.Event(), asyncio.Event()
        self.writes.set()
        self.reads.set()
        self.held_reads = 0
        self.failures = 0
        self.types = Counter()

    async def publish(self, batch):
        await self.writes.wait()
        self.types.update(request.type for request in batch)
        return await super().publish(batch)

    async def history(self, channel, **options):
        if not options.get("newest_first"):
            self.held_reads += 1
            await self.reads.wait()
            if self.failures:
                self.failures -= 1
                raise BrokerUnavailable("the read failed")
        return await super().history(channel, **options)


async def settle():
    for _ in range(200):
        await asyncio.sleep(0)


async def export(start, counts, key, size=1):
    await start.wait()
    while True:
        counts[key] += 1
        yield "x" * size


@pytest.mark.parametrize(("size", "tokens", "limit"), [(1, 70, 2500), (17_000, 12, 900)])
async def test_runs_share_a_bounded_queue(size, tokens, limit):
    store, start, counts = Gated(), asyncio.Event(), Counter()

    async def answer(key):
        await start.wait()
        for _ in range(tokens):
            counts[key] += 1
            yield "x" * size

    async with node(store, producer_timeout=500) as runs:
        started = [await runs.start(str(key), answer(key), user=1) for key in range(100)]
        store.writes.clear()
        start.set()
        await eventually(lambda: len(counts) == 100)
        queued = counts.total()
        store.writes.set()
        assert {await run.wait() for run in started} == {"finished"}
    assert queued < limit


@pytest.mark.parametrize(("exports", "size"), [(8, 1), (15, 1), (10, 60_000)])
async def test_fast_runs_leave_a_chat_its_share(exports, size, monkeypatch):
    monkeypatch.setattr(backpressure, "_NODE_RECORDS", 200)
    store, start, model, counts = Gated(), asyncio.Event(), asyncio.Queue(), Counter()

    async def chat():
        while True:
            yield await model.get()

    async with node(store, producer_timeout=500) as runs:
        for key in range(exports):
            await runs.start(str(key), export(start, counts, key, size), user=1)
        await runs.start("chat", chat(), user=1)
        store.writes.clear()
        start.set()
        for trip in range(8):
            for _ in range(6):  # Two trips of these fit into a share.
                model.put_nowait("token")
            await settle()
            if trip == 2:
                counts.clear()  # The first runs began with an empty queue.
            store.writes.set()  # Completes only the writes that are waiting.
            store.writes.clear()
            await settle()
        unread, taken = model.qsize(), [counts[key] for key in range(exports)]
        store.writes.set()
    assert unread == 0
    assert max(taken) <= 1.5 * min(taken)


async def test_runs_that_are_stopped_in_a_pause_return_their_shares(monkeypatch):
    monkeypatch.setattr(backpressure, "_NODE_RECORDS", 40)
    store, start, counts = Gated(), asyncio.Event(), Counter()
    start.set()
    async with node(store, producer_timeout=500) as runs:
        for key in range(3):
            run = await runs.start("k", export(start, counts, key), user=1)
            store.writes.clear()
            await settle()
            queued = counts[key]
            store.writes.set()
            await run.stop()
            await run.wait()
            assert queued == 40


async def test_overloaded_runs_queue_batches_only_while_the_queue_is_short(monkeypatch):
    monkeypatch.setattr(backpressure, "_NODE_RECORDS", 8)
    store, start, counts = Gated(), asyncio.Event(), Counter()
    async with node(store, producer_timeout=500) as runs:
        for key in range(6):
            await runs.start(str(key), export(start, counts, key), user=1)
        store.writes.clear()
        start.set()
        await eventually(lambda: len(counts) == 6)
        queued = list(counts.values())
        store.writes.set()
    assert queued == [8, 4, 4, 1, 1, 1]


@pytest.mark.slow
async def test_overloaded_runs_still_write_batches_on_nats(monkeypatch):
    monkeypatch.setattr(backpressure, "_NODE_RECORDS", 1)
    sizes = []

    class Counting(NatsBroker):
        async def publish(self, batch):
            sizes.append(sum(request.type == "message" for request in batch))
            return await super().publish(batch)

    with nats_server() as server:
        async with node(Counting(server.url), producer_timeout=500) as runs:
            run = await runs.start("k", script(*"a" * 24), user=1)
            assert await read(run) == (["a"] * 24, None)
    assert [size for size in sizes if size] == [8, 8, 8]


@pytest.mark.long
async def test_readers_keep_up_with_their_producers(broker, key):
    counts, start = Counter(), asyncio.Event()

    async def answer():
        yield "first"
        await start.wait()
        for _ in range(200):
            await asyncio.sleep(0)
            counts["yielded"] += 1
            counts["behind"] = max(counts["behind"], counts["yielded"] - counts["token"])
            yield "token"

    async def count_events(run):
        async for event in run.events():
            counts[event.data] += 1

    async with node(broker) as runs:
        started = [await runs.start(f"{key}{n}", answer(), user=1) for n in range(150)]
        readers = asyncio.gather(*map(count_events, started))
        await eventually(lambda: counts["first"] == 150, 60)
        start.set()
        await readers
    assert counts["token"] == 30_000
    assert counts["behind"] < 6000


def test_only_runs_are_delivered_faster_than_a_node_publishes():
    def count_until_pause(channel, size):
        budget = DeliveryBudget()
        return next(number for number in range(1, 10_000) if budget.spend(channel, size))

    assert [count_until_pause("room:1", size) for size in (1, 65_536)] == [32, 4]
    assert [count_until_pause("$run:1:a:b", size) for size in (1, 65_536)] == [512, 64]


async def test_finished_runs_are_verified_in_turns_with_heartbeats(monkeypatch):
    monkeypatch.setattr(producer, "_READ_TURN_SECONDS", 600)
    store = Gated()
    async with node(store) as runs:
        store.reads.clear()
        started = [await runs.start(str(key), script("a"), user=1) for key in range(40)]
        await eventually(lambda: store.types["run_heartbeat"] >= 40 + 40)
        held = store.held_reads
        store.failures = 1
        store.reads.set()
        assert [await read(run) for run in started] == [(["a"], None)] * 40
    assert held == 16


async def test_heartbeats_are_rarer_after_a_slow_write():
    now, pauses = asyncio.get_running_loop().time, []

    class SlowWrites(MemoryBroker):
        stored_at = None

        async def publish(self, batch):
            if self.stored_at is not None:
                pauses.append(now() - self.stored_at)
            elif batch[0].type == "message":
                await asyncio.sleep(0.4)
                self.stored_at = now()
            return await super().publish(batch)

    async with node(SlowWrites(), producer_timeout=10) as runs:
        await runs.start("k", script("a", 600.0), user=1)
        await eventually(lambda: pauses, 60)
    assert pauses[0] > 1.5  # A busy machine only adds to it. After a fast write, it is 0.5 to 1.


async def test_a_threads_next_run_still_waits_for_its_predecessor_after_a_slow_write():
    stored, closed, overlaps = asyncio.Event(), asyncio.Event(), []
    rules = StartRules(thread="thread")

    class SlowWrite(MemoryBroker):
        async def publish(self, batch):
            if batch[0].type == "message" and not stored.is_set():
                await asyncio.sleep(1)
                stored.set()
            return await super().publish(batch)

    async def successor():
        overlaps.append(not closed.is_set())
        yield "b"

    async with (
        Gateway(SlowWrite()) as gateway,
        Runs(gateway, producer_timeout=20, shutdown_timeout=0) as here,
        Runs(gateway, producer_timeout=20, shutdown_timeout=0) as there,
    ):
        silent = script("a", 600.0, closed=closed)
        await here.start("first", silent, user=1, replace=False, rules=rules)
        await eventually(stored.is_set, 60)
        await there.start("second", successor(), user=1, replace=False, rules=rules)
        await eventually(lambda: overlaps, 60)
    assert overlaps == [False]


async def test_silent_reads_do_not_keep_their_turns(monkeypatch):
    monkeypatch.setattr(producer, "_READ_TURN_SECONDS", 0.01)
    store = Gated()
    async with node(store, producer_timeout=500) as runs:
        store.reads.clear()
        for key in range(40):
            await runs.start(str(key), script("a"), user=1)
        await eventually(lambda: store.held_reads == 40)
        store.reads.set()


@pytest.mark.slow
@pytest.mark.parametrize("gate", ["writes", "reads"])
async def test_a_complete_answer_outlasts_its_timeout(gate):
    store, save, timed_out = Gated(), Save(), asyncio.Event()
    async with node(store, timeout=0.3, producer_timeout=20) as runs:
        endless = await runs.start("endless", script(600.0, closed=timed_out), user=1)
        run = await runs.start("k", script("a"), user=1, on_end=save)
        getattr(store, gate).clear()
        await eventually(timed_out.is_set, 60)
        getattr(store, gate).set()
        assert await read(endless) == ([], "timeout")
        assert (await read(run), save.saved) == ((["a"], None), [("finished", ["a"])])


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"producer_timeout": 0.5}, "producer_lost"),
        ({"producer_timeout": 0.5, "timeout": 0.1}, "producer_lost"),
    ],
)
async def test_the_deadlines_end_a_run_that_cannot_be_verified(options, code):
    store, save = Gated(), Save()
    async with node(store, **options) as runs:
        store.reads.clear()
        run = await runs.start("k", script("a"), user=1, on_end=save)
        await eventually(lambda: save.saved)
        store.reads.set()
        assert (save.saved, await read(run)) == ([("failed", ["a"])], (["a"], code))


@pytest.mark.parametrize("page", ["is late", "fails", "hangs"])
async def test_a_slow_page_is_awaited_while_other_runs_get_theirs(page, monkeypatch):
    monkeypatch.setattr(producer, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(producer, "_BUSY_SECONDS", 0.1 if page == "hangs" else 600)
    released, slow_channels = asyncio.Event(), []

    class OneSlowChannel(MemoryBroker):
        async def history(self, channel, **options):
            if not options.get("newest_first"):
                slow_channels.append(channel)
                if channel == slow_channels[0]:
                    if page == "fails":
                        raise BrokerUnavailable("the read failed")
                    await released.wait()
            return await super().history(channel, **options)

    async with node(OneSlowChannel(), producer_timeout=1) as runs:
        slow = await runs.start("slow", script("a"), user=1)
        await eventually(lambda: slow_channels)
        outcome = asyncio.create_task(slow.wait())
        for _ in range(150 if page == "is late" else 0):
            await (await runs.start("other", script("a", 0.01), user=1)).wait()
        while page != "is late" and not outcome.done():
            await (await runs.start("other", script("a", 0.01), user=1)).wait()
        released.set()
        assert await outcome == ("finished" if page == "is late" else "failed")


@pytest.mark.parametrize("is_busy", [True, False])
@pytest.mark.parametrize("places", [0, 1])
async def test_a_join_that_times_out_is_repeated_only_if_others_succeed(
    is_busy, places, monkeypatch
):
    monkeypatch.setattr(urgent_joins, "_MAX_URGENT", places)
    monkeypatch.setattr(reader, "_BUSY_SECONDS", 600)
    store, finish, attempts = Gated(), asyncio.Event(), []
    subscribe = Node.subscribe

    def time_out_first_join(*arguments, **options):
        monkeypatch.setattr(joins, "CALL_SECONDS", 600 if attempts else 0)
        attempts.append(subscribe(*arguments, **options))
        return attempts[-1]

    async def answer():
        yield "a"
        await finish.wait()

    async with node(store) as runs:
        if is_busy:
            await read(await runs.start("other", script("b"), user=1))
        run = await runs.start("k", answer(), user=1)
        store.reads.clear()
        monkeypatch.setattr(Node, "subscribe", time_out_first_join)
        reading = asyncio.create_task(read(run))
        await eventually(lambda: len(attempts) > 1 or reading.done(), 60)
        store.reads.set()
        finish.set()
        assert await reading == ((["a"], None) if is_busy else ([], "interrupted"))


@pytest.mark.parametrize("sign", ["another reader has joined", "no place is free"])
async def test_a_reader_does_not_probe_a_busy_broker_while_it_joins(sign, monkeypatch):
    monkeypatch.setattr(reader, "_BUSY_SECONDS", 600)
    if sign == "no place is free":
        monkeypatch.setattr(reader, "_BUSY_SECONDS", 0)
        monkeypatch.setattr(urgent_joins, "_MAX_URGENT", 0)
    monkeypatch.setattr(reader, "_PROBE_SECONDS", 0)
    monkeypatch.setattr(joins, "CALL_SECONDS", 600)

    class SlowProbes(Gated):
        async def history(self, channel, **options):
            await asyncio.sleep(0.01)
            return await super().history(channel, **options)

    store = SlowProbes()
    async with node(store, producer_timeout=1) as runs:
        await read(await runs.start("other", script("b"), user=1))
        run = await runs.start("k", script("a", 600.0), user=1)
        store.reads.clear()
        store.types.clear()
        reading = asyncio.create_task(first_event(run))
        await eventually(lambda: store.types["run_heartbeat"] >= 30, 60)  # Over producer_timeout.
        store.reads.set()
        assert (await reading).data == "a"


@pytest.mark.parametrize("are_running", [True, False])
async def test_reloads_take_turns_and_new_answers_overtake_them(are_running, monkeypatch):
    monkeypatch.setattr(urgent_joins, "_MAX_URGENT", 2)
    monkeypatch.setattr(joins, "MAX_JOINS", 3)
    store = Gated()
    async with node(store, producer_timeout=500) as runs, AsyncExitStack() as streams:
        pause = 600.0 if are_running else 0.0
        old = [await runs.start(str(key), script("a", pause), user=1) for key in range(10)]
        for run in old:
            if are_running:
                await read(run, "invalid")  # A first reader that leaves nothing in the cache.
            else:
                await run.wait()
        await settle()
        old_pages = store.reads
        old_pages.clear()
        store.held_reads = 0
        reloads = [asyncio.create_task(first_event(run)) for run in old]
        await eventually(lambda: store.held_reads >= 5)
        await settle()
        assert store.held_reads == 2 + 3

        store.reads = asyncio.Event()
        store.reads.set()
        for key in range(5):  # Their streams stay open, but return their places.
            run = await runs.start(f"new{key}", script("b", 600.0), user=1)
            events = await streams.enter_async_context(aclosing(run.events()))
            assert (await anext(events)).data == "b"
        assert not any(reload.done() for reload in reloads)
        old_pages.set()
        assert [(await reload).data for reload in reloads] == ["a"] * 10


@pytest.mark.parametrize("bound", [(joins, "MAX_JOINS"), (hub, "MAX_SUBSCRIBING")])
async def test_a_burst_of_new_answers_does_not_wait_for_a_full_queue(bound, monkeypatch):
    monkeypatch.setattr(urgent_joins, "_MAX_URGENT", 2)
    monkeypatch.setattr(*bound, 0)
    async with node(Gated(), producer_timeout=500) as runs, AsyncExitStack() as stack:
        new = [await runs.start(str(key), script("a", 600.0), user=1) for key in range(7)]
        streams = [await stack.enter_async_context(aclosing(run.events())) for run in new]
        events = await asyncio.gather(*map(anext, streams))
        assert [event.data for event in events] == ["a"] * 7


@pytest.mark.parametrize("kind", [RedisBroker, MemoryBroker])
async def test_readers_of_a_silent_shard_do_not_delay_healthy_readers(kind, monkeypatch):
    monkeypatch.setattr(urgent_joins, "_MAX_URGENT", 1)
    monkeypatch.setattr(joins, "MAX_JOINS", 1)
    store = Gated()
    store.capabilities = kind.capabilities
    store._reads_take_turns = hasattr(kind, "_reads_take_turns")
    async with node(store, producer_timeout=500) as runs:
        healthy, *silent = [await runs.start(str(key), script("a"), user=1) for key in range(5)]
        for run in healthy, *silent:
            await run.wait()
        shard = store.reads
        shard.clear()
        reloads = [asyncio.create_task(read(run)) for run in silent]
        await settle()
        store.reads = asyncio.Event()
        store.reads.set()
        assert await read(healthy) == (["a"], None)
        assert not any(reload.done() for reload in reloads)
        shard.set()
        assert await asyncio.gather(*reloads) == [(["a"], None)] * 4


@pytest.mark.slow
async def test_a_lookup_overtakes_the_pages_of_readers_on_nats(monkeypatch):
    monkeypatch.setattr(nats_broker, "_CONCURRENT_PAGES", 1)
    is_held, released = asyncio.Event(), asyncio.get_running_loop().create_future()
    read_page = nats_broker.read_page

    async def hold_first_page(*arguments, **options):
        if not is_held.is_set():
            is_held.set()
            await released
        return await read_page(*arguments, **options)

    with nats_server() as server:
        async with node(server.url) as runs:
            run = await runs.start("k", script(*"a" * 30), user=1)
            await run.wait()
            monkeypatch.setattr(nats_broker, "read_page", hold_first_page)
            reading = asyncio.create_task(read(run))
            await eventually(is_held.is_set, 60)
            assert (await runs.get("k", user=1)).status == "finished"
            assert not released.cancelled()  # The page has not timed out, so it kept its turn.
            released.set_result(None)
            assert await reading == (["a"] * 30, None)


async def test_a_shutdown_does_not_fail_a_run_that_is_being_verified():
    store = Gated()
    async with node(store) as runs:
        store.reads.clear()
        run = await runs.start("k", script("a"), user=1)
        await eventually(lambda: store.held_reads)
        runs.disconnect()
        store.reads.set()
        assert await run.wait() == "finished"


@pytest.mark.slow
async def test_lookups_share_statements_on_postgres(monkeypatch):
    statements = []
    fetch = Pool.fetch

    def record(pool, statement, *arguments, **options):
        statements.append(statement)
        return fetch(pool, statement, *arguments, **options)

    with postgres_broker() as server:
        async with node(server.url) as runs:
            await (await runs.start("0", script("a"), user=1)).wait()
            monkeypatch.setattr(Pool, "fetch", record)
            found = await asyncio.gather(*(runs.get(str(n % 2), user=1) for n in range(200)))
    assert [run and run.status for run in found] == ["finished", None] * 100
    assert len(statements) < 100
