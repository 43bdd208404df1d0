"""A lossy broker keeps the broker contract, except for its live deliveries."""

import random

import pytest

from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.testing import check_broker
from tidegate.testing.broker_harness import requests_for
from tidegate.testing.lossy_broker import LossyBroker
from tidegate.testing.sinks import MessageFaults, RecordingSink


@pytest.mark.slow
async def test_contract_holds_without_faults():
    def make():
        return LossyBroker(MemoryBroker(), MessageFaults(), random.Random(0))

    report = await check_broker(make)
    assert len(report.passed) >= 35


async def test_lost_messages_leave_the_history_intact():
    relay = LossyBroker(MemoryBroker(), MessageFaults(lose=1.0), random.Random(0))
    assert relay.counts == {}
    sink = RecordingSink()
    await relay.start(sink)
    await relay.subscribe(["a"])
    await relay.publish(requests_for("a", range(5)))
    assert sink.of("a") == []
    assert len((await relay.history("a")).publications) == 5
    assert relay.counts["lost"] == 5
    await relay.unsubscribe(["a"])
    await relay.stop()
