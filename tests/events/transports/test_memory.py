"""The memory transport: queues, overflow policies and shutdown."""

import asyncio

import pytest

from tests.events.support import Handled, Undone, frame
from tests.support.servers import eventually
from tests.support.simulation import run_simulated
from tidegate.errors import BusStopped, QueueFull, ShutdownTimeout
from tidegate.events import Retry
from tidegate.events.transports import Capabilities, MemoryTransport, SubscriptionSpec


async def subscribed(transport, pattern="user.*", **options):
    handler, undone = Handled(), Undone()
    spec = SubscriptionSpec(pattern=pattern, gave_up=undone, **options)
    subscription = await transport.subscribe(spec, handler)
    return handler, undone, subscription


async def publish(transport, *data, **fields):
    return await transport.publish([frame(value, **fields) for value in data])


async def test_each_subscription_gets_each_event_that_matches():
    transport = MemoryTransport()
    assert (transport.name, transport.capabilities) == ("memory", Capabilities(ordered=True))
    await transport.start()
    assert await publish(transport, "without subscribers") == [None]
    handlers = [
        (await subscribed(transport, pattern))[0]
        for pattern in ("user.*", "user.created", "user.gone", "*")
    ]
    assert await publish(transport, 1, 2) == [None, None]
    await publish(transport, 3, type="order.paid")
    await transport.stop(5)
    assert [handler.data for handler in handlers] == [[1, 2], [1, 2], [], [1, 2, 3]]


async def test_a_full_queue_rejects_the_event_for_all_subscribers_and_the_rest_of_its_key():
    transport = MemoryTransport(queue_size=2)
    slow, _, _ = await subscribed(transport, "user.slow")
    quick, _, _ = await subscribed(transport, "user.*")
    slow.gate.clear()
    assert await publish(transport, 1, 2, 3, type="user.slow") == [None] * 3
    batch = [
        frame("a", type="user.slow", key="k"),
        frame("b", type="user.quick", key="k"),
        frame("c", type="user.quick", key="other"),
        frame("d", type="user.quick"),
    ]
    answers = await transport.publish(batch)
    assert [type(answer) for answer in answers] == [QueueFull, QueueFull, type(None), type(None)]
    slow.gate.set()
    await transport.stop(5)
    assert slow.data == [1, 2, 3]
    assert quick.data == [1, 2, 3, "c", "d"]


async def test_a_tight_publish_loop_does_not_overflow_a_fast_handler():
    transport = MemoryTransport(queue_size=16)
    handler, _, _ = await subscribed(transport)
    assert await publish(transport, *range(1000)) == [None] * 1000
    await transport.stop(5)
    assert handler.data == list(range(1000))


async def test_handlers_run_before_the_queue_fills():
    transport = MemoryTransport()
    handler, _, _ = await subscribed(transport)
    waited = []
    for number in range(1000):
        await publish(transport, number)
        waited.append(transport.pending)
    assert max(waited) < 200
    # One that is slow does not make each publish wait for a turn.
    handler.gate.clear()
    put = [transport.put(frame(number)) for number in range(65)]
    assert not put[-1]
    await publish(transport, 0)
    assert transport.put(frame(0))
    handler.gate.set()
    await transport.stop(5)


async def test_blocked_publishers_keep_their_order():
    transport = MemoryTransport(queue_size=1, full_policy="block")
    handled, waiting = [], []

    async def handler(frame, _):
        for _ in range(3):
            await asyncio.sleep(0)
        handled.append(frame.envelope.payload)

    await transport.subscribe(SubscriptionSpec(pattern="*", gave_up=Undone()), handler)
    for number in range(300):
        waiting.append(asyncio.create_task(publish(transport, number)))
        # Others come at any moment, also when there is room for one.
        for _ in range(number % 4):
            await asyncio.sleep(0)
    assert await asyncio.gather(*waiting) == [[None]] * 300
    await transport.stop(5)
    assert handled == list(range(300))


async def test_each_subscriber_receives_publish_order():
    transport = MemoryTransport(queue_size=1, full_policy="block")
    handlers = [
        (await subscribed(transport, pattern))[0] for pattern in ("user.[ab]", "user.[bc]", "*")
    ]
    types = ["user.a", "user.b", "user.c", "user.b", "user.c", "user.a"] * 20
    publishes = (
        publish(transport, (event_type, at), type=event_type) for at, event_type in enumerate(types)
    )
    await asyncio.gather(*publishes)
    await transport.stop(5)
    everything = list(map(tuple, zip(types, range(len(types)), strict=True)))
    assert handlers[0].data == [received for received in everything if received[0] != "user.c"]
    assert handlers[1].data == [received for received in everything if received[0] != "user.a"]
    assert handlers[2].data == everything


async def test_cancelled_publisher_blocks_no_others():
    transport = MemoryTransport(queue_size=1, full_policy="block")
    handler, _, _ = await subscribed(transport)
    ended, _, subscription = await subscribed(transport)
    handler.gate.clear()
    ended.gate.clear()
    await publish(transport, 1, 2)
    waiting = [asyncio.create_task(publish(transport, number)) for number in range(3, 9)]
    await asyncio.sleep(0)
    for task in waiting[:4:2]:
        task.cancel()
    await subscription.unsubscribe()
    handler.gate.set()
    answers = await asyncio.gather(*waiting, return_exceptions=True)
    assert [type(outcome) for outcome in answers[:4]] == [asyncio.CancelledError, list] * 2
    # Nobody is left: the quick way is open again.
    assert transport.put(frame(9))
    ended.gate.set()
    await transport.stop(5)
    assert handler.data == [1, 2, 4, 6, 7, 8, 9]
    assert ended.data == [1]


