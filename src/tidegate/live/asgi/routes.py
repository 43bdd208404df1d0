"""Adds the stream, the browser client and the lifespan to a FastAPI or Starlette application."""

from __future__ import annotations

import inspect
import sys
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial, update_wrapper
from itertools import combinations, product
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote
from weakref import WeakKeyDictionary

from anyio.to_thread import current_default_thread_limiter
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request  # noqa: TC002 - FastAPI evaluates the annotations
from starlette.responses import Response
from starlette.routing import Mount, NoMatchFound, Route, Router

from tidegate.errors import ConfigError
from tidegate.gateway import Grant
from tidegate.gateway.hosting.startup import end_startup, mark_startup
from tidegate.live.asgi.login_queue import ReadAhead, wait_for_login_turn
from tidegate.live.asgi.requests import (
    describe_route,
    note_stream,
    serve_script,
    track_first_requests,
    track_requests,
)
from tidegate.live.pages.blocks import PageRequest
from tidegate.live.pages.requests import find_tracked
from tidegate.live.pages.submissions import list_asgi_fields
from tidegate.live.service import serve_client
from tidegate.live.streams.grants import to_grant
from tidegate.queries.declaration import UnbindableArgument
from tidegate.stream.dependencies import release_dependencies
from tidegate.stream.responses import deny
from tidegate.web import build_blocks_route, build_patch_route

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

    from starlette.types import ASGIApp, Receive, Scope, Send

    from tidegate.live.asgi.requests import FindStarter
    from tidegate.live.service import LiveService


_MAX_LOGINS: Final = 16
"""Well below FastAPI's 40 threads. If all of those wait for a database connection, the requests
that hold one cannot finish, so clients that reconnect after a restart would block the process."""

_blocks_scripts: Final[WeakKeyDictionary[object, tuple[str, str]]] = WeakKeyDictionary()
"""For the endpoint of each ``live.js``: its route's name, and what it adds to the stream's path."""


def find_router(app: object, path: object) -> Router:
    """Return the router of an application or the router itself, or raise `ConfigError`."""
    router = app if isinstance(app, Router) else getattr(app, "router", None)
    if not isinstance(router, Router) or not isinstance(path, str) or path[:1] not in ("", "/"):
        raise ConfigError(
            "live.channels needs a FastAPI or Starlette application or router, or one of Litestar "
            'or Flask, and a path that starts with a slash, as in @live.channels(app, "/live"). '
            f"Got {app!r:.60}, {path!r}."
        )
    return router


async def respond_to_choice(
    get_service: Callable[[], LiveService], request: Request, chosen: Grant | Response | None
) -> Response:
    """Return the stream or the refusal for a result of `read_choice`."""
    if chosen is None:
        return deny(request.scope, 403, "access_denied", "no permission to read live updates")
    if isinstance(chosen, Response):
        return chosen
    return await get_service().stream(request, chosen)


def add_routes(
    app_or_router: object,
    path: str,
    choose: Callable[..., Any],
    get_service: Callable[[], LiveService],
    *,
    find_starter: FindStarter,
    renew_sessions: bool,
) -> None:
    """Stream the channels that ``choose`` returns at ``path``."""
    router: Any = find_router(app_or_router, path)
    track_first_requests(app_or_router, find_starter, renew_sessions=renew_sessions)
    respond = partial(respond_to_choice, get_service)
    serve_blocks = build_blocks_route().endpoint
    # Routers can be nested and mounted later, so a block finds its URL through this name.
    blocks_name = f"tidegate_blocks_{id(serve_blocks)}"
    _blocks_scripts[serve_blocks] = blocks_name, "live.js" if path.endswith("/") else "/live.js"
    scripts = [
        (f"{path.rstrip('/')}/client.js", serve_client, serve_client.__name__),
        (f"{path.rstrip('/')}/live.js", serve_blocks, blocks_name),
        (f"{path.rstrip('/')}/patch.js", build_patch_route().endpoint, "tidegate_patch"),
    ]

    def note_route(scope: Scope) -> None:
        if find_tracked(scope) is None:  # a router, in an application that gets no lifespan
            track_requests(scope.get("app"), renew_sessions=renew_sessions)
        note_stream(scope)

    if hasattr(router, "add_api_route"):
        _add_fastapi_route(router, path, choose, respond, note_route)
        for script, serve, name in scripts:
            _add_fastapi_script(router, script, serve, name)
    else:

        async def stream(request: Request) -> Response:
            note_route(request.scope)
            # Here a login queues only for its thread, and an async function then needs no turn.
            threads = current_default_thread_limiter().total_tokens
            try:
                with ExitStack() as turn:
                    limit = int(min(threads, sys.maxsize))  # the pool may be unlimited
                    if refusal := await wait_for_login_turn(request.scope, turn, limit):
                        return refusal
                    chosen = await run_in_threadpool(choose, request)
                if inspect.isawaitable(chosen):
                    chosen = await chosen
                chosen = await read_choice(chosen)
            except UnbindableArgument as error:
                return deny(request.scope, 400, "bad_request", str(error))
            return await respond(request, chosen)

        # The endpoint stays a function, because rate limiters and metrics read its name.
        middleware = [Middleware(_ReadAheadMiddleware)]
        router.routes.append(Route(path, stream, methods=["GET"], middleware=middleware))
        for script, serve, name in scripts:
            endpoint = update_wrapper(partial(serve_script, serve), serve)
            router.add_route(script, endpoint, methods=["GET"], name=name, include_in_schema=False)
    own_lifespan = router.lifespan_context

    @asynccontextmanager
    async def lifespan(app: object) -> AsyncIterator[Any]:
        track_requests(app, renew_sessions=renew_sessions)
        # The application's comes first, because it may create the tables.
        async with mark_startup(app), own_lifespan(app) as state, get_service().lifespan():
            end_startup()
            yield state

    router.lifespan_context = lifespan


