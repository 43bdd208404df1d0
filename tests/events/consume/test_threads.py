"""Running synchronous functions in threads."""

import asyncio
import contextvars
import functools
import inspect
import sys
import threading

import pytest

from tests.support.servers import eventually
from tidegate.events.consume import threads
from tidegate.events.consume.threads import DaemonThreads, call_in_loop

VARIABLE = contextvars.ContextVar("VARIABLE", default="")


async def test_a_function_runs_in_another_thread_with_the_callers_context():
    VARIABLE.set("mine")
    subject = DaemonThreads()
    found = await subject.run(lambda: (VARIABLE.get(), threading.current_thread()))
    assert found[0] == "mine"
    assert found[1] is not threading.current_thread()
    assert found[1].daemon


async def test_exception_propagates():
    with pytest.raises(SystemExit):
        await DaemonThreads().run(sys.exit)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await DaemonThreads().run(lambda: next(iter(())))


async def test_thread_is_reused_then_expires(monkeypatch):
    monkeypatch.setattr(threads, "_IDLE_SECONDS", 0.05)
    subject = DaemonThreads()
    first = await subject.run(threading.current_thread)
    assert await subject.run(threading.current_thread) is first
    await eventually(lambda: not first.is_alive())
    assert await subject.run(threading.current_thread) is not first


async def test_calls_run_concurrently():
    barrier = threading.Barrier(20, timeout=20)
    subject = DaemonThreads()
    await asyncio.gather(*(subject.run(barrier.wait) for _ in range(20)))


@pytest.mark.parametrize("returns_coroutine", [False, True])
async def test_a_cancelled_call_keeps_running_and_its_returned_coroutine_is_closed(
    returns_coroutine,
):
    go, coroutine = threading.Event(), asyncio.sleep(0)

    def call():
        go.wait(20)
        return coroutine if returns_coroutine else coroutine.close()

    task = asyncio.create_task(DaemonThreads().run(call))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    go.set()
    await eventually(lambda: inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED)


async def test_coroutine_racing_cancellation_is_closed(monkeypatch):
    def soon(callback, *arguments):
        schedule(lambda: (callback(*arguments), task.cancel()))

    loop, coroutine = asyncio.get_running_loop(), asyncio.sleep(0)
    schedule = loop.call_soon_threadsafe
    monkeypatch.setattr(loop, "call_soon_threadsafe", soon)
    task = asyncio.create_task(DaemonThreads().run(lambda: coroutine))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED


async def test_coroutine_after_loop_end_is_closed():
    async def main():
        task = asyncio.create_task(DaemonThreads().run(call))
        await asyncio.sleep(0)
        task.cancel()

    def call():
        go.wait(20)
        return coroutine

    go, coroutine = threading.Event(), asyncio.sleep(0)
    await asyncio.to_thread(asyncio.run, main())
    go.set()
    await eventually(lambda: inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED)


# -- from a thread into the event loop ---------------------------------------------------


async def test_call_in_loop_returns_or_raises():
    loop = asyncio.get_running_loop()

    async def call():
        assert asyncio.get_running_loop() is loop
        return VARIABLE.get() or [].pop()

    ask = functools.partial(asyncio.to_thread, call_in_loop, loop, call, 20)
    with pytest.raises(IndexError):
        await ask()
    VARIABLE.set("mine")
    assert await ask() == "mine"


async def test_call_in_loop_cancels_on_timeout():
    ended = asyncio.Event()

    async def call():
        try:
            await asyncio.sleep(3600)
        finally:
            ended.set()

    ask = functools.partial(call_in_loop, asyncio.get_running_loop(), call, 0.05)
    problem = ""
    while problem != "the event loop had no result after 0.05 s; it may have been done":
        # In so short a time it may not even have begun.
        with pytest.raises(TimeoutError) as caught:
            await asyncio.to_thread(ask)
        problem = str(caught.value)
    await ended.wait()
