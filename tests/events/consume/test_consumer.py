"""Which attempts a consumer stores at its broker, around crashes and shutdowns."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from tests.events.support import Handled, Undone, frame
from tests.support.servers import eventually
from tidegate.errors import ShutdownTimeout
from tidegate.events import Retry
from tidegate.events.consume.consumer import Consumer, Message
from tidegate.events.transports.base import SubscriptionSpec


class Source:
    """A `MessageSource` that records what a broker would store, by message id."""

    def __init__(self):
        self.acknowledged = []
        self.attempts = {}
        self.dead = {}
        self.respond = asyncio.Event()
        self.respond.set()

    def submit(self, consumer, message_id, *, crashes=0):
        message = Message(self, message_id, 1, crashes, reclaimed=crashes > 0)
        consumer.submit(frame(message_id).envelope, message)

    def ack(self, message_id):
        self.acknowledged.append(message_id)

    async def record_attempt(self, message_id, attempt):
        self.attempts[message_id] = attempt
        await self.respond.wait()

    async def dead_letter(self, message_id, error, _attempts, _notification):
        self.dead[message_id] = error


@asynccontextmanager
async def consuming(handler):
    spec = SubscriptionSpec(pattern="*", gave_up=Undone(), concurrency=2, retry=Retry(attempts=1))
    consumer = Consumer(spec, handler, handler_timeout=600, outcomes=Counter(), wake=lambda: None)
    try:
        yield consumer
    finally:
        await consumer.stop(20)


async def test_a_message_is_dead_after_its_third_crash_without_another_call():
    source = Source()
    handler = Handled()
    async with consuming(handler) as consumer:
        source.submit(consumer, b"twice", crashes=2)
        source.submit(consumer, b"thrice", crashes=3)
        await eventually(lambda: not consumer.busy)
    assert handler.data == source.acknowledged == [b"twice"]
    assert "process died" in source.dead[b"thrice"]


async def test_a_suspect_of_a_crash_is_acknowledged_before_the_next_one_runs():
    source = Source()
    acknowledged_before = []

    async def handler(delivered, _attempt):
        acknowledged_before.append(list(source.acknowledged))
        delivered.receipt.recorded = asyncio.create_task(asyncio.sleep(0.01))  # the inbox's write

    async with consuming(handler) as consumer:
        source.submit(consumer, b"1", crashes=1)
        source.submit(consumer, b"2", crashes=1)
        await eventually(lambda: len(acknowledged_before) == 2)
    assert acknowledged_before == [[], [b"1"]]
    assert source.acknowledged == [b"1", b"2"]


async def test_a_stop_takes_back_an_attempt_that_has_not_started():
    source = Source()
    source.respond.clear()
    handler = Handled()
    async with consuming(handler) as consumer:
        source.submit(consumer, b"1", crashes=1)
        await eventually(lambda: source.attempts == {b"1": 2})
        consumer.close()
        source.respond.set()
    assert (handler.data, source.acknowledged, source.attempts) == ([], [], {b"1": 1})


async def test_a_stop_takes_back_the_attempt_that_it_interrupts():
    source = Source()
    handler = Handled()
    handler.gate.clear()
    async with consuming(handler) as consumer:
        source.submit(consumer, b"1", crashes=1)
        await eventually(lambda: handler.running)
        with pytest.raises(ShutdownTimeout):
            await consumer.stop(0)
    assert (source.dead, source.acknowledged, source.attempts) == ({}, [], {b"1": 1})


async def test_a_handlers_own_timeout_is_not_reported_as_the_handler_timeout():
    source = Source()
    handler = Handled()
    handler.errors.append(TimeoutError("the payment service is slow"))
    async with consuming(handler) as consumer:
        source.submit(consumer, b"1")
        await eventually(lambda: source.dead)
    assert "the payment service is slow" in source.dead[b"1"]
    assert "handler_timeout" not in source.dead[b"1"]
