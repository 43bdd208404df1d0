import asyncio
import contextlib
import itertools
import os
import random

import pytest

from tests.stream.engine.pairs import clients_of, feed_of, filled, turns_until
from tests.support.servers import eventually
from tidegate.stream.engine import Engine, connection, group, writes
from tidegate.stream.feed import ChannelFeed


@pytest.fixture
async def engine():
    return Engine(asyncio.get_running_loop())


@pytest.fixture
async def add(engine):
    with clients_of(engine) as adding:
        yield adding


async def grouped(engine, count):
    await eventually(lambda: engine.statistics().grouped == count)


async def test_identical_streams_share_a_sweep(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(20)]
    await grouped(engine, 20)
    assert len(channel._subscribers) == 1
    assert channel.statistics().subscribers == 20
    for _ in range(5):
        channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.ids == [1, 2, 3, 4, 5])
    # One sweep for all five, not one each.
    assert engine.statistics().sweeps == 1


async def test_a_stream_that_replays_joins_when_it_has_caught_up(engine, add):
    channel = filled()
    for _ in range(200):
        channel.publish("n")
    early = [add(feed_of(channel)) for _ in range(3)]
    late = add(feed_of(channel, last_event_id=50))
    await grouped(engine, 4)
    channel.publish("n")
    await late.until(lambda c: c.ids == list(range(51, 202)))
    for client in early:
        await client.until(lambda c: c.ids == [201])


@pytest.mark.slow
async def test_a_replaying_stream_is_excluded_from_sweeps(engine, add):
    channel = filled(max_queued=10_000, max_queued_bytes=10**9)
    for _ in range(300):
        channel.publish("n", "x" * 2000)
    others = [add(feed_of(channel)) for _ in range(3)]
    await grouped(engine, 3)
    late = add(feed_of(channel, last_event_id=0), buffer=4096)
    for _ in range(50):
        channel.publish("n")
        await asyncio.sleep(0)
        assert late.record.group is None
    for client in others:
        await client.until(lambda c: c.ids == list(range(301, 351)))
    # It reads only now: what came meanwhile stands behind its replay, once.
    await late.until(lambda c: c.ids == list(range(1, 351)))
    await grouped(engine, 4)


async def test_limits_count_every_stream_of_a_group(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(4)]
    await grouped(engine, 4)
    clients[0].sock.close()
    await eventually(lambda: channel.statistics().subscribers == 3)
    for client in clients[1:]:
        client.sock.close()
    await eventually(lambda: channel.statistics().subscribers == 0)
    assert engine.statistics().streams == 0
    assert engine.statistics().groups == 0


async def test_blocked_member_rejoins_without_loss(engine, add):
    channel = filled(max_queued=500, max_queued_bytes=10**9)
    others = [add(feed_of(channel)) for _ in range(3)]
    slow = add(feed_of(channel), buffer=4096)
    await grouped(engine, 4)
    while engine.statistics().blocked == 0:
        channel.publish("n", "x" * 20_000)
        for client in others:
            client.read()
        await asyncio.sleep(0.001)
    await eventually(lambda: engine.statistics().grouped == 3)
    assert channel.statistics().subscribers == 4
    for _ in range(30):
        channel.publish("n", "x" * 500)
    last = channel.last_event_id
    for client in others:
        await client.until(lambda c: c.ids == list(range(1, last + 1)))
    await slow.until(lambda c: c.ids == list(range(1, last + 1)))
    channel.publish("n")
    await grouped(engine, 4)
    await slow.until(lambda c: c.ids[-1] == last + 1)


async def test_slow_member_is_evicted_without_affecting_others(engine, add):
    channel = filled(max_queued=16)
    others = [add(feed_of(channel)) for _ in range(3)]
    slow = add(feed_of(channel), buffer=4096)
    await grouped(engine, 4)
    while channel.statistics().evicted == 0:
        channel.publish("n", "x" * 20_000)
        for client in others:
            client.read()
        await asyncio.sleep(0.001)
    last = channel.last_event_id
    for client in others:
        await client.until(lambda c: c.ids == list(range(1, last + 1)))
    await slow.until(lambda c: c.over)
    assert slow.types[-2:] == ["slow_client_warning", "client_evicted"]
    assert slow.ids == list(range(1, len(slow.ids) + 1))


async def test_channel_close_sends_the_last_chunk_to_all_members(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(40)]
    await grouped(engine, 40)
    channel.publish("n")
    channel.close()
    for client in clients:
        await client.until(lambda c: c.over)
        assert client.ids == [1]
        assert client.raw.endswith(b"0\r\n\r\n")
    assert engine.statistics().groups == 0


