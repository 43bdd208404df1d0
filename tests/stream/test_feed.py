import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.channel import Channel
from tidegate.sse import Decoder
from tidegate.stream.feed import ChannelFeed


@pytest.fixture
def channel():
    return Channel("c", epoch="e", max_queued=8)


@pytest.fixture
def feed_of():
    """Create feeds whose subscriptions end with the test."""
    subscriptions = []

    def make(subscription, *args):
        subscriptions.append(subscription)
        return ChannelFeed(subscription, *args)

    yield make
    for subscription in subscriptions:
        subscription.abort()


def types(data):
    return [event.type for event in Decoder().feed(data)]


def test_rest_returns_all_batches(feed_of):
    channel = Channel("c", max_queued=1000)
    feed = feed_of(channel.subscribe())
    for _ in range(200):
        channel.publish("a")
    assert len(types(feed.rest())) == 200
    assert feed.rest() == b""


def test_replay_over_budget_ends_after_replay_complete(feed_of):
    channel = Channel("c", replay_budget_bytes=150)
    for number in range(5):
        channel.publish("a", "x" * 50 + str(number))
    feed = feed_of(channel.subscribe(last_event_id=0))
    channel.publish("live")
    assert types(feed.rest()) == ["a", "state_resync_required", "replay_complete"]
    assert feed.done
    assert channel.statistics().subscribers == 0


def test_user_event_named_replay_complete_is_ordinary(feed_of):
    channel = Channel("c", replay_budget_bytes=1)
    channel.publish("replay_complete")
    channel.publish("a")
    feed = feed_of(channel.subscribe(last_event_id=0))
    assert types(feed.rest()) == [
        "event_unserializable",
        "state_resync_required",
        "replay_complete",
    ]


def test_an_unserializable_event_is_reported_when_written(feed_of):
    reports = []
    channel = Channel("c", on_diagnostic=lambda kind, data: reports.append(kind))
    feed = feed_of(channel.subscribe())
    channel.publish("a", object())
    assert types(feed.chunk()) == ["event_unserializable"]
    assert reports == ["event_unserializable"]


def test_eviction_frame_names_first_dropped_event(channel, feed_of):
    feed = feed_of(channel.subscribe())
    channel.publish("a")
    assert types(feed.chunk()) == ["a"]
    for _ in range(9):
        channel.publish("a")
    warning, evicted = Decoder().feed(b"".join(feed.eviction_frames()))
    assert (warning.type, evicted.type) == ("slow_client_warning", "client_evicted")
    assert json.loads(evicted.data)["data"]["firstDroppedId"] == 2
    assert feed.done


@given(sent=st.lists(st.integers(0, 4)), replayed=st.integers(0, 5), live=st.integers(0, 8))
def test_put_back_frames_are_byte_identical(sent, replayed, live):
    channel = Channel("c", epoch="e", max_queued=8, clock=lambda: 1.0)
    for _ in range(replayed):
        channel.publish("old")
    whole, torn = (ChannelFeed(channel.subscribe(last_event_id=0)) for _ in range(2))
    for _ in range(live):
        channel.publish("new")
    received = b""
    for count in sent:
        batch = torn.frames()
        torn.put_back([token for _, token in batch[count:]])
        received += b"".join([frame for frame, _ in batch[:count]])
    # The first live event had nobody waiting for it: all of them count.
    seen = received.count(b"event: new")
    assert torn.statistics().queued_frames == live - seen
    assert torn.statistics().delivered == received.count(b"id: ")
    assert received + torn.rest() == whole.rest()
    for feed in (whole, torn):
        feed.abort()
