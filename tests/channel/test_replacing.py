"""What a channel offers to an owner that replaces it after it has closed."""

import pytest

from tidegate import Channel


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
    channel._call_on_close(lambda: calls.append(channel.closed))
    subscription = channel.subscribe()
    channel.publish("token")
    channel.close()
    channel.close()
    assert calls == [True]
    fork = subscription.fork([], *subscription.caps)
    subscription.abort()
    assert channel._has_late_readers()
    fork.abort()
    assert not channel._has_late_readers()
