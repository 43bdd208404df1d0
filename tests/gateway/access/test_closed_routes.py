"""A gateway's routes deny every request until access is configured, however they are mounted."""

import re
from contextlib import asynccontextmanager

import httpx
import litestar
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.gateway.access.support import SECRET
from tidegate import EventBus, Live
from tidegate.gateway import Gateway, Grant, Namespace
from tidegate.server.dashboard import Dashboard

HISTORY = "/v1/channels/user:ada/history"
ADA = Grant(user="ada", subscribe="user:{sub}")


@asynccontextmanager
async def visit(app, prefix=""):
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url=f"http://shop{prefix}") as client:
        yield client


async def read_history(gateway, app=None, **options):
    async with gateway, visit(app or gateway) as client:
        return await client.get(HISTORY, **options)


def mount_in_fastapi(gateway):
    app = FastAPI()
    app.mount("/live", gateway)
    return app


def mount_in_litestar(gateway):
    @litestar.asgi("/live", is_mount=True, copy_scope=True)
    async def forward(scope: litestar.types.Scope, receive: object, send: object) -> None:
        await gateway({**scope, "path": scope["path"].rstrip("/")}, receive, send)

    return litestar.Litestar([forward], logging_config=None)


def add_grant(app, grant):
    async def log_in(scope, receive, send):
        if grant is not None:
            scope["tidegate.grant"] = grant
        await app(scope, receive, send)

    return log_in


MOUNTS = {
    "fastapi": mount_in_fastapi,
    "litestar": mount_in_litestar,
    "routes": lambda gateway: Starlette(routes=[Mount("/live", routes=gateway.routes)]),
    "dashboard": lambda gateway: mount_in_fastapi(Dashboard(gateway)),
}


async def assert_closed(client, routes):
    for route in routes:
        path = re.sub(r"\{.*?\}", "a", route.path)
        for method in route.methods - {"HEAD"}:
            response = await client.request(method, path, params={"channel": "a"})
            assert response.status_code == 401, (method, path)
            assert re.search("authorize=.*allow_unauthenticated=True", response.json()["error"])


@pytest.mark.parametrize("mount", MOUNTS)
async def test_every_route_is_denied_with_both_remedies(mount):
    async with Gateway() as gateway, visit(MOUNTS[mount](gateway), "/live") as client:
        await assert_closed(client, gateway.routes)


async def test_the_dashboard_and_its_event_routes_are_denied():
    async with Gateway() as gateway:
        dashboard = Dashboard(gateway, bus=EventBus())
        routes = [route for route in dashboard.routes if re.fullmatch(r"/v1/[^.]*", route.path)]
        assert {"/v1/dashboard/stream", "/v1/events/dlq"} <= {route.path for route in routes}
        async with visit(dashboard) as client:
            await assert_closed(client, routes)


@pytest.mark.parametrize("mount", MOUNTS)
async def test_allow_unauthenticated_opens_the_routes(mount):
    gateway = Gateway(allow_unauthenticated=True)
    async with gateway, visit(MOUNTS[mount](gateway), "/live") as client:
        assert (await client.get(HISTORY)).status_code == 200


@pytest.mark.parametrize(
    ("access", "options", "status"),
    [
        ({}, {}, 401),
        ({"ISSUER": "https://login.example", "TICKET_KEY": SECRET}, {}, 401),
        ({}, {"authorize": None}, 401),
        ({}, {"allow_unauthenticated": True}, 200),
        ({"JWT_KEY": SECRET}, {"allow_unauthenticated": True}, 401),
        ({}, {"allow_unauthenticated": True, "authorize": lambda *_: None}, 401),
    ],
)
async def test_only_the_option_opens_a_configured_gateway(access, options, status):
    environ = {f"TIDEGATE__ACCESS__{name}": value for name, value in access.items()}
    gateway = Gateway.from_config(environ=environ, **options)
    assert (await read_history(gateway)).status_code == status


async def test_a_gateway_with_authentication_asks_for_credentials():
    gateway = Gateway.from_config(environ={"TIDEGATE__ACCESS__JWT_KEY": SECRET})
    assert "needs credentials" in (await read_history(gateway)).json()["error"]


@pytest.mark.parametrize(("grant", "status"), [(ADA, 200), (Grant(user="bob"), 403), (None, 401)])
async def test_middleware_grants_decide(grant, status):
    gateway = Gateway()
    assert (await read_history(gateway, add_grant(gateway, grant))).status_code == status


@pytest.mark.parametrize(("is_own", "status"), [(True, 200), (False, 401)])
async def test_a_closed_gateway_accepts_only_its_own_tickets(is_own, status):
    gateway = Gateway()
    issuer = gateway if is_own else Gateway(allow_unauthenticated=True)
    async with issuer, visit(add_grant(issuer, ADA)) as client:
        issued = await client.post("/v1/tickets", json={"channels": ["user:ada"]})
    response = await read_history(gateway, params={"ticket": issued.json()["ticket"]})
    assert response.status_code == status


async def test_an_anonymous_namespace_opens_only_its_own_reads():
    gateway = Gateway(namespaces=[Namespace(name="news", anonymous=True), Namespace(name="user")])
    async with gateway, visit(gateway) as client:
        assert (await client.get("/v1/channels/news:1/history")).status_code == 200
        assert (await client.delete("/v1/channels/news:1/history")).status_code == 403
        event = {"channel": "news:1", "type": "note"}
        assert (await client.post("/v1/publish", json=event)).status_code == 401
        assert (await client.get(HISTORY)).status_code == 401


@pytest.mark.parametrize("options", [{}, {"authorize": None}])
async def test_the_gateway_of_live_is_closed(tmp_path, options):
    live = Live(sa.create_engine(f"sqlite:///{tmp_path}/app.db"), **options)
    async with visit(live.gateway) as client:
        assert (await client.get(HISTORY)).status_code == 401
