import asyncio
import random

import pytest

from tests.stream.driver import Exchange
from tests.stream.engine.pairs import feed_of, filled
from tests.support.servers import eventually
from tidegate.sse import Decoder
from tidegate.stream import EventStream
from tidegate.stream.engine import Engine, SharedFeed, engine_of_loop, shared_feed


@pytest.fixture
async def engine():
    return Engine(asyncio.get_running_loop())


class Reader:
    """Reads as a stream's task does, whenever the test allows it."""

    def __init__(self, engine, channel, **options):
        self.start = channel.last_event_id
        self.feed = SharedFeed(engine, feed_of(channel, **options))
        self.feed.on_ready = self.wake
        self.body = b""
        self.woken = True

    def wake(self):
        self.woken = True

    def read(self):
        """Take all available frames, and wait for more."""
        while self.woken:
            self.woken = False
            self.body += self.feed.chunk()
            if not self.feed.done and not self.feed.arm():
                self.woken = True
        return self

    @property
    def events(self):
        return Decoder().feed(self.body)

    @property
    def ids(self):
        return [int(event.id) for event in self.events if event.type == "n"]

    @property
    def grouped(self):
        return self.feed.group is not None

    async def until(self, last):
        await eventually(lambda: self.read().ids[-1:] == [last])


async def test_identical_readers_share_one_subscription(engine):
    channel = filled()
    readers = [Reader(engine, channel).read() for _ in range(20)]
    assert all(reader.grouped for reader in readers)
    assert len(channel._subscribers) == 1
    assert channel.statistics().subscribers == 20
    for number in range(1, 4):
        channel.publish("n")
        for reader in readers:
            await reader.until(number)
    assert {reader.body for reader in readers} == {readers[0].body}
    assert readers[0].ids == [1, 2, 3]


async def test_busy_reader_leaves_and_rejoins_group(engine, monkeypatch):
    monkeypatch.setattr(shared_feed, "_ALONE_SECONDS", 0.0)
    channel = filled(max_queued=5)
    slow, *others = [Reader(engine, channel).read() for _ in range(3)]
    slow.feed.disarm()
    for number in range(1, 4):
        channel.publish("n")
        for reader in others:
            await reader.until(number)
    assert not slow.grouped
    slow.wake()
    await slow.until(3)
    assert slow.ids == [1, 2, 3]
    await eventually(lambda: slow.read().grouped)
    assert channel.statistics().subscribers == 3


async def test_slow_reader_rejoins_only_after_delay(engine):
    channel = filled()
    slow, other = [Reader(engine, channel).read() for _ in range(2)]
    slow.feed.disarm()
    channel.publish("n")
    await other.until(1)
    slow.wake()
    await slow.until(1)
    assert not slow.grouped


async def test_stalled_reader_is_warned_and_evicted(engine):
    channel = filled(max_queued=16)
    slow, other = [Reader(engine, channel).read() for _ in range(2)]
    slow.feed.disarm()
    for number in range(1, 30):
        channel.publish("n")
        await other.until(number)
    assert slow.feed.evicted
    assert slow.woken
    slow.read()
    types = [event.type for event in slow.events]
    assert types.count("slow_client_warning") == 1
    assert types[-1] == "client_evicted"
    assert slow.ids == list(range(1, len(slow.ids) + 1))
    assert slow.feed.done
    assert other.ids == list(range(1, 30))


async def test_channel_close_ends_readers_after_last_event(engine):
    channel = filled()
    readers = [Reader(engine, channel).read() for _ in range(5)]
    channel.publish("n")
    channel.close()
    for reader in readers:
        await eventually(lambda r=reader: r.read().feed.done)
        assert reader.ids == [1]


async def test_rest_returns_one_readers_pending_events(engine):
    channel = filled()
    leaving, other = [Reader(engine, channel).read() for _ in range(2)]
    channel.publish("n")
    await eventually(lambda: leaving.woken)
    # One has been handed over, the other one has yet to be.
    channel.publish("n")
    leaving.body += leaving.feed.rest()
    assert leaving.ids == [1, 2]
    leaving.feed.abort()
    await other.until(2)
    assert other.ids == [1, 2]
    assert channel.statistics().subscribers == 1


