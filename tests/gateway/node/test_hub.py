"""The hub's broker subscriptions: sharing, failures and delayed unsubscribes."""

import asyncio

import pytest

from tests.gateway.support import Reader, hub, settled, simulated, unavailable
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable

pytestmark = simulated


async def test_concurrent_first_subscribers_share_one_subscribe():
    async with hub() as h:
        h.broker.gates["subscribe"] = asyncio.Event()
        streams = [h.stream("a", "b") for _ in range(10)]
        await settled()
        h.broker.gates["subscribe"].set()
        for stream in streams:
            await stream.joined()
        assert h.broker.calls[:1] == [("subscribe", ["a", "b"])]
        assert h.broker.count("subscribe") == 1


async def test_simultaneous_subscribes_are_batched():
    async with hub() as h:
        streams = [h.stream(f"c:{number}") for number in range(100)]
        for stream in streams:
            await stream.joined()
        assert h.broker.count("subscribe") == 1


async def test_failed_subscribe_fails_all_waiters_cleanly():
    async with hub() as h:
        h.broker.failures["subscribe"] = unavailable()
        streams = [h.stream("a") for _ in range(3)]
        for stream in streams:
            with pytest.raises(BrokerUnavailable):
                await stream.joined()
            frames = Reader(stream).take().frames
            assert [frame.data["errorKind"] for frame in frames] == ["broker_unavailable"]
            assert stream.ended
        del h.broker.failures["subscribe"]
        statistics = h.node.statistics()
        assert (statistics.streams, statistics.channels, statistics.subscriptions) == (0, 0, 0)
        again = await h.joined("a")
        await h.publish("a", 1)
        await Reader(again).events(1)


async def test_unexpected_broker_error_becomes_unavailable():
    async with hub() as h:
        h.broker.failures["subscribe"] = ValueError("a bug")
        with pytest.raises(BrokerUnavailable):
            await h.joined("a")


async def test_stalled_channel_does_not_block_others():
    async with hub() as h:
        h.broker.gates["subscribe"] = gate = asyncio.Event()
        slow = h.stream("a")
        await settled()
        del h.broker.gates["subscribe"]
        quick = await h.joined("b")
        await h.publish("b", 1)
        await Reader(quick).events(1)
        with pytest.raises(TimeoutError):
            await slow.joined(0.01)
        gate.set()
        await slow.joined()


async def test_unsubscribe_follows_last_stream_after_delay():
    async with hub(unsubscribe_delay=0.05) as h:
        stream = await h.joined("a")
        stream.abort()
        assert h.broker.count("unsubscribe") == 0
        await eventually(lambda: h.broker.count("unsubscribe") == 1)
        await eventually(lambda: h.node.statistics().channels == 0)


async def test_rejoin_within_delay_keeps_the_subscription():
    async with hub(unsubscribe_delay=0.4) as h:
        (await h.joined("a")).abort()
        stream = await h.joined("a")
        await asyncio.sleep(0.9)
        await h.publish("a", 1)
        await Reader(stream).events(1)
        assert (h.broker.count("subscribe"), h.broker.count("unsubscribe")) == (1, 0)


async def test_a_subscribe_that_races_a_delayed_unsubscribe_wins():
    async with hub(unsubscribe_delay=0.01) as h:
        h.broker.gates["unsubscribe"] = asyncio.Event()
        (await h.joined("a")).abort()
        await eventually(lambda: h.broker.count("unsubscribe") == 1)
        stream = h.stream("a")
        await settled()
        h.broker.gates["unsubscribe"].set()
        await stream.joined()
        await h.publish("a", 1)
        await Reader(stream).events(1)


@pytest.mark.parametrize("carried_out", [False, True])
async def test_a_failed_unsubscribe_is_retried(carried_out):
    async with hub(unsubscribe_delay=0.01) as h:
        (h.broker.lost if carried_out else h.broker.failures)["unsubscribe"] = unavailable()
        (await h.joined("a")).abort()
        await eventually(lambda: h.broker.count("unsubscribe") >= 2)
        stream = await h.joined("a")
        await h.publish("a", 1)
        await Reader(stream).events(1)
        stream.abort()
        h.broker.lost.clear()
        h.broker.failures.clear()
        await eventually(lambda: h.node.statistics().channels == 0)


async def test_abort_before_join_releases_the_channel():
    async with hub(unsubscribe_delay=0.01) as h:
        h.broker.gates["subscribe"] = asyncio.Event()
        stream = h.stream("a")
        await settled()
        stream.abort()
        h.broker.gates["subscribe"].set()
        await eventually(lambda: h.node.statistics().channels == 0)
        assert h.node.statistics().streams == 0


async def test_churn_during_unsubscribe_keeps_next_subscriber_working():
    async with hub(unsubscribe_delay=0.01) as h:
        h.broker.gates["unsubscribe"] = asyncio.Event()
        (await h.joined("a")).abort()
        await eventually(lambda: h.broker.count("unsubscribe") == 1)
        brief = h.stream("a")
        brief.abort()
        h.broker.gates["unsubscribe"].set()
        await eventually(lambda: h.node.statistics().channels == 0)
        stream = await h.joined("a")
        await asyncio.sleep(0.6)
        await h.publish("a", 1)
        await Reader(stream).events(1)
        assert h.broker.count("unsubscribe") == 1


async def test_churn_leaks_no_subscriptions_or_tasks():
    async with hub(unsubscribe_delay=0.01) as h:
        for round_ in range(20):
            streams = [h.stream(f"c:{number}", f"c:{number + round_}") for number in range(20)]
            for stream in streams[::2]:
                await stream.joined()
            for stream in streams:
                stream.abort()
        await eventually(lambda: h.node.statistics().channels == 0)
        await eventually(lambda: len(h.node._tasks) == 1)
        assert h.node.statistics().subscriptions == 0
