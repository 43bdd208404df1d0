import asyncio
import contextlib
import json
import os
import socket
from types import SimpleNamespace

import pytest

from tests.stream.engine.pairs import clients_of, feed_of, filled, ignore_all_that_comes
from tests.support.servers import eventually
from tidegate.stream.engine import Engine
from tidegate.stream.frames import retry_bytes

BIG = "x" * 20_000


@pytest.fixture
async def add():
    with clients_of(Engine(asyncio.get_running_loop())) as adding:
        yield adding


async def stall(channel, client):
    """Publish until the client's socket is full."""
    while client.record.blocked is None:
        channel.publish("n", BIG)
        await asyncio.sleep(0.001)


async def test_preamble_precedes_replay_and_live_events(add):
    channel = filled()
    channel.publish("n")
    client = add(feed_of(channel, last_event_id=0), first=[retry_bytes(7)])
    await client.until(lambda c: c.types == ["n", "replay_complete"])
    channel.publish("n")
    await client.until(lambda c: c.ids == [1, 2])
    assert client.body.startswith(b"retry: 7\n\n")


@pytest.mark.parametrize("chunked", [True, False])
async def test_clean_end_sends_last_chunk_if_chunked(add, chunked):
    channel = filled()
    client = add(feed_of(channel), chunked=chunked)
    channel.publish("n")
    channel.close()
    await client.until(lambda c: c.over)
    assert client.raw.endswith(b"0\r\n\r\n") if chunked else b"\r\n" not in client.raw
    assert client.ids == [1]
    assert not client.reset


async def test_disconnect_resets_without_last_chunk(add):
    channel = filled()
    client = add(feed_of(channel))
    channel.publish("n")
    await client.until(lambda c: c.ids == [1])
    client.record.disconnect()
    client.record.disconnect()
    await client.until(lambda c: c.over)
    assert client.reset
    assert b"0\r\n\r\n" not in client.raw
    assert client.record.fd == -1
    assert channel.statistics().subscribers == 0


@pytest.mark.parametrize("leave", [socket.socket.close, lambda sock: sock.shutdown(socket.SHUT_WR)])
async def test_a_client_that_closes_or_half_closes_is_released(add, leave):
    channel = filled()
    client = add(feed_of(channel))
    assert channel.statistics().subscribers == 1
    leave(client.sock)
    await eventually(lambda: channel.statistics().subscribers == 0)
    assert client.record.fd == -1


async def test_client_input_is_discarded_up_to_limit(add):
    channel = filled()
    client = add(feed_of(channel))
    for _ in range(64):
        client.sock.send(b"x" * 1024)
        await asyncio.sleep(0)
    await eventually(lambda: client.record._discarded == 65_536)
    channel.publish("n")
    await client.until(lambda c: c.ids == [1])
    client.sock.send(b"x")
    await eventually(lambda: client.record.fd == -1)


async def test_idle_stream_sends_heartbeats(add):
    client = add(feed_of(filled()), heartbeat=0.1)
    await client.until(lambda c: c.body.count(b": hb\n\n") >= 3)


async def test_temporarily_full_socket_loses_no_events(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096)
    await stall(channel, client)
    for _ in range(20):
        channel.publish("n", BIG)
    last = channel.last_event_id
    await client.until(lambda c: c.ids == list(range(1, last + 1)))
    await eventually(lambda: client.record.blocked is None)


async def test_recovering_reader_sees_eviction_without_last_chunk(add):
    channel = filled(max_queued=8)
    client = add(feed_of(channel), buffer=4096)
    await stall(channel, client)
    for _ in range(12):
        channel.publish("n", BIG)
    await eventually(lambda: client.record.feed is None)
    await client.until(lambda c: c.over)
    assert client.types[-2:] == ["slow_client_warning", "client_evicted"]
    assert client.ids == list(range(1, len(client.ids) + 1))
    assert not client.raw.endswith(b"0\r\n\r\n")
    assert channel.statistics().subscribers == 0


async def test_a_reader_that_never_reads_is_reset_and_its_memory_freed(add, monkeypatch):
    monkeypatch.setattr("tidegate.stream.engine.connection._LINGER_SECONDS", 0.2)
    channel = filled(max_queued=8)
    client = add(feed_of(channel), buffer=4096)
    await stall(channel, client)
    for _ in range(12):
        channel.publish("n", BIG)
    await eventually(lambda: client.record.fd == -1)
    await client.until(lambda c: c.over)
    assert client.reset
    assert client.record.feed is None


