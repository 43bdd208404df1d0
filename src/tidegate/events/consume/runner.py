"""Runs one subscription's synchronous handler in threads, with the cleanup and the time limit."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from tidegate._internal.throttle import Throttle
from tidegate.backends.cleanup.flask_contexts import CallContext, CallContexts, find_g
from tidegate.backends.cleanup.handlers import HandlerCleanup
from tidegate.events.consume.threads import DaemonThreads

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from tidegate.events.consume.time_limit import TimeLimit

_LOG: Final = logging.getLogger("tidegate.events")
_MIN_THREADS: Final = 32
_THREADS_PER_CALL: Final = 4
_WARNING_INTERVAL: Final = 30.0

_context_threads: Final[WeakKeyDictionary[CallContext, DaemonThreads]] = WeakKeyDictionary()


class ThreadRunner:
    """A call that times out keeps its thread, so the threads of calls with a limit are bounded."""

    def __init__(
        self, handler: object, name: str, concurrency: int, threads: DaemonThreads
    ) -> None:
        self._name = name
        self._threads = threads
        options = threads.runner_options
        self._take_turn = options.take_turn
        inherited_g = find_g()
        warn = options.warns_of_open_transactions
        if options.shares_flask_context and inherited_g is not None:
            inherited_g = None
            warn = False  # in production, the teardown of a call's context ends its transaction
        self._contexts = CallContexts(handler, name, inherited_g)
        self._cleanup = HandlerCleanup(name, warn=warn)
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
        threads = self._threads
        context = self._contexts.take()
        if context is not None:
            # A teardown may also close the thread's `scoped_session`. If contexts shared threads,
            # that session could have the writes for which another context was kept.
            if context not in _context_threads:
                _context_threads[context] = DaemonThreads()
            threads = _context_threads[context]
            on_end.append(partial(self._contexts.put_back, context))
        return threads.run(partial(self._cleanup.call, call, context), on_end)
