"""An ASGI application for each surface. Their logins call the `Visit` in the request's scope."""

import shutil
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import sqlalchemy as sa
from fastapi import FastAPI, Request
from starlette.applications import Starlette
from starlette.routing import Route

from tests.removals.judge import Stage, Surface
from tidegate import EventStream, Gateway, Live
from tidegate.gateway import Grant

PATH = "/v1/stream"  # the gateway's own route, which the other applications copy


class Server(NamedTuple):
    app: Any
    gateway: Gateway
    broker: Any


class LoadMembership:
    """Reads the membership before the login, for the requests that do so at this stage."""

    def __init__(self, app, stage):
        self.app = app
        self._stage = stage

    async def __call__(self, scope, receive, send):
        await scope["visit"].pass_through(self._stage)
        await self.app(scope, receive, send)


async def start_server(stack, surface, broker, options, database):
    """Start a node that runs until ``stack`` closes. ``database`` has the tables of `Live`."""
    if surface is Surface.LIVE:
        return await _start_live(stack, broker, options, database)
    gateway = await start_gateway(stack, broker, options)
    if surface is Surface.GATEWAY:
        return Server(gateway, gateway, broker)

    async def stream(request):
        channels = await request.scope["visit"].log_in()
        return EventStream(gateway.subscribe(*channels), request)

    return Server(Starlette(routes=[Route(PATH, stream)]), gateway, broker)


async def start_gateway(stack, broker, options):
    async def authorize(request, channels):
        return Grant(subscribe=await request.scope["visit"].log_in())

    gateway = Gateway(broker, authorize=authorize, drain_seconds=0, **options)
    await stack.enter_async_context(gateway)
    return gateway


async def _start_live(stack, broker, options, database):
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    copy = shutil.copy(database, Path(folder, "app.db"))
    engine = sa.create_engine(f"sqlite:///{copy}")
    stack.callback(engine.dispose)
    # The relay's threads run in real time, so it must have nothing to do during the run.
    idle_relay = {"relay_interval": 900, "min_lease": 20_000}
    live = Live(engine, broker=broker, max_age=None, **idle_relay, **options)
    app = FastAPI()

    @live.channels(app, PATH)
    async def channels(request: Request):
        return await request.scope["visit"].log_in()

    app.add_middleware(LoadMembership, Stage.MIDDLEWARE)
    await stack.enter_async_context(app.router.lifespan_context(app))
    return Server(LoadMembership(app, Stage.WRAPPER), live.gateway, broker)
