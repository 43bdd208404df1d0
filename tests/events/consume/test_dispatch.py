"""Dispatching frames to a handler: order, concurrency, retries and shutdown."""

import asyncio
import subprocess
import sys
from contextvars import ContextVar
from random import Random

import pytest

from tests.events.support import Handled, Undone, frame
from tests.support.servers import eventually
from tests.support.simulation import run_simulated
from tidegate.errors import ShutdownTimeout
from tidegate.events import Permanent, Retry
from tidegate.events.consume.dispatch import Dispatcher, finish

AGAIN = Retry(attempts=3, base=0)
LATER = Retry(attempts=3, base=3600)


def dispatcher(handler, *, concurrency=1, retry=AGAIN):
    undone = Undone()
    return Dispatcher("h", handler, concurrency=concurrency, retry=retry, on_failure=undone), undone


async def test_keys_are_handled_concurrently_and_each_in_order():
    begun, order = [], []

    async def handler(frame, _):
        begun.append(frame.envelope.key)
        await asyncio.sleep(0)
        order.append(frame.envelope.payload)

    subject, _ = dispatcher(handler, concurrency=3)
    for number in range(60):
        subject.put(frame(number, key="abc"[number % 3]))
    await finish([subject], 5)
    assert begun[:3] == ["a", "b", "c"]
    for rest in range(3):
        assert [number for number in order if number % 3 == rest] == list(range(rest, 60, 3))


@pytest.mark.parametrize("concurrency", [1, 4])
async def test_concurrency_is_limited_and_one_worker_keeps_the_order_across_keys(concurrency):
    handler = Handled()
    handler.gate.clear()
    subject, _ = dispatcher(handler, concurrency=concurrency)
    for number in range(200):
        subject.put(frame(number, key=str(number % 3) if concurrency == 1 else None))
    await eventually(lambda: handler.running == concurrency)
    handler.gate.set()
    await finish([subject], 5)
    assert handler.most == concurrency
    assert (handler.data if concurrency == 1 else sorted(handler.data)) == list(range(200))


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_failed_frame_is_retried_and_blocks_only_its_key(concurrency):
    order, attempts = [], []
    second = asyncio.Event()

    async def handler(frame, attempt):
        if frame.envelope.payload == 0:
            attempts.append(attempt)
            if attempt == 1:
                raise OSError
            await second.wait()
        order.append(frame.envelope.payload)
        if frame.envelope.payload == 2:
            second.set()

    subject, undone = dispatcher(handler, concurrency=concurrency, retry=Retry(base=0.01))
    subject.put(frame(0, key="a"))
    subject.put(frame(1, key="a"))
    subject.put(frame(2, key="b"))
    await finish([subject], 5)
    assert order == [2, 0, 1]
    assert attempts == [1, 2]
    assert not undone


async def test_permanent_failure_is_reported_and_key_continues():
    handler = Handled()
    handler.errors = [OSError(), OSError(), OSError(), Permanent("no"), ValueError()]
    subject, undone = dispatcher(handler)
    for number in range(4):
        subject.put(frame(number, key="a"))
    await finish([subject], 5)
    assert undone == [("OSError", 0, 3), ("Permanent", 1, 1)]
    assert handler.data == [2, 3]


async def test_worker_survives_handler_cancellation():
    seen = []

    async def handler(frame, _):
        seen.append(frame.envelope.payload)
        if frame.envelope.payload == 0:
            raise asyncio.CancelledError
        if frame.envelope.payload == 1:
            asyncio.current_task().cancel()
        if frame.envelope.payload == 2:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

    subject, undone = dispatcher(handler)
    for number in range(5):
        subject.put(frame(number))
    await finish([subject], 5)
    assert seen == [0, 1, 2, 3, 4]
    assert undone == [("CancelledError", 0, 1), ("CancelledError", 2, 1)]


class Array:
    """Like a numpy array: the result of ``==`` has no truth value."""

    def __eq__(self, other):
        raise ValueError

    __hash__ = None


@pytest.mark.parametrize("value", ["ACME", Array()])
@pytest.mark.parametrize("before", ["none", Array()], ids=["text", "array"])
@pytest.mark.parametrize("concurrency", [1, 2])
async def test_handler_context_is_isolated(value, before, concurrency):
    tenant = ContextVar("tenant")
    tenant.set(before)
    seen = []

    async def handler(frame, _):
        seen.append(tenant.get() is before)
        tenant.set(value)
        if frame.envelope.payload == 1:
            raise OSError
        if frame.envelope.payload == 2:
            asyncio.current_task().cancel()
        if frame.envelope.payload == 3:
            await asyncio.sleep(0)

    subject, _ = dispatcher(handler, concurrency=concurrency)
    for number in range(6):
        subject.put(frame(number))
    await finish([subject], 5)
    assert seen == [True] * 8