async def test_a_write_that_is_blocked_too_long_evicts(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, write_timeout=0.2)
    await stall(channel, client)
    await eventually(lambda: channel.statistics().subscribers == 0)
    assert channel.statistics().evicted == 1
    await client.until(lambda c: c.over)
    assert client.types[-1] == "client_evicted"
    assert client.events[-1].data.count("write_timeout") == 1


async def test_graceful_close_sends_closing_frame_last(add):
    channel = filled()
    client = add(feed_of(channel))
    channel.publish("n")
    client.record.close_gracefully(b"event: bye\ndata: 1\n\n", 5.0)
    await client.until(lambda c: c.over)
    assert client.types == ["n", "bye"]
    assert client.raw.endswith(b"0\r\n\r\n")
    assert channel.statistics().subscribers == 0


async def test_graceful_close_aborts_a_blocked_client(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096)
    await stall(channel, client)
    client.record.close_gracefully(b"event: bye\ndata: 1\n\n", 5.0)
    assert client.record.fd == -1
    await client.until(lambda c: c.over)
    assert client.reset


async def test_max_age_closes_gracefully_before_first_heartbeat(add):
    channel = filled()
    client = add(feed_of(channel), max_age=0.2, retry_ms=5, heartbeat=3600.0)
    channel.publish("n")
    await client.until(lambda c: c.over)
    assert client.ids == [1]
    assert client.body.endswith(b"retry: 5\n\n")
    assert client.raw.endswith(b"0\r\n\r\n")


async def test_end_callback_runs_once(add):
    channel = filled()
    ends = []
    client = add(feed_of(channel), on_end=lambda: ends.append(1))
    channel.close()
    await client.until(lambda c: c.over)
    client.sock.close()
    await eventually(lambda: client.record.fd == -1)
    assert ends == [1]


async def test_heartbeat_never_splits_a_frame(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, heartbeat=0.01)
    await stall(channel, client)
    assert client.record.blocked.rest
    since = client.record.engine.now()
    # Many heartbeats would have been due.
    await eventually(lambda: client.record.engine.now() > since + 0.1)
    channel.publish("n", BIG)
    last = channel.last_event_id
    await client.until(lambda c: c.ids == list(range(1, last + 1)))
    assert {event.data.count(BIG) for event in client.events if event.type == "n"} == {1}
    beats = client.body.count(b": hb\n\n")
    await client.until(lambda c: c.body.count(b": hb\n\n") > beats)


@pytest.mark.parametrize("others", [0, 2], ids=["alone", "in a group"])
async def test_the_backlog_counts_events_and_not_writes(add, others):
    channel = filled(max_queued=64, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096)
    for _ in range(others):
        add(feed_of(channel))
    await eventually(lambda: (client.record.group is not None) == bool(others))
    channel.publish("n", "x" * 400_000)
    await eventually(lambda: client.record.blocked is not None)
    for _ in range(40):
        channel.publish("n", "y" * 500)

    def waiting():
        return client.record.feed.statistics().queued_frames

    assert waiting() == 40
    # Room for some of them comes, and they are written as one: the others wait as before.
    while waiting() == 40:
        with contextlib.suppress(BlockingIOError):
            client.sock.recv(4096)
        await asyncio.sleep(0)
    assert 0 < waiting() < 40
    assert bytes(client.record.blocked.rest).count(b"event: n") <= 1
    for _ in range(64 - waiting()):
        channel.publish("n")
    assert not client.record.feed.evicted
    channel.publish("n")
    assert client.record.feed.evicted


async def test_unwritable_eviction_frame_resets_immediately(add):
    channel = filled(max_queued=8, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096)
    # More than any socket takes at the end.
    channel.publish("n", "x" * 3_000_000)
    await eventually(lambda: client.record.blocked is not None)
    for _ in range(12):
        channel.publish("n")
    await eventually(lambda: client.record.fd == -1, 2.0)
    await client.until(lambda c: c.over)
    assert client.reset


