"""Adds the stream, the browser client and the lifespan to a Litestar application."""

from __future__ import annotations

from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import quote, unquote

from litestar import Response, di
from litestar.handlers import HTTPRouteHandler
from litestar.types import Empty
from litestar.utils import is_async_callable
from litestar.utils.scope.state import ScopeState
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request as StarletteRequest

from tidegate.errors import ConfigError
from tidegate.gateway.hosting.startup import end_startup, mark_startup
from tidegate.live.asgi import routes
from tidegate.live.asgi.litestar_sessions import SessionGuard
from tidegate.live.asgi.login_queue import ReadAhead, wait_for_login_turn
from tidegate.live.asgi.requests import RequestHook, note_stream, serve_script, start_handlers
from tidegate.live.pages.submissions import list_asgi_fields
from tidegate.live.service import serve_client
from tidegate.queries.declaration import UnbindableArgument
from tidegate.web import build_blocks_route, build_patch_route

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from litestar import Litestar, Request, Router
    from starlette.responses import Response as StarletteResponse
    from starlette.types import ASGIApp, Receive, Scope, Send

    from tidegate.live.asgi.requests import FindStarter
    from tidegate.live.pages.blocks import PageRequest
    from tidegate.live.service import LiveService


_MAX_LOGINS: Final = 4
"""Litestar runs and closes sync dependencies in asyncio's thread pool, which may have only 5
threads. If all of those wait for a database connection, no request can return one."""

_TURN: Final = "tidegate.login_turn"  # in a request's scope
_IS_STREAM: Final = "tidegate_stream"  # in a handler's `opt`


def check_path(path: object) -> None:
    """Raise `ConfigError` unless ``path`` can be a route's."""
    if not isinstance(path, str) or path[:1] not in ("", "/"):
        raise ConfigError(
            f'live.channels got the path {path!r:.60}. Start it with a slash, as in "/live".'
        )


def add_routes(
    router: Router,
    path: str,
    choose: Callable[..., Any],
    get_service: Callable[[], LiveService],
    *,
    find_starter: FindStarter,
    renew_sessions: bool,
) -> None:
    """Stream the channels that ``choose``, a dependency, returns at ``path``."""

    async def stream(tidegate_choice: di.NamedDependency[Any]) -> Response[Any]:
        if isinstance(tidegate_choice, Response):
            return tidegate_choice
        chosen = await routes.read_choice(tidegate_choice)
        return _DeferredResponse(partial(routes.respond_to_choice, get_service, chosen=chosen))

    async def start_if_mounted(message: Any, _scope: Any) -> None:
        """A mounted application gets no lifespan, and no earlier hook sees all its requests."""
        if message["type"] == "http.response.start":
            await start_handlers(find_starter)

    class StreamHandler(HTTPRouteHandler):
        def on_registration(self, app: Litestar) -> None:  # a router has no lifespan of its own
            super().on_registration(app)
            _add_lifespan(app, get_service)
            app.before_send.append(start_if_mounted)
            app.on_startup.append(partial(_track_requests, renew_sessions=renew_sessions))

    provider = di.Provide(choose, sync_to_thread=None if is_async_callable(choose) else True)
    handler = StreamHandler(
        path,
        http_method="GET",
        dependencies={"tidegate_choice": provider},
        middleware=[cast("Any", _wrap_stream)],
        exception_handlers={UnbindableArgument: _refuse_argument},
        opt={_IS_STREAM: True},
        include_in_schema=False,
        dto=None,
        return_dto=None,
    )
    router.register(handler(stream))
    scripts = {
        "client.js": serve_client,
        "live.js": build_blocks_route().endpoint,
        "patch.js": build_patch_route().endpoint,
    }
    for name, serve in scripts.items():
        router.register(_build_script_handler(f"{path.rstrip('/')}/{name}", serve))


def list_route_urls(request: Request[Any, Any, Any]) -> set[str]:
    """Return the URLs of the routes above that can be built from a page's path parameters."""
    root = request.scope.get("root_path", "").rstrip("/")
    urls = set()
    for route in request.app.routes:
        if any(_IS_STREAM in handler.opt for handler in getattr(route, "route_handlers", ())):
            with suppress(KeyError):
                urls.add(quote(root + route.path_format.format_map(request.path_params)))
    return urls