def test_system_exit_replaces_the_worker():
    seen = []

    async def handler(frame, _):
        if frame.envelope.payload == 0:
            raise SystemExit
        seen.append(frame.envelope.payload)

    async def begin():
        for number in range(3):
            subject.put(frame(number))
        await asyncio.sleep(3600)

    subject, undone = dispatcher(handler)
    with asyncio.Runner() as runner:
        with pytest.raises(SystemExit):
            runner.run(begin())
        runner.run(finish([subject], 5))
    assert seen == [1, 2]
    assert undone == [("SystemExit", 0, 1)]


async def test_deadline_cancels_handlers_and_reports_the_rest():
    ends = []

    async def handler(frame, _):
        try:
            await asyncio.sleep(3600)
        finally:
            ends.append(frame.envelope.payload)

    subject, undone = dispatcher(handler)
    for number in range(3):
        subject.put(frame(number, key="a"))
    with pytest.raises(ShutdownTimeout, match="still running: h"):
        await finish([subject], 0.01)
    assert ends == [0]
    assert sorted(undone, key=lambda entry: entry[1]) == [
        ("ShutdownTimeout", 0, 1),
        ("ShutdownTimeout", 1, 0),
        ("ShutdownTimeout", 2, 0),
    ]
    assert subject.size == 0


async def test_stubborn_handler_does_not_block_finish(caplog):
    release = asyncio.Event()
    ended = asyncio.Event()

    async def handler(_, __):
        while not release.is_set():
            try:
                await release.wait()
            except asyncio.CancelledError:
                continue
        ended.set()

    subject, undone = dispatcher(handler)
    subject.put(frame(0))
    with pytest.raises(ShutdownTimeout):
        await finish([subject], 0.01)
    assert undone == [("ShutdownTimeout", 0, 1)]
    release.set()
    await ended.wait()
    await asyncio.sleep(0)
    assert undone == [("ShutdownTimeout", 0, 1)]
    assert subject.size == 0
    assert "worker failed" not in caplog.text


async def test_an_error_in_on_failure_is_logged_and_later_frames_are_handled(caplog):
    def on_failure(*_):
        raise ValueError("broken report")

    handler = Handled()
    handler.errors = [Permanent("no")]
    subject = Dispatcher("h", handler, concurrency=1, retry=AGAIN, on_failure=on_failure)
    subject.put(frame(0))
    subject.put(frame(1))
    await finish([subject], 20)
    assert handler.data == [1]
    assert "broken report" in caplog.text


@pytest.mark.parametrize("fails_before", [True, False])
async def test_finish_skips_retries_beyond_the_deadline(fails_before):
    handler = Handled()
    handler.errors = [OSError()]
    subject, undone = dispatcher(handler, retry=LATER)
    subject.put(frame(0, key="a"))
    if fails_before:
        await eventually(lambda: not handler.errors)
    subject.put(frame(1, key="a"))
    await finish([subject], 60)
    assert undone == [("OSError", 0, 1)]
    assert handler.data == [1]


async def test_close_abandons_queued_frames():
    handler = Handled()
    handler.errors = [OSError(), OSError()]
    subject, undone = dispatcher(handler, retry=LATER)
    subject.put(frame(0, key="a"))
    await eventually(lambda: len(handler.errors) == 1)
    handler.gate.clear()
    subject.put(frame(1, key="a"))
    subject.put(frame(2, key="b"))
    await eventually(lambda: handler.running == 1)
    subject.put(frame(3))
    subject.close(ValueError())
    assert subject.closed
    assert sorted(undone, key=lambda entry: entry[1]) == [
        ("OSError", 0, 1),
        ("ValueError", 1, 0),
        ("ValueError", 3, 0),
    ]
    handler.gate.set()
    await eventually(lambda: subject.size == 0)
    assert undone[-1] == ("OSError", 2, 1)


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_externally_held_frame_blocks_only_its_key(concurrency):
    handler = Handled()
    subject, _ = dispatcher(handler, concurrency=concurrency)
    elsewhere = [frame(key="a"), frame(key="b"), frame()]
    for held in elsewhere:
        subject.hold(held)
    for number, key in enumerate(["a", None, "a", "c"]):
        subject.put(frame(number, key=key))
    await eventually(lambda: handler.data == [1, 3])
    for held in elsewhere:
        subject.release(held)
    await finish([subject], 5)
    assert handler.data == [1, 3, 0, 2]


