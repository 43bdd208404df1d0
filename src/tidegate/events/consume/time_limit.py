"""The ``timeout`` of one call of a handler."""

from __future__ import annotations

import asyncio
import math
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


def check_timeout(timeout: object) -> None:
    """Raise `TypeError` or `ValueError` unless it is ``None`` or a positive number."""
    if timeout is None:
        return
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise TypeError(f"timeout must be a number of seconds, such as 30, not {timeout!r:.80}")
    if not 0 < timeout < math.inf:
        raise ValueError(
            f"timeout must be finite and more than 0, not {timeout}. For no limit, pass None."
        )


def limit_async(handler: Callable[..., Any], timeout: float | None) -> Callable[..., Any]:
    """Give each call of an async function its own `TimeLimit`, if there is a ``timeout``."""
    if timeout is None:
        return handler
    return lambda *arguments: TimeLimit(timeout).await_handler(handler(*arguments))


class TimeLimit:
    """Counts from the handler's start to its return, and so omits the inbox and the cleanup.

    Use `await_handler` for a coroutine. For a plain function, the thread uses `call_handler` while
    the event loop is in `await_thread`.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._deadline: float | None = None  # in the loop's time, once the handler has started
        self._scope: asyncio.Timeout | None = None  # while the loop waits
        self._timer: asyncio.TimerHandle | None = None
        # The thread takes this when the handler returns, and the loop at the deadline. The first
        # decides, so a transaction never commits after its attempt has failed.
        self._outcome = threading.Lock()

    async def await_handler[T](self, call: Awaitable[T]) -> T:
        """Cancel the call at the deadline. It then fails, even if it ignores the cancellation."""
        if self._deadline is None:  # otherwise a plain function has returned this coroutine
            self._deadline = self._loop.time() + self._seconds
        return await self._wait(call, self._deadline)

    async def await_thread[T](self, call: Awaitable[T]) -> T:
        """Stop waiting at the deadline. The thread keeps running."""
        return await self._wait(call, None)

    def call_handler[T](self, handler: Callable[..., T], *arguments: Any) -> T:
        """Call a plain function, and raise `TimeoutError` if it returns too late."""
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._start_timer)
        try:
            result = handler(*arguments)
        finally:
            is_in_time = self._outcome.acquire(blocking=False)
        if not is_in_time:
            raise self._build_error()
        return result

    async def _wait[T](self, call: Awaitable[T], deadline: float | None) -> T:
        scope = self._scope = asyncio.timeout_at(deadline)
        try:
            async with scope:
                result = await call
        except Exception as error:
            if scope.expired():
                raise self._build_error() from error
            raise
        finally:
            self._scope = None
            if self._timer is not None:
                self._timer.cancel()
        if scope.expired():
            raise self._build_error()
        return result

    def _start_timer(self) -> None:
        if self._scope is not None:
            self._deadline = self._loop.time() + self._seconds
            self._timer = self._loop.call_at(self._deadline, self._expire, self._scope)

    def _expire(self, scope: asyncio.Timeout) -> None:
        if self._outcome.acquire(blocking=False):
            scope.reschedule(0)

    def _build_error(self) -> TimeoutError:
        return TimeoutError(f"The handler exceeded its timeout ({self._seconds:g} s).")
