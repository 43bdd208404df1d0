"""Requests that wait for their login, driven through ASGI so that each message is controlled."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import litestar
import pytest
import sqlalchemy as sa
from anyio import from_thread
from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.requests import Request
from starlette.testclient import TestClient

from tests.support.asgi_tabs import Tab
from tests.support.servers import eventually
from tidegate import Live
from tidegate.live.asgi import login_queue

TURNS = {"fastapi": 16, "router": 16, "starlette": 40, "litestar": 4}
in_each_framework = pytest.mark.parametrize("framework", TURNS)


@asynccontextmanager
async def fill_turns(framework, tmp_path):
    """Yield a site whose turns are all taken until `database` is set. It refuses each login."""
    live = Live(sa.create_engine(f"sqlite:///{tmp_path}/app.db"), broker="memory:")
    site = SimpleNamespace(started=0, logins=[], database=asyncio.Event())
    tabs = []

    async def log_in(request):
        site.started += 1
        site.logins.append(await request.body())
        await site.database.wait()

    async def in_fastapi(request: Request):
        await log_in(request)

    def in_starlette(request):
        from_thread.run(log_in, request)

    async def in_litestar(request: litestar.Request) -> None:
        await log_in(request)

    async def call_next(request, call):
        return await call(request)

    if framework == "litestar":
        app = litestar.Litestar(logging_config=None)
        live.channels(app, "/live")(in_litestar)
    elif framework == "router":
        app, router = FastAPI(), APIRouter()
        live.channels(router, "/live")(in_fastapi)
        app.include_router(router)
        app.add_middleware(BaseHTTPMiddleware, dispatch=call_next)
    else:
        app = FastAPI() if framework == "fastapi" else Starlette()
        live.channels(app, "/live")(in_fastapi if framework == "fastapi" else in_starlette)

    def open_tab(*arguments, kind=Tab):
        tabs.append(kind(app, "/live", *arguments))
        return tabs[-1]

    site.open = open_tab
    for _ in range(TURNS[framework]):
        open_tab()
    await eventually(lambda: len(site.logins) == TURNS[framework])
    site.logins.clear()
    try:
        yield site
    finally:
        site.database.set()
        await asyncio.gather(*(tab.task for tab in tabs))


@in_each_framework
async def test_only_the_clients_that_stay_log_in(framework, tmp_path):
    async with fill_turns(framework, tmp_path) as site:
        gone = [site.open() for _ in range(20)]
        staying = site.open(b"its body")
        await eventually(lambda: all(tab.calls == 2 for tab in [*gone, staying]))
        for tab in gone:
            tab.leave()
        await eventually(lambda: all(tab.task.done() for tab in gone))
        assert not staying.task.done()
    assert (site.logins, staying.status) == ([b"its body"], 403)


class RepeatsBody(Tab):
    """Like middleware that has read the body, and returns it from every call."""

    async def receive(self):
        self.calls += 1
        assert self.calls < 100
        return {"type": "http.request", "body": b"again"}


@pytest.mark.parametrize("framework", ["fastapi", "litestar"])
async def test_a_login_runs_if_middleware_repeats_the_body(framework, tmp_path):
    async with fill_turns(framework, tmp_path) as site:
        tab = site.open(kind=RepeatsBody)
        await eventually(lambda: tab.calls > 1)
    assert site.logins == [b"again"]
    assert tab.calls < 10


@pytest.mark.parametrize("framework", ["fastapi", "starlette", "litestar"])
async def test_a_login_does_not_wait_for_a_body_that_middleware_has_taken(framework, tmp_path):
    async with fill_turns(framework, tmp_path) as site:
        tab = site.open(None)
        await eventually(lambda: tab.calls == 1)
        site.database.set()
        await eventually(lambda: site.started == TURNS[framework] + 1)
        # The login takes over the pending call, because cancelling it would upset some servers.
        tab.messages.put_nowait({"type": "http.request", "body": b"late"})
    assert (site.logins, tab.calls) == ([b"late"], 1)


async def test_a_long_wait_for_a_login_is_refused(tmp_path, monkeypatch):
    async with fill_turns("starlette", tmp_path) as site:
        monkeypatch.setattr(login_queue, "_WAIT_SECONDS", 0.01)
        tab = site.open()
        await tab.task
    assert b"rate_limited" in tab.body
    assert not site.logins


async def test_async_logins_do_not_wait_for_each_other_under_starlette(tmp_path):
    app, service, logins = Starlette(), asyncio.Event(), []
    live = Live(sa.create_engine(f"sqlite:///{tmp_path}/app.db"), broker="memory:")

    @live.channels(app, "/live")
    async def log_in(request):
        logins.append(request)
        await service.wait()

    tabs = [Tab(app, "/live") for _ in range(100)]
    try:
        await eventually(lambda: len(logins) == 100)
    finally:
        service.set()
        await asyncio.gather(*(tab.task for tab in tabs))
    assert {tab.status for tab in tabs} == {403}


async def test_middleware_can_name_the_endpoint_under_starlette(tmp_path):
    app, names = Starlette(), []
    live = Live(sa.create_engine(f"sqlite:///{tmp_path}/app.db"), broker="memory:")
    live.channels(app, "/live")(lambda _: None)

    async def record_endpoint(request, call_next):  # as rate limiters and metrics do
        response = await call_next(request)
        names.append(request.scope["endpoint"].__name__)
        return response

    app.add_middleware(BaseHTTPMiddleware, dispatch=record_endpoint)
    tab = Tab(app, "/live")
    await tab.task
    assert (tab.status, names, app.url_path_for("stream")) == (403, ["stream"], "/live")


@pytest.mark.parametrize("framework", [Starlette, FastAPI])
@pytest.mark.parametrize("script", ["client.js", "live.js", "patch.js"])
def test_middleware_can_name_the_route_of_a_script(tmp_path, framework, script):
    app = framework()
    live = Live(sa.create_engine(f"sqlite:///{tmp_path}/app.db"), broker="memory:")
    live.channels(app, "/live")(lambda _: None)

    async def name_route(request, call_next):
        response = await call_next(request)
        response.headers["endpoint"] = request.scope["endpoint"].__name__
        response.headers["route"] = request.scope["route"].path
        return response

    app.add_middleware(BaseHTTPMiddleware, dispatch=name_route)
    response = TestClient(app).get(f"/live/{script}")
    assert (response.status_code, response.headers["route"]) == (200, f"/live/{script}")