async def test_drop_oldest_removes_queued_frames():
    handler = Handled()
    handler.errors = [OSError()]
    subject, _ = dispatcher(handler, retry=LATER)
    subject.put(frame(0, key="a"))
    await eventually(lambda: not handler.errors)
    subject.put(frame(1, key="a"))
    handler.gate.clear()
    subject.put(frame(2))
    await eventually(lambda: handler.running == 1)
    subject.put(frame(3))
    dropped = []
    while (entry := subject.drop_oldest()) is not None:
        dropped.append((entry[0].envelope.payload, entry[1]))
    assert dropped == [(0, 1), (1, 0), (3, 0)]
    assert subject.size == 1
    handler.gate.set()
    await finish([subject], 5)
    assert handler.data == [2]


async def test_drop_oldest_removes_a_due_retry():
    handler = Handled()
    handler.errors = [OSError()]
    subject, _ = dispatcher(handler, retry=Retry(base=0.05))
    subject.put(frame(0, key="a"))
    await eventually(lambda: not handler.errors)
    handler.gate.clear()
    subject.put(frame(1))
    await eventually(lambda: subject._due)
    dropped, attempts = subject.drop_oldest()
    assert (dropped.envelope.payload, attempts) == (0, 1)
    assert subject.size == 1
    handler.gate.set()
    await finish([subject], 5)


async def test_waiting_for_change_can_be_cancelled():
    handler = Handled()
    handler.gate.clear()
    subject, _ = dispatcher(handler)
    subject.put(frame(0))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(subject.change(), 0.01)
    other = asyncio.create_task(subject.change())
    await asyncio.sleep(0)
    handler.gate.set()
    await other
    assert subject.size == 0


async def test_busy_dispatcher_yields_to_other_tasks():
    turns = 0

    async def others():
        nonlocal turns
        while subject.size:
            turns += 1
            await asyncio.sleep(0)

    async def handler(_, __):
        pass

    subject, _ = dispatcher(handler)
    for number in range(1000):
        subject.put(frame(number))
    await others()
    assert turns > 10


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("concurrency", [1, 3])
async def test_externally_cancelled_worker_is_replaced(concurrency, turns):
    handler = Handled()
    subject, undone = dispatcher(handler, concurrency=concurrency)
    for number in range(100):
        subject.put(frame(number, key=str(number % 7)))
    for _ in range(turns):
        await asyncio.sleep(0)
    for task in list(subject._running):
        task.cancel()
    await asyncio.sleep(0)
    subject.put(frame(100))
    await finish([subject], 5)
    # At the most, those that it was handling.
    assert {error for error, _, _ in undone} <= {"CancelledError"}
    assert sorted(handler.data + [data for _, data, _ in undone]) == list(range(101))


async def test_worker_cancelled_while_idle_is_replaced():
    handler = Handled()
    subject, _ = dispatcher(handler)
    subject.put(frame(0))
    subject.drop_oldest()
    (worker,) = subject._running
    worker.cancel()
    await eventually(worker.done)
    await asyncio.sleep(0)
    subject.put(frame(1))
    await finish([subject], 5)
    assert handler.data == [1]


@pytest.mark.slow
def test_program_exits_cleanly_without_stop():
    code = """
import asyncio
from tidegate import EventBus
from tidegate.events import RawEvent
async def handler(evt):
    await asyncio.Event().wait()
async def main():
    bus = EventBus()
    bus.subscribe("a", handler, concurrency=2)
    await bus.start()
    for number in range(10):
        await bus.publish(RawEvent("a", number))
    await asyncio.sleep(0)
    raise LookupError
asyncio.run(main())
"""
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=30)
    assert done.returncode == 1
    assert "\nLookupError\n" in done.stderr
    assert "Exception ignored" not in done.stderr


@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_waiting_call_frees_its_slot_in_order(seed, concurrency):
    random = Random(seed)
    begun, done = [], []

    async def deliver(frame, _):
        number = frame.envelope.payload
        begun.append(number)
        for _ in range(random.randrange(3)):
            with subject.lent():
                await asyncio.sleep(random.randrange(50))
        await asyncio.sleep(random.random())
        done.append(number)

    async def main():
        for number in range(200):
            key = None if number % 5 == 4 else str(number % 5)
            subject.put(frame(number, key=key))
            await asyncio.sleep(random.choice([0, 0, 1]))
        await finish([subject], 10_000)

    subject, undone = dispatcher(deliver, concurrency=concurrency)
    run_simulated(main())
    assert not undone
    assert sorted(done) == list(range(200))
    for rest in range(4):
        for order in (begun, done):
            assert [number for number in order if number % 5 == rest] == list(range(rest, 200, 5))


async def test_works_with_eager_tasks():
    loop = asyncio.get_running_loop()
    handler = Handled()
    subject, _ = dispatcher(handler)
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        for number in range(5):
            subject.put(frame(number))
            await asyncio.sleep(0)
        await finish([subject], 5)
    finally:
        loop.set_task_factory(None)
    assert handler.data == list(range(5))
