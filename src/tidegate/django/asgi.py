"""Django's ASGI application, with streams that hold no thread."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from functools import cache, partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from django.core import asgi
from django.urls import resolve

from tidegate.django.runtime import get_runtime
from tidegate.django.streaming import OWN_STREAM
from tidegate.gateway.publish.reauthorization import note_request_start
from tidegate.integrations.django import StreamMiddleware
from tidegate.live.asgi.login_queue import ReadAhead, wait_for_login_turn
from tidegate.stream.responses import accepts_event_stream

# isort: split
from starlette.applications import Starlette

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["get_asgi_application"]

_MAX_LOGINS: Final = 8
_TURN_SECONDS: Final = 5.0
"""A slow streaming view of the application's own then stops holding up others."""


def get_asgi_application() -> ASGIApp:
    """Return Django's ASGI application, adapted to serve many streams.

    Django's own function works too, but this one avoids three costs:

    - Django keeps an idle thread for each stream. Here, a stream holds no thread.
    - With Django's function, a process starts its relay only when its first stream opens. Here,
      the relay runs during the server's whole lifespan.
    - Django opens a database connection for each request. Tidegate authorizes only four streams at
      a time, but that does not limit how many requests enter your middleware and stream views.
      This application lets eight requests for ``text/event-stream`` into Django at a time. It
      refuses a request that has waited for 30 s, and skips a request whose client has left.
    """
    lifespan = Starlette(
        lifespan=lambda _: get_runtime(asyncio.get_running_loop()).service.lifespan()
    )
    return StreamMiddleware(_LoginLimiter(asgi.get_asgi_application()), lifespan)


class _LoginLimiter:
    """Lets a few stream requests into Django at a time, because each opens a database connection.

    Any view can return a Tidegate stream. A route that has answered without one is the
    application's own, and is exempt until it returns one.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._is_exempt: dict[str | None, bool] = {}  # by URL pattern, once it has answered

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        accept = [value for name, value in scope["headers"] if name == b"accept"]
        if scope.get("method") != "GET" or not accepts_event_stream(accept):
            return await self._app(scope, receive, send)
        find_route = cache(partial(_find_route, scope))
        with ReadAhead(scope, receive) as messages, ExitStack() as turn:

            async def end_turn_and_send(message: Message) -> None:
                if message.get("status") == HTTPStatus.OK and (route := find_route()):
                    never_ours = self._is_exempt.get(route, True)
                    self._is_exempt[route] = never_ours and OWN_STREAM not in scope
                turn.close()
                await send(message)

            if self._needs_turn(find_route):
                if refusal := await wait_for_login_turn(scope, turn, _MAX_LOGINS):
                    # Its status can be 200, which must not count as the route's own answer.
                    return await refusal(scope, messages, send)
                seconds = _TURN_SECONDS if self._needs_turn(find_route) else 0
                turn.callback(asyncio.get_running_loop().call_later(seconds, turn.close).cancel)
            else:
                note_request_start(scope)
            return await self._app(scope, messages, end_turn_and_send)

    def _needs_turn(self, find_route: Callable[[], str | None]) -> bool:
        # Before the first answer, resolving could import the URLconf on the event loop.
        return not (any(self._is_exempt.values()) and self._is_exempt.get(find_route()))


def _find_route(scope: Scope) -> str | None:
    try:
        return "/" + str(resolve(scope["path"].removeprefix(scope.get("root_path", ""))).route)
    except Exception:  # noqa: BLE001 - a middleware's URLconf, or a converter that runs a query
        return None
