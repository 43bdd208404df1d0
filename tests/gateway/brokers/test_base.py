"""Guarantees of the memory and SQLite brokers beyond `check_broker`."""

import asyncio

import pytest

from tests.gateway.brokers.model import Collector, request
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import (
    PAGE_BYTES,
    PublishError,
    PublishResult,
)
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.gateway.wire.position import NONE, number_of


class Clock:
    now = 1_790_000_000.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def sink():
    return Collector()


@pytest.fixture(params=["memory", "sqlite"])
async def broker(request, tmp_path, clock, sink):
    if request.param == "memory":
        made = MemoryBroker(clock=clock)
    else:
        made = SqliteBroker(tmp_path / "history.db", clock=clock)
    await made.start(sink)
    yield made
    await made.stop()


async def publish(broker, count=1, channel="a", **options):
    results = await broker.publish([request(channel, **options) for _ in range(count)])
    assert all(isinstance(r, PublishResult) for r in results), results
    return results


async def test_event_is_delivered_before_publish_returns(broker, sink):
    await broker.subscribe(["a"])
    for number in range(20):
        await publish(broker)
        assert len(sink.positions("a")) == number + 1
    page = await broker.history("a")
    assert [p for _, p in sink.told] == list(page.publications)


async def test_subscribe_during_publishes_misses_nothing_after_its_head(broker, sink):
    async def publisher():
        for _ in range(50):
            await broker.publish([request(), request()])

    async def subscriber():
        await asyncio.sleep(0)
        return (await broker.subscribe(["a"]))["a"]

    _, head, _ = await asyncio.gather(publisher(), subscriber(), publisher())
    page = await broker.history("a", after=head.position)
    expected = [p.position for p in page.publications]
    told = sink.positions("a")
    assert told[len(told) - len(expected) :] == expected
    assert told == sorted(told)


async def test_subscribe_is_idempotent(broker, sink):
    first = await broker.subscribe(["a"])
    assert await broker.subscribe(["a", "a"]) == first
    await publish(broker)
    assert len(sink.positions("a")) == 1


async def test_unsubscribe_stops_delivery_until_resubscribe(broker, sink):
    await broker.subscribe(["a", "b"])
    await broker.unsubscribe(["a", "unknown"])
    await broker.heads(["a"])
    await publish(broker)
    await publish(broker, 1, "b")
    assert sink.positions("a") == []
    assert len(sink.positions("b")) == 1
    await broker.unsubscribe([])
    heads = await broker.subscribe(["a"])
    (result,) = await publish(broker)
    assert result.prev == heads["a"].position
    assert sink.positions("a") == [result.position]


async def test_first_access_creates_a_stable_epoch(broker):
    touches = {
        "history": lambda: broker.history("history"),
        "heads": lambda: broker.heads(["heads"]),
        "subscribe": lambda: broker.subscribe(["subscribe"]),
        "snapshot": lambda: broker.put_snapshot("snapshot", b"1", NONE),
        "publish": lambda: publish(broker, 1, "publish"),
    }
    for touch in touches.values():
        await touch()
    heads = await broker.heads(touches)
    assert list(heads) == list(touches)
    assert await broker.heads(touches) == heads
    epochs = {head.epoch for head in heads.values()}
    assert len(epochs) == len(touches)
    assert all(len(epoch) == 16 and int(epoch, 16) >= 0 for epoch in epochs)
    (result,) = await publish(broker, 1, "history")
    assert (result.epoch, result.prev) == (heads["history"].epoch, NONE)


