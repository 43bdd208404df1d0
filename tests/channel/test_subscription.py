import asyncio
import gc
import inspect
import json
import weakref

import pytest

from tidegate.channel import Channel, ChannelSubscription
from tidegate.errors import ConcurrentConsumers, SubscriberLimitExceeded


def types(frames):
    return [frame.id if frame.id is not None else frame.type for frame in frames]


async def waiting(subscription):
    task = asyncio.create_task(subscription.__anext__())
    await asyncio.sleep(0)
    assert subscription._subscriber.backlog.waiting
    return task


async def test_events_come_in_order():
    channel = Channel()
    subscription = channel.subscribe()
    for i in range(3):
        channel.publish("t", i)
    assert [(await anext(subscription)).data for _ in range(3)] == [0, 1, 2]
    subscription.abort()


async def test_a_waiting_consumer_is_woken():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    channel.publish("t", 1)
    assert (await task).data == 1
    assert subscription.statistics().delivered == 1
    subscription.abort()


async def test_second_consumer_is_rejected():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    with pytest.raises(ConcurrentConsumers, match="another task is already reading"):
        await asyncio.wait_for(anext(subscription), 20)
    channel.publish("t", 1)
    with pytest.raises(RuntimeError):
        await anext(subscription)
    assert (await task).data == 1
    channel.publish("t", 2)
    assert (await anext(subscription)).data == 2
    subscription.abort()


async def test_a_consumer_that_is_cancelled_while_it_waits_loses_nothing():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not subscription._subscriber.backlog.waiting
    channel.publish("t", 1)
    assert subscription.statistics().queued_frames == 1
    assert (await anext(subscription)).data == 1
    subscription.abort()


async def test_event_during_cancellation_is_kept():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    task.cancel()
    channel.publish("t", 1)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (await anext(subscription)).data == 1
    subscription.abort()


async def test_event_just_before_waiting_wakes_consumer(monkeypatch):
    # As a signal handler or a finalizer may publish it.
    channel = Channel()
    subscription = channel.subscribe()
    loop = asyncio.get_running_loop()
    create_future = loop.create_future

    def interrupted():
        monkeypatch.undo()
        channel.publish("t", 1)
        return create_future()

    monkeypatch.setattr(loop, "create_future", interrupted)
    async with asyncio.timeout(5):
        assert (await anext(subscription)).data == 1
    subscription.abort()


