"""What a channel offers to an owner that replaces it after it has closed."""

import pytest

from tidegate import Channel
from tidegate.channel import lifecycle


@pytest.mark.parametrize(
    ("cursor", "count", "expected"),
    [
        (0, 0, []),
        (0, 3, [11, 12, 13]),
        (10, 3, [11, 12, 13]),
        (9, 1, ["epoch_reset", 11]),
        (0, 4, ["ring_evicted", 12, 13, 14]),
        (12, 4, [13, 14]),
    ],
)
async def test_ids_continue_after_start_after(cursor, count, expected):
    channel = Channel(ring_size=3, start_after=10)
    for _ in range(count):
        channel.publish("token")
    channel.close(keep_history=True)
    frames = [frame async for frame in channel.subscribe(last_event_id=cursor)]
    assert [frame.id or frame.data["reason"] for frame in frames[:-1]] == expected
    assert (channel.start_after, channel.statistics().published) == (10, count)


@pytest.mark.parametrize(("value", "error"), [(-1, ValueError), (True, TypeError)])
def test_start_after_is_validated(value, error):
    with pytest.raises(error, match="start_after"):
        Channel(start_after=value)


def test_the_owner_learns_of_the_close_and_the_last_reader():
    channel = Channel()
    calls = []
    lifecycle.call_on_close(channel, lambda: calls.append(channel.closed))
    subscription = channel.subscribe()
    channel.publish("token")
    channel.close()
    channel.close()
    assert calls == [True]
    fork = subscription.fork([], *subscription.caps)
    subscription.abort()
    assert lifecycle.has_late_readers(channel)
    fork.abort()
    assert not lifecycle.has_late_readers(channel)


async def test_the_owner_closes_with_one_final_event_and_learns_of_one_drop():
    channel = Channel()
    reader = channel.subscribe()
    drops = []
    lifecycle.call_on_drop(channel, lambda: drops.append(channel.closed))
    channel.publish_threadsafe("row", 1)
    for reason in "completed", "deleted":
        lifecycle.close_with(channel, "session_closed", reason, keep_history=False)
    for row in 2, 3:  # from a thread that has already seen the channel open
        channel._handoff.put(("row", row, None, None))
    lifecycle.catch_up(channel)
    assert [event.data async for event in reader] == [1, "completed"]
    assert drops == [True]


async def test_only_the_frames_of_http_streams_count_as_unsent():
    channel = Channel()
    async with channel.subscribe(), channel.subscribe() as stream:
        stream.allow_bursts()
        channel.publish("row")
        assert lifecycle.has_unsent_frames(channel)
        stream.take()
        assert not lifecycle.has_unsent_frames(channel)
