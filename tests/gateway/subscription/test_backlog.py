"""The queue of one stream: caps, conflation, dropping and purging."""

import itertools
from types import SimpleNamespace

import msgspec

from tidegate.gateway.brokers.base import Publication
from tidegate.gateway.subscription.backlog import Entry, ReplayEntry, StreamBacklog
from tidegate.gateway.wire.frames import build_frames
from tidegate.gateway.wire.position import make_position

numbers = itertools.count(1)


def consumer():
    return SimpleNamespace(queued=0, last_entry=None)


def event(data=""):
    publication = Publication(
        position=make_position(next(numbers), b"abcd"),
        prev="",
        epoch="e",
        type="m",
        payload=msgspec.json.encode({"data": data}),
    )
    return build_frames("a", "0" * 8, [publication])[0]


SIZE = len(event().sse)


def drain(backlog):
    taken = []
    while (entry := backlog.pop()) is not None:
        taken.append(entry.frame)
    return taken


def counts(backlog):
    return backlog.live_count, backlog.live_bytes, len(backlog)


def test_an_event_for_a_waiting_consumer_is_not_counted():
    backlog, subscriber = StreamBacklog(1, 10), consumer()
    backlog.waiting = True
    assert backlog.push(subscriber, event("x" * 1000)) is None
    assert not backlog.waiting
    assert counts(backlog) == (0, 0, 1)


def test_replace_last_swaps_the_queued_event():
    backlog, subscriber, other = StreamBacklog(8, 10_000), consumer(), consumer()
    first, foreign, second = event(), event(), event("xxxx")
    assert not backlog.has_event(subscriber)
    backlog.push(subscriber, first)
    backlog.push(other, foreign)
    assert backlog.has_event(subscriber)
    assert backlog.replace_last(subscriber, second) is None
    assert backlog.live_bytes == 2 * SIZE + 4
    assert subscriber.last_entry.location is second.location
    assert drain(backlog) == [second, foreign]
    assert counts(backlog) == (0, 0, 0)


def test_a_control_frame_is_not_replaced_by_an_event():
    backlog, subscriber = StreamBacklog(8, 10_000), consumer()
    backlog.force(Entry(subscriber, "control", None))
    assert not backlog.has_event(subscriber)


def test_oversized_replacement_overflows():
    backlog, first, other = StreamBacklog(8, 1000), consumer(), consumer()
    backlog.push(other, event())
    backlog.push(first, event())
    assert backlog.replace_last(first, event("x" * 5000)) == "queue_bytes_overflow"
    alone = StreamBacklog(8, 1000)
    alone.push(first, event())
    assert alone.replace_last(first, event("x" * 5000)) is None


def test_drop_marker_stays_before_control_frame():
    backlog, subscriber = StreamBacklog(2, 10_000), consumer()
    first, second, third = event(), event(), event()
    backlog.push(subscriber, first)
    assert backlog.drop_oldest(subscriber, second.location)
    backlog.force(Entry(subscriber, "resync", None))
    backlog.push(subscriber, second)
    backlog.push(subscriber, third)
    assert backlog.drop_oldest(subscriber, event().location)
    entries = [backlog.pop() for _ in range(4)]
    assert [entry.frame for entry in entries] == [None, "resync", None, third]
    assert [entry.location for entry in entries[::2]] == [first.location, second.location]


def test_repeated_drops_use_bounded_memory():
    backlog, subscriber = StreamBacklog(4, 10_000), consumer()
    for _ in range(10_000):
        frame = event()
        while backlog.push(subscriber, frame) is not None:
            assert backlog.drop_oldest(subscriber, frame.location)
    assert len(backlog.queue) <= 16
    assert counts(backlog)[0] == 4
    assert len(drain(backlog)) == 5


def test_purge_removes_entries_of_one_channel():
    backlog, first, other = StreamBacklog(9, 10_000), consumer(), consumer()
    mine, theirs = [event(), event()], [event(), event()]
    for pair in zip(mine, theirs, strict=True):
        backlog.push(first, pair[0])
        backlog.push(other, pair[1])
    backlog.purge(first)
    assert counts(backlog) == (2, 2 * SIZE, 2)
    assert first.queued == 0
    assert backlog.oldest_event() is theirs[0]
    assert drain(backlog) == theirs


def test_closed_backlog_rejects_pushes_but_drains():
    backlog, subscriber = StreamBacklog(9, 10_000), consumer()
    frame = event()
    backlog.push(subscriber, frame)
    backlog.close()
    backlog.force(Entry(subscriber, "late", None))
    assert drain(backlog) == [frame]
    backlog.abort()
    assert counts(backlog) == (0, 0, 0)


def test_put_back_restores_order_and_counts():
    backlog, subscriber = StreamBacklog(8, 10_000), consumer()
    events = [event(), event(), event()]
    backlog.force(Entry(subscriber, "control", None))
    for frame in events:
        backlog.push(subscriber, frame)
    taken = [backlog.pop() for _ in range(3)]
    backlog.put_back(taken[:0])
    backlog.put_back(taken)
    assert counts(backlog) == (3, 3 * SIZE, 4)
    assert subscriber.queued == 4
    assert subscriber.last_entry.frame is events[-1]
    assert drain(backlog) == ["control", *events]
    assert counts(backlog) == (0, 0, 0)
    assert (subscriber.queued, subscriber.last_entry) == (0, None)


def test_only_live_put_back_events_are_replaceable():
    backlog, subscriber = StreamBacklog(8, 10_000), consumer()
    backlog.push(subscriber, event())
    backlog.put_back([backlog.pop()])
    assert backlog.has_event(subscriber)
    backlog.pop()
    frame = event()
    backlog.put_back([ReplayEntry(subscriber, frame, frame.location)])
    assert not backlog.has_event(subscriber)
    assert subscriber.last_entry.frame is frame
