"""Django's ASGI application, with streams that hold no thread."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Final

from django.core import asgi

from tidegate.django.runtime import get_runtime
from tidegate.integrations.django import StreamMiddleware
from tidegate.live.routes import wait_for_login_turn
from tidegate.stream.responses import accepts_event_stream

# isort: split
from starlette.applications import Starlette

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["get_asgi_application"]

_MAX_LOGINS: Final = 8
_TURN_SECONDS: Final = 5.0
"""A slow streaming view of the application's own then stops holding up others."""


def get_asgi_application() -> ASGIApp:
    """Like Django's function. The result also runs the relay during the server's lifespan."""
    lifespan = Starlette(
        lifespan=lambda _: get_runtime(asyncio.get_running_loop()).service.lifespan()
    )
    return StreamMiddleware(partial(_limit_logins, asgi.get_asgi_application()), lifespan)


async def _limit_logins(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Let a few stream requests into Django at a time, because each opens a database connection."""
    accept = [value for name, value in scope["headers"] if name == b"accept"]
    if scope.get("method") != "GET" or not accepts_event_stream(accept):
        return await app(scope, receive, send)
    with ExitStack() as turn:

        async def end_turn_and_send(message: Message) -> None:
            turn.close()
            await send(message)

        refusal = await wait_for_login_turn(scope, turn, _MAX_LOGINS)
        turn.callback(asyncio.get_running_loop().call_later(_TURN_SECONDS, turn.close).cancel)
        return await (refusal or app)(scope, receive, end_turn_and_send)
