"""Tells an ASGI application's startup, after which its gateway starts, from a script."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

_is_marked: Final = ContextVar("tidegate startup", default=False)


@asynccontextmanager
async def mark_startup(_app: object) -> AsyncIterator[None]:
    """A lifespan to enter before the application's own. The mark lasts until `end_startup`."""
    _is_marked.set(True)
    try:
        yield
    finally:
        end_startup()


def end_startup() -> None:
    """Remove the mark. It keeps no token, because a test may exit a lifespan in another task."""
    _is_marked.set(False)


def is_in_startup() -> bool:
    """Return whether an application's lifespan has called the running coroutine."""
    return _is_marked.get() or _serves_lifespan(asyncio.capture_call_graph(limit=0))


def _serves_lifespan(graph: asyncio.FutureCallGraph | None) -> bool:
    """Return whether a task, or one that awaits it, is the server's task for the lifespan.

    A router or a mounted application does not know the application that includes it, and so cannot
    mark that application's lifespan.
    """
    if graph is None:
        return False
    if isinstance(graph.future, asyncio.Task):
        function = getattr(graph.future.get_coro(), "__qualname__", "")
        if "lifespan" in function.lower():
            return True
    return any(map(_serves_lifespan, graph.awaited_by))