async def test_graceful_close_flushes_group_events_first(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(3)]
    await grouped(engine, 3)
    channel.publish("n")
    clients[1].record.close_gracefully(b"event: bye\ndata: 1\n\n", 5.0)
    await clients[1].until(lambda c: c.over)
    assert clients[1].types == ["n", "bye"]
    await clients[0].until(lambda c: c.ids == [1])
    assert channel.statistics().subscribers == 2


async def test_heartbeats_reach_every_group_member(engine, add):
    channel = filled()
    clients = [add(feed_of(channel), heartbeat=0.1) for _ in range(3)]
    await grouped(engine, 3)
    for client in clients:
        await client.until(lambda c: c.body.count(b": hb\n\n") >= 2)
    channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.ids == [1])


async def test_chunked_and_identity_streams_group_separately(engine, add):
    channel = filled()
    clients = [add(feed_of(channel), chunked=bool(n % 2)) for n in range(6)]
    await grouped(engine, 6)
    assert engine.statistics().groups == 2
    channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.ids == [1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "steps"),
    [(0, 800), *(pytest.param(n, 2500, marks=pytest.mark.long) for n in range(4))],
)
async def test_churn_during_sweeps_delivers_exactly_once(engine, add, seed, steps):
    rng = random.Random(seed)
    channel = filled(max_queued=10_000)
    clients, gone = [], []
    for step in range(steps):
        draw = rng.random()
        if draw < 0.3 or not clients:
            clients.append((add(feed_of(channel)), channel.last_event_id))
        elif draw < 0.45:
            client, start = clients.pop(rng.randrange(len(clients)))
            client.read()
            # Closed here: its number is free for the next one at once.
            client.record.close()
            gone.append((client, start))
        else:
            channel.publish("n")
        if step % 3 == 0:
            await asyncio.sleep(0)
    last = channel.last_event_id
    for client, start in clients:
        await client.until(lambda c, s=start: c.ids == list(range(s + 1, last + 1)))
    for client, start in gone:
        ids = client.ids
        assert ids == list(range(start + 1, start + 1 + len(ids)))


async def test_events_during_sweep_batch_into_next(engine, add):
    looks = itertools.count()
    # Each look at the clock is a millisecond later: a slice is over after a few strides.
    engine.now = lambda: next(looks) / 1000
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(300)]
    await grouped(engine, 300)
    together = clients[0].record.group
    channel.publish("n")
    await turns_until(lambda: together.sweeping)
    for _ in range(5):
        channel.publish("n")
        assert together.sweeping
        await asyncio.sleep(0)
    for client in clients:
        await client.until(lambda c: c.ids == [1, 2, 3, 4, 5, 6])
        # One chunk each, also of those that were written as one.
        assert client.raw.count(b"\r\nid: ") == 6
    assert engine.statistics().sweeps == 2


async def test_long_sweep_pauses_to_batch_events(
    monkeypatch,
):
    monkeypatch.setattr(group, "_REST", 1.0)
    monkeypatch.setattr(group, "_MAX_REST", 0.03)
    looks = itertools.count()
    # Every look at the clock is a millisecond later.
    engine = Engine(asyncio.get_running_loop(), now=lambda: next(looks) / 1000)
    with clients_of(engine) as add:
        channel = filled()
        clients = [add(feed_of(channel)) for _ in range(200)]
        await grouped(engine, 200)
        channel.publish("n")
        await eventually(lambda: engine.statistics().writes == 200)
        for _ in range(3):
            channel.publish("n")
            await asyncio.sleep(0)
        for client in clients:
            await client.until(lambda c: c.ids == [1, 2, 3, 4])
        assert engine.statistics().sweeps == 2


async def test_disconnects_during_channel_close_log_nothing(engine, add, caplog):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(40)]
    await grouped(engine, 40)
    channel.close()
    for client in clients[::2]:
        client.record.disconnect()
    for client in clients[1::2]:
        await client.until(lambda c: c.over)
        assert client.raw.endswith(b"0\r\n\r\n")
        client.sock.close()
    await eventually(lambda: engine.statistics().streams == 0)
    assert not caplog.records


@pytest.mark.slow
async def test_churn_on_quiet_channel_bounds_records(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(2)]
    await grouped(engine, 2)
    together = clients[0].record.group
    for _ in range(300):
        client = add(feed_of(channel))
        await grouped(engine, 3)
        client.record.close()
    assert len(together._records) < 200
    channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.ids == [1])


