"""Background tasks that outlast broker outages."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.health import Problems, RecentError
from tidegate.tasks import TaskOwner

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


_log = logging.getLogger("tidegate.gateway")

_RETRY_SECONDS: Final = 0.5


class Tasks(TaskOwner):
    """The cluster's background tasks, and the latest failure of a repeated one."""

    def __init__(self) -> None:
        super().__init__("tidegate cluster")
        self._error = RecentError()

    def find_problems(self) -> Problems:
        """Return a recent failure of any repeated step."""
        return {"cluster state": self._error.problem}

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

        self.spawn(run(), name)