async def test_cancellation_during_handover_loses_nothing():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    channel.publish("t", 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    channel.publish("t", 2)
    assert subscription.statistics().queued_frames == 1
    assert subscription.statistics().delivered == 0
    assert [(await anext(subscription)).data for _ in range(2)] == [1, 2]
    assert subscription.statistics().queued_frames == 0
    assert subscription.statistics().queued_bytes == 0
    assert subscription.statistics().delivered == 2
    subscription.abort()


async def test_break_does_not_end_the_subscription():
    channel = Channel()
    subscription = channel.subscribe()
    for i in range(3):
        channel.publish("t", i)
    async for event in subscription:
        if event.data == 1:
            break
    assert [(await anext(subscription)).data] == [2]
    subscription.abort()


async def test_leaving_the_context_aborts():
    channel = Channel()
    async with channel.subscribe() as subscription:
        channel.publish("t")
        assert channel.statistics().subscribers == 1
    assert channel.statistics().subscribers == 0
    assert subscription.ended
    with pytest.raises(StopAsyncIteration):
        await anext(subscription)


async def test_abort_drops_backlog_and_ends_consumer():
    channel = Channel()
    subscription = channel.subscribe()
    task = await waiting(subscription)
    subscription.abort()
    subscription.abort()
    with pytest.raises(StopAsyncIteration):
        await task
    assert subscription.aborted
    other = channel.subscribe()
    channel.publish("t")
    other.abort()
    assert other.statistics().queued_frames == 0
    with pytest.raises(StopAsyncIteration):
        await anext(other)


async def test_close_drains_backlog_and_wakes_consumer():
    channel = Channel()
    drained, idle = channel.subscribe(), channel.subscribe()
    channel.publish("t", 1)
    await anext(idle)
    task = await waiting(idle)
    channel.close()
    with pytest.raises(StopAsyncIteration):
        await task
    assert not drained.ended
    assert not drained.aborted
    assert [e.data async for e in drained] == [1]
    assert drained.ended


def test_a_collected_subscription_is_aborted_with_a_resource_warning():
    channel = Channel("mine")
    subscription = channel.subscribe()
    subscriber = subscription._subscriber
    with pytest.warns(  # noqa: PT031 - the last reference must go inside
        ResourceWarning, match="subscription of channel 'mine' was garbage-collected"
    ):
        del subscription
        gc.collect()
    assert channel.statistics().subscribers == 0
    assert subscriber.aborted


async def test_a_subscription_that_ended_is_collected_silently_with_its_channel():
    channel = Channel()
    aborted, closed = channel.subscribe(), channel.subscribe()
    aborted.abort()
    channel.close()
    gone = weakref.ref(channel)
    del aborted, closed, channel
    gc.collect()
    assert gone() is None


def test_finalizers_stay_quiet_at_the_interpreters_exit():
    channel = Channel()
    subscription = channel.subscribe()
    mine = [info for f, info in weakref.finalize._registry.items() if f.peek()[0] is subscription]
    assert [info.atexit for info in mine] == [False]
    subscription.abort()


async def test_a_consumer_with_a_closed_loop_breaks_neither_publish_nor_close():
    channel = Channel(max_queued=2)
    loop = asyncio.new_event_loop()
    subscription = channel.subscribe()
    step = subscription.__anext__()

    def begin():
        async def wait():
            await step

        task = loop.create_task(wait())
        loop.call_soon(loop.stop)
        loop.run_forever()
        return task

    task = await asyncio.to_thread(begin)
    loop.close()
    events = [channel.publish("t", i) for i in range(4)]
    assert [e.id for e in events] == [1, 2, 3, 4]
    assert subscription.evicted
    assert channel.statistics().subscribers == 0
    task._log_destroy_pending = False
    step.close()


def test_take_is_bounded_in_frames_and_bytes():
    channel = Channel()
    subscription = channel.subscribe()
    assert subscription.take() == []
    for i in range(100):
        channel.publish("t", i)
    assert types(subscription.take(3)) == [1, 2, 3]
    assert len(subscription.take()) == 64
    size = channel._ring._slots[67].size
    assert len(subscription.take(64, size)) == 1
    assert len(subscription.take(64, size + 1)) == 2
    assert subscription.statistics().delivered == 3 + 64 + 3
    subscription.abort()


def test_by_default_a_take_is_64_frames_or_64_kib():
    parameters = inspect.signature(ChannelSubscription.take).parameters
    assert {name: p.default for name, p in parameters.items() if name != "self"} == {
        "max_frames": 64,
        "max_bytes": 65536,
    }


def test_armed_callback_fires_once():
    channel = Channel()
    subscription = channel.subscribe()
    calls = []
    subscription.on_ready = lambda: calls.append(1)
    assert subscription.on_ready is not None
    channel.publish("t", 1)
    assert calls == []
    assert not subscription.arm()
    subscription.take()
    assert subscription.arm()
    channel.publish("t", 2)
    channel.publish("t", 3)
    assert calls == [1]
    assert subscription.statistics().queued_frames == 1
    subscription.take()
    assert subscription.arm()
    subscription.disarm()
    channel.publish("t", 4)
    assert calls == [1]
    assert subscription.statistics().queued_frames == 1
    subscription.abort()
    assert calls == [1, 1]
    assert not subscription.arm()


def test_eviction_notifies_an_unarmed_writer():
    channel = Channel(max_queued=1)
    subscription = channel.subscribe()
    calls = []
    subscription.on_ready = lambda: calls.append(subscription.evicted)
    channel.publish("t")
    channel.publish("t")
    assert calls == [True]
    assert not subscription.ended
    assert types(subscription.take()) == [1, "slow_client_warning", "client_evicted"]
    assert subscription.ended


def test_writer_can_evict_with_its_own_reason():
    seen = []
    channel = Channel(on_diagnostic=lambda kind, data: seen.append((kind, data)))
    channel.publish("before")
    subscription = channel.subscribe()
    channel.publish("t", 1)
    channel.publish("t", 2)
    waiting_bytes = subscription.statistics().queued_bytes
    subscription.evict("write_timeout")
    subscription.evict("write_timeout")
    expected = {
        "reason": "write_timeout",
        "queueSize": 2,
        "queuedBytes": waiting_bytes,
        "maxQueued": 256,
        "maxQueuedBytes": 2 * 1024 * 1024,
        "firstDroppedId": 2,
    }
    assert seen == [("client_evicted", expected)]
    frames = subscription.take()
    assert types(frames) == [2, 3, "client_evicted"]
    assert frames[-1].data == expected
    idle = channel.subscribe()
    idle.evict("write_timeout")
    assert idle.take()[-1].data["firstDroppedId"] == 4


def test_unencodable_event_is_reported_once():
    seen = []
    channel = Channel(on_diagnostic=lambda kind, data: seen.append((kind, data)))
    first, second = channel.subscribe(), channel.subscribe()
    first.arm()
    second.arm()
    made = channel.publish("t", object())
    assert seen == []
    assert json.loads(first.take()[0].to_json())["type"] == "event_unserializable"
    assert second.take()[0].to_json() is made.to_json()
    assert seen == [("event_unserializable", {"id": 1, "type": "t"})]
    first.abort()
    second.abort()


def test_budget_exceeded_flag():
    channel = Channel(replay_budget_bytes=1)
    for _ in range(3):
        channel.publish("t")
    over, under = channel.subscribe(last_event_id=0), channel.subscribe(last_event_id=2)
    live = channel.subscribe()
    assert over.budget_exceeded
    assert not under.budget_exceeded
    assert not live.budget_exceeded
    for subscription in (over, under, live):
        subscription.abort()


# -- for wires that many streams share --------------------------------------------------------


def test_idle_means_no_pending_events():
    channel = Channel(max_queued=4)
    subscription = channel.subscribe()
    assert subscription.idle
    assert subscription.channel is channel
    for _ in range(4):
        channel.publish("t")
    assert not subscription.idle
    subscription.take()
    # It was warned, and has not been seen to keep up since.
    assert not subscription.idle
    channel.publish("t")
    subscription.take()
    assert subscription.idle
    channel.close()
    assert not subscription.idle


def test_caps_can_change_with_queued_events():
    channel = Channel(max_queued=2)
    subscription = channel.subscribe()
    assert subscription.caps == (2, 2 * 1024 * 1024)
    subscription.set_caps(100, 10_000)
    assert subscription.caps == (100, 10_000)
    for _ in range(50):
        channel.publish("t")
    assert not subscription.evicted
    assert len(subscription.take()) == 50
    subscription.abort()


def test_streams_that_share_a_subscription_count_as_subscribers_until_it_ends():
    channel = Channel(max_subscribers=3)
    subscription = channel.subscribe()
    subscription.share(2)
    assert channel.statistics().subscribers == 3
    assert "3 subscribers" in repr(channel)
    with pytest.raises(SubscriberLimitExceeded):
        channel.subscribe()
    subscription.share(-1)
    other = channel.subscribe()
    assert channel.statistics().subscribers == 3
    subscription.abort()
    assert channel.statistics().subscribers == 1
    subscription.share(5)
    assert channel.statistics().subscribers == 1
    other.share(1)
    channel.close()
    assert channel.statistics().subscribers == 0


def test_fork_copies_position_and_ignores_limit():
    channel = Channel(max_subscribers=1)
    subscription = channel.subscribe()
    for number in range(5):
        channel.publish("t", number)
    taken = subscription.take(max_frames=3)
    fork = subscription.fork(taken[1:], 10, 1000)
    channel.publish("t", 5)
    assert [event.data for event in fork.take()] == [1, 2, 3, 4, 5]
    assert [event.data for event in subscription.take()] == [3, 4, 5]
    assert fork.caps == (10, 1000)
    fork.abort()
    subscription.abort()


def test_fork_is_evicted_by_its_own_caps():
    channel = Channel(max_queued=100)
    subscription = channel.subscribe()
    for number in range(6):
        channel.publish("t", number)
    fork = subscription.fork([], 4, 10_000)
    assert fork.evicted
    assert types(fork.take()) == [1, 2, 3, "slow_client_warning", 4, "client_evicted"]
    assert not subscription.evicted
    assert channel.statistics().subscribers == 1
    subscription.abort()


def test_fork_of_ended_subscription_drains_and_ends():
    channel = Channel(max_queued=2)
    cut = channel.subscribe()
    for _ in range(3):
        channel.publish("t")
    fork = cut.fork([], 10, 10_000)
    assert fork.evicted
    assert types(fork.take()) == types(cut.take())
    assert fork.ended
    closed = channel.subscribe()
    channel.publish("t")
    channel.close()
    fork = closed.fork([], 10, 10_000)
    assert types(fork.take()) == [4]
    assert fork.ended
    assert not fork.evicted


def test_put_back_works_after_close():
    channel = Channel()
    subscription = channel.subscribe()
    for i in range(3):
        channel.publish("t", i)
    taken = subscription.take()
    subscription.put_back(taken[1:])
    assert subscription.statistics().delivered == 1
    assert subscription.statistics().queued_frames == 2
    assert types(subscription.take()) == [2, 3]
    subscription.abort()
    subscription.put_back(taken[2:])
    assert not subscription.ended
    assert types(subscription.take()) == [3]
    assert subscription.ended


async def test_encoding_diagnostic_is_deferred():
    told = []
    channel = Channel("c", on_diagnostic=lambda kind, data: told.append(kind))
    async with channel.subscribe() as subscription:
        assert subscription.arm()
        channel.publish("n", object())
        (envelope,) = subscription.encode(subscription.take())
        assert b"event_unserializable" in envelope
        assert told == []
        await asyncio.sleep(0)
        assert told == ["event_unserializable"]


def test_a_burst_evicts_only_a_subscriber_whose_socket_is_full():
    channel = Channel(max_queued=4)
    fast, full = channel.subscribe(), channel.subscribe()
    full.on_ready = lambda: None
    full.on_ready.full = True
    fast.allow_bursts()
    full.allow_bursts()
    for _ in range(20):
        channel.publish("a")
    assert types(fast.take()) == list(range(1, 21))
    assert full.evicted
    channel.close()


def test_a_closed_channel_can_keep_replaying():
    channel = Channel()
    channel.publish("a", "text")
    channel.close(keep_history=True)
    event, *_ = channel.subscribe(last_event_id=0).take()
    assert event.to_raw() == b"event: a\ndata: text\n\n"
    assert event.to_raw() is event.to_raw()


def test_the_epoch_changes_once_with_the_process_id(monkeypatch):
    channel = Channel()
    before = channel.epoch
    monkeypatch.setattr("os.getpid", lambda: 0)
    after = channel.epoch
    assert before != after == channel.epoch
