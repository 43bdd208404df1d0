"""One demo node: the page, the order routes, the outbox relay and the gateway."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from tidegate.backends.sql.database import Database
from tidegate.demo.orders import CHANNEL, MAX_ORDERS, Orders
from tidegate.errors import DatabaseUnavailable
from tidegate.events import EventBus
from tidegate.events.transports import LiveTransport, OutboxTransport
from tidegate.gateway import Gateway, Grant, Namespace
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


def create_app(settings: Settings, node: str) -> Starlette:
    """Create the application of the node with this name."""
    gateway = Gateway(
        settings.broker,
        node=node,
        namespaces=[Namespace(name="shop", history_size=MAX_ORDERS, history_ttl=_HISTORY_TTL)],
        authorize=_allow_reading,
        retry_ms=500,
        drain_seconds=0,
    )
    outbox = OutboxTransport(settings.database, schema=settings.schema)
    bus = EventBus(
        routes=[{"pattern": "demo.*", "transports": ["outbox", "live"]}],
        transports=[outbox, LiveTransport(gateway)],
    )
    database = Database(settings.database, settings.schema)
    orders = Orders(database, bus)

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        try:
            async with gateway, bus:
                if node == settings.nodes[0] and not await orders.read():
                    for _order in range(_SAMPLE_ORDERS):
                        await orders.place()
                yield
        finally:
            await database.close()

    async def read_orders(request: Request) -> Response:
        rows = await orders.read(min(request.path_params["after"], MAX_ORDERS))
        setup = {"run": settings.run, "nodes": settings.nodes, "database": database.dialect}
        return JSONResponse({**setup, "orders": msgspec.to_builtins(rows)})

    async def commit(_: Request) -> Response:
        return JSONResponse(msgspec.to_builtins(await orders.place()))

    async def rollback(_: Request) -> Response:
        return JSONResponse(msgspec.to_builtins(await orders.place(commit=False)))

    async def kill(request: Request) -> Response:
        # Commit first, so that the process dies with an event in flight.
        order = msgspec.to_builtins(await orders.place())
        background = BackgroundTask(_kill_self, request.scope)
        return JSONResponse({**order, "pid": os.getpid()}, background=background)

    return Starlette(
        routes=[
            Route("/orders/after/{after:int}", read_orders),
            Route("/commit", commit, methods=["POST"]),
            Route("/rollback", rollback, methods=["POST"]),
            Route(f"/kill/{node}", kill, methods=["POST"]),
            Mount("/live", gateway),
            Mount("/", StaticFiles(packages=[("tidegate.demo", "page")], html=True)),
        ],
        middleware=[Middleware(_require_same_origin, loopback=is_loopback(settings.host))],
        exception_handlers={DatabaseUnavailable: _report_unavailable},
        lifespan=lifespan,
    )


async def _allow_reading(_request: Request, _channels: object) -> Grant:
    return Grant(subscribe=(CHANNEL,))


async def _kill_self(scope: Scope) -> None:
    # Some event loops buffer the response until their next iteration.
    if (transport := transport_of(scope)) is not None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_SECONDS):
                await transport["flush"]()
    os.kill(os.getpid(), signal.SIGKILL)


async def _report_unavailable(_request: Request, _error: Exception) -> Response:
    return PlainTextResponse("The database is unavailable.", 503)


def _require_same_origin(app: ASGIApp, *, loopback: bool) -> ASGIApp:
    """Reject cross-site requests and, on loopback, DNS rebinding."""

    async def guard(scope: Scope, receive: Receive, send: Send) -> None:
        respond = app
        if scope["type"] == "http":
            headers = Headers(scope=scope)
            host, origin = headers.get("host", ""), headers.get("origin")
            if loopback and not is_loopback(host_of(host) or ""):
                respond = PlainTextResponse("Open the demo at 127.0.0.1 or localhost.", 403)
            elif origin is not None and not same_host(origin, host):
                respond = PlainTextResponse("The demo rejects cross-origin requests.", 403)
        await respond(scope, receive, send)

    return guard
