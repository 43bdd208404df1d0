"""Limits the unsent data that the kernel keeps for a response of plain uvicorn.

A socket's send buffer grows to megabytes, and the application learns of a slow client only when it
is full. ASGI has no access to the socket, and middleware hides the server's ``send``. So this finds
the request among the event loop's tasks. Under another server it finds nothing.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAX_UNSENT: Final = 32 * 1024
_PAUSE_PER_SEARCH: Final = 50
"""A search takes longer with each open stream. The streams that open in this pause share one."""


class SendBuffers:
    """Limits the sockets of one server."""

    def __init__(self) -> None:
        self._pending: list[Mapping[str, Any]] = []  # the scopes for the next search
        self._loop: asyncio.AbstractEventLoop | None = None  # in which that search is scheduled
        self._resumes_at = 0.0

    def limit_soon(self, scope: Mapping[str, Any]) -> None:
        """Limit a request's socket. Call it in the server's event loop."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._loop, self._pending = loop, []
            loop.call_later(max(self._resumes_at - monotonic(), 0), self._search, context=Context())
        self._pending.append(scope)

    def _search(self) -> None:
        started = monotonic()
        pending, self._pending, self._loop = self._pending, [], None
        wanted = {_identify(scope) for scope in pending}
        for task in asyncio.all_tasks():
            cycle = _find_cycle(task)
            if cycle is not None and _identify(cycle.scope) in wanted:
                _limit(cycle.transport.get_extra_info("socket"))
        self._resumes_at = monotonic() + _PAUSE_PER_SEARCH * (monotonic() - started)


def _identify(scope: Mapping[str, Any]) -> int:
    """Middleware may copy a scope, but keeps this tuple, which each connection has its own of."""
    return id(scope.get("server") or scope)


def _find_cycle(task: asyncio.Task[Any]) -> Any:
    """Return uvicorn's ``RequestResponseCycle``, if the task runs one."""
    coroutine: Any = task.get_coro()
    if getattr(coroutine, "__qualname__", "") != "RequestResponseCycle.run_asgi":
        return None
    frame = getattr(coroutine, "cr_frame", None)
    cycle = frame.f_locals.get("self") if frame else None
    return cycle if hasattr(cycle, "scope") and hasattr(cycle, "transport") else None


def _limit(sock: Any) -> None:
    if sock is None:
        return
    with suppress(OSError):  # it is closed, or a Unix socket, whose buffer does not grow
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):  # unlike a small buffer, it costs no throughput
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _MAX_UNSENT)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * _MAX_UNSENT)
