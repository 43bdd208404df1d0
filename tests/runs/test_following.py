"""Following a key from run to run, and what a run costs to store and to look up."""

import asyncio
import time
from contextlib import aclosing

import pytest

from tests.runs.support import node, read, script
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.integrations import ai_sdk


class Counting(MemoryBroker):
    """Counts the calls of `history`, and the records that they return."""

    reads = 0
    records = 0

    async def history(self, channel, **options):
        page = await super().history(channel, **options)
        self.reads += 1
        self.records += len(page.publications)
        return page


async def take(follower):
    return await asyncio.wait_for(anext(follower), 30)


async def test_a_follower_receives_each_run_once_and_in_order(nodes, key):
    a, b = nodes
    async with aclosing(b.follow(key, user=1)) as follower:
        waiting = asyncio.create_task(take(follower))
        await a.start(key, script("another user's"), user=2)
        first = await a.start(key, script("first"), user=1)
        assert await read(await waiting) == (["first"], None)
        await a.stop(key, user=1, request_id="unknown")  # It changes the pointer, but not the run.
        started = [await a.start(key, script(600.0), user=1) for _ in range(4)]
        received = [await take(follower) for _ in started]
        ids = [run.id for run in started]
        assert [run.id for run in received] == ids
        assert [run.previous_id for run in received] == [first.id, *ids[:-1]]
        await a.discard(key, user=1)
        last = await a.start(key, script(), user=1)
        assert (await take(follower)).id == last.id


async def test_a_follower_skips_a_run_that_is_discarded_while_it_catches_up():
    async with node() as runs, aclosing(runs.follow("k", user=1)) as follower:
        await runs.start("k", script(), user=1)
        await take(follower)
        earlier = await runs.start("k", script(), user=1)
        await runs.start("k", script("discarded"), user=1)
        assert (await take(follower)).id == earlier.id
        await runs.discard("k", user=1)
        last = await runs.start("k", script(), user=1)
        assert (await take(follower)).id == last.id


@pytest.mark.slow
async def test_a_reconnecting_follower_gets_the_latest_run_and_sees_the_gap(nodes, key):
    a, b = nodes
    seen, missed, latest = [await a.start(key, script(), user=1) for _ in range(3)]
    async with aclosing(b.follow(key, user=1)) as follower:
        run = await take(follower)
    assert (run.id, run.previous_id, seen.previous_id) == (latest.id, missed.id, None)


async def test_a_follower_far_behind_catches_up():
    async with node() as runs, aclosing(runs.follow("k", user=1)) as follower:
        first = await runs.start("k", script(), user=1)
        await take(follower)
        for _ in range(400):
            latest = await runs.start("k", script(), user=1)
        run = await take(follower)
        assert run.previous_id != first.id
        while run.id != latest.id:
            run = await take(follower)
        latest = await runs.start("k", script(), user=1)
        assert (await take(follower)).id == latest.id


@pytest.mark.slow
async def test_an_idle_follower_reads_nothing_and_ends_with_its_node():
    store = Counting()
    async with node(store, producer_timeout=0.1) as runs:
        await (await runs.start("k", script(), user=1)).wait()
        follower = runs.follow("k", user=1)
        await take(follower)
        waiting = asyncio.ensure_future(anext(follower, "ended"))
        reads = store.reads
        await asyncio.wait([waiting], timeout=0.5)
        assert store.reads == reads
    assert await asyncio.wait_for(waiting, 30) == "ended"


async def test_looking_up_a_finished_run_reads_few_of_its_events():
    store = Counting()
    async with node(store) as runs:
        await (await runs.start("k", script(*range(2000)), user=1)).wait()
        store.records = 0
        assert (await runs.get("k", user=1)).status == "finished"
        assert store.records < 20


@pytest.mark.slow
async def test_tokens_at_a_models_pace_are_merged_except_for_the_first():
    async def model():
        started = time.monotonic()
        for number in range(60):
            await asyncio.sleep(started + number / 50 - time.monotonic())
            yield "x"

    async with node() as runs:
        chunks, _ = await read(await ai_sdk.start(runs, "k", model(), user=1))
    deltas = [chunk["delta"] for chunk in chunks if "delta" in chunk]
    assert (deltas[0], "".join(deltas)) == ("x", "x" * 60)
    assert len(deltas) <= 0.45 * 60


@pytest.mark.slow
async def test_a_blocked_event_loop_fails_no_run(broker, key, caplog):
    joined = asyncio.Event()

    async def follow(run):
        data = []
        async for event in run.events():
            data.append(event.data)
            joined.set()
        return data

    async def blocking():
        yield "before"
        await asyncio.wait_for(joined.wait(), 60)
        yield "pending"
        time.sleep(2.5)  # noqa: ASYNC251 - a synchronous tool
        await asyncio.sleep(0.3)
        yield "after"

    async with node(broker, producer_timeout=2) as runs:
        silent = await runs.start(f"{key} silent", script("a", 3.2, "b"), user=1)
        run = await runs.start(key, blocking(), user=1)
        results = await asyncio.gather(follow(run), read(silent))
    assert results == [["before", "pending", "after"], (["a", "b"], None)]
    assert "the event loop was blocked" in caplog.text
    assert "the broker stored nothing" not in caplog.text


@pytest.mark.long
async def test_a_loop_that_blocks_while_the_reader_joins_interrupts_nothing(broker, key):
    async def blocking():
        yield "before"
        time.sleep(12)  # noqa: ASYNC251 - longer than the timeout of a join
        yield "after"

    async with node(broker) as runs:
        assert await read(await runs.start(key, blocking(), user=1)) == (["before", "after"], None)


async def test_runs_do_not_queue_behind_other_joins(monkeypatch):
    monkeypatch.setattr("tidegate.gateway.node.joins.MAX_JOINS", 0)
    async with node() as runs, aclosing(runs.follow("k", user=1)) as follower:
        waiting = asyncio.create_task(take(follower))
        await runs.start("k", script("a", 0.05, "b"), user=1)
        assert await read(await waiting) == (["a", "b"], None)
