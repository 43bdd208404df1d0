"""Channels that share a memory budget."""

import asyncio
import gc

import pytest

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
    budget.update(keys)
    assert budget.used_bytes == keys.retained_bytes


async def test_a_history_is_trimmed_on_its_own_event_loop():
    class History:
        retained_bytes = 2_000_000

        def trim(self, max_bytes):
            trimmed.set_result(asyncio.get_running_loop())

    budget, trimmed, history = MemoryBudget(1_000_000), asyncio.Future(), History()
    budget.track(history)
    await asyncio.to_thread(budget.update, history)
    assert await asyncio.wait_for(trimmed, 30) is asyncio.get_running_loop()


def count_dropped(channels):
    return sum(channel.first_event_id - 1 for channel in channels)


def fill(channels):
    """Publish until the budget has started to trim."""
    while not count_dropped(channels):
        for channel in channels:
            publish(channel, 1)


@pytest.mark.parametrize("histories", [1, 20])
def test_a_publish_drops_only_the_events_whose_room_it_needs(histories):
    budget = MemoryBudget(1_000_000)
    channels = [Channel(budget=budget) for _ in range(histories)]
    for number in range(800):
        before = count_dropped(channels)
        publish(channels[number % histories], 1)
        assert count_dropped(channels) - before <= 2
        assert budget.used_bytes <= budget.max_bytes
    assert budget.used_bytes > 0.99 * budget.max_bytes


@pytest.mark.parametrize("deleted", [1, 10])
def test_the_room_of_deleted_channels_is_used_before_the_next_trim(deleted):
    budget = MemoryBudget(1_000_000)
    channels = [Channel(budget=budget) for _ in range(20)]
    fill(channels)
    publish(channels[-1], 10)  # growth that no measurement has seen
    del channels[-deleted:]
    gc.collect()
    before = count_dropped(channels)
    while budget.used_bytes < 0.995 * budget.max_bytes:
        publish(channels[0], 1)
        assert count_dropped(channels) == before


@pytest.mark.parametrize("room", ["deletion", "higher limit"])
def test_a_channel_that_fills_new_room_is_trimmed_first(room):
    budget = MemoryBudget(1_000_000)
    quiet = [Channel(budget=budget) for _ in range(10)]
    fill(quiet)
    if room == "deletion":
        del quiet[5:]
        gc.collect()
    else:
        budget.max_bytes *= 2
    before = count_dropped(quiet)
    fill([Channel(budget=budget)])
    assert count_dropped(quiet) == before


def test_small_histories_are_not_trimmed_at_every_publish():
    budget = MemoryBudget(4_000_000)
    channels = [Channel(budget=budget) for _ in range(1000)]
    while channels[0].first_event_id == 1:
        for channel in channels:
            channel.publish("note", "x" * 300)
    trims = 0
    for channel in channels[:100]:
        before = budget.used_bytes
        channel.publish("note", "x" * 300)
        if budget.used_bytes <= before:
            trims += 1
    assert 0 < trims < 40


def test_a_lower_limit_holds_after_the_next_event():
    budget = MemoryBudget(1_000_000)
    channels = [Channel(budget=budget) for _ in range(10)]
    fill(channels)
    budget.max_bytes = 500_000
    publish(channels[0], 1)
    assert 490_000 < budget.used_bytes <= 500_000


@pytest.mark.parametrize("reserved_bytes", [0, 2_000_000])
def test_a_full_budget_is_seldom_measured(reserved_bytes):
    class Keys:
        reads = 0

        @property
        def retained_bytes(self):
            self.reads += 1
            return reserved_bytes

    budget, keys = MemoryBudget(1_000_000), Keys()
    budget.reserve(keys)
    publish(Channel(budget=budget), 800)
    assert 0 < keys.reads < 20


async def test_the_limit_holds_when_another_thread_needs_the_room():
    budget = MemoryBudget(1_000_000)
    large = Channel(budget=budget)
    fill([large])
    small = await asyncio.to_thread(Channel, budget=budget)
    await asyncio.to_thread(publish, small, 100)
    # The trims are scheduled on this loop, and `to_thread` does not yield if its work has ended.
    await asyncio.sleep(0)
    assert 0.99 * budget.max_bytes < budget.used_bytes <= budget.max_bytes
    assert count_dropped([small]) == 0
