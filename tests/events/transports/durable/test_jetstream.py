"""Behaviour specific to the JetStream transport."""

import asyncio

import pytest

from tests.events.transports.durable.support import (
    NatsBackend,
    drained,
    item,
    make_bus,
    record,
    until,
)
from tests.support.nats_servers import nats_cluster, nats_server
from tidegate.errors import EventBusError, TransportUnavailable
from tidegate.events import RawEvent
from tidegate.testing import check_transport

pytestmark = pytest.mark.backends


def count_messages(nats):
    info = nats.server.api("STREAM.INFO.tidegate_events", subjects_filter="tidegate.events.>")
    return sum(info["state"].get("subjects", {}).values())


async def test_a_repeated_id_is_stored_once(nats):
    async with make_bus(nats) as bus:
        for event_id in ("e", "e", "e "):
            await bus.publish(item(1), id=event_id)
    assert count_messages(nats) == 2


async def test_events_of_different_types_can_share_an_id(nats):
    async with make_bus(nats) as bus:
        for event_type in ("order.created", "order.paid"):
            await bus.publish(RawEvent(event_type, 7), id="order-7")
    assert count_messages(nats) == 2


async def test_an_event_above_max_payload_holds_back_its_key():
    with nats_server() as server:
        nats = NatsBackend(server)
        async with make_bus(nats) as bus:
            with pytest.raises(EventBusError, match="max_payload"):
                await bus.publish_batch([item("x" * (2**20 - 2)), item(1)], key="k")
        assert count_messages(nats) == 0


async def test_an_event_behind_an_oversized_one_is_told_the_cause():
    large, small = item("x" * (2**20 - 2)), item(1)
    with nats_server() as server:
        async with make_bus(NatsBackend(server)) as bus:
            with pytest.raises(EventBusError) as keyed:
                await bus.publish_batch([small, large, small, large], key="k")
            with pytest.raises(EventBusError) as unkeyed:
                await bus.publish_batch([large, small])
    before, first, behind, second = (results[0].error for results in keyed.value.results)
    assert before is None
    assert "max_payload" in str(first)
    assert "max_payload" in str(second)
    assert "an earlier event with the same key" in str(behind)
    assert "bytes" not in str(behind)
    assert unkeyed.value.results[1][0].accepted


async def test_patterns_and_a_group_that_starts_at_the_end(nats):
    types = ["a", "a.", "a.b", "a..b.c", "ab"]
    async with make_bus(nats) as bus:
        await bus.publish(RawEvent("a.old", "old"))
    bus = make_bus(nats, start_id="$")
    seen = [record(bus, f"g{n}", pattern) for n, pattern in enumerate(["a.*", "a?", "a..b.c", "*"])]
    async with bus:
        await bus.publish_batch(RawEvent(name, name) for name in types)
        await drained(bus)
    assert seen == [types[1:4], ["a.", "ab"], ["a..b.c"], types]


async def test_a_deleted_stream_is_read_from_its_new_start(nats):
    bus = make_bus(nats, start_id="$")
    seen = record(bus)
    async with bus:
        await bus.publish_batch(map(item, range(3)), key="k")
        await drained(bus)
        nats.server.api("STREAM.DELETE.tidegate_events")
        await bus.publish_batch(map(item, range(3, 9)), key="k")
        await until(lambda: seen == list(range(9)))


async def test_a_slow_event_is_not_redelivered_or_trimmed_and_holds_only_its_key(nats, caplog):
    buses = [make_bus(nats, claim_idle=3, max_len_approx=5) for _ in range(2)]
    seen, release = [], asyncio.Event()

    async def handler(data):
        seen.append(data)
        if data == "slow":
            await release.wait()

    for bus in buses:
        bus.subscribe("item", handler, group="g", concurrency=2)
    async with buses[0] as bus, buses[1]:
        await bus.publish_batch([item("slow"), item("next")], key="held")
        await until(lambda: seen)
        await bus.publish_batch(map(item, range(50)), key="free")
        await until(lambda: 49 in seen and "cannot be trimmed" in caplog.text)
        await asyncio.sleep(3)
        assert count_messages(nats) == 52
        release.set()
        await until(lambda: count_messages(nats) == 5)
    assert seen == ["slow", *range(50), "next"]


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_contract_and_leader_failure_on_a_cluster():
    with nats_cluster("max_payload: 2MB") as cluster:
        nats = NatsBackend(cluster)
        await check_transport(lambda: make_bus(nats).transports["jetstream"], patience=40)
        bus = make_bus(nats, claim_idle=2)
        seen = record(bus)

        async def publish():
            try:
                await bus.publish(item(number), id=str(number), key="k")
            except TransportUnavailable:
                return False
            return True

        async with bus:
            for number in range(100):
                if number == 50:
                    cluster.find_leader("tidegate_events").kill()
                await until(publish)
            await until(lambda: 99 in seen)
    assert list(dict.fromkeys(seen)) == list(range(100))
