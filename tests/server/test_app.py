from unittest import mock

import httpx
import pytest

from tests.gateway.support import unavailable
from tests.support.servers import open_stream, read_until, serve_app, wait_until
from tidegate.server import ServerSettings, create_app
from tidegate.server.guard import COOKIE


class Served:
    """An app in its lifespan, and a client of it."""

    def __init__(self, **settings):
        self.app = create_app(ServerSettings(**{"dev": "token" not in settings} | settings))

    async def __aenter__(self):
        self.lifespan = self.app.router.lifespan_context(self.app)
        self.state = await self.lifespan.__aenter__()
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=False)
        self.client = httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8765")
        return self

    async def __aexit__(self, *_):
        await self.client.aclose()
        await self.lifespan.__aexit__(None, None, None)


def refused(answer, status, code):
    assert (answer.status_code, answer.json()["code"]) == (status, code)
    assert answer.json()["error"]


async def test_draining_server_is_alive_but_not_ready():
    async with Served() as served:
        await served.app.state.drain.drain()
        assert (await served.client.get("/healthz")).json() == {"status": "alive"}
        refused(await served.client.get("/readyz"), 503, "draining")
        await served.client.post("/session", json={"sessionId": "a"})
        refused(await served.client.get("/session/a/events"), 503, "draining")


async def test_broker_outage_is_alive_but_not_ready():
    async with Served() as served:
        node = served.app.state.gateway.node
        # A probe that the broker answered would end the outage.
        with mock.patch.object(node.broker, "heads", side_effect=unavailable()):
            node.on_disconnected()
            assert (await served.client.get("/healthz")).json() == {"status": "alive"}
            refused(await served.client.get("/readyz"), 503, "broker_unavailable")
        node.on_reconnected()
        assert (await served.client.get("/readyz")).json() == {"status": "ready"}


async def test_channels_are_served_beside_sessions_and_drain_with_them():
    async with Served(dev=True) as served:
        client = served.client
        assert served.app.state.gateway.drain is served.app.state.drain
        answer = await client.post("/v1/publish", json={"channel": "room:1", "type": "n"})
        assert answer.json()["results"][0]["channel"] == "room:1"
        history = (await client.get("/v1/channels/room:1/history")).json()
        assert [event["type"] for event in history["events"]] == ["n"]
        await served.app.state.drain.drain()
        refused(await client.get("/v1/stream?channel=room:1"), 503, "draining")


async def test_channels_require_configured_access():
    async with Served(token="t") as served:
        refused(await served.client.get("/v1/channels"), 401, "unauthorized")
        headers = {"Authorization": "Bearer t"}
        assert (await served.client.get("/v1/channels", headers=headers)).json() == {"channels": []}


async def test_features_cover_sessions_and_channels():
    async with Served() as served:
        features = (await served.client.get("/capabilities")).json()["features"]
        assert {"session_events", "channels", "channel_history", "channel_snapshots"} <= {*features}


async def test_lifespan_state_exposes_the_drain():
    async with Served() as served:
        assert served.state == {"tidegate.drain": served.app.state.drain}
        assert served.app.state.sessions.drain is served.app.state.drain


async def test_index_page_is_served():
    async with Served() as served:
        answer = await served.client.get("/")
        assert answer.headers["content-type"].startswith("text/html")
        assert "/v1/stream" in answer.text
        assert 'href="dashboard"' in answer.text


@pytest.mark.parametrize("path", ["/nothing", "/session/", "/v2/stream", "/login"])
async def test_unknown_path_gets_json_404(path):
    async with Served() as served:
        refused(await served.client.get(path), 404, "not_found")


async def test_unknown_method_gets_json_405():
    async with Served() as served:
        answer = await served.client.patch("/healthz")
        refused(answer, 405, "method_not_allowed")
        assert "GET" in answer.headers["allow"]


async def test_internal_error_hides_its_cause(monkeypatch):
    monkeypatch.setattr("tidegate.server.app.index_page", lambda **_: 1 / 0)
    async with Served() as served:
        answer = await served.client.get("/")
        refused(answer, 500, "internal")
        assert "Zero" not in answer.text


# -- log-in --------------------------------------------------------------------------------


async def test_login_sets_an_httponly_cookie():
    async with Served(token="t") as served:
        refused(await served.client.get("/session"), 401, "unauthorized")
        assert (await served.client.get("/login")).status_code == 200
        answer = await served.client.post("/login", json={"token": "t"})
        assert (answer.status_code, answer.content) == (204, b"")
        cookie = answer.headers["set-cookie"]
        assert cookie.startswith(f"{COOKIE}=")
        assert "HttpOnly" in cookie
        assert "SameSite=strict" in cookie
        assert "Path=/" in cookie
        assert "Secure" not in cookie
        assert (await served.client.get("/session")).status_code == 200


