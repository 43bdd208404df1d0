"""Adds the stream, the browser client and the lifespan to a FastAPI or Starlette application."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from anyio.lowlevel import RunVar
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request  # noqa: TC002 - FastAPI evaluates the annotations
from starlette.responses import Response
from starlette.routing import Router

from tidegate.errors import ConfigError
from tidegate.gateway import Grant
from tidegate.live.grants import to_grant
from tidegate.live.service import serve_client
from tidegate.stream.dependencies import release_dependencies
from tidegate.stream.responses import deny, refuse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

    from tidegate.live.service import LiveService


_MAX_LOGINS: Final = 16
"""Well below FastAPI's 40 threads. If all of those wait for a database connection, the requests
that hold one cannot finish, so clients that reconnect after a restart would block the process."""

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

    script = f"{path.rstrip('/')}/client.js"
    if hasattr(router, "add_api_route"):
        _add_fastapi_route(router, path, choose, respond)
        _add_fastapi_script(router, script)
    else:

        async def stream(request: Request) -> Response:
            chosen = await run_in_threadpool(choose, request)
            chosen = await chosen if inspect.isawaitable(chosen) else chosen
            return await respond(request, await _read_choice(chosen))

        router.add_route(path, stream, methods=["GET"])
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
        chosen = await _read_choice(chosen)
        await release_dependencies(request.scope)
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


def _add_fastapi_script(router: Any, path: str) -> None:
    """Add the client without the router's login dependencies.

    A plain route has none either, but older versions of FastAPI drop a prefix from its path when
    routers are nested.
    """
    from fastapi.routing import APIRoute  # noqa: PLC0415 - not a dependency of Tidegate

    async def serve(request: Request) -> Response:
        return await run_in_threadpool(serve_client, request)

    class ScriptRoute(APIRoute):
        def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
            return serve

    router.add_api_route(
        path,
        lambda: None,
        methods=["GET", "HEAD"],
        name=serve_client.__name__,
        include_in_schema=False,
        route_class_override=ScriptRoute,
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


async def _read_choice(chosen: object) -> Grant | Response | None:
    if chosen is None or isinstance(chosen, Response):
        return chosen
    if isinstance(chosen.subscribe if isinstance(chosen, Grant) else chosen, list | tuple):
        return to_grant(chosen)
    return await run_in_threadpool(to_grant, chosen)  # a lazy result may query the database
