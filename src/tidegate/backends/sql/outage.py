"""Lets a stop tell a database that is down from one that is locked."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection

    from tidegate.backends.sql.database import Database


USUAL_TIMEOUT: Final = 10.0
"""A stop's default. With more, the platform waits, so a stop can outlast an outage."""

# The outage is counted in ticks, so that a blocked event loop or a suspended process adds little.
_TICK: Final = 0.1
_OUTAGE_TICKS: Final = 15
_FIRST_PROBE: Final = 0.3
"""Most stops have ended after these seconds, and so open no connection."""
_PROBE_INTERVAL: Final = 1.0
_RETRY_INTERVAL: Final = 0.2


class OutageWatch:
    """From `start` until `stop`, probes a server on new connections. SQLite has no outages.

    A locked server answers a probe, so only one that is down shortens `limit` and `wait`.

    Args:
        database: the database to probe.
        on_outage: called repeatedly for as long as an outage lasts.
    """

    def __init__(self, database: Database, on_outage: Callable[[], None]) -> None:
        self._database = database
        self._on_outage = on_outage
        self._tasks: list[asyncio.Task[None]] = []
        self._ticks: int | None = None  # since the first unanswered probe began
        self._limits: set[asyncio.Timeout] = set()  # the open blocks of `limit`

    def start(self, timeout: float) -> None:
        """Start probing, unless a stop has more than the usual time. Idempotent."""
        if not self._tasks and self._database.dialect != "sqlite" and timeout <= USUAL_TIMEOUT:
            self._tasks = [
                asyncio.create_task(self._probe(), name="tidegate outage probe"),
                asyncio.create_task(self._count(), name="tidegate outage timer"),
            ]

    async def stop(self) -> None:
        """Stop probing. Idempotent."""
        tasks = [task for task in self._tasks if task.cancel()]
        self._tasks = []
        self._ticks = None
        if tasks:
            await asyncio.wait(tasks, timeout=_TICK)

    @asynccontextmanager
    async def limit(self) -> AsyncIterator[None]:
        """Raise `TimeoutError` in an outage. The block always gets a tick, as it may succeed."""
        async with asyncio.timeout(None) as limit:
            self._limits.add(limit)
            try:
                yield
            finally:
                self._limits.remove(limit)

    async def wait(self, tasks: Collection[asyncio.Task[Any]], timeout: float) -> None:  # noqa: ASYNC109
        """Wait for tasks to end, for up to ``timeout`` seconds and within `limit`."""
        if tasks:
            with suppress(TimeoutError):
                async with self.limit():
                    await asyncio.wait(tasks, timeout=timeout)

    async def _probe(self) -> None:
        await asyncio.sleep(_FIRST_PROBE)
        while True:
            if self._ticks is None:
                self._ticks = 0
            if await self._database.responds():
                self._ticks = None
                await asyncio.sleep(_PROBE_INTERVAL)
            else:
                await asyncio.sleep(_RETRY_INTERVAL)

    async def _count(self) -> None:
        while True:
            earlier = self._limits.copy()
            await asyncio.sleep(_TICK)
            if self._ticks is None:
                continue
            self._ticks += 1
            if self._ticks >= _OUTAGE_TICKS:
                self._on_outage()
                for limit in earlier & self._limits:
                    if not limit.expired():
                        limit.reschedule(0)