async def test_https_login_cookie_is_secure():
    async with Served(token="t") as served:
        answer = await served.client.post("https://127.0.0.1:8765/login", json={"token": "t"})
        assert "Secure" in answer.headers["set-cookie"]


@pytest.mark.parametrize(
    ("content", "status", "code"),
    [
        (b'{"token":"wrong"}', 401, "unauthorized"),
        (b'{"token":1}', 400, "invalid_body"),
        (b"{}", 400, "invalid_body"),
        (b"token=t", 400, "invalid_body"),
        (b"[" * 4000, 400, "invalid_body"),
        (b'{"token":"' + b"x" * 5000 + b'"}', 413, "body_too_large"),
    ],
)
async def test_a_bad_log_in_sets_no_cookie(content, status, code):
    async with Served(token="t") as served:
        answer = await served.client.post("/login", content=content)
        refused(answer, status, code)
        assert "set-cookie" not in answer.headers


# -- CORS ----------------------------------------------------------------------------------

PREFLIGHT = {
    "Access-Control-Request-Method": "POST",
    "Access-Control-Request-Headers": "last-event-id, authorization, tidegate-client-id, "
    "x-qwen-event-epoch",
}


async def test_no_origin_is_allowed_by_default():
    async with Served(token="t") as served:
        answer = await served.client.get("/capabilities", headers={"Origin": "https://a.example"})
        assert not any(name.startswith("access-control") for name in answer.headers)


@pytest.mark.parametrize(
    ("settings", "origin", "credentials"),
    [
        ({"allow_origins": ("https://a.example",)}, "https://a.example", True),
        ({"dev": True}, "http://localhost:3000", True),
        ({"allow_origins": ("*",), "token": "t"}, "https://any.example", False),
    ],
)
async def test_cors_exposes_stream_headers(settings, origin, credentials):
    async with Served(**settings) as served:
        headers = {"Origin": origin, "Authorization": "Bearer t"}
        answer = await served.client.get("/capabilities", headers=headers)
        assert answer.headers["access-control-allow-origin"] in {origin, "*"}
        assert "Tidegate-Epoch" in answer.headers["access-control-expose-headers"]
        assert "Tidegate-Stream-Id" in answer.headers["access-control-expose-headers"]
        assert ("access-control-allow-credentials" in answer.headers) is credentials


async def test_a_preflight_needs_no_token():
    async with Served(allow_origins=("https://a.example",), token="t") as served:
        headers = {"Origin": "https://a.example", **PREFLIGHT}
        answer = await served.client.options("/session/a/events", headers=headers)
        assert answer.status_code == 200
        assert "Last-Event-ID" in answer.headers["access-control-allow-headers"]


@pytest.mark.parametrize(
    ("origin", "method", "what"),
    [("https://evil.example", "POST", "origin"), ("https://a.example", "PATCH", "method")],
)
async def test_a_preflight_is_refused_in_json(origin, method, what):
    async with Served(allow_origins=("https://a.example",)) as served:
        headers = {"Origin": origin, "Access-Control-Request-Method": method}
        answer = await served.client.options("/session", headers=headers)
        refused(answer, 403, "origin_not_allowed")
        assert answer.json()["error"].endswith(what)
        assert "Origin" in answer.headers["vary"]


async def test_an_allowed_origin_can_read_a_refusal():
    async with Served(allow_origins=("https://a.example",), token="t") as served:
        answer = await served.client.get("/session", headers={"Origin": "https://a.example"})
        refused(answer, 401, "unauthorized")
        assert answer.headers["access-control-allow-origin"] == "https://a.example"


@pytest.mark.parametrize("origin", ["https://evil.example", "https://localhost.evil.example"])
async def test_another_origin_is_not_allowed(origin):
    async with Served(dev=True) as served:
        answer = await served.client.get("/session", headers={"Origin": origin})
        assert "access-control-allow-origin" not in answer.headers


# -- under a real server -------------------------------------------------------------------


def test_streams_and_drains_under_a_real_server():
    app = create_app(ServerSettings(dev=True))
    with serve_app(app) as url, httpx.Client(base_url=url, trust_env=False) as client:
        client.post("/session", json={"sessionId": "a"})
        with open_stream(url.address, "/session/a/events") as stream:
            read_until(stream, b"retry: ")
            client.post("/session/a/events", json={"type": "m"})
            read_until(stream, b"event: m")
            url.call(app.state.drain.drain)
            read_until(stream, b"draining")
        wait_until(lambda: app.state.drain.open_streams == 0)