async def test_writable_eviction_closes_gracefully(add):
    channel = filled(max_queued=8)
    client = add(feed_of(channel))
    for _ in range(12):
        channel.publish("n")
    await client.until(lambda c: c.over)
    assert client.types[-1] == "client_evicted"
    assert not client.reset
    assert client.raw.endswith(b"0\r\n\r\n")


@pytest.mark.parametrize("size", [40_000, 3_000_000])
async def test_blocked_eviction_sends_frame_or_resets(add, size):
    """It happens immediately: the engine's clock is frozen."""
    channel = filled(max_queued=64, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096)
    engine = client.record.engine
    now = engine.now()
    engine.now = lambda: now
    channel.publish("n", "x" * size)
    for _ in range(80):
        channel.publish("n", "x" * 10_000)
    assert client.record.feed.evicted
    if size == 40_000:
        await eventually(lambda: client.record.ending is not None and client.record.ending.lingers)
        await client.until(lambda c: c.over)
        assert client.types[-1] == "client_evicted"
        data = json.loads(client.events[-1].data)["data"]
        assert data["firstDroppedId"] == client.ids[-1] + 1
    else:
        await eventually(lambda: client.record.fd == -1)
        assert client.read().reset


async def test_unread_eviction_resets_within_five_seconds(add):
    channel = filled(max_queued=8)
    client = add(feed_of(channel), buffer=4096)
    engine = client.record.engine
    now = engine.now()
    engine.now = lambda: now
    await stall(channel, client)
    for _ in range(12):
        channel.publish("n")
    await eventually(lambda: client.record.ending is not None and client.record.ending.lingers)
    for seconds in range(5):
        now += 1
        engine._on_timer()
        await eventually(lambda: not engine._running)
        assert (client.record.fd == -1) == (seconds == 4), seconds
    assert client.read().reset


async def test_slow_reader_receives_ended_stream_completely(add, monkeypatch):
    monkeypatch.setattr("tidegate.stream.engine.connection._LINGER_SECONDS", 0.05)
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, write_timeout=5.0)
    await stall(channel, client)
    channel.close()
    last = channel.last_event_id
    since = client.record.engine.now()
    # It takes many times as long as one that does not read is given.
    while not client.over:
        with contextlib.suppress(BlockingIOError):
            data = client.sock.recv(2000)
            client.raw += data
            client.over = not data
        await asyncio.sleep(0.005)
    assert client.record.engine.now() - since > 0.05
    assert client.ids == list(range(1, last + 1))
    assert client.raw.endswith(b"0\r\n\r\n")


async def test_slot_is_released_before_socket_is_drained(
    add,
):
    """A client may reconnect as soon as it reads the end, and must find its slot free."""
    channel, told = filled(), []
    place = SimpleNamespace(
        began=lambda _: told.append("began"), ended=lambda: told.append("ended")
    )
    client = add(feed_of(channel), buffer=4096, slot=place)
    engine = client.record.engine
    channel.publish("n", "x" * 600_000)
    await eventually(lambda: client.record.blocked is not None)
    channel.close()
    assert told == ["began"]
    while told == ["began"]:
        with contextlib.suppress(BlockingIOError):
            client.raw += client.sock.recv(4096)
        await asyncio.sleep(0)
    assert not client.raw.endswith(b"0\r\n\r\n")
    assert engine.statistics().streams == 1
    await client.until(lambda c: c.over)
    assert client.ids == [1]
    client.sock.close()
    await eventually(lambda: engine.statistics().streams == 0)
    assert told == ["began", "ended"]


async def test_unread_end_resets_after_write_timeout(add, monkeypatch):
    monkeypatch.setattr("tidegate.stream.engine.connection._LINGER_SECONDS", 0.05)
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, write_timeout=0.3)
    await stall(channel, client)
    channel.close()
    await eventually(lambda: client.record.fd == -1)
    assert client.read().reset


@pytest.mark.slow
async def test_slow_progress_avoids_write_timeout(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, write_timeout=0.4)
    channel.publish("n", "x" * 600_000)
    await eventually(lambda: client.record.blocked is not None)
    since = client.record.engine.now()
    while client.raw.count(b"x") < 600_000:
        with contextlib.suppress(BlockingIOError):
            client.raw += client.sock.recv(3000)
        await asyncio.sleep(0.002)
    assert client.record.engine.now() - since > 0.4
    assert channel.statistics().evicted == 0


