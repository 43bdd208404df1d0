"""A gateway's retention: over time, within the memory budget, and across restarts."""

import asyncio
import gc
import os
import tracemalloc

import pytest

from tests.gateway.brokers.model import DAY
from tests.gateway.support import Reader, hub
from tidegate import Gateway, Namespace
from tidegate.channel.budget import MemoryBudget
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.testing.clocks import ManualClock


@pytest.fixture
def clock():
    return ManualClock(1_790_000_000.0)


@pytest.fixture(params=["memory", "sqlite"])
def broker(request, tmp_path, clock, monkeypatch):
    for module in ("memory", "sqlite.workers"):
        monkeypatch.setattr(f"tidegate.gateway.brokers.{module}._SWEEP_SECONDS", 0.01)
    if request.param == "memory":
        return MemoryBroker(clock=clock)
    return SqliteBroker(tmp_path / "history.db", clock=clock, synchronous="normal")


@pytest.fixture
def budget(monkeypatch):
    budget = MemoryBudget(1_000_000)
    for module in ("node.ring", "brokers.memory", "service"):
        monkeypatch.setattr(f"tidegate.gateway.{module}.history_budget", budget)
    return budget


async def test_snapshots_and_versions_are_kept_for_snapshot_ttl(broker, clock):
    namespaces = [
        Namespace(snapshot="stored"),
        Namespace(name="short", snapshot="stored", snapshot_ttl=2 * DAY),
        Namespace(name="long", snapshot="stored", snapshot_ttl=90 * DAY),
    ]
    async with Gateway(broker, namespaces=namespaces) as gateway:

        async def wait_for_expiry(name):
            async with asyncio.timeout(30):
                while await gateway.get_snapshot(name):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)

        await gateway.publish("versioned", "t", version=5)
        for name in ("a", "short:a", "long:a"):
            await gateway.put_snapshot(name, 1)
        clock.advance(29 * DAY)
        await wait_for_expiry("short:a")
        assert await gateway.get_snapshot("a")
        assert (await gateway.publish("versioned", "t", version=5)).suppressed
        clock.advance(2 * DAY)
        await wait_for_expiry("a")
        assert await gateway.get_snapshot("long:a")


def test_a_gateway_restarts_on_another_event_loop(broker, caplog):
    gateway = Gateway(broker)

    async def run():
        async with asyncio.timeout(30), gateway, gateway.subscribe("a") as events:
            await anext(events)
            published = await gateway.publish("a", "t")
            assert (await anext(events)).id == published.id
            return published.epoch

    assert (asyncio.run(run()) == asyncio.run(run())) == broker.capabilities.durable
    assert "failed" not in caplog.text


async def test_a_forked_worker_gets_its_own_name_and_epochs(monkeypatch):
    gateway = Gateway()
    name = gateway.node.name
    monkeypatch.setattr(os, "getpid", lambda: -1)
    async with gateway:
        assert gateway.node.name != name
        before = await gateway.publish("a", "t")
        monkeypatch.undo()
        assert (await gateway.publish("a", "t")).epoch != before.epoch


async def test_the_budget_trims_the_busy_channel_and_its_clients_resync(budget):
    async with hub() as h:
        first = Reader(await h.joined("busy", "quiet")).take()
        first.stream.abort()
        await h.publish("quiet", "kept")
        positions = await h.publish("busy", *["x" * 50_000] * 100)
        assert budget.used_bytes <= budget.max_bytes
        reader = Reader(await h.joined("busy", "quiet", cursor=first.cursor))
        await reader.until(lambda r: len(r.of("replay_complete")) == 2)
        assert reader.resyncs == ["ring_evicted"]
        assert "kept" in reader.data
        assert positions[-1] in [frame.id for frame in reader.frames]


@pytest.mark.slow
async def test_the_budget_bounds_real_memory_and_live_clients_miss_nothing(broker, budget):
    async with hub(broker=broker) as h:
        names = [f"c{n}" for n in range(40)]
        stream = await h.joined(*names)
        stream.take()
        tracemalloc.start()
        try:
            for name in names * 5:
                positions = await h.publish(name, "x" * 100_000)
                assert [event.id for event in stream.take()] == positions
            gc.collect()
            assert tracemalloc.get_traced_memory()[0] < 2 * budget.max_bytes
        finally:
            tracemalloc.stop()


async def test_max_history_bytes_trims_the_oldest_events(budget):
    async with Gateway(max_history_bytes=200_000) as gateway:
        for _ in range(50):
            await gateway.publish("a", "t", "x" * 10_000)
        assert 100_000 < budget.used_bytes <= 200_000


async def test_keys_outlive_trimmed_events(broker, budget):
    async with Gateway(broker, namespaces=[Namespace(history_size=20)]) as gateway:
        for n in range(50):
            await gateway.publish("a", "t", "x" * 100_000, idempotency_key=f"k{n}")
        assert (await gateway.publish("a", "t", idempotency_key="k0")).duplicate


async def test_the_oldest_keys_are_dropped_with_a_warning(budget, caplog):
    async with Gateway() as gateway:
        for n in range(3000):
            await gateway.publish("a", "t", idempotency_key=f"k{n}")
        assert budget.used_bytes <= budget.max_bytes
        assert (await gateway.publish("a", "t", idempotency_key="k2500")).duplicate
        assert not (await gateway.publish("a", "t", idempotency_key="k0")).duplicate
    assert caplog.text.count("idempotency keys fill half") == 1


async def test_snapshots_beyond_the_budget_are_rejected(budget):
    async with hub() as h:
        for name in "aab":
            await h.broker.put_snapshot(name, b"1" * 100_000, "")
        with pytest.raises(BrokerUnavailable, match="max_history_bytes"):
            await h.broker.put_snapshot("c", b"1" * 100_000, "")
        await h.broker.remove_history("a")
        await h.broker.put_snapshot("c", b"1" * 100_000, "")
