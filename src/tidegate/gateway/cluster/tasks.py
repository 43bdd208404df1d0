"""Background tasks that outlast broker outages."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable
from tidegate.health import Problems, RecentError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

__all__ = ["Tasks"]

_log = logging.getLogger("tidegate.gateway")

_RETRY_SECONDS: Final = 0.5


class Tasks:
    """Owns background tasks until `aclose`."""

    def __init__(self) -> None:
        self.running: set[asyncio.Task[None]] = set()
        self._error = RecentError()

    def find_problems(self) -> Problems:
        """Return a recent failure of any repeated step."""
        return {"cluster state": self._error.problem}

    def spawn(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` once."""
        task = asyncio.create_task(work, name=name)
        self.running.add(task)
        task.add_done_callback(self.running.discard)

    def repeat(self, name: str, step: Callable[[], Awaitable[None]], pause: float = 0.0) -> None:
        """Run ``step`` repeatedly. Only the first of consecutive failures is logged."""

        async def run() -> None:
            failing = False
            while True:
                await asyncio.sleep(_RETRY_SECONDS if failing else pause)
                try:
                    await step()
                    failing = False
                except Exception as error:  # noqa: BLE001 - the loop must survive
                    if not failing:
                        unexpected = not isinstance(error, BrokerUnavailable)
                        _log.warning("%s failed, retrying: %s", name, error, exc_info=unexpected)
                    self._error.record(error)
                    failing = True

        self.spawn(name, run())

    async def aclose(self) -> None:
        """Cancel all tasks and wait for them."""
        # On Python 3.11, asyncio.wait_for in a client library can swallow a cancellation.
        while self.running:
            for task in self.running:
                task.cancel()
            await asyncio.wait(self.running, timeout=0.1)
