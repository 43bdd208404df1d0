"""Ownership of background tasks, and jobs that repeat."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.health import RecentError, describe_problem
from tidegate._internal.loop_clock import keep_timers_running
from tidegate.errors import TidegateError

if TYPE_CHECKING:
    import logging
    from collections.abc import Awaitable, Callable, Coroutine


is_periodic: Final = ContextVar("tidegate.periodic", default=False)
"""True in a task whose checks nobody waits for. A backend may delay them briefly, to send the
checks of several tasks together."""

_EARLY: Final = 0.05
"""A timer that fires at most this much too early has still reached its second."""


class TaskOwner:
    """Base class of an object whose background tasks must end when it closes.

    Args:
        task_name: the default name of its tasks.
    """

    def __init__(self, task_name: str) -> None:
        self.running: set[asyncio.Task[None]] = set()
        self._task_name = task_name

    def spawn(self, work: Coroutine[Any, Any, None], name: str = "") -> asyncio.Task[None]:
        """Start a task that `cancel_tasks` cancels."""
        keep_timers_running()
        task = asyncio.create_task(work, name=name or self._task_name)
        self.running.add(task)
        task.add_done_callback(self.running.discard)
        return task

    def cancel(self) -> list[asyncio.Task[None]]:
        """Cancel the tasks and return them, for a caller that limits its wait."""
        return [task for task in self.running if task.cancel()]

    async def cancel_tasks(self) -> None:
        """Cancel all tasks, including any started meanwhile, and wait for them."""
        # Repeat, because redis-py and nats-py can swallow a cancellation.
        while tasks := self.cancel():
            await asyncio.wait(tasks, timeout=0.05)


class Jobs(TaskOwner):
    """Repeats jobs until they are cancelled. No error ends one.

    Args:
        log: gets the first of a job's consecutive failures.

    Attributes:
        recent_error: the last failure, for jobs that may not run again for a long time.
    """

    def __init__(self, log: logging.Logger) -> None:
        super().__init__(log.name)
        self.recent_error = RecentError()
        self._log = log
        self._problems: dict[object, str] = {}  # by the task of each job whose last run failed
        self._active = 0  # how many jobs are in the middle of a run
        self._idle, self._resumed = asyncio.Event(), asyncio.Event()
        self._idle.set()
        self._resumed.set()

    @property
    def problem(self) -> str | None:
        """The error of a job whose last run failed. Thread-safe."""
        return next(iter(self._problems.copy().values()), None)

    @property
    def busy(self) -> bool:
        """Whether a job is in the middle of a run."""
        return self._active > 0

    def repeat(
        self,
        what: str,
        job: Callable[[], Awaitable[object]],
        interval: float | Callable[[], float],
        *,
        wait_first: bool = False,
        retry: float | None = None,
        periodic: bool = False,
    ) -> Callable[[], None]:
        """Start repeating a job, and return a function that ends its current or next pause.

        Args:
            what: names the job in the log.
            job: one run.
            interval: the seconds between runs, or a function that returns them.
            wait_first: pause before the first run too.
            retry: the seconds after a failure; by default ``interval``.
            periodic: set `is_periodic`, and start runs `on_the_second`.
        """
        trigger = asyncio.Event()

        async def pause(*, failed: bool) -> None:
            seconds = interval() if callable(interval) else interval
            if failed and retry is not None:
                seconds = retry
            if seconds and not trigger.is_set():
                await wait_for_event(trigger, on_the_second(seconds) if periodic else seconds)
            else:
                await asyncio.sleep(0)

        async def run() -> None:
            task = asyncio.current_task()
            is_periodic.set(periodic)
            if wait_first:
                await pause(failed=False)
            while task and not task.cancelling():  # a driver can turn a cancellation into an error
                await self._resumed.wait()
                trigger.clear()
                await self._run_once(task, what, job)
                if not task.cancelling():
                    await pause(failed=task in self._problems)

        task = self.spawn(run(), f"tidegate: {what}")
        task.add_done_callback(lambda _: self._problems.pop(task, None))
        return trigger.set

    async def pause(self) -> None:
        """Start no more runs until `resume`, and wait for those in progress."""
        self._resumed.clear()
        await self._idle.wait()

    def resume(self) -> None:
        """Undo `pause`. Jobs that became due meanwhile run now."""
        self._resumed.set()

    async def _run_once(
        self, task: asyncio.Task[Any], what: str, job: Callable[[], Awaitable[object]]
    ) -> None:
        self._active += 1
        self._idle.clear()
        try:
            await job()
        except Exception as error:  # noqa: BLE001 - tried again after the pause
            if task not in self._problems and not task.cancelling():
                trace = not isinstance(error, TidegateError | OSError)
                self._log.warning("%s failed, retrying: %s", what, error, exc_info=trace)
            self._problems[task] = describe_problem(error)
            self.recent_error.record(error)
        else:
            self._problems.pop(task, None)
        finally:
            self._active -= 1
            if not self._active:
                self._idle.set()


def on_the_second(seconds: float) -> float:
    """Shorten a pause of a second or more, so that it ends together with the process's others."""
    if seconds < 1:
        return seconds
    offset = os.getpid() * 0.618  # spreads the processes of one host over the second
    past = (asyncio.get_running_loop().time() + offset + _EARLY) % 1 - _EARLY
    return seconds // 1 - past


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait until an event is set or the time is up, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()
