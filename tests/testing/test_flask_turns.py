"""Under `RecordingBus`, a publisher and its handlers do not use a Flask context at once."""

import asyncio
import threading
import time

import flask
import pytest
from sqlalchemy.orm import Session

from tests.support.servers import eventually
from tidegate.events import RawEvent
from tidegate.testing import RecordingBus

CREDIT = RawEvent("credit", 1)
NO_LIMIT = 100_000  # a bus's timeout with which a needless wait outlasts the test

app = flask.Flask("shop")


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_publish_returns_after_the_running_call(is_batch):
    started = threading.Event()
    released = threading.Event()
    finished = []

    def grant():
        started.set()
        finished.append(released.wait(60))

    with app.app_context():
        async with RecordingBus(timeout=NO_LIMIT) as bus:
            bus.subscribe("credit", grant)
            await bus.publish(CREDIT)
            await eventually(started.is_set)
            asyncio.get_running_loop().call_later(0.05, released.set)
            await (bus.publish_batch([CREDIT]) if is_batch else bus.publish(CREDIT))
            assert finished == [True]


async def test_a_publish_does_not_start_its_handler_sooner():
    steps = []
    with app.app_context():
        async with RecordingBus(timeout=NO_LIMIT) as bus:
            bus.subscribe("credit", lambda: steps.append("handler"))
            await bus.settled()
            await bus.publish(CREDIT, tx=Session())
            steps.append("commit")
    assert steps == ["commit", "handler"]


@pytest.mark.parametrize("has_tx", [False, True])
async def test_a_view_in_a_thread_continues_after_the_handlers(has_tx):
    steps = []
    options = {"tx": Session()} if has_tx else {}

    def grant():
        bus.publish_sync(RawEvent("bonus", "bonus"), **options)
        time.sleep(0.05)
        steps.append("credit")

    def view():
        bus.publish_sync(CREDIT, **options)
        steps.append("view")

    with app.app_context():
        async with RecordingBus(timeout=NO_LIMIT) as bus:
            bus.subscribe("credit", grant)
            bus.subscribe("bonus", steps.append)
            await asyncio.to_thread(view)
    assert steps == ["credit", "bonus", "view"]


async def test_a_view_with_its_own_context_does_not_wait():
    released = threading.Event()
    finished = []

    def view():
        with app.app_context():
            bus.publish_sync(CREDIT)
        released.set()

    with app.app_context():
        async with RecordingBus(timeout=NO_LIMIT) as bus:
            bus.subscribe("credit", lambda: finished.append(released.wait(20)))
            await asyncio.to_thread(view)
    assert finished == [True]


async def test_a_hook_in_the_event_loop_does_not_wait():
    numbers = []
    with app.app_context():
        async with RecordingBus(timeout=60) as bus:
            bus.subscribe("credit", numbers.append)
            await bus.settled()
            bus.publish_sync(CREDIT, tx=Session())
    assert numbers == [1]


@pytest.mark.slow
async def test_a_call_that_waits_for_the_test_delays_only_one_publish():
    released = threading.Event()
    finished = []

    def grant():
        time.sleep(0.02)
        finished.append(released.wait(20))

    with app.app_context():
        async with RecordingBus(timeout=100) as bus:
            bus.subscribe("credit", grant)
            for _ in range(10):
                await asyncio.to_thread(bus.publish_sync, CREDIT)
            released.set()
            await bus.settled()
            await asyncio.to_thread(bus.publish_sync, CREDIT)
            assert finished == [True] * 11
