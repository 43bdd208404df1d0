"""Keeps a test and its synchronous handlers from using one Flask ``db.session`` at once."""

from __future__ import annotations

import asyncio
import contextlib
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from tidegate.backends.cleanup.flask_contexts import find_g

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

is_in_handler: Final = ContextVar("tidegate_is_in_handler", default=False)


class FlaskTurns:
    """Gives each Flask context to one call at a time, and makes a publisher wait for that call.

    A call may itself be waiting for another handler or for the test, so both waits end well within
    the bus's ``timeout``.

    Attributes:
        publishers_wait: cleared when a publisher's wait times out, so that the delays do not add
            up. The bus sets it again once it has settled.
    """

    def __init__(self, timeout: float) -> None:
        self.publishers_wait = True
        self._turn_seconds = timeout / 2
        self._publisher_seconds = timeout / 20
        # By the id of a Flask context's `g`, while a call has its turn there or waits for it.
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Hold the turn of the current Flask context, if there is one."""
        with contextlib.ExitStack() as turn:
            g = find_g()
            if g is not None:
                lock = self._locks.setdefault(id(g), asyncio.Lock())
                await lock.acquire()
                turn.callback(lock.release)
                timer = asyncio.get_running_loop().call_later(self._turn_seconds, turn.close)
                turn.callback(timer.cancel)
            yield

    async def wait_for_running_call(self) -> None:
        """Delay a publisher in the event loop. No other call starts before its next ``await``."""
        lock = self._locks.get(id(find_g()))
        if lock is not None and lock.locked() and self._may_wait():
            async with self._limit_wait(), lock:
                pass

    async def wait_for_all_calls(self, count_pending: Callable[[], int]) -> None:
        """Delay a publisher in another thread, beside which a call could start at any time."""
        async with self._limit_wait():
            while count_pending() and self._may_wait():  # noqa: ASYNC110
                await asyncio.sleep(0.001)

    def _may_wait(self) -> bool:
        return self.publishers_wait and not is_in_handler.get()  # a handler would wait for itself

    @contextlib.asynccontextmanager
    async def _limit_wait(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._publisher_seconds):
                yield
        except TimeoutError:
            self.publishers_wait = False