def test_a_batch_waits_for_queue_space_with_one_deadline():
    async def main():
        transport = MemoryTransport(queue_size=1, full_policy="block", publish_timeout=5)
        slow, _, _ = await subscribed(transport, "user.slow")
        quick, _, _ = await subscribed(transport, "user.quick")
        slow.gate.clear()
        await publish(transport, 1, 2, type="user.slow")
        time = asyncio.get_running_loop().time
        began = time()
        batch = [frame(number, type="user.slow") for number in range(3, 20)]
        *refused, accepted = await transport.publish([*batch, frame(20, type="user.quick")])
        assert {(type(error), error.transport, error.limit) for error in refused} == {
            (QueueFull, "memory", 1)
        }
        assert accepted is None
        assert 5 <= time() - began < 5.1
        slow.gate.set()
        await transport.stop(5)
        assert slow.data == [1, 2]
        assert quick.data == [20]

    run_simulated(main())


async def test_stop_fails_blocked_publishers():
    transport = MemoryTransport(queue_size=1, full_policy="block")
    handler, _, _ = await subscribed(transport)
    handler.gate.clear()
    await publish(transport, 1, 2)
    waiting = asyncio.create_task(publish(transport, 3))
    await asyncio.sleep(0)
    with pytest.raises(ShutdownTimeout):
        await transport.stop(0.01)
    (refused,) = await waiting
    assert isinstance(refused, BusStopped)


async def test_drop_oldest_reports_dropped_events():
    transport = MemoryTransport(queue_size=2, full_policy="drop_oldest")
    handler, undone, _ = await subscribed(transport)
    handler.gate.clear()
    await publish(transport, 1)
    await eventually(lambda: handler.running)
    assert await publish(transport, 2, 3, 4, 5) == [None] * 4
    assert undone == [("QueueFull", 2, None), ("QueueFull", 3, None)]
    handler.gate.set()
    await transport.stop(5)
    assert handler.data == [1, 4, 5]


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_drop_oldest_drops_in_the_order_of_the_publishes(concurrency):
    transport = MemoryTransport(queue_size=8 - concurrency, full_policy="drop_oldest")
    options = {"retry": Retry(base=3600), "concurrency": concurrency}
    handler, undone, _ = await subscribed(transport, **options)
    handler.errors = [OSError()]
    await publish(transport, 0, 1, 2, key="failing")
    await eventually(lambda: not handler.errors)
    handler.gate.clear()
    await publish(transport, 3, 4, key="running")
    await eventually(lambda: handler.running)
    await publish(transport, *range(5, 14))
    running = {3} if concurrency == 1 else {3, 5}
    assert [number for _, number, _ in undone] == [
        index for index in range(8) if index not in running
    ][:6]
    handler.gate.set()
    await transport.stop(5)


async def test_failed_event_reaches_dead_letter_subscribers():
    transport = MemoryTransport()
    handler, undone, _ = await subscribed(transport, "user.created", group="mail")
    everything, _, _ = await subscribed(transport, "*")
    letters = []

    async def read(frame, _):
        letters.append(frame)
        raise OSError

    spec = SubscriptionSpec(pattern="tidegate-dlq.user.created", gave_up=Undone())
    await transport.subscribe(spec, read)
    handler.errors = [OSError("no")]
    await publish(transport, 1)
    await transport.stop(5)
    assert undone == [("OSError", 1, None)]
    assert everything.data == [1]
    (letter,) = letters
    assert letter.body == b"1"
    assert letter.envelope.headers["tidegate.group"] == "mail"
    assert letter.envelope.headers["tidegate.error"] == "OSError: no"


async def test_a_dead_letter_is_reported_if_the_queue_is_full():
    transport = MemoryTransport(queue_size=1)
    handler, _, _ = await subscribed(transport, "user.created")
    reader, unread, _ = await subscribed(transport, "tidegate-dlq.*")
    reader.gate.clear()
    handler.errors = [OSError(), OSError(), OSError()]
    await publish(transport, 1, 2)
    await publish(transport, 3)
    await eventually(lambda: unread)
    assert unread == [("QueueFull", 3, None)]
    reader.gate.set()
    await transport.stop(5)
    assert reader.data == [1, 2]


async def test_unsubscribe_reports_queued_events():
    transport = MemoryTransport()
    handler, undone, subscription = await subscribed(transport)
    handler.gate.clear()
    await publish(transport, 1, 2)
    await eventually(lambda: handler.running)
    await subscription.unsubscribe()
    await subscription.unsubscribe()
    assert undone == [("EventBusError", 2, None)]
    await publish(transport, 3)
    handler.gate.set()
    await transport.stop(5)
    assert handler.data == [1]


async def test_a_stop_refuses_new_events_and_delivers_the_accepted_ones():
    transport = MemoryTransport()
    handler, _, _ = await subscribed(transport)
    await publish(transport, *range(50))
    stopping = asyncio.create_task(transport.stop(5))
    await asyncio.sleep(0)
    (refused,) = await publish(transport, 50)
    assert isinstance(refused, BusStopped)
    with pytest.raises(BusStopped):
        await subscribed(transport)
    await stopping
    await transport.stop(5)
    assert handler.data == list(range(50))


async def test_match_cache_is_bounded():
    transport = MemoryTransport()
    handler, _, _ = await subscribed(transport, "user.*")
    for number in range(5000):
        await publish(transport, number, type=f"user.{number}")
    assert len(transport._matching) <= 4096
    await transport.stop(5)
    assert len(handler.data) == 5000


@pytest.mark.parametrize(
    "options", [{"queue_size": 0}, {"full_policy": "drop"}, {"publish_timeout": 0}]
)
def test_invalid_arguments_are_rejected(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        MemoryTransport(**options)
