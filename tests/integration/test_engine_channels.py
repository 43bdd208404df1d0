"""Streams of channels in groups: the engine over a real node, with sockets that fill up."""

import asyncio
import itertools
import json
import random

import pytest

from tests.gateway.support import Namespace, hub
from tests.stream.engine.pairs import clients_of
from tests.support.servers import eventually
from tidegate.stream.engine import Engine


@pytest.fixture
async def engine():
    return Engine(asyncio.get_running_loop())


@pytest.fixture
async def add(engine):
    with clients_of(engine) as adding:
        yield adding


async def joined(h, add, *channels, buffer=None, **options):
    return add(await h.joined(*channels, **options), buffer=buffer)


def envelopes(client, channel=None):
    found = [json.loads(event.data) for event in client.events if event.data]
    return [
        envelope
        for envelope in found
        if "prev" in envelope and channel in {None, envelope["channel"]}
    ]


def check_chain(client, *channels):
    for channel in channels:
        found = envelopes(client, channel)
        for before, after in itertools.pairwise(found):
            assert after["prev"] == before["id"]


def numbers(client, channel=None):
    return [int(str(envelope["data"]).split()[0]) for envelope in envelopes(client, channel)]


async def grouped(engine, count):
    await eventually(lambda: engine.statistics().grouped == count)


async def test_identical_streams_share_one_subscription(engine, add):
    async with hub() as h:
        clients = [await joined(h, add, "a", "b", "c") for _ in range(10)]
        await grouped(engine, 10)
        assert h.node.statistics().streams == 10
        assert h.node.statistics().subscriptions == 30
        await h.publish("a", 1)
        await h.publish("c", 2)
        for client in clients:
            await client.until(lambda c: numbers(c) == [1, 2])
        # Each frame has the cursor behind it, and it is the same for all.
        assert len({client.events[-1].id for client in clients}) == 1
        clients[0].sock.close()
        await eventually(lambda: h.node.statistics().streams == 9)
        assert h.node.statistics().subscriptions == 27
        for client in clients[1:]:
            client.sock.close()
        await eventually(lambda: h.node.statistics().streams == 0)
        assert h.node.statistics().subscriptions == 0


async def test_subscriber_limit_counts_group_members(engine, add):
    async with hub(Namespace(name="default", max_subscribers=3)) as h:
        for _ in range(3):
            await joined(h, add, "a")
        await grouped(engine, 3)
        full = h.stream("a")
        assert full.denied == {"a": "subscriber_limit"}
        full.abort()


async def test_channel_order_and_tags_separate_groups(engine, add):
    async with hub() as h:
        for channels in (("a", "b"), ("b", "a")):
            for tags in (None, {"k": "v"}):
                for _ in range(2):
                    await joined(h, add, *channels, tags=tags)
        await grouped(engine, 8)
        assert engine.statistics().groups == 4


@pytest.mark.parametrize("slow", ["evict", "conflate", "drop_oldest"])
async def test_blocked_member_leaves_and_rejoins_group(engine, add, slow):
    async with hub(Namespace(name="default", slow=slow)) as h:
        others = [await joined(h, add, "a", "b") for _ in range(3)]
        stalled = await joined(h, add, "a", "b", buffer=4096, max_queued=64)
        # The caps make groups: it has one like it.
        twin = await joined(h, add, "a", "b", max_queued=64)
        await grouped(engine, 5)
        count = 0
        while engine.statistics().blocked == 0:
            count += 1
            await h.publish("a", f"{count} {'x' * 20_000}")
            for client in (*others, twin):
                client.read()
            await asyncio.sleep(0.001)
        for _ in range(20):
            count += 1
            await h.publish("a", f"{count} y")
            await h.publish("b", count)
        assert h.node.statistics().streams == 5
        for client in (*others, twin):
            await client.until(lambda c: numbers(c, "b")[-1:] == [count])
            if slow == "conflate":
                # What is published in one turn is conflated for everybody.
                assert numbers(client, "a")[-1] == count
            else:
                assert numbers(client, "a") == list(range(1, count + 1))
                check_chain(client, "a", "b")
        await stalled.until(lambda c: numbers(c, "b")[-1:] == [count])
        if slow == "conflate":
            assert numbers(stalled, "a")[-1] == count
        else:
            assert numbers(stalled, "a") == list(range(1, count + 1))
            check_chain(stalled, "a", "b")
        await h.publish("a", count + 1)
        await grouped(engine, 5)
        await stalled.until(lambda c: numbers(c, "a")[-1] == count + 1)
        # Where it stands now is where the others stand.
        assert stalled.events[-1].id == twin.events[-1].id


async def test_partly_written_event_is_not_conflated(engine, add):
    async with hub(Namespace(name="default", slow="conflate")) as h:
        others = [await joined(h, add, "a") for _ in range(2)]
        stalled = await joined(h, add, "a", buffer=4096)
        await grouped(engine, 3)
        big = "x" * 400_000
        await h.publish("a", f"1 {big}")
        await eventually(lambda: stalled.record.blocked is not None)
        assert len(stalled.record.blocked.rest)
        for number in range(2, 30):
            await h.publish("a", f"{number} y")
            await asyncio.sleep(0)
        await stalled.until(lambda c: numbers(c)[-1:] == [29])
        # Of the others the newest alone was kept for it.
        assert numbers(stalled) == [1, 29]
        assert envelopes(stalled)[0]["data"] == f"1 {big}"
        for client in others:
            await client.until(lambda c: numbers(c)[-1:] == [29])


