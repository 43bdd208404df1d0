"""Streams open and close in the middle of sweeps, and their descriptors are reused at once."""

import asyncio
import itertools
import random
import socket
from collections import Counter

import pytest

from tests.stream.engine.pairs import BOTH_WRITES, Client, feed_of, filled, turns_until
from tests.support.servers import eventually
from tidegate.stream.detach import DetachedSocket
from tidegate.stream.engine import Engine, connection, group
from tidegate.stream.options import StreamOptions

STREAMS = 300


class Follower(Client):
    """A client that knows which events it should receive."""

    def __init__(self, engine, name, channel):
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        super().__init__(theirs, chunked=True)
        self.name = name
        self.start = channel.last_event_id
        self.fd = ours.detach()
        taken = DetachedSocket(self.fd, chunked=True, peer="test")
        self.record = engine.add(taken, feed_of(channel), first=(), options=StreamOptions())

    def check(self):
        """Check that the events are this channel's and consecutive, and return their count."""
        events = self.events
        assert {event.data.count(f'"data":"{self.name}"') for event in events} <= {1}
        ids = [int(event.id) for event in events]
        assert ids == list(range(self.start + 1, self.start + 1 + len(ids)))
        return len(ids)


@pytest.mark.parametrize("write_each", **BOTH_WRITES)
@pytest.mark.parametrize("joins", [2_000, pytest.param(10_000, marks=pytest.mark.long)])
async def test_reused_descriptor_gets_no_foreign_events(monkeypatch, write_each, joins):
    """Every leave and every join is in the middle of a sweep."""
    monkeypatch.setattr(connection, "write_each", write_each)
    monkeypatch.setattr(group, "_REST", 0.0)
    rng = random.Random(4)
    looks = itertools.count()
    # Each look at the clock is most of a millisecond later: a slice is over after a stride or two.
    engine = Engine(asyncio.get_running_loop(), now=lambda: next(looks) / 1500)
    channels = {name: filled() for name in "abc"}
    used, counts = set(), Counter()

    def join():
        name = rng.choice("abc")
        follower = Follower(engine, name, channels[name])
        counts["joined"] += 1
        counts["used again"] += follower.fd in used
        used.add(follower.fd)
        return follower

    def is_idle():
        return not any(follower.record.group.queued for follower in followers)

    followers = [join() for _ in range(STREAMS)]
    while counts["joined"] < joins + STREAMS:
        await eventually(lambda: engine.statistics().grouped == STREAMS and is_idle())
        for name, channel in channels.items():
            channel.publish("n", name)
        groups = {follower.record.group for follower in followers}
        await turns_until(
            lambda of=groups: any(
                stream_group.sweeping and 0 < stream_group._at < stream_group._stop
                for stream_group in of
            )
        )
        for at in rng.sample(range(STREAMS), 25):
            left = followers[at]
            stream_group = left.record.group
            counts["left in its own sweep"] += stream_group.sweeping
            counts["left before its turn"] += (
                stream_group.sweeping and stream_group._at <= left.record.at
            )
            left.record.disconnect()
            counts["events"] += left.check()
            left.sock.close()
            assert any(stream_group.sweeping for stream_group in groups)
            followers[at] = join()
    for name, channel in channels.items():
        channel.publish("n", name)
    for follower in followers:
        last = channels[follower.name].last_event_id
        await follower.until(lambda f, last=last: f.start + f.check() == last)
    assert counts["used again"] >= joins
    assert counts["left in its own sweep"] > joins / 2
    assert counts["left before its turn"] > joins / 4
    assert counts["events"] > joins
    engine.close()
    for follower in followers:
        follower.sock.close()
    assert engine.statistics().streams == 0
