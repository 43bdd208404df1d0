"""``timeout=`` in memory. transports/durable/test_handler_timeouts.py has the other transports."""

import asyncio
import math
import threading
from contextlib import suppress

import pytest

from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.events import Middleware, RawEvent, Retry
from tidegate.testing import InterceptedBus


@pytest.fixture
def released():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def errors():
    return []


@pytest.fixture
def bus(errors):
    return EventBus(error_sink=lambda error, _: errors.append(error.__cause__))


@pytest.mark.parametrize("kind", ["async", "ignoring", "plain", "lambda"])
async def test_a_hanging_call_fails_and_is_retried(bus, errors, released, kind):
    calls = []

    async def hang(number):
        calls.append(number)
        await asyncio.Event().wait()

    async def ignore_cancellation(number):
        with suppress(asyncio.CancelledError):
            await hang(number)

    def block(number):
        calls.append(number)
        released.wait(60)

    def return_future(number):
        calls.append(number)
        return loop.create_future()

    loop = asyncio.get_running_loop()
    handlers = {
        "async": hang,
        "ignoring": ignore_cancellation,
        "plain": block,
        "lambda": return_future,
    }
    bus.on("item", timeout=0.02, retry=Retry(attempts=2, base=0, on=TimeoutError))(handlers[kind])
    async with bus:
        await bus.publish(RawEvent("item", 1))
        await eventually(lambda: errors and calls == [1, 1])
    assert [str(error) for error in errors] == ["The handler exceeded its timeout (0.02 s)."]


async def test_the_handlers_own_timeout_error_is_unchanged(bus, errors):
    own = TimeoutError("the mail server")

    @bus.on("item", timeout=60)
    def fail():
        raise own

    async with bus:
        await bus.publish(RawEvent("item", 1))
    assert errors == [own]


async def test_middleware_is_not_limited():
    finished = []

    class Slow(Middleware):
        async def around_handle(self, delivery, handle):
            await asyncio.sleep(0.03)
            await handle(delivery)
            await asyncio.sleep(0.03)
            finished.append(delivery.attempt)

    bus = EventBus(middlewares=[Slow()])

    @bus.on("item", timeout=0.01)
    async def handler():
        pass

    async with bus:
        await bus.publish(RawEvent("item", 1))
    assert finished == [1]


async def test_abandoned_threads_are_bounded(bus, errors, released, caplog):
    calls = []

    @bus.on("item", timeout=0.005, concurrency=2)
    def block(number):
        calls.append(number)
        released.wait(60)

    async with bus:
        await bus.publish_batch(RawEvent("item", number) for number in range(40))
        await eventually(lambda: len(errors) >= 32 and len(calls) >= 32)
        await asyncio.sleep(0.1)  # a waiting call must neither start nor time out
        assert len(calls) == len(errors) == 32
        assert caplog.text.count("block is waiting for one of its 32 threads") == 1
        released.set()
        await eventually(lambda: len(calls) == 40)


async def test_an_intercepted_handler_is_limited(bus):
    bus.subscribe("item", asyncio.Event().wait, timeout=0.01)
    with pytest.raises(TimeoutError, match="exceeded its timeout"):
        async with InterceptedBus(bus):
            await bus.publish(RawEvent("item", 1))


@pytest.mark.parametrize("timeout", [0, -1, math.inf, math.nan, "5s", True])
def test_an_invalid_timeout_is_refused(bus, timeout):
    with pytest.raises((TypeError, ValueError), match="timeout must be"):
        bus.subscribe("item", lambda: None, timeout=timeout)
    assert not bus.subscriptions