@pytest.mark.slow
async def test_dead_peer_is_reaped_but_paused_kept(add):
    channel = filled()
    pauses = add(feed_of(channel), heartbeat=0.2, write_timeout=0.5)
    vanishes = add(feed_of(channel), heartbeat=0.2, write_timeout=0.5)
    await eventually(lambda: channel.statistics().subscribers == 2)
    ignore_all_that_comes(vanishes.sock)
    await eventually(lambda: vanishes.record.fd == -1)
    assert channel.statistics().subscribers == 1
    assert pauses.record.fd >= 0


async def test_blocked_heartbeat_after_end_releases_stream(add):
    channel = filled()
    client = add(feed_of(channel), buffer=4096, write_timeout=0.1)
    # As between the end of a group and that of its records, which takes several turns.
    client.record._close_feed()
    client.record.block(b"x" * 100_000)
    await eventually(lambda: client.record.fd == -1)


async def test_token_expiry_closes_stream_without_loss(add):
    channel = filled()
    clients = [
        add(feed_of(channel), max_age=0.2, with_token=True, retry_ms=5, heartbeat=3600.0)
        for _ in range(3)
    ]
    channel.publish("n")
    for client in clients:
        await client.until(lambda c: c.over)
        assert client.types == ["n", "stream_error"]
        assert b"retry: 5\n\nevent: stream_error\n" in client.body
        assert b'"errorKind":"token_expired"' in client.body
        assert client.raw.endswith(b"0\r\n\r\n")
        assert not client.reset


async def test_token_expiry_closes_lagging_stream_gracefully(add):
    channel = filled(max_queued=1000, max_queued_bytes=10**9)
    client = add(feed_of(channel), buffer=4096, max_age=0.5, with_token=True)
    await stall(channel, client)
    for _ in range(50):
        channel.publish("n", BIG)
    await eventually(lambda: client.record.ending is not None)
    await client.until(lambda c: c.over)
    assert client.types[-1] == "stream_error"
    assert client.ids == list(range(1, len(client.ids) + 1))
    assert len(client.ids) < channel.last_event_id
    assert client.raw.endswith(b"0\r\n\r\n")
    assert not client.reset


class Draining:
    """A drain in progress."""

    draining = True

    def add(self, _stream):
        pass

    discard = add


async def behind(add, channel, drain=None):
    """Return a slow client that is not blocked: its unread data fits in the kernel's buffers."""
    client = add(feed_of(channel), room=64 * 1024, buffer=4096, drain=drain)
    for _ in range(20):
        channel.publish("n", "x" * 1000)
        await asyncio.sleep(0)
    await eventually(lambda: client.record.feed is not None and client.record.feed.idle)
    assert not client.record.full
    return client


async def read_slowly(client):
    while not client.over:
        with contextlib.suppress(BlockingIOError):
            data = client.sock.recv(1000)
            client.raw += data
            client.over = not data
        await asyncio.sleep(0.02)


async def test_lagging_client_gets_closing_frame_during_drain(add):
    client = await behind(add, filled(), Draining())
    client.record.close_gracefully(b"event: bye\ndata: 1\n\n", 0.05)
    await read_slowly(client)
    assert client.ids == list(range(1, 21))
    assert client.types[-1] == "bye"


async def test_manual_close_resets_a_lagging_client(add):
    client = await behind(add, filled())
    client.record.close_gracefully(b"event: bye\ndata: 1\n\n", 0.05)
    await eventually(lambda: client.record.fd == -1)
    await client.until(lambda c: c.over)
    assert client.reset


async def test_closing_frame_survives_engine_close():
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        client = await behind(add, filled())
        client.record.close_gracefully(b"event: bye\ndata: 1\n\n", 5.0)
        engine.close()
        assert client.record.fd == -1
        await read_slowly(client)
        assert client.types[-1] == "bye"


async def test_failing_cleanup_still_closes_descriptor(add, caplog):
    channel = filled()
    client = add(feed_of(channel))
    fd, feed = client.record.fd, client.record.feed

    class Failing:
        def abort(self):
            raise ValueError("no")

        def __getattr__(self, name):
            return getattr(feed, name)

    client.record.feed = Failing()
    client.sock.close()
    await eventually(lambda: client.record.fd == -1)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)
    await eventually(lambda: "a stream failed" in caplog.text)
    feed.abort()
