"""A node's periodic work and its trims come in small steps. Work is counted, not timed."""

import asyncio
import cProfile

import pytest

from tests.gateway.support import hub, simulated
from tidegate.channel.budget import MemoryBudget
from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest
from tidegate.gateway.brokers.memory import MemoryStore
from tidegate.gateway.node.idle import IdleChannels
from tidegate.gateway.node.local import LocalChannel
from tidegate.gateway.node.metrics import GatewayMetrics
from tidegate.stream import Drain

pytestmark = simulated


@pytest.fixture
def budget(monkeypatch):
    budget = MemoryBudget(1_000_000)
    for module in "brokers.memory", "node.local", "node.ring":
        monkeypatch.setattr(f"tidegate.gateway.{module}.history_budget", budget)
    return budget


@pytest.mark.parametrize(("owner", "step"), [(IdleChannels, "_is_due"), (LocalChannel, "compare")])
async def test_the_idle_check_visits_all_channels_in_slices(owner, step, monkeypatch):
    monkeypatch.setattr("tidegate.gateway.node.idle._CHANNELS_PER_TURN", 4)
    monkeypatch.setattr("tidegate.gateway.node.node.BATCH", 4)
    original = getattr(owner, step)
    in_this_turn = []
    counts = []

    def visit(*arguments):
        in_this_turn.append(arguments)
        counts.append(len(in_this_turn))
        asyncio.get_running_loop().call_soon(in_this_turn.clear)
        return original(*arguments)

    monkeypatch.setattr(owner, step, visit)
    names = [f"c{number}" for number in range(30)]
    async with hub() as h:
        reader = await h.reader(*names)
        h.broker.holding = True
        for name in names:
            await h.publish(name, name)
        await asyncio.sleep(11)
        assert sorted(reader.take().data) == sorted(names)
    assert max(counts) == 4


async def test_a_scrape_makes_no_call_for_an_idle_stream():
    async with hub() as h:
        for number in range(200):
            await h.reader(f"c{number}", "all")
        with cProfile.Profile() as profile:
            readings = GatewayMetrics(h.node, Drain())()
    assert max(function.callcount for function in profile.getstats()) < 200
    assert readings["subscriptions"] == 400
    assert readings["backlog_frames"].counts[0] == 200


@pytest.mark.parametrize("freed", ["removed events", "expired events", "snapshot", "keys"])
async def test_room_that_the_memory_broker_frees_is_used_before_the_next_trim(freed, budget):
    store = MemoryStore()
    lasting = HistoryPolicy(size=10_000, ttl=1000)

    def append(channel, policy, key=None):
        request = PublishRequest(
            channel=channel, type="m", payload=b"x" * 1000, policy=policy, idempotency_key=key
        )
        store.append(request, 0)

    if freed == "snapshot":
        store.put_snapshot("old", b"x" * 50_000, "", 0)
    elif freed == "keys":
        for number in range(100):
            append("old", HistoryPolicy(size=0, ttl=1, idempotency_ttl=1), str(number))
    else:
        for _ in range(40):
            append("old", HistoryPolicy(size=100, ttl=1))
    append("busy", lasting)
    while not store.history("busy", 0, limit=1).publications[0].prev:
        append("busy", lasting)
    if freed in {"expired events", "keys"}:
        store.sweep(10)
    else:
        store.remove_history("old", 0)
    oldest = store.history("busy", 0, limit=1).publications
    for _ in range(10):
        append("busy", lasting)
    assert store.history("busy", 0, limit=1).publications == oldest


@pytest.mark.parametrize("cause", ["unsubscribe", "new epoch", "expired pages"])
async def test_room_that_a_ring_frees_is_used_before_the_next_trim(cause, budget):
    event = "x" * 1000
    async with hub() as h:
        if cause == "expired pages":
            await h.publish("old", *[event] * 20)
            await asyncio.gather(*(h.reader("old", from_beginning=True) for _ in range(2)))
        else:
            stream = await h.joined("old")
            await h.publish("old", *[event] * 20)
        (ring,) = h.node.channels()
        assert ring.retained_bytes > 0
        await h.publish("busy", *[event] * 900)
        if cause == "unsubscribe":
            stream.abort()
        elif cause == "new epoch":
            await h.broker.remove_history("old")
        await asyncio.sleep(60)
        assert ring.retained_bytes == 0
        oldest = (await h.broker.history("busy", limit=1)).publications
        assert oldest[0].prev
        while budget.used_bytes < 0.995 * budget.max_bytes:
            await h.publish("busy", event)
            assert (await h.broker.history("busy", limit=1)).publications == oldest