class _ReadAheadMiddleware:
    """Adds `ReadAhead` to an endpoint. Starlette would pass a plain function only the request."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with ReadAhead(scope, receive) as messages:
            await self._app(scope, messages, send)


def list_route_urls(request: Request) -> set[str]:
    """Return the URLs of the routes above that can be built from a page's path parameters."""
    given = request.path_params.items()
    urls: set[str] = set()
    # Middleware runs before the router.
    router = request.scope.get("router") or getattr(request.scope.get("app"), "router", None)
    if router is None:
        return urls
    # A route takes exactly its own parameters, and Starlette does not tell which those are.
    subsets = [
        dict(subset) for size in range(len(given) + 1) for subset in combinations(given, size)
    ]
    names = product(_list_name_prefixes(router), _blocks_scripts.values())
    for (prefix, (name, suffix)), values in product(names, subsets):
        with suppress(NoMatchFound, ValueError):  # a parameter of another type
            script = router.url_path_for(prefix + name, **values)
            if "{" not in script:  # a mount leaves a missing parameter in its path
                urls.add(quote(_get_root_path(request) + script.removesuffix(suffix)))
    return urls


def describe_request(request: Request) -> PageRequest:
    """Return what a block needs to know about its request, and note that it has a block."""
    root = _get_root_path(request)
    path = request.scope["path"]
    # Servers differ in whether the path includes the root path.
    path = path if f"{path}/".startswith(f"{root}/") else root + path
    query = request.scope["query_string"].decode("latin-1")
    fields = list_asgi_fields(request, "Starlette")
    page = PageRequest(request.method, path, query, request.headers, fields=fields)
    if (tracked := find_tracked(request.scope)) is None:
        return page
    tracked.note_block(describe_route(request.scope))
    return page._replace(started=tracked.started, duration=tracked.estimate_duration())


def _get_root_path(request: Request) -> str:
    return request.base_url.path.rstrip("/")


def _list_name_prefixes(router: Router | Mount) -> set[str]:
    """Return what named mounts put before the names of their routes."""
    return {""} | {
        f"{mount.name}:{prefix}" if mount.name else prefix
        for mount in router.routes
        if isinstance(mount, Mount)
        for prefix in _list_name_prefixes(mount)
    }


def _add_fastapi_route(
    router: Any,
    path: str,
    choose: Callable[..., Any],
    respond: Callable[..., Any],
    note_route: Callable[[Scope], None],
) -> None:
    from fastapi import Depends  # noqa: PLC0415 - not a dependency of Tidegate

    async def stream(request: Request, response: Response, chosen: Any = Depends(choose)) -> Any:  # noqa: B008
        chosen = await read_choice(chosen)
        await release_dependencies(request.scope)
        result = await respond(request, chosen)
        result.raw_headers += response.headers.raw  # such as a renewed session cookie
        return result

    class StreamRoute(router.route_class):  # type: ignore[misc]
        def get_route_handler(self) -> Callable[[Request], Awaitable[Response]]:
            return partial(_limit_logins, super().get_route_handler(), note_route)

        async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
            with ReadAhead(scope, receive) as messages:
                await super().handle(scope, messages, send)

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


def _add_fastapi_script(
    router: Any, path: str, serve_file: Callable[[Request], Response], name: str
) -> None:
    """Add a script without the router's login dependencies.

    A plain route has none either, but it lacks ``scope["route"]``, which middleware may read.
    """
    from fastapi.routing import APIRoute  # noqa: PLC0415 - not a dependency of Tidegate

    async def serve(request: Request) -> Response:
        return await run_in_threadpool(serve_script, serve_file, request)

    class ScriptRoute(APIRoute):
        def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
            return serve

    router.add_api_route(
        path,
        lambda: None,
        methods=["GET", "HEAD"],
        name=name,
        include_in_schema=False,
        route_class_override=ScriptRoute,
    )


async def _limit_logins(
    handle: Callable[[Request], Awaitable[Response]],
    note_route: Callable[[Scope], None],
    request: Request,
) -> Response:
    note_route(request.scope)
    with ExitStack() as turn:
        if refusal := await wait_for_login_turn(request.scope, turn, _MAX_LOGINS):
            return refusal
        try:
            return await handle(request)
        except UnbindableArgument as error:
            return deny(request.scope, 400, "bad_request", str(error))


async def read_choice(chosen: object) -> Grant | Response | None:
    """Evaluate what a channels function has returned, while its dependencies are still open."""
    if chosen is None or isinstance(chosen, Response):
        return chosen
    if isinstance(chosen.subscribe if isinstance(chosen, Grant) else chosen, list | tuple):
        return to_grant(chosen)
    return await run_in_threadpool(to_grant, chosen)  # a lazy result may query the database
