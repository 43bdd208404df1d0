"""Tracks the requests of a Starlette, FastAPI or Litestar application, and protects its sessions.

A refresh stores the session only if its data changed, and a poll or a stream never does. Otherwise
an open page would keep its session from expiring, and a late response would undo a logout.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from typing import TYPE_CHECKING, Any, Final

from starlette.requests import HTTPConnection

from tidegate.gateway.side_effects import context_origin
from tidegate.live.requests import TrackedRequest, find_tracked, track_asgi_request

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    CookieFilter = Callable[[Scope, TrackedRequest, list[str]], Awaitable[list[str]]]

_SIGNED: Final = re.compile(r"(.+)\.[\w-]{6}\.[\w-]{27,}")
"""The cookie of Starlette's ``SessionMiddleware``: a payload, a timestamp and a signature."""


class RequestHook:
    """ASGI middleware that runs outside all of the application's own.

    Args:
        app: the application's middleware stack.
        filter_cookies: returns the ``Set-Cookie`` headers that a refresh, a poll or a stream may
            send. ``None`` allows all.
    """

    def __init__(self, app: ASGIApp, filter_cookies: CookieFilter | None) -> None:
        self.app = app  # by this name, other libraries walk through a stack
        self._filter_cookies = filter_cookies

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        # The hook of an outer application may be tracking it.
        tracked = None if find_tracked(scope) else track_asgi_request(scope)
        if tracked is None:
            await self.app(scope, receive, send)
            return

        async def send_filtered(message: Message) -> None:
            if message["type"] == "http.response.start":
                if tracked.discards_session or tracked.is_refresh:
                    message = await self._protect_session(scope, tracked, message)
                if tracked.is_stream:
                    tracked.finish()
            await send(message)

        token = context_origin.set(tracked)
        try:
            await self.app(scope, receive, send_filtered)
        finally:
            tracked.finish()
            context_origin.reset(token)

    async def _protect_session(
        self, scope: Scope, tracked: TrackedRequest, start: Message
    ) -> Message:
        if self._filter_cookies is None:
            return start
        headers, cookies = [], []
        for name, value in start.get("headers", ()):
            if name.lower() == b"set-cookie":
                cookies.append(value.decode("latin-1"))
            else:
                headers.append((name, value))
        kept = await self._filter_cookies(scope, tracked, cookies)
        headers += [(b"set-cookie", cookie.encode("latin-1")) for cookie in kept]
        return {**start, "headers": headers}


def track_requests(app: Any, *, renew_sessions: bool) -> None:
    """Add the hook to a Starlette application that has started. Idempotent."""
    stack = getattr(app, "middleware_stack", None)
    is_application = hasattr(app, "build_middleware_stack")  # and not a bare router
    if is_application and stack is not None and not isinstance(stack, RequestHook):
        app.middleware_stack = RequestHook(stack, None if renew_sessions else _filter_cookies)


def note_stream(scope: Scope) -> None:
    """Record that a request has reached the route of `Live.channels`."""
    if tracked := find_tracked(scope):
        tracked.note_stream(describe_route(scope))


def serve_script(serve: Callable[[Request], Response], request: Request) -> Response:
    """Call a script's endpoint, and keep its response from renewing the session."""
    if tracked := find_tracked(request.scope):
        tracked.is_script = True
    return serve(request)


def describe_route(scope: Scope) -> str:
    """Return a request's URL pattern."""
    pattern = scope.get("path_template") or getattr(scope.get("route"), "path", None)
    return str(pattern or scope["path"])


async def _filter_cookies(scope: Scope, tracked: TrackedRequest, cookies: list[str]) -> list[str]:
    """Drop the cookie of Starlette's ``SessionMiddleware``, unless a refresh has changed it."""
    session: Any = scope.get("session")
    payload = _encode_session(session)
    sent = {name: _read_payload(value) for name, value in HTTPConnection(scope).cookies.items()}
    if not tracked.discards_session and payload not in sent.values():
        return cookies
    if getattr(session, "modified", False):
        session.modified = False  # for middleware outside this application, which has yet to run

    def is_session_cookie(cookie: str) -> bool:
        name, _, value = cookie.partition(";")[0].partition("=")
        is_deletion = session == {} and value == "null" and sent.get(name) is not None
        return is_deletion or _read_payload(value) == payload

    return [cookie for cookie in cookies if not is_session_cookie(cookie)]


def _read_payload(cookie_value: str) -> str | None:
    match = _SIGNED.fullmatch(cookie_value)
    return match[1] if match else None


def _encode_session(session: object) -> str:
    """Return the payload that Starlette's ``SessionMiddleware`` would sign."""
    try:
        return b64encode(json.dumps(session).encode()).decode()
    except (TypeError, ValueError):  # the session of another library
        return ""