async def test_history_page_is_bounded_in_bytes(broker):
    third = b'"' + b"x" * (PAGE_BYTES // 3 + 10) + b'"'
    await publish(broker, 5, payload=third)
    page = await broker.history("a")
    assert (len(page.publications), page.complete) == (3, False)
    await publish(broker, 1, payload=b'"' + b"x" * (PAGE_BYTES + 1) + b'"')
    page = await broker.history("a", newest_first=True)
    assert (len(page.publications), page.complete) == (1, False)


async def test_suppressed_version_returns_the_head(broker, sink):
    await broker.subscribe(["a"])
    first, second = await broker.publish([request(version=5), request()])
    old, same, new = await broker.publish([request(version=v) for v in (4, 5, 6)])
    for result in (old, same):
        assert result.suppressed
        assert (result.position, result.prev) == (second.position, first.position)
    assert not new.suppressed
    assert new.prev == second.position
    assert sink.positions("a") == [r.position for r in (first, second, new)]


async def test_idempotency_key_returns_the_first_result(broker, sink, clock):
    await broker.subscribe(["a"])
    first, again, other = await broker.publish(
        [request(idempotency_key=key, idempotency_ttl=10.0) for key in ("k", "k", "l")]
    )
    (late,) = await broker.publish([request(idempotency_key="k", version=1)])
    (elsewhere,) = await broker.publish([request("b", idempotency_key="k")])
    for result in (again, late):
        assert result.duplicate
        assert (result.position, result.epoch, result.prev) == (
            first.position,
            first.epoch,
            first.prev,
        )
    assert not first.duplicate
    assert not elsewhere.duplicate
    assert len(sink.positions("a")) == 2
    clock.now += 10.0
    (renewed,) = await broker.publish([request(idempotency_key="k", idempotency_ttl=10.0)])
    assert not renewed.duplicate
    assert renewed.prev == other.position


async def test_duplicate_of_suppressed_publish_stays_suppressed(broker):
    await publish(broker, version=3)
    first, again = await broker.publish([request(version=3, idempotency_key="k")] * 2)
    assert (first.suppressed, first.duplicate) == (True, False)
    assert (again.suppressed, again.duplicate) == (True, True)
    assert again.position == first.position


async def test_remove_history_starts_and_announces_new_epoch(broker, sink):
    await broker.subscribe(["a"])
    (old,) = await publish(broker, version=9, idempotency_key="k")
    await broker.put_snapshot("a", b"1", old.position)
    head = await broker.remove_history("a")
    assert head.position == NONE
    assert head.epoch != old.epoch
    assert sink.told[-1] == ("a", head)
    page = await broker.history("a")
    assert (list(page.publications), page.head) == ([], head)
    assert await broker.get_snapshot("a") is None
    duplicate, new = await broker.publish([request(idempotency_key="k"), request(version=1)])
    assert duplicate.duplicate
    assert (duplicate.position, duplicate.epoch) == (old.position, old.epoch)
    assert (new.prev, new.epoch) == (NONE, head.epoch)
    assert new.position > old.position
    await broker.remove_history("b")
    assert sink.told[-1] != ("b", (await broker.heads(["b"]))["b"])


async def test_positions_grow_across_empty_epochs(broker, clock):
    (old,) = await publish(broker)
    clock.now -= 100.0
    await broker.remove_history("a")
    await broker.remove_history("a")
    (new,) = await publish(broker)
    assert number_of(new.position) == number_of(old.position) + 1


async def test_a_snapshot_outlives_its_events(broker, clock):
    (result,) = await publish(broker, ttl=10.0)
    await broker.put_snapshot("a", b"1", result.position)
    clock.now += 100.0
    assert (await broker.get_snapshot("a")).position == result.position


async def test_failed_item_does_not_affect_others(broker, clock, sink):
    await broker.subscribe(["a", "b"])
    await publish(broker)
    now, clock.now = clock.now, 1e300
    results = await broker.publish([request(), request("b", idempotency_key="k")])
    assert [(r.code, r.certain) for r in results] == [("broker_error", True)] * 2
    clock.now = now
    good, again = await broker.publish([request(), request("b", idempotency_key="k")])
    assert isinstance(good, PublishResult)
    assert not again.duplicate
    assert len(sink.positions("a")) == 2


async def test_cancelled_publish_is_stored_and_delivered(broker, sink):
    await broker.subscribe(["a"])
    task = asyncio.ensure_future(broker.publish([request()]))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    (second,) = await publish(broker)
    page = await broker.history("a")
    assert len(page.publications) == 2
    assert sink.positions("a") == [page.publications[0].position, second.position]


async def test_calls_fail_after_stop(broker):
    await publish(broker)
    await broker.stop()
    await broker.stop()
    (result,) = await broker.publish([request()])
    assert isinstance(result, PublishError)
    assert (result.code, result.certain) == ("broker_unavailable", True)
    for call in (
        broker.history("a"),
        broker.heads(["a"]),
        broker.subscribe(["a"]),
        broker.unsubscribe(["a"]),
        broker.remove_history("a"),
        broker.put_snapshot("a", b"1", NONE),
        broker.get_snapshot("a"),
    ):
        with pytest.raises(BrokerUnavailable, match="has stopped"):
            await call


async def test_local_brokers_are_not_shared(broker):
    assert broker.capabilities.durable == isinstance(broker, SqliteBroker)
    assert not broker.capabilities.shared
