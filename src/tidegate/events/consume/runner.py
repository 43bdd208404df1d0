"""Runs one subscription's synchronous handler in threads, with the cleanup and the time limit."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.throttle import Throttle
from tidegate.backends.cleanup.flask_contexts import InheritedContext, find_g
from tidegate.backends.cleanup.handlers import CommitRule, HandlerCleanup

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from tidegate.events.consume.threads import DaemonThreads
    from tidegate.events.consume.time_limit import TimeLimit

_LOG: Final = logging.getLogger("tidegate.events")
_MIN_THREADS: Final = 32
_THREADS_PER_CALL: Final = 4
_WARNING_INTERVAL: Final = 30.0


class ThreadRunner:
    """A call that times out keeps its thread, so the threads of calls with a limit are bounded."""

    def __init__(
        self, name: str, concurrency: int, threads: DaemonThreads, rule: CommitRule | None = None
    ) -> None:
        self._name = name
        self._threads = threads
        options = threads.runner_options
        self._take_turn = options.take_turn
        warn = options.warns_of_open_transactions
        self._flask_context: InheritedContext | None = None
        if find_g() is not None:
            if options.shares_flask_context:
                warn = False  # in production, the teardown of a call's context ends its transaction
            else:
                self._flask_context = InheritedContext(name)
        self._cleanup = HandlerCleanup(name, rule or CommitRule(), warn=warn)
        self._max_threads = max(_MIN_THREADS, _THREADS_PER_CALL * concurrency)
        self._free_threads = asyncio.Semaphore(self._max_threads)
        self._warnings = Throttle(_WARNING_INTERVAL)

    def run(self, call: Callable[[], Any], limit: TimeLimit | None) -> Awaitable[Any]:
        """Run ``call``. With a ``limit``, it must reach the handler through `call_handler`."""
        if self._take_turn is None:
            return self._start(call, limit)
        return self._run_in_turn(call, limit, self._take_turn())

    async def _run_in_turn(
        self,
        call: Callable[[], Any],
        limit: TimeLimit | None,
        turn: AbstractAsyncContextManager[None],
    ) -> Any:
        async with turn:
            return await self._start(call, limit)

    def _start(self, call: Callable[[], Any], limit: TimeLimit | None) -> Awaitable[Any]:
        if limit is None:
            return self._run(call, [])
        return self._run_with_limit(call, limit)

    async def _run_with_limit(self, call: Callable[[], Any], limit: TimeLimit) -> Any:
        if self._free_threads.locked() and self._warnings.allow():
            _LOG.warning(
                "Handler %s is waiting for one of its %d threads, because calls that exceeded "
                "their timeout are still running. Give its network calls their own timeouts.",
                self._name,
                self._max_threads,
            )
        await self._free_threads.acquire()
        return await limit.await_thread(self._run(call, [self._free_threads.release]))

    def _run(self, call: Callable[[], Any], on_end: list[Callable[[], None]]) -> Awaitable[Any]:
        in_flask_context = False
        if self._flask_context is not None and self._flask_context.is_current():
            self._flask_context.warn_of_rows()  # they may have been loaded since the bus started
            in_flask_context = True
        cleaned_up = partial(self._cleanup.call, call, in_flask_context=in_flask_context)
        return self._threads.run(cleaned_up, on_end)
