"""Background publishes: a full queue, and shutdown."""

import asyncio
from random import Random

import pytest

from tests.events.support import Undone, frame
from tests.support.servers import eventually
from tests.support.simulation import run_simulated
from tidegate.errors import BusStopped, ShutdownTimeout
from tidegate.events.publish.background import Background


class Published(list):
    def __init__(self):
        super().__init__()
        self.gate = asyncio.Event()

    async def __call__(self, frame):
        await self.gate.wait()
        self.append(frame.envelope.payload)


def background(publish, **options):
    gave_up = Undone()
    options = {"size": 1, "workers": 1, "timeout": 5, **options}
    return Background(publish, gave_up, **options), gave_up


async def test_full_queue_publishes_inline_in_key_order():
    publish = Published()
    subject, gave_up = background(publish)
    for number in range(2):
        await subject.add(frame(number, key="a"))
    same = asyncio.create_task(subject.add(frame(2, key="a")))
    other = asyncio.create_task(subject.add(frame(3, key="b")))
    await asyncio.sleep(0)
    assert not publish
    publish.gate.set()
    await asyncio.gather(same, other)
    await subject.stop(5)
    assert [number for number in publish if number != 3] == [0, 1, 2]
    assert 3 in publish
    assert not gave_up


@pytest.mark.parametrize("seed", range(10))
def test_no_loss_and_key_order_under_load(seed):
    random = Random(seed)
    published = []

    async def publish(frame):
        await asyncio.sleep(random.uniform(0, 1))
        published.append(frame.envelope.payload)

    async def publisher(subject, name):
        for number in range(30):
            key = random.choice(["a", "a", "a", name, None])
            # For the key that they share, what came first is known as it comes.
            order = [key, next(came) if key == "a" else number]
            await subject.add(frame(order, key=key))
            await asyncio.sleep(random.choice([0, 0, 5]))

    async def main():
        # What waits behind all others of its key waits far longer than its timeout.
        subject, gave_up = background(publish, size=3, workers=2, timeout=3)
        await asyncio.gather(*(publisher(subject, str(name)) for name in range(20)))
        await subject.stop(3600)
        assert not gave_up

    came = iter(range(600))
    run_simulated(main())
    assert len(published) == 600
    for key in {key for key, _ in published} - {None}:
        numbers = [number for event_key, number in published if event_key == key]
        assert numbers == sorted(numbers)


async def test_settle_waits_and_stop_rejects_new_events():
    publish = Published()
    subject, gave_up = background(publish)
    await subject.add(frame(0))
    await subject.settle(0)
    assert subject.pending == 1
    publish.gate.set()
    await subject.settle(5)
    assert subject.pending == 0
    await subject.add(frame(1))
    await subject.stop(5)
    with pytest.raises(BusStopped):
        await subject.add(frame(2))
    assert publish == [0, 1]
    assert not gave_up


async def test_settle_waits_for_inline_publishes():
    async def publish(frame):
        if frame.envelope.payload == 2:
            await gate.wait()

    gate = asyncio.Event()
    subject, gave_up = background(publish)
    late = [asyncio.create_task(subject.add(frame(number))) for number in range(3)]
    await eventually(lambda: late[1].done() and subject.pending == 1)
    await subject.settle(0.01)
    assert subject.pending == 1
    gate.set()
    await subject.settle(5)
    await asyncio.wait(late)
    assert subject.pending == 0
    assert not gave_up


async def test_stop_reports_publishers_waiting_for_space():
    subject, gave_up = background(Published())
    for number in range(2):
        await subject.add(frame(number, key="a"))
    late = asyncio.create_task(subject.add(frame(2, key="a")))
    await asyncio.sleep(0)
    with pytest.raises(ShutdownTimeout):
        await subject.stop(0)
    await late
    assert ("BackgroundQueueFull", 2, None) in gave_up
    assert len(gave_up) == 3


async def test_cancelled_waiting_publisher_is_reported_once():
    publish = Published()
    subject, gave_up = background(publish)
    for number in range(2):
        await subject.add(frame(number, key="a"))
    late = [asyncio.create_task(subject.add(frame(number, key="a"))) for number in (2, 3)]
    await asyncio.sleep(0)
    late[0].cancel()
    publish.gate.set()
    await asyncio.wait(late)
    await subject.stop(5)
    assert gave_up == [("BackgroundQueueFull", 2, None)]
    assert publish == [0, 1, 3]


async def test_key_wait_timeout_is_reported():
    subject, gave_up = background(Published(), timeout=0.01)
    for number in range(3):
        await subject.add(frame(number, key="a"))
    assert gave_up == [("BackgroundQueueFull", 2, None)]
    with pytest.raises(ShutdownTimeout, match=subject.name):
        await subject.stop(0)
    assert len(gave_up) == 3


async def test_cancelled_inline_publish_is_reported():
    subject, gave_up = background(Published())
    for number in range(2):
        await subject.add(frame(number))
    late = asyncio.create_task(subject.add(frame(2)))
    await asyncio.sleep(0)
    late.cancel()
    with pytest.raises(asyncio.CancelledError):
        await late
    assert gave_up == [("BackgroundQueueFull", 2, None)]
    with pytest.raises(ShutdownTimeout):
        await subject.stop(0)
