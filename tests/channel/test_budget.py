"""Channels that share a memory budget."""

import asyncio
import gc

from tidegate.channel import Channel
from tidegate.channel.budget import MemoryBudget


def publish(channel, count, size=1000):
    for _ in range(count):
        channel.publish("a", "x" * size)


def replay(channel):
    subscription = channel.subscribe(last_event_id=0)
    frames = subscription.take(1000, 10**9)
    subscription.abort()
    return [frame.id or frame.type for frame in frames]


def test_a_busy_channel_does_not_erase_a_quiet_one(caplog):
    budget = MemoryBudget(100_000)
    assert budget.max_bytes == 100_000
    quiet, busy = Channel(budget=budget), Channel(budget=budget)
    publish(quiet, 3)
    publish(busy, 200)
    assert 80_000 < budget.used_bytes <= 100_000
    assert replay(quiet) == [1, 2, 3, "replay_complete"]
    assert replay(busy)[0] == "state_resync_required"
    assert caplog.text.count("reached max_history_bytes") == 1


def test_discarded_channels_do_not_count():
    budget = MemoryBudget(100_000)
    publish(Channel(budget=budget), 25)
    gc.collect()
    channel = Channel(budget=budget)
    publish(channel, 25)
    assert replay(channel) == [*range(1, 26), "replay_complete"]


def test_reserved_memory_can_take_the_whole_budget():
    class Keys:
        retained_bytes = 200_000

    budget, keys = MemoryBudget(100_000), Keys()
    channel = Channel(budget=budget)
    publish(channel, 3)
    budget.reserve(keys)
    budget.charge(keys.retained_bytes)
    assert budget.used_bytes == keys.retained_bytes


async def test_a_history_is_trimmed_on_its_own_event_loop():
    class History:
        retained_bytes = 2_000_000

        def trim(self, max_bytes):
            trimmed.set_result(asyncio.get_running_loop())

    budget, trimmed, history = MemoryBudget(1_000_000), asyncio.Future(), History()
    budget.track(history)
    await asyncio.to_thread(budget.charge, history.retained_bytes)
    assert await asyncio.wait_for(trimmed, 30) is asyncio.get_running_loop()
