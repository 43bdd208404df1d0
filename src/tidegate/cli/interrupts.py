"""Runs a command's coroutine so that Ctrl-C ends it without a traceback."""

from __future__ import annotations

import asyncio
import signal
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable


def run_command[T](work: Awaitable[T]) -> T:
    """Like `asyncio.run`, but the first Ctrl-C takes effect between the loop's callbacks.

    asyncio cancels the task from its signal handler. That can interrupt a callback that is about
    to complete the task's future, which then fails with `InvalidStateError`.
    """

    async def run() -> T:
        handler = signal.getsignal(signal.SIGINT)
        loop = asyncio.get_running_loop()
        if not callable(handler) or threading.current_thread() is not threading.main_thread():
            return await work

        def defer(*_: object) -> None:
            signal.signal(signal.SIGINT, signal.default_int_handler)  # the loop may be blocked
            loop.call_soon_threadsafe(handler, signal.SIGINT, None)

        signal.signal(signal.SIGINT, defer)
        try:
            return await work
        finally:
            signal.signal(signal.SIGINT, handler)

    return asyncio.run(run())
