"""The session routes are closed by default, and a grant limits what a request may do."""

import asyncio
import re
import time
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.authentication import SimpleUser, UnauthenticatedUser
from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse
from starlette.routing import Mount

from tidegate.gateway import Grant
from tidegate.sessions import Sessions

READS = [("HEAD", "/session/a/events", None), ("POST", "/session/a/load", None)]
WRITES = [
    ("POST", "/session", {"sessionId": "a"}),
    ("POST", "/session/a/events", {"type": "note"}),
    ("PUT", "/session/a/snapshot", {"state": 1, "lastEventId": 0}),
    ("DELETE", "/session/a", None),
]


@asynccontextmanager
async def visit(grant=None, *, as_routes=False, **options):
    """Mount sessions ``a`` and ``b`` below a path parameter that has the name of their own."""
    sessions = Sessions(**options)
    target = {"routes": sessions.routes} if as_routes else {"app": sessions}
    app = Starlette(routes=[Mount("/{session_id}", **target)])

    async def log_in(scope, receive, send):
        if grant is not None:
            scope["tidegate.grant"] = grant
        await app(scope, receive, send)

    transport = httpx.ASGITransport(log_in)
    async with sessions, httpx.AsyncClient(transport=transport, base_url="http://shop/b") as client:
        sessions.create("a")
        sessions.create("b")
        yield client


async def get_status(grant, method, path, body=None, **options):
    async with visit(grant, **options) as client:
        return (await client.request(method, path, json=body)).status_code


@pytest.mark.parametrize("as_routes", [False, True])
async def test_every_route_is_denied_with_both_remedies(as_routes):
    async with visit(as_routes=as_routes) as client:
        for route in Sessions().routes:
            for method in route.methods - {"HEAD"}:
                response = await client.request(method, route.path.format(session_id="a"))
                assert response.status_code == 403
                assert re.search("authorize=.*allow_unauthenticated=True", response.json()["error"])


@pytest.mark.parametrize("options", [{"allow_unauthenticated": True}, {"authorize": bool}])
@pytest.mark.parametrize("call", READS + WRITES)
async def test_an_option_admits_a_request_without_a_grant(call, options):
    assert await get_status(None, *call, **options) < 300


async def test_authorize_overrides_allow_unauthenticated():
    options = {"allow_unauthenticated": True, "authorize": lambda _: False}
    assert await get_status(None, "GET", "/session", **options) == 403


@pytest.mark.parametrize("options", [{}, {"allow_unauthenticated": True}, {"authorize": bool}])
@pytest.mark.parametrize("call", READS + WRITES)
async def test_a_route_needs_its_permission_on_its_session(call, options):
    needed, other = ("subscribe", "publish") if call in READS else ("publish", "subscribe")
    assert await get_status(Grant(**{needed: "session/a"}), *call, **options) < 300
    for grant in (Grant(**{needed: ["session/b", "a", "*"]}), Grant(**{other: "**"})):
        assert await get_status(grant, *call, **options) == 403


async def test_authorize_can_refuse_what_a_grant_allows():
    assert await get_status(Grant.everything(), *READS[0], authorize=lambda _: False) == 403


@pytest.mark.parametrize(("name", "status"), [("a", 200), ("b", 403)])
async def test_a_grant_that_authorize_returns_applies(name, status):
    grant = Grant(subscribe=f"session/{name}")
    assert await get_status(None, *READS[0], authorize=lambda _: grant) == status


@pytest.mark.parametrize(
    ("grant", "listed"),
    [(Grant(), []), (Grant(subscribe="session/b"), ["b"]), (Grant(admin=True), ["a", "b"])],
)
async def test_the_list_follows_the_grant(grant, listed):
    async with visit(grant) as client:
        sessions = (await client.get("/session")).json()["sessions"]
    assert [session["sessionId"] for session in sessions] == listed


async def test_a_generated_id_needs_permission_for_all_sessions():
    assert await get_status(Grant(publish="session/*"), "POST", "/session") == 201
    assert await get_status(Grant(publish="session/b"), "POST", "/session") == 403


@pytest.mark.parametrize("body", [b"{", b"x" * 5000])
async def test_an_unauthorized_client_gets_no_validation_error(body):
    async with visit(Grant(publish="session/a")) as client:
        assert (await client.post("/session", content=body)).status_code == 403


async def test_a_denial_escapes_the_name_and_hides_whether_it_exists():
    async with visit(Grant()) as client:
        response = await client.get("/session/%1B[31m/events")
    assert response.status_code == 403
    assert r"session/\x1b[31m" in response.json()["error"]


async def test_a_grant_with_tags_cannot_read():
    assert await get_status(Grant(subscribe="**", tags={"team": "red"}), *READS[0]) == 403


async def test_an_expired_grant_is_refused():
    assert await get_status(Grant.everything(expires=1), "GET", "/session") == 401


async def test_a_stream_ends_when_its_grant_expires():
    async with asyncio.timeout(30), visit(Grant.everything(expires=time.time() + 0.5)) as client:
        assert "token_expired" in (await client.get("/session/a/events")).text


@pytest.mark.parametrize(
    ("result", "status"),
    [
        (UnauthenticatedUser(), 403),
        (RedirectResponse("/login"), 403),
        (HTTPException(401), 403),
        (SimpleUser("ada"), 204),
        ("ada", 204),
    ],
)
async def test_a_true_value_that_means_a_refusal_is_one(result, status):
    assert await get_status(None, "DELETE", "/session/a", authorize=lambda _: result) == status


@pytest.mark.parametrize(
    ("outer", "inner", "status"), [("b", "*", 403), ("*", "b", 403), ("a", "*", 204)]
)
async def test_the_grants_of_middleware_and_of_authorize_both_apply(outer, inner, status):
    def authorize(_):
        return Grant(publish=[f"session/{inner}"])

    grant = Grant(publish=[f"session/{outer}"])
    assert await get_status(grant, "DELETE", "/session/a", authorize=authorize) == status
