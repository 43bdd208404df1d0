import httpx
import pytest
from starlette.responses import PlainTextResponse

from tidegate.server import ServerSettings
from tidegate.server.guard import COOKIE, Guard, TokenCheck


async def inner(scope, receive, send):
    await PlainTextResponse("inside")(scope, receive, send)


async def ask(
    method="GET",
    path="/session",
    *,
    headers=None,
    host="127.0.0.1:8765",
    bind="127.0.0.1",
    **settings,
):
    made = ServerSettings(host=bind, **{"dev": "token" not in settings} | settings)
    check = None if made.token is None else TokenCheck(made.token)
    transport = httpx.ASGITransport(Guard(inner, made, check))
    async with httpx.AsyncClient(transport=transport, base_url=f"http://{host}") as client:
        return await client.request(method, path, headers=headers)


def code(answer):
    return "inside" if answer.text == "inside" else (answer.status_code, answer.json()["code"])


COOKIES = {"Cookie": f"{COOKIE}={TokenCheck('t').cookie}"}
BEARER = {"Authorization": "Bearer t"}
HERE = {"Origin": "http://127.0.0.1:8765"}
ELSEWHERE = {"Origin": "https://evil.example"}


# -- Host ----------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["127.0.0.1:8765", "localhost", "[::1]:1", "a.localhost:8765"])
async def test_loopback_accepts_local_hosts(host):
    assert code(await ask(host=host)) == "inside"


@pytest.mark.parametrize("host", ["evil.example:8765", "192.168.0.1"])
@pytest.mark.parametrize("path", ["/session", "/healthz"])
async def test_loopback_rejects_dns_rebinding(host, path):
    answer = await ask(host=host, path=path)
    assert code(answer) == (403, "host_not_allowed")
    assert "--allow-origin" in answer.json()["error"]


async def test_on_loopback_a_broken_host_is_refused():
    answer = await ask(headers={"Host": "a:b:c"})
    assert code(answer) == (403, "host_not_allowed")


async def test_host_of_allowed_origin_is_accepted():
    origins = ("https://a.example", "https://b.example:8443")
    for host in ("a.example", "b.example:8443"):
        assert code(await ask(host=host, allow_origins=origins, dev=True)) == "inside"
    answer = await ask(host="c.example", allow_origins=("*",), token="t", headers=BEARER)
    assert code(answer) == (403, "host_not_allowed")


async def test_non_loopback_server_accepts_any_host():
    answer = await ask(host="any.example", bind="0.0.0.0", headers=BEARER, token="t")
    assert code(answer) == "inside"


async def test_missing_host_header_is_accepted():
    scope_headers = []

    async def app(scope, receive, send):
        scope = {**scope, "headers": scope_headers}
        await Guard(inner, ServerSettings(dev=True), None)(scope, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        assert code(await client.get("/")) == "inside"


# -- the token -----------------------------------------------------------------------------


@pytest.mark.parametrize("headers", [BEARER, {"Authorization": "bEARER t"}, COOKIES])
async def test_token_or_cookie_is_accepted(headers):
    assert code(await ask(headers=headers, token="t")) == "inside"


@pytest.mark.parametrize(
    "headers", [{}, {"Authorization": "Bearer wrong"}, {"Cookie": f"{COOKIE}=t"}, HERE]
)
@pytest.mark.parametrize("path", ["/", "/session", "/capabilities", "/nothing", "/healthz/"])
async def test_missing_token_gets_401(headers, path):
    answer = await ask(headers=headers, token="t", path=path)
    assert code(answer) == (401, "unauthorized")
    assert answer.headers["www-authenticate"] == "Bearer"


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/login"])
async def test_health_and_login_need_no_token(path):
    assert code(await ask(path=path, token="t")) == "inside"


# -- the gateway's routes --------------------------------------------------------------------


async def test_token_or_dev_mode_opens_channels():
    assert code(await ask("POST", "/v1/publish", headers=BEARER, token="t")) == "inside"
    assert code(await ask("POST", "/v1/publish", dev=True)) == "inside"
    answer = await ask("POST", "/v1/publish", token="t", dev=True)
    assert code(answer) == (401, "unauthorized")
    assert "needs its token" in answer.json()["error"]


async def test_dev_mode_rejects_cross_origin_publish():
    answer = await ask("POST", "/v1/publish", headers=ELSEWHERE, dev=True)
    assert code(answer) == (403, "origin_not_allowed")


# -- Origin --------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
@pytest.mark.parametrize(
    ("headers", "served"),
    [
        ({}, True),
        (HERE, True),
        (ELSEWHERE, False),
        ({"Origin": "null"}, False),
    ],
)
@pytest.mark.parametrize("settings", [{}, {"token": "t"}])
async def test_cross_origin_writes_are_rejected(method, headers, served, settings):
    cookies = COOKIES if settings else {}
    answer = await ask(method, headers={**headers, **cookies}, **settings)
    assert code(answer) == ("inside" if served else (403, "origin_not_allowed"))


async def test_only_dev_mode_admits_another_local_origin():
    headers = {"Origin": "http://127.0.0.1:3000"}
    assert code(await ask("POST", headers=headers, dev=True)) == "inside"
    answer = await ask("POST", headers=headers | COOKIES, token="t")
    assert code(answer) == (403, "origin_not_allowed")


async def test_cross_origin_read_passes_without_token():
    assert code(await ask(headers=ELSEWHERE)) == "inside"


async def test_cross_origin_cookie_is_rejected():
    answer = await ask(headers={**ELSEWHERE, **COOKIES}, token="t")
    assert code(answer) == (403, "origin_not_allowed")


async def test_bearer_token_works_from_any_origin():
    assert code(await ask("POST", headers={**ELSEWHERE, **BEARER}, token="t")) == "inside"


async def test_cross_origin_login_is_rejected():
    answer = await ask("POST", "/login", headers=ELSEWHERE, token="t")
    assert code(answer) == (403, "origin_not_allowed")


async def test_allowed_origin_is_accepted():
    answer = await ask("POST", headers=ELSEWHERE, allow_origins=("https://evil.example",))
    assert code(answer) == "inside"
    answer = await ask("POST", headers={**ELSEWHERE, **COOKIES}, allow_origins=("*",), token="t")
    assert code(answer) == (403, "origin_not_allowed")


@pytest.mark.parametrize(
    ("origin", "served"),
    [
        ("http://localhost:3000", True),
        ("http://127.0.0.1:3000", True),
        ("http://[::1]:3000", True),
        ("https://evil.example", False),
        ("null", False),
    ],
)
async def test_dev_mode_accepts_loopback_origins(origin, served):
    answer = await ask("POST", headers={"Origin": origin}, dev=True)
    assert (code(answer) == "inside") is served


async def test_lifespan_scope_passes_through():
    seen = []

    async def app(scope, receive, send):
        seen.append(scope["type"])

    await Guard(app, ServerSettings(token="t"), TokenCheck("t"))({"type": "lifespan"}, None, None)
    assert seen == ["lifespan"]


# -- metrics -------------------------------------------------------------------------------


async def test_metrics_need_the_token_unless_open():
    assert code(await ask(path="/metrics")) == "inside"
    assert code(await ask(path="/metrics", token="t")) == (401, "unauthorized")
    assert code(await ask(path="/metrics", token="t", headers=BEARER)) == "inside"
    assert code(await ask(path="/metrics", token="t", open_metrics=True)) == "inside"
    assert code(await ask(path="/session", token="t", open_metrics=True)) == (401, "unauthorized")