async def test_the_backlog_counts_events_also_where_one_write_carries_many(engine, add):
    async with hub() as h:
        others = [await joined(h, add, "a", max_queued=16) for _ in range(2)]
        stalled = await joined(h, add, "a", buffer=4096, max_queued=16)
        await grouped(engine, 3)
        await h.publish("a", "0 " + "x" * 400_000)
        await eventually(lambda: stalled.record.blocked is not None)
        for number in range(1, 17):
            await h.publish("a", number)
            await eventually(lambda n=number: numbers(others[0].read())[-1] == n)
        assert h.node.statistics().evictions == {}
        await h.publish("a", 17)
        await eventually(lambda: h.node.statistics().evictions == {"queue_overflow": 1})


async def test_a_filtered_event_advances_every_members_cursor(engine, add):
    async with hub() as h:
        clients = [await joined(h, add, "a", tags={"k": "v"}) for _ in range(3)]
        await grouped(engine, 3)
        (position,) = await h.publish("a", 1)
        for client in clients:
            await client.until(lambda c: c.types[-1] == "stream_cursor")
            assert client.events[-1].id.endswith(position)
        await h.publish("a", 2, tags={"k": "v"})
        for client in clients:
            await client.until(lambda c: numbers(c) == [2])


async def test_a_repaired_gap_is_repaired_for_the_whole_group(engine, add):
    async with hub() as h:
        clients = [await joined(h, add, "a") for _ in range(4)]
        slow = await joined(h, add, "a", buffer=4096)
        await grouped(engine, 5)
        await h.publish("a", 1)
        h.broker.holding = True
        # Lost on its way, and far more than one push.
        await h.publish("a", *[f"{n} {'x' * 2000}" for n in range(2, 200)])
        h.broker.held.clear()
        h.broker.holding = False
        await h.publish("a", 200)
        for client in (*clients, slow):
            await client.until(lambda c: numbers(c) == list(range(1, 201)))
            check_chain(client, "a")
        assert h.node.statistics().resyncs == {}
        assert h.node.statistics().evictions == {}
        await h.publish("a", 201)
        await grouped(engine, 5)


async def test_new_epoch_resyncs_the_whole_group(engine, add):
    async with hub() as h:
        clients = [await joined(h, add, "a", "b") for _ in range(4)]
        await grouped(engine, 4)
        await h.publish("a", 1)
        await h.broker.remove_history("a")
        await h.publish("a", 2)
        await h.publish("b", 3)
        for client in clients:
            # Whether 2 follows the resync or went before it, with the state, is a race.
            await client.until(lambda c: "state_resync_required" in c.types)
            await client.until(lambda c: numbers(c, "b") == [3])
            assert client.types.count("state_resync_required") == 1
        await h.publish("a", 4)
        for client in clients:
            await client.until(lambda c: numbers(c, "a")[-1] == 4)


@pytest.mark.parametrize(
    ("seed", "steps"), [(0, 150), *(pytest.param(n, 400, marks=pytest.mark.long) for n in range(3))]
)
async def test_random_churn_delivers_once_in_order(engine, add, seed, steps):
    rng = random.Random(seed)
    names = ("a", "b", "c")
    async with hub() as h:
        clients = []
        published = dict.fromkeys(names, 0)
        for _ in range(steps):
            draw = rng.random()
            if draw < 0.15 or not clients:
                small = 4096 if rng.random() < 0.3 else None
                starts = dict(published)
                client = await joined(h, add, *names, buffer=small, max_queued=10_000)
                clients.append((client, starts))
            elif draw < 0.2:
                client, _ = clients.pop(rng.randrange(len(clients)))
                client.record.close()
            elif draw < 0.3:
                rng.choice(clients)[0].read()
            else:
                name = rng.choice(names)
                published[name] += 1
                size = rng.choice((10, 10, 5000))
                await h.publish(name, f"{published[name]} {'x' * size}")
            if rng.random() < 0.5:
                await asyncio.sleep(0)
        for client, starts in clients:
            for name in names:
                wanted = list(range(starts[name] + 1, published[name] + 1))
                await client.until(lambda c, n=name, w=wanted: numbers(c, n) == w)
            check_chain(client, *names)
            assert "state_resync_required" not in client.types


async def test_deliveries_are_counted_per_stream(engine, add):
    async with hub() as h:
        clients = [await joined(h, add, "a") for _ in range(40)]
        stalled = await joined(h, add, "a", buffer=4096)
        await grouped(engine, 41)
        count = 0
        while engine.statistics().blocked == 0:
            count += 3
            await h.publish("a", *(f"{n} {'x' * 9_000}" for n in range(count - 2, count + 1)))
            for client in clients:
                client.read()
            await asyncio.sleep(0)
        await h.publish("a", f"{count + 1} end")
        for client in (*clients, stalled):
            await client.until(lambda c: numbers(c)[-1:] == [count + 1])
            assert numbers(client) == list(range(1, count + 2))
        assert h.node.counts.deliveries.events == 41 * (count + 1)
