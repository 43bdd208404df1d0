"""Combines concurrent reads of one kind into one statement."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.postgres.pool import LOCK_TIMEOUT, NOT_RUNNING, read_sqlstate

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence


_BATCH_READS: Final = 256
# Errors that a single request can cause: an invalid name, a name too long to index, a locked row.
_REQUEST_ERRORS: Final = ("22", "54", LOCK_TIMEOUT)


class ReadQueue[T, R]:
    """Keeps one statement in flight. A later read waits for the next, so no result is stale.

    Args:
        fetch: returns the results of one or more of the first requests. The others stay queued.
        refetch: replaces ``fetch`` while a failed batch is bisected for the request at fault.
    """

    def __init__(
        self,
        fetch: Callable[[list[T]], Awaitable[Sequence[R]]],
        refetch: Callable[[list[T]], Awaitable[Sequence[R]]] | None = None,
    ) -> None:
        self._fetch = fetch
        self._refetch = refetch or fetch
        self._waiting: dict[asyncio.Future[R], T] = {}  # one entry per caller, oldest first
        self._wakeup = asyncio.Event()
        self._closed = False

    async def read(self, request: T) -> R:
        """Return a request's result. The caller sets the timeout."""
        if self._closed:
            raise BrokerUnavailable(NOT_RUNNING)
        reply: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._waiting[reply] = request
        self._wakeup.set()
        try:
            return await reply
        finally:
            del self._waiting[reply]

    async def run(self) -> None:
        """Serve reads until cancelled."""
        while True:
            self._wakeup.clear()
            unanswered = (reply for reply in self._waiting if not reply.done())
            if batch := list(islice(unanswered, _BATCH_READS)):
                await self._serve(batch, self._fetch)
            else:
                await self._wakeup.wait()

    def close(self) -> None:
        """Fail all reads. Cancel `run` first."""
        self._closed = True
        self._fail(list(self._waiting), BrokerUnavailable(NOT_RUNNING))

    async def _serve(
        self, batch: list[asyncio.Future[R]], fetch: Callable[[list[T]], Awaitable[Sequence[R]]]
    ) -> None:
        batch = [reply for reply in batch if not reply.done()]
        if not batch:
            return
        try:
            results = await fetch([self._waiting[reply] for reply in batch])
        except Exception as error:  # noqa: BLE001 - raised in the callers
            if len(batch) > 1 and read_sqlstate(error).startswith(_REQUEST_ERRORS):
                middle = len(batch) // 2
                await self._serve(batch[:middle], self._refetch)
                await self._serve(batch[middle:], self._refetch)
            else:
                self._fail(batch, error)
            return
        for reply, result in zip(batch, results, strict=False):
            if not reply.done():
                reply.set_result(result)

    def _fail(self, batch: list[asyncio.Future[R]], error: Exception) -> None:
        for reply in batch:
            if not reply.done():
                reply.set_exception(error)
