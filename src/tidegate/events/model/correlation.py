"""The correlation id shared by the events of one request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from contextvars import ContextVar
from typing import Any, Final
from uuid import uuid4

from tidegate.events.model.envelope import MAX_CORRELATION_ID

correlation_id: Final[ContextVar[str]] = ContextVar("tidegate_correlation_id", default="")
"""The default correlation id of published events.

Inside a handler it is that of the handled event, so follow-up events inherit it.
"""

_Scope = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
_Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]


def sanitize_id(given: object) -> str:
    """Convert a value such as a UUID to a valid correlation id, truncating if needed."""
    text = str(given)[:MAX_CORRELATION_ID]
    return text if text.isprintable() else "".join(char for char in text if char.isprintable())


class CorrelationMiddleware:
    """ASGI middleware that sets `correlation_id` from a request header, or generates one."""

    def __init__(self, app: Callable[..., Awaitable[None]], header: str = "X-Request-ID") -> None:
        self._app = app
        self._header = header.lower().encode("latin-1")

    async def __call__(self, scope: _Scope, receive: _Receive, send: _Send) -> None:
        """Serve a request."""
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        given = next((value for name, value in scope["headers"] if name == self._header), b"")
        token = correlation_id.set(sanitize_id(given.decode("latin-1")) or str(uuid4()))
        try:
            await self._app(scope, receive, send)
        finally:
            correlation_id.reset(token)
