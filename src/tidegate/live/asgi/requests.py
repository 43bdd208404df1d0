"""Tracks the requests of a Starlette, FastAPI or Litestar application, and protects its sessions.

`tidegate.live.pages.session_changes` has the rule for storing a session.
"""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Any, Final

from starlette.applications import Starlette
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.requests import HTTPConnection

from tidegate.gateway.publish.reauthorization import note_arrival
from tidegate.gateway.publish.side_effects import context_origin
from tidegate.live.hook_attributes import set_hook_attribute
from tidegate.live.pages.requests import find_tracked, track_asgi_request
from tidegate.live.pages.session_changes import RequestKind, should_store
from tidegate.live.pages.timing import format_server_timing

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from tidegate.live.handler_start import HandlerStarter

    FindStarter = Callable[[], HandlerStarter | None]
    CookieFilter = Callable[[Scope, RequestKind, list[str]], Awaitable[list[str]]]

_SIGNED: Final = re.compile(r"(.+)\.[\w-]{6}\.[\w-]{27,}")
"""The cookie of Starlette's ``SessionMiddleware``: a payload, a timestamp and a signature."""

_STARTERS: Final = "_tidegate_starters"
"""An attribute of the applications of `track_first_requests`, with a `FindStarter` per route."""


class RequestHook:
    """ASGI middleware that runs outside all of the application's own.

    Args:
        app: the application's middleware stack.
        filter_cookies: returns the ``Set-Cookie`` headers that a refresh, a poll or a stream may
            send.
        renew_sessions: filter only the cookies of requests for scripts.
        starters: start the handlers before a request, if the application may get no lifespan.
    """

    def __init__(
        self,
        app: ASGIApp,
        filter_cookies: CookieFilter,
        *,
        renew_sessions: bool,
        starters: Sequence[FindStarter] = (),
    ) -> None:
        self._starters = starters
        self.app = app  # by this name, other libraries walk through a stack
        self._filter_cookies = filter_cookies
        self._renew_sessions = renew_sessions

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        # The hook of an outer application may be tracking it.
        tracked = None if find_tracked(scope) else track_asgi_request(scope)
        if tracked is None:
            await self._call_app(scope, receive, send)
            return
        tracked.renews_session = self._renew_sessions
        tracked.arrival = note_arrival(scope)

        async def send_filtered(message: Message) -> None:
            if message["type"] == "http.response.start":
                if (kind := tracked.session_rule) is not None:
                    message = await self._protect_session(scope, kind, message)
                if tracked.is_refresh:
                    duration = format_server_timing(tracked.measure_duration()).encode()
                    headers = [*message.get("headers", ()), (b"server-timing", duration)]
                    message = {**message, "headers": headers}
                if tracked.is_stream:
                    tracked.finish()
            await send(message)

        token = context_origin.set(tracked)
        try:
            await self._call_app(scope, receive, send_filtered)
        finally:
            tracked.finish()
            context_origin.reset(token)

    async def _call_app(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            for find_starter in self._starters:
                await start_handlers(find_starter)
        await self.app(scope, receive, send)

    async def _protect_session(self, scope: Scope, kind: RequestKind, start: Message) -> Message:
        headers = []
        cookies = []
        for name, value in start.get("headers", ()):
            if name.lower() == b"set-cookie":
                cookies.append(value.decode("latin-1"))
            else:
                headers.append((name, value))
        kept = await self._filter_cookies(scope, kind, cookies)
        headers += [(b"set-cookie", cookie.encode("latin-1")) for cookie in kept]
        return {**start, "headers": headers}


async def start_handlers(find_starter: FindStarter) -> None:
    """In a request, start the handlers of ``live.bus`` unless a lifespan does."""
    starter = find_starter()
    if starter and (start := starter.start_in_loop(asyncio.get_running_loop())):
        await start.wait()


def track_requests(app: Any, *, renew_sessions: bool) -> None:
    """Add the hook to a Starlette application that has started. Idempotent."""
    stack = getattr(app, "middleware_stack", None)
    is_application = hasattr(app, "build_middleware_stack")  # and not a bare router
    if is_application and stack is not None and not isinstance(stack, RequestHook):
        app.middleware_stack = RequestHook(stack, _filter_cookies, renew_sessions=renew_sessions)


def track_first_requests(app: Any, find_starter: FindStarter, *, renew_sessions: bool) -> None:
    """Cover a Starlette application that gets no lifespan, such as a mounted one.

    Its first request builds the stack, and has passed the middleware when it reaches a route.
    """
    if not isinstance(app, Starlette):  # a bare router has no stack
        return
    if hasattr(app, _STARTERS):
        getattr(app, _STARTERS).append(find_starter)
        return
    starters = [find_starter]
    set_hook_attribute(app, _STARTERS, starters)
    # The class's method is looked up later, because a tracing library may yet replace it.
    build = vars(app).get("build_middleware_stack", lambda: type(app).build_middleware_stack(app))

    def add_hook(inner: ASGIApp) -> ASGIApp:
        return RequestHook(inner, _filter_cookies, renew_sessions=renew_sessions, starters=starters)

    def build_with_hook() -> ASGIApp:
        stack = build()
        if not isinstance(stack, ServerErrorMiddleware):
            return add_hook(stack)
        # Tracing libraries expect Starlette's own class as the result, so the hook goes inside.
        stack.app = add_hook(stack.app)
        return stack

    set_hook_attribute(app, "build_middleware_stack", build_with_hook)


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


async def _filter_cookies(scope: Scope, kind: RequestKind, cookies: list[str]) -> list[str]:
    """Drop the cookie of Starlette's ``SessionMiddleware``, unless the session is to be stored."""
    session: Any = scope.get("session")
    if not isinstance(session, dict):
        return cookies
    try:
        encoded = json.dumps(session)
    except TypeError, ValueError:  # the session of another library
        return cookies
    payload = b64encode(encoded.encode()).decode()
    data = json.loads(encoded)
    sent = _read_sessions(scope)

    for cookie in cookies:
        name, _, value = cookie.partition(";")[0].partition("=")
        is_deletion = not data and value == "null" and name in sent
        if is_deletion or _read_payload(value) == payload:
            if should_store(kind, sent.get(name, {}), data):
                return cookies
            return [other for other in cookies if other != cookie]

    if getattr(session, "modified", False):
        # The middleware is outside this application and has yet to run, so its cookie's name is
        # unknown. Of several signed cookies, the session's has the most keys in common with it.
        before = max(sent.values(), key=lambda loaded: len(loaded.keys() & data.keys()), default={})
        session.modified = should_store(kind, before, data)  # type: ignore[attr-defined]
    return cookies


def _read_sessions(scope: Scope) -> dict[str, dict[str, Any]]:
    """Return the data in the request's session cookies, by name. It is compared, never trusted."""
    sessions = {}
    for name, value in HTTPConnection(scope).cookies.items():
        try:
            data = json.loads(b64decode(_read_payload(value) or ""))
        except ValueError, RecursionError:
            continue
        if isinstance(data, dict):
            sessions[name] = data
    return sessions


def _read_payload(cookie_value: str) -> str | None:
    match = _SIGNED.fullmatch(cookie_value)
    return match[1] if match else None
