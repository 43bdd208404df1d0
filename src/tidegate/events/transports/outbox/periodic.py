"""The outbox's background jobs."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidegate.health import describe_problem

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


_LOG: Final = logging.getLogger("tidegate.events")


class PeriodicJobs:
    """Owns tasks that repeat until `cancel`."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []
        self._problems: dict[object, str] = {}

    @property
    def problem(self) -> str | None:
        """The error of a job whose last run failed."""
        return next(iter(self._problems.copy().values()), None)

    def repeat(self, what: str, job: Callable[[], Awaitable[object]], interval: float) -> None:
        """Run a job now and after each pause. Only the first of consecutive failures is logged."""
        tasks = self._tasks

        async def repeat() -> None:
            while tasks is self._tasks:  # a driver can turn a cancellation into another error
                try:
                    await job()
                    self._problems.pop(job, None)
                except Exception as error:  # noqa: BLE001 - tried again after the interval
                    if job not in self._problems and tasks is self._tasks:
                        _LOG.warning("The outbox %s failed: %s", what, error)
                    self._problems[job] = describe_problem(error)
                if tasks is self._tasks:
                    await asyncio.sleep(interval)

        tasks.append(asyncio.create_task(repeat(), name=f"tidegate outbox {what}"))

    def cancel(self) -> list[asyncio.Task[None]]:
        """Cancel the tasks and return them."""
        tasks, self._tasks = self._tasks, []
        return [task for task in tasks if task.cancel()]
