"""Nothing overtakes the events that `publish_threadsafe` has accepted."""

import asyncio
import threading
from collections import deque
from contextlib import contextmanager

import pytest

from tidegate import Channel
from tidegate.channel import handoff


def publish_rows(channel, count):
    for row in range(count):
        channel.publish_threadsafe("row", row)


def block_on_thread(work):
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


async def read_data(subscription):
    async with asyncio.timeout(60):
        return [event.data async for event in subscription]


async def test_a_burst_beyond_the_ring_precedes_a_publish_and_the_close():
    channel = Channel(ring_size=10)
    reader = channel.subscribe()
    for _ in range(2):
        block_on_thread(lambda: publish_rows(channel, 1000))
        channel.publish("note", "after")
    block_on_thread(lambda: publish_rows(channel, 500))
    channel.close()
    assert await read_data(reader) == [*range(1000), "after"] * 2 + [*range(500)]


async def test_flushes_in_one_turn_are_one_burst():
    channel = Channel()
    reader = channel.subscribe()
    for _ in range(150):
        channel.publish_threadsafe("log", "thread")
        channel.publish("row", "loop")
    channel.close()
    assert await read_data(reader) == ["thread", "loop"] * 150


async def test_flushes_in_separate_turns_count_towards_the_limit():
    channel = Channel(max_queued=16)
    async with channel.subscribe() as reader:
        for _ in range(10):
            channel.publish_threadsafe("log")
            channel.publish("row")
            await asyncio.sleep(0)
        assert reader.evicted


async def test_a_reader_that_needs_several_turns_per_event_survives_a_burst():
    channel = Channel()
    async with channel.subscribe() as reader:
        publish_rows(channel, 1000)
        rows = [(await asyncio.wait_for(anext(reader), 60)).data for _ in range(1000)]
    assert rows == list(range(1000))


@pytest.mark.parametrize("has_read", [False, True])
@pytest.mark.parametrize("flushes", [False, True])
async def test_a_stalled_reader_is_still_evicted(has_read, flushes):
    channel = Channel(ring_size=100 if flushes else 8000)
    reader = channel.subscribe()
    if has_read:
        channel.publish("note")
        await anext(reader)
    for _ in range(15):
        publish_rows(channel, 100)
        if flushes:
            channel.publish("note")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert reader.evicted


async def hand_over(channel, count):
    """Publish a burst, and wait until the loop has taken all of it."""
    last_id = channel.last_event_id + count
    publish_rows(channel, count)
    while channel.last_event_id < last_id:  # noqa: ASYNC110 - each turn publishes a slice
        await asyncio.sleep(0)


async def measure_lag_at_eviction(channel, reader, burst_size=1, bursts_per_read=2):
    for burst in range(1000):
        await hand_over(channel, burst_size)
        if reader.evicted:
            break
        if burst % bursts_per_read == 0:
            await anext(reader)
    statistics = reader.statistics()
    assert statistics.warned
    assert statistics.evicted
    return channel.last_event_id - statistics.delivered


@pytest.mark.parametrize(("burst_size", "bursts_per_read"), [(1, 2), (1, 4), (2, 1), (5, 3)])
@pytest.mark.parametrize("limit", [{"max_queued": 16}, {"max_queued_bytes": 1200}])
async def test_a_slow_reader_beside_a_steady_thread_is_evicted(limit, burst_size, bursts_per_read):
    channel = Channel(**limit)
    async with channel.subscribe() as reader:
        lag = await measure_lag_at_eviction(channel, reader, burst_size, bursts_per_read)
    assert lag <= 18 * burst_size


@pytest.mark.parametrize("max_queued", [1, 16])
async def test_a_reader_that_keeps_up_with_a_steady_thread_is_not_warned(max_queued):
    channel = Channel(max_queued=max_queued)
    async with channel.subscribe() as reader:
        for _ in range(50):
            await hand_over(channel, 20)
            assert [event.data for event in reader.take()] == list(range(20))


async def test_a_burst_of_many_slices_does_not_fill_a_small_backlog():
    channel = Channel(max_queued=16)
    async with channel.subscribe() as reader:
        publish_rows(channel, 2000)
        for row in range(2000):
            assert (await anext(reader)).data == row
            await asyncio.sleep(0)


@pytest.mark.parametrize("waits", [False, True])
async def test_a_burst_raises_the_limit_only_until_the_reader_has_caught_up(waits):
    channel = Channel(max_queued=16)
    async with channel.subscribe() as reader:
        await hand_over(channel, 64)
        for _ in range(64):
            await hand_over(channel, 1)
            reader.take(2)
        assert reader.idle
        assert not reader.statistics().warned
        if waits:
            reader.arm()
        await hand_over(channel, 1)
        assert await measure_lag_at_eviction(channel, reader) <= 18


async def test_a_steady_thread_does_not_evict_a_stream_whose_socket_has_room():
    channel = Channel(max_queued=16)
    async with channel.subscribe() as stream:
        stream.allow_bursts()
        for _ in range(50):
            await hand_over(channel, 1)
        assert [event.type for event in stream.take()] == ["row"] * 50


async def test_a_close_in_the_publishing_thread_is_left_to_the_loop():
    threads = set()
    channel = Channel(clock=lambda: threads.add(threading.get_ident()) or 0)
    reader = channel.subscribe()
    block_on_thread(lambda: (publish_rows(channel, 1000), channel.close()))
    assert await read_data(reader) == list(range(1000))
    assert threads == {threading.get_ident()}


async def test_a_diagnostic_callback_does_not_overtake_a_burst():
    def finish(*_):
        assert channel.publish("note", "last") is not None
        channel.close()

    channel = Channel(on_diagnostic=finish)
    reader = channel.subscribe()
    channel.publish_threadsafe("not a type", "first")
    publish_rows(channel, 500)
    assert await read_data(reader) == ["first", *range(500), "last"]