def describe_request(request: Request[Any, Any, Any]) -> PageRequest:
    """Return what a block needs to know about its request."""
    # Litestar has normalized the path, which may no longer be the one that the browser shows.
    raw_path = request.scope.get("raw_path") or b""
    path = unquote(raw_path.partition(b"?")[0]) or request.scope["path"]
    page = routes.describe_request(StarletteRequest({**request.scope, "path": path}))
    return page._replace(fields=list_asgi_fields(request, "Litestar"))


def _refuse_argument(_request: Request[Any, Any, Any], error: Exception) -> Response[Any]:
    return Response({"error": str(error), "code": "bad_request"}, status_code=400)


class _DeferredResponse(Response[bytes]):
    """Calls a Starlette endpoint when it is sent, which is after Litestar has closed dependencies.

    It is a `Response`, so that the application's hooks and layers can add headers and cookies.
    """

    def __init__(self, respond: Callable[[StarletteRequest], Awaitable[StarletteResponse]]) -> None:
        super().__init__(b"")
        self._respond = respond

    def to_asgi_response(self, *args: Any, **options: Any) -> Any:
        added = super().to_asgi_response(*args, **options)

        async def send_response(scope: Scope, receive: Receive, send: Send) -> None:
            if turn := scope.pop(_TURN, None):
                turn.close()
            response = await self._respond(StarletteRequest(scope, receive))
            # Ours win: an application's default Cache-Control must not make a stream cacheable.
            own = {b"content-length", b"content-type", *dict(response.raw_headers)}
            response.raw_headers += [
                header for header in added.encode_headers() if header[0] not in own
            ]
            await response(scope, receive, send)
            await added.after_response()

        return send_response


class _ScriptHandler(HTTPRouteHandler):
    def resolve_guards(self) -> list[Any]:
        """Return none: the scripts hold no data, and a browser's import sends no token."""
        return []


def _build_script_handler(
    path: str, serve: Callable[[StarletteRequest], StarletteResponse]
) -> HTTPRouteHandler:
    async def script() -> Response[Any]:
        return _DeferredResponse(lambda request: run_in_threadpool(serve_script, serve, request))

    return _ScriptHandler(
        path,
        http_method=["GET", "HEAD"],
        opt={"exclude_from_auth": True},
        include_in_schema=False,
        dto=None,
        return_dto=None,
    )(script)


def _wrap_stream(app: ASGIApp) -> ASGIApp:
    """Middleware that limits concurrent logins and turns compression off."""

    async def handle(scope: Scope, receive: Receive, send: Send) -> None:
        note_stream(scope)
        # Litestar ignores "Content-Encoding: identity", and would keep a compressor per stream.
        scope["headers"] = [
            header for header in scope["headers"] if header[0] != b"accept-encoding"
        ]
        ScopeState.from_scope(cast("Any", scope)).headers = Empty  # its cache of them
        with ReadAhead(scope, receive) as messages, ExitStack() as turn:
            scope[_TURN] = turn
            refusal = await wait_for_login_turn(scope, turn, _MAX_LOGINS)
            await (refusal or app)(scope, messages, send)

    return handle


async def _track_requests(app: Litestar, *, renew_sessions: bool) -> None:
    handler: Any = app.asgi_handler
    if not isinstance(handler, RequestHook):
        hook = RequestHook(handler, SessionGuard(app).filter_cookies, renew_sessions=renew_sessions)
        app.asgi_handler = cast("Any", hook)


def _add_lifespan(app: Litestar, get_service: Callable[[], LiveService]) -> None:
    """Start after the application, which may create the tables, and stop before it.

    Litestar runs both ``on_startup`` and ``on_shutdown`` after the ``lifespan`` managers. So a hook
    starts the service, and a manager stops it.
    """
    # Per task, because several test clients can run one application.
    cleanup: ContextVar[AsyncExitStack] = ContextVar("tidegate lifespan")

    @asynccontextmanager
    async def stop_at_exit(_app: Litestar) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            cleanup.set(stack)
            yield

    async def start() -> None:
        await cleanup.get().enter_async_context(get_service().lifespan())
        end_startup()

    managers = app._lifespan_managers  # noqa: SLF001 - public only in the constructor
    managers.insert(0, mark_startup)
    managers.append(stop_at_exit)
    app.on_startup.append(start)
