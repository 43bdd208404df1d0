"""Serves concurrent requests with one call. No request waits for others to arrive."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


MAX_REQUESTS: Final = 64


class Rounds[Request, Result]:
    """The requests that arrive while one call of ``serve`` runs form the next round.

    A round starts after its last request has arrived, so no result is older than its request.
    A round's task belongs to its callers, and the last one to leave cancels it.
    """

    def __init__(self, serve: Callable[[list[Request]], Awaitable[Result]]) -> None:
        self._serve = serve
        self._last: _Round[Request, Result] | None = None  # while it has callers

    async def join(self, request: Request) -> Result:
        """Return the result of the whole round, or raise its error."""
        current = self._last
        if current is None or current.has_started or len(current.requests) >= MAX_REQUESTS:
            current = _Round(self._serve, None if current is None else current.task)
            self._last = current
        current.requests.append(request)
        current.callers += 1
        try:
            await asyncio.wait([current.task])
        finally:
            current.callers -= 1
            if not current.callers:
                current.task.cancel()
                if self._last is current:
                    self._last = None
        return current.task.result()


class _Round[Request, Result]:
    def __init__(
        self,
        serve: Callable[[list[Request]], Awaitable[Result]],
        previous: asyncio.Task[Result] | None,
    ) -> None:
        self.requests: list[Request] = []
        self.callers = 0
        self.has_started = False
        # The loop's task factory may be eager, and would then start the round without a request.
        self.task = asyncio.Task(self._run(serve, previous), name="tidegate shared job statement")
        # A driver can turn a cancellation into an error, which no caller is left to retrieve.
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _run(
        self,
        serve: Callable[[list[Request]], Awaitable[Result]],
        previous: asyncio.Task[Result] | None,
    ) -> Result:
        if previous is not None:
            await asyncio.wait([previous])
        self.has_started = True
        return await serve(self.requests)
