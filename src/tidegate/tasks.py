"""Ownership of background tasks."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Coroutine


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
        task = asyncio.create_task(work, name=name or self._task_name)
        self.running.add(task)
        task.add_done_callback(self.running.discard)
        return task

    async def cancel_tasks(self) -> None:
        """Cancel all tasks, including any started meanwhile, and wait for them."""
        # Repeat, because redis-py, nats-py and Python 3.11's `wait_for` can swallow a cancellation.
        while tasks := [task for task in self.running if task.cancel()]:
            await asyncio.wait(tasks, timeout=0.05)
