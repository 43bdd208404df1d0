"""A periodic background task bound to an async context."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from collections.abc import Callable


_log = logging.getLogger("tidegate.sessions")


class PeriodicTask:
    """Calls a function every `pause` seconds while the context is active.

    The first call follows the first pause. The function must not block. Exceptions are logged and
    do not stop later calls.
    """

    def __init__(self, call: Callable[[], object], pause: float) -> None:
        self._call = call
        self._pause = pause
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.get_running_loop().create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None  # noqa: S101 - set by __aenter__
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._pause)
            try:
                self._call()
            except Exception:  # noqa: BLE001 - keep running after a failure
                _log.exception("%r failed", self._call)