async def test_reentrant_calls_do_not_overtake_a_burst():
    def interrupt():
        if channel.last_event_id == 3:
            channel.publish("note", "last")
            channel.close()
        return 0

    channel = Channel(clock=interrupt)
    reader = channel.subscribe()
    publish_rows(channel, 500)
    assert await read_data(reader) == [*range(500), "last"]


def test_a_reentrant_publish_threadsafe_works_without_a_loop():
    def interrupt():
        if channel.last_event_id == 0:
            channel.publish_threadsafe("note", "inner")
        return 0

    channel = Channel(clock=interrupt)
    reader = channel.subscribe()
    channel.publish_threadsafe("note", "outer")
    channel.close()
    assert [event.data for event in reader.take()] == ["outer", "inner"]


@pytest.mark.parametrize("finish", [Channel.close, lambda channel: channel.publish("note")])
def test_a_burst_outlasts_its_loop(finish):
    async def main():
        channel = Channel()
        publish_rows(channel, 2000)
        return channel

    channel = asyncio.run(main())
    finish(channel)
    assert channel.last_event_id >= 2000


async def test_a_publish_does_not_wait_for_the_events_that_arrive_meanwhile():
    def publish_another():
        channel.publish_threadsafe("row")
        return 0

    channel = Channel(clock=publish_another)
    publish_rows(channel, 100)
    assert channel.publish("note").id == 101
    channel.close()
    assert channel.last_event_id == 202


@pytest.mark.parametrize(
    ("count", "is_loop_blocked", "is_in_thread", "expected"),
    [(100, False, True, 0), (200, True, True, 2), (110, False, False, 0), (110, False, True, 10)],
)
async def test_only_a_thread_far_ahead_of_the_loop_pauses(
    monkeypatch, count, is_loop_blocked, is_in_thread, expected
):
    pauses = []
    monkeypatch.setattr(handoff, "_MAX_LEAD", 100)
    monkeypatch.setattr(handoff, "_BLOCKED_SECONDS", 0 if is_loop_blocked else 1000)
    monkeypatch.setattr(handoff, "sleep", pauses.append)
    channel = Channel()
    channel.publish_threadsafe("row")
    await asyncio.sleep(0)
    if is_in_thread:
        block_on_thread(lambda: publish_rows(channel, count))
    else:
        publish_rows(channel, count)
    assert len(pauses) == expected
    assert channel.publish("note").id == count + 2


@pytest.mark.parametrize("closes", [False, True])
async def test_a_signal_handler_does_not_overtake_the_event_just_dequeued(closes):
    class Interrupted(deque):
        def popleft(self):
            call = super().popleft()
            if len(self) == 5:
                channel.publish("note", "last")
                if closes:
                    channel.close()
            return call

    channel = Channel()
    channel._handoff._pending = Interrupted()
    reader = channel.subscribe()
    publish_rows(channel, 10)
    await asyncio.sleep(0)
    channel.close()
    assert await read_data(reader) == [*range(10), "last"]


async def test_a_stream_that_leaves_its_group_keeps_a_burst_beyond_the_ring():
    channel = Channel(ring_size=10)
    shared = channel.subscribe()
    shared.allow_bursts()
    publish_rows(channel, 1000)
    channel.close()
    assert await read_data(shared.fork([], *shared.caps)) == list(range(1000))


async def test_a_subclass_sees_each_event_of_a_thread(caplog):
    class Redacting(Channel):
        def publish(self, event_type, data=None, **options):
            return super().publish(event_type, data.replace("secret", "***"), **options)

    channel = Redacting()
    reader = channel.subscribe()
    for data in "a secret", None, "no secret":
        channel.publish_threadsafe("note", data)
    channel.close()
    assert await read_data(reader) == ["a ***", "no ***"]
    assert "could not be published" in caplog.text


class Journal(Channel):
    """Records each call under a lock, during which a thread publishes the `arrivals`."""

    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()
        self.calls = []
        self.arrivals = []

    @contextmanager
    def record(self, call):
        assert not self.lock.locked(), "this call would deadlock"
        with self.lock:
            self.calls.append(call)
            if self.arrivals:
                block_on_thread(lambda: self.publish_threadsafe("row", self.arrivals.pop()))
            yield

    def publish(self, event_type, data=None, **options):
        with self.record(data):
            return super().publish(event_type, data, **options)

    def close(self):
        with self.record("close"):
            super().close()


async def test_a_burst_precedes_the_methods_of_a_subclass():
    channel = Journal()
    reader = channel.subscribe()
    publish_rows(channel, 500)
    assert channel.publish("note", "after").id == 501
    publish_rows(channel, 500)
    channel.close()
    expected = [*range(500), "after", *range(500)]
    assert channel.calls == [*expected, "close"]
    assert channel.statistics().subscribers == 0
    assert await read_data(reader) == expected


async def test_an_event_that_arrives_during_a_method_of_a_subclass_follows_it():
    channel = Journal()
    reader = channel.subscribe()
    channel.arrivals.append("second")
    channel.publish("note", "first")
    await asyncio.sleep(0)
    channel.arrivals.append("third")
    channel.close()
    assert await read_data(reader) == ["first", "second", "third"]
    assert channel.calls == ["first", "second", "close", "third"]


def test_a_subclass_keeps_the_order_of_a_burst_in_its_next_loop():
    async def start():
        channel = Journal()
        publish_rows(channel, 2000)
        return channel

    async def resume(channel):
        channel.subscribe().abort()

    channel = asyncio.run(start())
    asyncio.run(resume(channel))
    assert channel.calls == list(range(2000))
