"""Tells an ASGI application's startup, after which its gateway starts, from a script."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

_is_marked: Final = ContextVar("tidegate startup", default=False)
_marked_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()


@asynccontextmanager
async def mark_startup(_app: object) -> AsyncIterator[None]:
    """A lifespan to enter before the application's own."""
    _is_marked.set(True)
    _marked_loops.add(asyncio.get_running_loop())
    try:
        yield
    finally:
        _is_marked.set(False)  # without a token, because a test may exit in another task


def is_in_startup() -> bool:
    """Return whether an application's lifespan may have called the running coroutine."""
    if _is_marked.get():
        return True
    # A router or a mounted application does not know the application that includes it, and so
    # cannot mark that application's lifespan. But each server runs it in a task of that name.
    is_before_mark = asyncio.get_running_loop() not in _marked_loops
    return is_before_mark and any(map(_is_lifespan, asyncio.all_tasks()))


def _is_lifespan(task: asyncio.Task[object]) -> bool:
    function = getattr(task.get_coro(), "__qualname__", "")
    return "lifespan" in f"{task.get_name()} {function}".lower()