@pytest.mark.parametrize("act", ["evict", "abort"])
async def test_ending_one_reader_keeps_the_group(engine, act):
    channel = filled()
    first, other = [Reader(engine, channel).read() for _ in range(2)]
    if act == "evict":
        first.feed.evict("write_timeout")
        assert first.read().feed.done
        assert first.events[-1].type == "client_evicted"
        assert channel.statistics().evicted == 1
    else:
        first.feed.abort()
    channel.publish("n")
    await other.until(1)
    other.feed.abort()
    assert channel.statistics().subscribers == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 4))]
)
async def test_random_reader_churn_delivers_exactly_once(engine, seed, monkeypatch):
    monkeypatch.setattr(shared_feed, "_ALONE_SECONDS", 0.0)
    rng = random.Random(seed)
    channel = filled(max_queued=10_000)
    readers, gone = [], []
    for step in range(2500):
        draw = rng.random()
        if draw < 0.1 or not readers:
            readers.append(Reader(engine, channel))
        elif draw < 0.15:
            reader = readers.pop(rng.randrange(len(readers)))
            reader.body += reader.feed.rest()
            reader.feed.abort()
            gone.append((reader, channel.last_event_id))
        elif draw < 0.2:
            rng.choice(readers).feed.disarm()
        elif draw < 0.6:
            reader = rng.choice(readers)
            reader.wake()
            reader.read()
        else:
            channel.publish("n")
        if step % 3 == 0:
            await asyncio.sleep(0)
    channel.publish("n")
    last = channel.last_event_id
    for reader in readers:
        reader.wake()
        await reader.until(last)
        gone.append((reader, last))
    for reader, end in gone:
        assert reader.ids == list(range(reader.start + 1, end + 1))


async def test_asgi_responses_share_a_feed():
    channel = filled()
    exchanges = [Exchange() for _ in range(5)]
    tasks = [exchange.start(EventStream(channel, exchange.request)) for exchange in exchanges]
    await eventually(lambda: len(channel._subscribers) == 1)
    assert channel.statistics().subscribers == 5
    channel.publish("n", "shared")
    for exchange in exchanges:
        await exchange.until(b'"shared"')
    exchanges[0].disconnect()
    await tasks[0]
    assert channel.statistics().subscribers == 4
    channel.close()
    await asyncio.gather(*tasks)
    assert all(exchange.complete for exchange in exchanges[1:])
    assert engine_of_loop().statistics().streams == 0


async def test_eviction_on_leaving_group_wakes_reader(engine):
    channel = filled(max_queued=2)
    readers = [Reader(engine, channel).read() for _ in range(3)]
    assert all(reader.grouped for reader in readers)
    for _ in range(5):
        channel.publish("n")
    assert not readers[1].woken
    readers[1].feed.evict("node_bytes_overflow")
    assert readers[1].woken
    assert readers[1].read().events[-1].type == "client_evicted"
    for reader in readers:
        reader.feed.abort()


async def test_a_reader_that_stalls_after_waiting_counts_towards_the_total_backlog(engine):
    channel = filled()
    reader = Reader(engine, channel).read()
    for _ in range(5):
        channel.publish("n")
    reader.feed.disarm()
    engine.pressure.max_backlog_bytes = 1
    engine.pressure.enforce()
    await eventually(lambda: reader.feed.evicted)
    reader.feed.abort()


async def test_only_busy_readers_are_sampled_for_the_total_backlog(engine, monkeypatch):
    sampled = []

    def sample(feed):
        sampled.append(feed)
        return 0

    monkeypatch.setattr(SharedFeed, "waiting_bytes", property(sample))
    waiting, busy, closed = (Reader(engine, filled()).read().feed for _ in range(3))
    busy.disarm()
    closed.abort()
    closed.disarm()
    engine.pressure.enforce()
    assert sampled == [busy]
    waiting.abort()
    busy.abort()
