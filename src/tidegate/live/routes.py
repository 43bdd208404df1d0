"""Adds the stream, the browser client and the lifespan to a FastAPI or Starlette application."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from anyio.lowlevel import RunVar
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request  # noqa: TC002 - FastAPI evaluates the annotations
from starlette.responses import Response
from starlette.routing import Router

from tidegate.errors import ConfigError
from tidegate.live.service import serve_client
from tidegate.stream.responses import deny, refuse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from tidegate.live.service import LiveService


_MAX_LOGINS: Final = 16
"""Well below FastAPI's 40 threads. If all of those wait for a database connection, the requests
that hold one cannot finish, so clients that reconnect after a restart would block the worker."""

_LOGIN_WAIT_SECONDS: Final = 30.0
_logins: Final[RunVar[asyncio.Semaphore]] = RunVar("tidegate logins")


def find_router(app: object, path: object) -> Router:
    """Return the router of an application or the router itself, or raise `ConfigError`."""
    router = app if isinstance(app, Router) else getattr(app, "router", None)
    if not isinstance(router, Router) or not isinstance(path, str) or path[:1] not in ("", "/"):
        raise ConfigError(
            "live.channels needs a FastAPI or Starlette application or router, and a path that "
            f'starts with a slash, as in @live.channels(app, "/live"). Got {app!r:.60}, {path!r}.'
        )
    return router


def add_routes(
    router: Any, path: str, choose: Callable[..., Any], get_service: Callable[[], LiveService]
) -> None:
    """Stream the channels that ``choose`` returns at ``path``."""

    async def respond(request: Request, chosen: Any) -> Response:
        if chosen is None:
            return deny(request.scope, 403, "access_denied", "no permission to read live updates")
        if isinstance(chosen, Response):
            return chosen
        return await get_service().stream(request, chosen)

    if hasattr(router, "add_api_route"):
        _add_fastapi_route(router, path, choose, respond)
    else:

        async def stream(request: Request) -> Response:
            chosen = await run_in_threadpool(choose, request)
            chosen = await chosen if inspect.isawaitable(chosen) else chosen
            return await respond(request, _list_channels(chosen))

        router.add_route(path, stream, methods=["GET"])
    # A plain route, so that the router's login dependencies do not apply.
    script = f"{getattr(router, 'prefix', '')}{path.rstrip('/')}/client.js"
    router.add_route(script, serve_client, methods=["GET"], include_in_schema=False)
    own_lifespan = router.lifespan_context

    @asynccontextmanager
    async def lifespan(app: object) -> AsyncIterator[Any]:
        # The application's comes first, because it may create the tables.
        async with own_lifespan(app) as state, get_service().lifespan():
            yield state

    router.lifespan_context = lifespan


def _add_fastapi_route(
    router: Any, path: str, choose: Callable[..., Any], respond: Callable[..., Any]
) -> None:
    from fastapi import Depends  # noqa: PLC0415 - not a dependency of Tidegate

    async def stream(request: Request, response: Response, chosen: Any = Depends(choose)) -> Any:  # noqa: B008
        if not isinstance(chosen, list | tuple):  # a lazy result may query the database
            chosen = await run_in_threadpool(_list_channels, chosen)
        # FastAPI would exit these dependencies only after the response has ended.
        for name in "fastapi_function_astack", "fastapi_inner_astack":
            if (dependencies := request.scope.get(name)) is not None:
                await dependencies.aclose()
        result = await respond(request, chosen)
        result.raw_headers += response.headers.raw  # such as a renewed session cookie
        return result

    class StreamRoute(router.route_class):  # type: ignore[misc]
        def get_route_handler(self) -> Callable[[Request], Awaitable[Response]]:
            return partial(_limit_logins, super().get_route_handler())

    # Not in the OpenAPI schema, whose generated clients could not read a stream.
    name = getattr(choose, "__name__", "live")
    router.add_api_route(
        path,
        stream,
        methods=["GET"],
        name=name,
        include_in_schema=False,
        route_class_override=StreamRoute,
    )


async def _limit_logins(
    handle: Callable[[Request], Awaitable[Response]], request: Request
) -> Response:
    if (logins := _logins.get(None)) is None:
        _logins.set(logins := asyncio.Semaphore(_MAX_LOGINS))
    try:
        async with asyncio.timeout(_LOGIN_WAIT_SECONDS):
            await logins.acquire()
    except TimeoutError:
        return refuse(request.scope, "rate_limited", "too many streams are opening; retry later")
    try:
        return await handle(request)
    finally:
        logins.release()


def _list_channels(chosen: object) -> object:
    if chosen is None or isinstance(chosen, Response):
        return chosen
    if not isinstance(chosen, Iterable):
        raise TypeError(
            f"The function of live.channels returned {chosen!r:.80}. Return a list of channel "
            "names, or None to deny access."
        )
    return [chosen] if isinstance(chosen, str) else list(chosen)
