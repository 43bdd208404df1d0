"""Daemon threads for synchronous handlers, and calls from threads into the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from itertools import count
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.cleanup.django_connections import close_connections

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

_IDLE_SECONDS: Final = 10.0
"""A thread exits after this many idle seconds."""

_thread_numbers: Final = count(1)

_Done = Callable[[Any, BaseException | None], None]
_Job = tuple[contextvars.Context, Callable[[], Any], _Done]


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, if one does."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def call_in_loop[ResultT](
    loop: asyncio.AbstractEventLoop, call: Callable[[], Awaitable[ResultT]], timeout: float
) -> ResultT:
    """Run a coroutine function in another thread's event loop and return its result.

    The call inherits this thread's context variables. It never starts after this function exits.

    Raises:
        TimeoutError: no result within ``timeout`` seconds. The message says whether the call
            started.
    """
    # The call starts only if the event loop takes this lock before the caller times out.
    turn = threading.Lock()

    async def begin() -> ResultT:
        if not turn.acquire(blocking=False):
            raise asyncio.CancelledError
        return await call()

    future = asyncio.run_coroutine_threadsafe(begin(), loop)
    try:
        if wait([future], timeout).done:
            return future.result()
        if turn.acquire(blocking=False):
            problem = f"something blocked the event loop for {timeout:g} s; nothing was done"
        else:
            problem = f"the event loop had no result after {timeout:g} s; it may have been done"
        raise TimeoutError(problem)
    finally:
        turn.acquire(blocking=False)
        future.cancel()


@dataclass(frozen=True)
class RunnerOptions:
    """How `ThreadRunner` calls a bus's synchronous handlers. Test buses change the defaults."""

    shares_flask_context: bool = False
    """Whether calls use the Flask context that they inherit, and leave its session open."""
    warns_of_open_transactions: bool = True
    take_turn: Callable[[], AbstractAsyncContextManager[None]] | None = None
    """Entered before each call, and left when the call has ended or timed out."""


class DaemonThreads:
    """A pool with one daemon thread per concurrent call. Callers bound the concurrency.

    Threads from `concurrent.futures` would delay process exit.
    """

    def __init__(self, runner_options: RunnerOptions | None = None) -> None:
        self.runner_options = runner_options or RunnerOptions()
        self._lock = threading.Lock()
        self._idle: list[SimpleQueue[_Job]] = []

    async def run(self, call: Callable[[], Any], on_end: Sequence[Callable[[], None]] = ()) -> Any:
        """Call a function in a thread, with the caller's context variables.

        On cancellation the function keeps running and its result is discarded. Even then, the
        callbacks in ``on_end`` are called once the thread is free.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()

        def end() -> None:
            for callback in on_end:
                callback()

        def settle(value: Any, error: BaseException | None) -> None:
            end()
            if not future.done():
                future.set_result((value, error))
            else:
                _discard_result(value)

        def done(value: Any, error: BaseException | None) -> None:
            try:
                loop.call_soon_threadsafe(settle, value, error)
            except RuntimeError:  # the loop is closed
                end()
                _discard_result(value)

        try:
            self._take().put((contextvars.copy_context(), call, done))
        except RuntimeError:  # no thread could be started
            end()
            raise
        try:
            value, error = await future
        except asyncio.CancelledError:
            if not future.cancelled():  # the result arrived just before the cancellation
                _discard_result(future.result()[0])
            raise
        if error is not None:
            raise error
        return value

    def _take(self) -> SimpleQueue[_Job]:
        """Return the job queue of an idle or new thread."""
        with self._lock:
            if self._idle:
                return self._idle.pop()
        name = f"tidegate-handler-{next(_thread_numbers)}"
        jobs: SimpleQueue[_Job] = SimpleQueue()
        threading.Thread(target=self._work, args=(jobs,), name=name, daemon=True).start()
        return jobs

    def _work(self, jobs: SimpleQueue[_Job]) -> None:
        while True:
            try:
                context, call, done = jobs.get(timeout=_IDLE_SECONDS)
            except Empty:
                with self._lock:
                    if jobs in self._idle:
                        self._idle.remove(jobs)
                        break
                continue  # just claimed by `_take`, so a job is coming
            value = None
            error = None
            try:
                value = context.run(call)
            except BaseException as raised:  # noqa: BLE001 - re-raised in the caller
                error = raised
            with self._lock:
                self._idle.append(jobs)
            done(value, error)
            del context, call, done, value, error
        close_connections()


def _discard_result(value: Any) -> None:
    """Close a returned coroutine that will never be awaited."""
    if inspect.iscoroutine(value):
        value.close()
