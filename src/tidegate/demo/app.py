"""One demo node: a Starlette application with `Live`, the order routes and the dashboard."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.staticfiles import StaticFiles

from tidegate.backends.sql.database import Database
from tidegate.demo.orders import MAX_ORDERS, Order, Orders
from tidegate.demo.supervisor import KILL_SIGNAL
from tidegate.errors import DatabaseUnavailable
from tidegate.gateway import Grant, Namespace
from tidegate.live.live import Live
from tidegate.server.dashboard import Dashboard
from tidegate.server.hosts import host_of, is_loopback, same_host
from tidegate.stream.transport import transport_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from tidegate.demo.supervisor import Settings


_HISTORY_TTL: Final = 30 * 86_400
_SAMPLE_ORDERS: Final = 3
_FLUSH_SECONDS: Final = 1.0
_TEST_CHANNELS: Final = "room:*"


def create_app(settings: Settings, node: str) -> Starlette:
    """Create the application of the node with this name."""
    database = Database(
        settings.database, execution_options={"schema_translate_map": {None: settings.schema}}
    )
    orders = Orders(database)
    live = Live(
        database.engine,
        url=settings.database,
        broker=settings.broker,
        node=node,
        # With every order in the history, a client can stay offline for as long as it likes.
        namespaces=[Namespace(name="shop", history_size=MAX_ORDERS, history_ttl=_HISTORY_TTL)],
        authorize=_authorize_dashboard,
    )
    live.watch(Order, channel="shop:orders", fields=["reference", "item", "quantity"])
    dashboard = Dashboard(live.gateway, bus=live.bus)

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        try:
            if node == settings.nodes[0] and not await orders.read():
                for _order in range(_SAMPLE_ORDERS):
                    await orders.place()
            async with dashboard.run():
                yield
        finally:
            await database.close()

    async def read_orders(request: Request) -> Response:
        rows = await orders.read(min(request.path_params["after"], MAX_ORDERS))
        setup = {"run": settings.run, "nodes": settings.nodes, "database": database.dialect}
        return JSONResponse({**setup, "orders": rows})

    async def commit(_: Request) -> Response:
        return JSONResponse(await orders.place())

    async def rollback(_: Request) -> Response:
        return JSONResponse(await orders.place(commit=False))

    async def kill(request: Request) -> Response:
        # Commit first, so that the process dies with an event in flight.
        order = await orders.place()
        background = BackgroundTask(_kill_self, request.scope)
        return JSONResponse({**order, "pid": os.getpid()}, background=background)

    app = Starlette(
        routes=[
            Route("/orders/after/{after:int}", read_orders),
            Route("/commit", commit, methods=["POST"]),
            Route("/rollback", rollback, methods=["POST"]),
            Route(f"/kill/{node}", kill, methods=["POST"]),
            Route("/live/dashboard/login-hint", _describe_access),
        ],
        middleware=[Middleware(_require_same_origin, loopback=is_loopback(settings.host))],
        exception_handlers={DatabaseUnavailable: _report_unavailable},
        lifespan=lifespan,
    )

    @live.channels(app, "/live")
    def choose_channels(_: Request) -> list[str]:
        return ["shop:orders"]

    # Last, because a mount takes every path below it.
    app.mount("/live", dashboard)
    app.mount("/", StaticFiles(packages=[("tidegate.demo", "page")], html=True))
    return app


async def _authorize_dashboard(_request: Request, _channels: object) -> Grant:
    """Admit everyone. Test events go to rooms, so that only commits reach the orders' channel."""
    return Grant(admin=True, subscribe=("shop:orders", _TEST_CHANNELS), publish=(_TEST_CHANNELS,))


async def _describe_access(_request: Request) -> Response:
    """Replace the dashboard's own hint, so that its page says where test events may go."""
    return JSONResponse({"required": False, "publish": _TEST_CHANNELS})


async def _kill_self(scope: Scope) -> None:
    # Some event loops buffer the response until their next iteration.
    if (transport := transport_of(scope)) is not None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_SECONDS):
                await transport["flush"]()
    os.kill(os.getpid(), KILL_SIGNAL)


async def _report_unavailable(_request: Request, _error: Exception) -> Response:
    return PlainTextResponse("The database is unavailable.", 503)


def _require_same_origin(app: ASGIApp, *, loopback: bool) -> ASGIApp:
    """Reject cross-site requests and, on loopback, DNS rebinding."""

    async def guard(scope: Scope, receive: Receive, send: Send) -> None:
        respond = app
        if scope["type"] == "http":
            headers = Headers(scope=scope)
            host = headers.get("host", "")
            origin = headers.get("origin")
            if loopback and not is_loopback(host_of(host) or ""):
                respond = PlainTextResponse("Open the demo at 127.0.0.1 or localhost.", 403)
            elif origin is not None and not same_host(origin, host):
                respond = PlainTextResponse("The demo rejects cross-origin requests.", 403)
        await respond(scope, receive, send)

    return guard