@pytest.mark.slow
async def test_disconnected_candidate_is_removed(engine, add):
    channel = filled()
    clients = [add(feed_of(channel)) for _ in range(2)]
    await grouped(engine, 2)
    together = clients[0].record.group
    # So many at once that the leading feed is warned, and is not idle until the next event.
    for _ in range(7000):
        channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.ids[-1:] == [7000])
    waiting = [add(feed_of(channel)) for _ in range(5)]
    await eventually(lambda: len(together._candidates) == 5)
    for client in waiting[:3]:
        client.record.close()
    assert len(together._candidates) == 2
    channel.publish("n")
    for client in waiting[3:]:
        await client.until(lambda c: c.ids == [7001])
    await grouped(engine, 4)


async def test_initially_full_socket_receives_whole_head(engine, add):
    channel = filled()
    others = [add(feed_of(channel)) for _ in range(2)]
    await grouped(engine, 2)
    together = others[0].record.group
    client = add(None, group=together, first=(), head=b"", buffer=4096)
    sent = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            sent += os.write(client.record.fd, b"x" * 1000)
    together.write_to(client.record, b"the head")
    await client.until(lambda c: len(c.raw) >= sent + 8)
    assert client.raw[sent:] == b"the head"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("streams", "size", "encoding", "writing"),
    [(600, 10, 0.0, 0.000_01), (40, 100_000, 0.0014, 0.0002), (40, 100_000, 0.0019, 0.0002)],
    ids=["small", "large", "larger"],
)
async def test_no_slice_of_a_sweep_is_longer_than_two_milliseconds(
    engine, add, monkeypatch, streams, size, encoding, writing
):
    """The fake clock advances only while the engine works."""
    start, spent = engine.now(), 0.0
    engine.now = lambda: start + spent

    class Encoding(ChannelFeed):
        def frames(self):
            nonlocal spent
            pieces = super().frames()
            spent += encoding * len(pieces)
            return pieces

    def write_each(fds, begin, stop, data):
        nonlocal spent
        at, sent, written = writes.write_each(fds, begin, stop, data)
        spent += writing * (written + (at < stop))
        return at, sent, written

    monkeypatch.setattr(connection, "write_each", write_each)
    channel = filled(max_queued_bytes=10**9)
    clients = [add(Encoding(channel.subscribe()), buffer=4096) for _ in range(streams)]
    await grouped(engine, streams)
    channel.publish("n", "x" * size)
    slices = []
    while engine._running:
        before = spent
        await asyncio.sleep(0)
        slices.append(spent - before)
    assert len(slices) >= 4
    assert max(slices) <= 0.002
    await asyncio.gather(*(client.until(lambda c: c.ids == [1]) for client in clients))


async def test_diagnostic_callback_can_disconnect_slow_stream(engine, add):
    slow = []

    def disconnect(kind, data):
        for client in slow:
            client.record.disconnect()

    channel = filled(max_queued=1, on_diagnostic=disconnect)
    others = [add(feed_of(channel)) for _ in range(5)]
    slow.append(add(feed_of(channel), buffer=4096))
    others += [add(feed_of(channel)) for _ in range(5)]
    await grouped(engine, 11)
    while slow[0].record.fd >= 0:
        for _ in range(3):
            channel.publish("n", "x" * 3000)
        for client in others:
            await client.until(lambda c: c.ids[-1:] == [channel.last_event_id])
    assert not any(client.reset for client in others)
    assert engine.statistics().streams == 10
    assert engine.statistics().blocked == 0


@pytest.mark.parametrize("streams", [1, 3])
async def test_a_diagnostic_may_end_a_stream_that_is_being_written(engine, add, streams):
    clients = []

    def end(kind, data):
        clients[0].record.close_gracefully(b"event: bye\ndata: {}\n\n", 1.0)

    channel = filled(max_queued=5000, on_diagnostic=end)
    clients += [add(feed_of(channel)) for _ in range(streams)]
    # The event is encoded by who writes it, and not when it is published.
    await eventually(lambda: all(subscriber.backlog.waiting for subscriber in channel._subscribers))
    for number in range(600):
        channel.publish("n", object() if number == 0 else number)
    await clients[0].until(lambda c: c.over)
    ids = [int(event.id) for event in clients[0].events if event.type != "bye"]
    assert ids == list(range(1, 1 + len(ids)))
    assert clients[0].types[-1] == "bye"
