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
    """A lifespan to enter before the application's own."""
    _is_marked.set(True)
    try:
        yield
    finally:
        _is_marked.set(False)  # without a token, because a test may exit in another task


def is_in_startup() -> bool:
    """Return whether an application's lifespan has called the running coroutine."""
    return _is_marked.get() or _serves_lifespan(asyncio.capture_call_graph())


def _serves_lifespan(graph: asyncio.FutureCallGraph | None) -> bool:
    """Look for the ASGI scope among the callers.

    A router or a mounted application does not know the application that includes it, and so cannot
    mark that application's lifespan.
    """
    if graph is None:
        return False
    for call in graph.call_stack:
        scope = call.frame.f_locals.get("scope")
        if type(scope) is dict and scope.get("type") == "lifespan":
            return True
    return any(_serves_lifespan(waiter) for waiter in graph.awaited_by)
