"""The harness that runs a node and its clients on the broker under test."""

import pytest

from tests.testing.planted import MemoryBroker
from tidegate.errors import BrokerUnavailable
from tidegate.testing.broker_harness import BrokerHarness
from tidegate.testing.node_harness import NodeHarness
from tidegate.testing.watch import StreamWatch


def bench(make_broker=MemoryBroker, timeout=10.0):
    return BrokerHarness(make_broker, faults=None, seed=0, timeout=timeout)


async def test_clients_receive_published_events():
    async with NodeHarness(bench()) as site:
        watch = StreamWatch()
        site.open(watch, ["check:a", "check:b"])
        await site.until(lambda: watch.held, "the stream opens")
        assert len(await site.publish("check:a", range(3))) == 3
        await site.until_at_heads(watch)
        assert watch.events == {"check:a": 3}
        site.disconnect(watch)
        await site.publish("check:b", range(2))
        site.open(watch, ["check:a", "check:b"])
        await site.until_at_heads(watch)
        assert watch.events == {"check:a": 3, "check:b": 2}
        assert watch.problems == []


async def test_until_times_out():
    async with NodeHarness(bench(timeout=0.05)) as site:
        watch = StreamWatch()
        site.open(watch, ["check:a"])
        with pytest.raises(AssertionError, match=r"not within 0\.05 s: the impossible"):
            await site.until(lambda: False, "the impossible")


async def test_a_broker_that_does_not_start_is_stopped():
    made = []

    class Away(MemoryBroker):
        async def start(self, sink):
            made.append(self)
            raise BrokerUnavailable("away")

    with pytest.raises(BrokerUnavailable):
        async with NodeHarness(bench(Away)):
            pass
    assert made[0]._stopped
