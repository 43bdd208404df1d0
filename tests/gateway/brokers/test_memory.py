import sys

import pytest
from hypothesis import settings

from tests.gateway.brokers.model import Collector, StoreMachine, request
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import HistoryPolicy, PublishError
from tidegate.gateway.brokers.memory import (
    KEEP_SECONDS,
    MemoryBroker,
    MemoryStore,
    keep_seconds,
)


class MemoryMachine(StoreMachine):
    def make(self):
        return MemoryStore()


# A disk or a machine that stands still for a while is no failure of a store.
TestMemoryStore = pytest.mark.timeout(300)(MemoryMachine.TestCase)
TestMemoryStore.settings = settings(stateful_step_count=40, deadline=None)


def published(store, count, now=1000.0, **options):
    return [store.append(request(**options), now)[0] for _ in range(count)]


def test_trimming_keeps_entry_slots_bounded():
    store = MemoryStore()
    positions = [r.position for r in published(store, 5000, size=100)]
    page = store.history("a", 1000.0)
    assert [p.position for p in page.publications] == positions[-100:]
    channel = store._channels["a"]
    assert len(channel.entries) <= 300
    assert [e for e in channel.entries[: channel.first] if e is not None] == []


def test_every_event_of_a_long_history_is_found_by_its_position():
    store = MemoryStore()
    positions = [r.position for r in published(store, 500, size=90)]
    for index in range(400, 500):
        page = store.history("a", 1000.0, after=positions[index])
        kept = [p for p in positions[-90:] if p > positions[index]]
        assert [p.position for p in page.publications] == kept


def test_append_removes_expired_idempotency_keys():
    store = MemoryStore()
    for second in range(2000):
        store.append(request(idempotency_key=f"k{second}", idempotency_ttl=10.0), 1000.0 + second)
    assert len(store._channels["a"].keys) <= 12
    assert store.retained_bytes <= 12 * 510


def test_reused_idempotency_key_is_released_once():
    store = MemoryStore()
    for now in (0.0, 0.0, 5.0, 10.0, 10.0):
        store.append(request(idempotency_key="k", idempotency_ttl=5.0), now)
    store.append(request(idempotency_key="k", idempotency_ttl=0.0), 15.0)
    store.append(request(idempotency_key="k", idempotency_ttl=0.0), 15.0)
    assert store.sweep(15.0)
    assert store._channels["a"].keys == {}
    assert store.retained_bytes == 0


def test_a_sweep_looks_at_a_bounded_number_of_channels():
    store = MemoryStore()
    for number in range(25):
        store.head(f"c{number}", 0.0)
    steps = [store.sweep(KEEP_SECONDS, limit=10) for _ in range(3)]
    assert steps == [False, False, True]
    assert len(store) == 0


def test_idempotency_key_keeps_its_channel_alive():
    store = MemoryStore()
    published(store, 1, now=0.0, idempotency_key="k", idempotency_ttl=30 * KEEP_SECONDS)
    published(store, 1, now=1.0)
    store.sweep(20 * KEEP_SECONDS)
    assert len(store) == 1
    store.sweep(31 * KEEP_SECONDS)
    assert len(store) == 0


def test_keep_seconds_follows_the_policy():
    assert keep_seconds(HistoryPolicy()) == 24 * 3600
    assert keep_seconds(HistoryPolicy(ttl=100_000)) == 200_000
    assert keep_seconds(HistoryPolicy(idempotency_ttl=300_000)) == 300_000


@pytest.mark.parametrize("now", [1e300, float("inf"), float("nan")])
def test_invalid_clock_fails_publish_cleanly(now):
    store = MemoryStore()
    (first,) = published(store, 1)
    result, publication = store.append(request(), now)
    assert isinstance(result, PublishError)
    assert (result.code, result.certain, publication) == ("broker_error", True, None)
    (second,) = published(store, 1)
    assert second.prev == first.position


async def test_calls_fail_unless_running():
    broker = MemoryBroker()
    for words in ("has not started", "has stopped"):
        (result,) = await broker.publish([request()])
        assert isinstance(result, PublishError)
        assert (result.code, result.certain) == ("broker_unavailable", True)
        assert words in result.error
        with pytest.raises(BrokerUnavailable, match=words):
            await broker.heads(["a"])
        await broker.stop()
        await broker.stop()


async def test_second_start_raises():
    broker = MemoryBroker()
    await broker.start(Collector())
    with pytest.raises(RuntimeError):
        await broker.start(Collector())
    await broker.stop()


async def test_sweep_keeps_subscribed_channels():
    now = 1000.0
    broker = MemoryBroker(clock=lambda: now)
    await broker.start(Collector())
    try:
        await broker.subscribe(["held"])
        await broker.heads(["idle"])
        now += 2 * KEEP_SECONDS
        broker._timer.cancel()
        broker._sweep()
        assert set(broker._store._channels) == {"held"}
    finally:
        await broker.stop()


async def test_stop_releases_memory():
    broker = MemoryBroker()
    sink = Collector()
    await broker.start(sink)
    before = sys.getrefcount(sink)
    await broker.subscribe(["a"])
    await broker.publish([request()])
    await broker.stop()
    assert len(broker._store) == 0
    assert sys.getrefcount(sink) < before
