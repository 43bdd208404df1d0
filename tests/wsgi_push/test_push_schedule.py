"""Scheduling the reconnects of streams."""

import random

import pytest

from tidegate.live.wsgi.push.reconnects import ReconnectSchedule


def find_longest_wait(arrivals):
    """Return the longest queue, in seconds, of one worker that serves (time, cost) pairs."""
    longest = free_at = 0.0
    for arrival, cost in sorted(arrivals):
        longest = max(longest, free_at - arrival)
        free_at = max(free_at, arrival) + cost
    return longest


@pytest.mark.parametrize("costs", [[0.003], [0.05], [0.002, 0.002, 0.2], [0.002] * 20 + [0.5]])
def test_scheduling_keeps_the_queue_short_under_stream_churn(costs):
    rng = random.Random(1)
    schedule = ReconnectSchedule(rng.random)
    held = [schedule.reserve(rng.choice(costs)) for _ in range(300)]
    for _ in range(3000):
        schedule.release(held.pop(rng.randrange(len(held))))
        held.append(schedule.reserve(rng.choice(costs)))
    assert find_longest_wait(held) < 1
    assert max(turn.delay for turn in held) < 5 * sum(turn.cost for turn in held) + 1

    for turn in held:
        schedule.release(turn)
    assert schedule.reserve(0.003).delay < 0.1


def test_streams_that_end_together_queue_and_a_later_stream_does_not():
    schedule = ReconnectSchedule()
    delays = [schedule.queue(0.05, now=10) for _ in range(300)]
    assert delays[0] == 0
    assert find_longest_wait((delay, 0.05) for delay in delays) == 0
    assert schedule.queue(0.05, now=11 + delays[-1]) == 0


def test_delays_are_bounded():
    schedule = ReconnectSchedule()
    assert max(schedule.reserve(1.0).delay for _ in range(1000)) < 300
    assert max(schedule.queue(1.0, now=0) for _ in range(1000)) < 300


def test_concurrent_requests_and_a_cold_start_do_not_inflate_the_cost():
    schedule = ReconnectSchedule()
    assert schedule.measure(0, 2, is_cold=True) < 0.05
    assert sum(schedule.measure(10, 11, is_cold=False) for _ in range(8)) < 1.1
