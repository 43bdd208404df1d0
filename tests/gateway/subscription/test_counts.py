import msgspec
import pytest

from tidegate.gateway.brokers.base import Publication, PublishError, PublishResult
from tidegate.gateway.subscription.backlog import Entry, ReplayEntry
from tidegate.gateway.subscription.counts import NodeCounts
from tidegate.gateway.wire.frames import ControlFrame, build_frames

MS = 1_800_000_000_000


def event(meta):
    payload = msgspec.json.encode({"data": {"serverTimestamp": 7}, "_meta": meta, "version": 1})
    publication = Publication(position="1", prev="", epoch="e", type="m", payload=payload)
    return build_frames("a", "", [publication])[0]


def result(**options):
    return PublishResult(channel="a", position="1", epoch="e", prev="", **options)


def test_only_new_publications_are_counted():
    counts = NodeCounts(lambda: 0.0)
    failed = PublishError(channel="a", code="broker_error", error="no")
    counts.published([result(), result(duplicate=True), result(suppressed=True), failed, result()])
    assert counts.publications == 2


def batch(*metas, kind=Entry):
    return [(b"", kind(None, event(meta), None)) for meta in metas]


@pytest.mark.parametrize(("later", "seconds"), [(0, 0), (3, 0.003), (-5, 0)])
def test_batch_latency_uses_the_oldest_event(later, seconds):
    counts = NodeCounts(lambda: (MS + later) / 1000)
    counts.written(batch({"serverTimestamp": MS, "user": "x"}, {"serverTimestamp": MS + 1}), 10)
    assert counts.deliveries.events == 20
    assert sum(counts.deliveries.seconds.counts) == 20
    assert counts.deliveries.seconds.sum == pytest.approx(20 * seconds)


def test_latency_excludes_replay_and_control_frames():
    counts = NodeCounts(lambda: MS / 1000)
    missed = batch({"serverTimestamp": 1_000_000_000_000}, kind=ReplayEntry)
    control = [(b"", Entry(None, ControlFrame("stream_cursor", {}, MS), None))]
    counts.written([*missed, *control], 2)
    assert (counts.deliveries.events, sum(counts.deliveries.seconds.counts)) == (2, 0)
    counts.written([*missed, *control, *batch({"serverTimestamp": MS})], 1)
    assert (counts.deliveries.events, sum(counts.deliveries.seconds.counts)) == (4, 1)
    assert counts.deliveries.seconds.sum == 0


@pytest.mark.parametrize("stamp", [1, -1, 0.5, MS / 1e6])
def test_publisher_timestamp_is_excluded_from_latency(stamp):
    counts = NodeCounts(lambda: MS / 1000)
    counts.written(batch({"serverTimestamp": stamp}), 3)
    assert (counts.deliveries.events, sum(counts.deliveries.seconds.counts)) == (3, 0)


def test_statistics_are_a_copy():
    counts = NodeCounts(lambda: 0.0)
    before = counts.statistics(streams=1, channels=2, subscriptions=3)
    counts.evictions["write_timeout"] += 1
    assert (before.streams, before.channels, before.subscriptions) == (1, 2, 3)
    assert before.evictions == {}
