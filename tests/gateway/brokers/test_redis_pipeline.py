"""The chunks of an append are in flight together, and no fault reorders or repeats them."""

import asyncio
import random
import re
import time

import pytest

from tests.gateway.brokers.checkpoints import append, codes
from tests.gateway.brokers.redis_support import running
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.redis.router import Router
from tidegate.testing.broker_harness import requests_for, stored
from tidegate.testing.sinks import RecordingSink

ITEMS = requests_for("a", range(900))


@pytest.fixture
def redis():
    with redis_server() as server:
        yield server


@pytest.fixture
async def broker(redis):
    async with running(redis.url, timeout=60) as started:
        yield started


async def read_checkpoint(broker):
    return (await broker.read_checkpoints("s"))[0]


async def assert_history(broker, items):
    page = await broker.history(items[0].channel)
    assert [publication.payload for publication in page.publications] == [
        item.payload for item in items
    ]


async def test_chunks_are_sent_before_the_first_reply(redis, broker):
    def count_waiting_bytes():
        return max(map(int, re.findall(rb"qbuf=(\d+)", redis.command("CLIENT", "LIST"))))

    stored(await broker.publish(requests_for("b", ["loads the script"])))
    first = await read_checkpoint(broker)
    redis.command("CLIENT", "PAUSE", 60_000, "WRITE")
    items = requests_for("a", [f"{n:0200}" for n in range(900)])
    stored_later = asyncio.create_task(append(broker, first, items))
    try:
        await eventually(lambda: count_waiting_bytes() > 2 * 128 * 200)
    finally:
        redis.command("CLIENT", "UNPAUSE")
    stored(await stored_later)
    await assert_history(broker, items)


@pytest.mark.parametrize("checked", [True, False])
@pytest.mark.parametrize("seed", range(3))
async def test_reordered_chunks_and_script_flushes(redis, broker, monkeypatch, seed, checked):
    submit, rng, loop = Router.submit, random.Random(seed), asyncio.get_running_loop()
    delayed = []

    def submit_late(*args, **options):
        if rng.random() < 0.3:
            redis.command("SCRIPT", "FLUSH")
        delayed.append(loop.call_later(rng.random() / 100, lambda: submit(*args, **options)))

    first = await read_checkpoint(broker)
    with monkeypatch.context() as patch:
        patch.setattr(Router, "submit", submit_late)
        stored(await append(broker, first if checked else None, ITEMS))
    await asyncio.sleep(max(timer.when() for timer in delayed) - loop.time())
    await assert_history(broker, ITEMS)
    assert (await read_checkpoint(broker)).value == "next" * checked


@pytest.mark.parametrize("place", [1, 128, 300, 899])
async def test_failed_event_holds_back_only_its_channel(redis, broker, place):
    redis.command("RPUSH", "tidegate:{0}:idempotency:a/k", "wrong type")
    broken, others = ITEMS.copy(), requests_for("b", range(900))
    (broken[place],) = requests_for("a", [place], idempotency_key="k")
    items = [item for pair in zip(broken, others, strict=True) for item in pair]
    results = codes(await append(broker, await read_checkpoint(broker), items))
    assert results[::2] == [None] * place + ["broker_error"] + ["broker_unavailable"] * (
        899 - place
    )
    assert results[1::2] == [None] * 900
    await assert_history(broker, ITEMS[:place])
    await assert_history(broker, others)
    assert (await read_checkpoint(broker)).completed == ""


@pytest.mark.parametrize("reply", [BrokerUnavailable("lost"), [b"unreadable"] * 128])
async def test_lost_reply_makes_the_chunks_in_flight_uncertain(broker, monkeypatch, reply):
    submit, replies = Router.submit, []

    def lose_first_reply(router, *args, **options):
        def done(value):
            replies.append(value)
            args[-1](reply if len(replies) == 1 else value)

        submit(router, *args[:-1], done, **options)

    first = await read_checkpoint(broker)
    with monkeypatch.context() as patch:
        patch.setattr(Router, "submit", lose_first_reply)
        results = await append(broker, first, ITEMS)
    await eventually(lambda: len(replies) == 4)
    assert [result.certain for result in results] == [False] * 512 + [True] * 388
    await assert_history(broker, ITEMS[:512])
    assert (await read_checkpoint(broker)).completed == ""


async def test_appends_do_not_outrun_the_nodes_deliveries(redis):
    class BusySink(RecordingSink):
        def on_publication(self, channel, publication):
            time.sleep(0.0001)
            super().on_publication(channel, publication)

    async with running(redis.url, sink := BusySink()) as broker:
        await broker.subscribe(["a"])
        for _ in range(8):
            stored(await append(broker, await read_checkpoint(broker), ITEMS))
        assert len(sink.of("a")) >= 6 * len(ITEMS)
