"""Authorization of each route on a real server: both forms of a denial, and a clean log."""

import hashlib
import json
import logging
import re
import socket
import time
from contextlib import contextmanager

import httpx
import pytest
from starlette.responses import JSONResponse, Response

from tests.gateway.access.support import (
    SECRET,
    Answering,
    bearer,
    jwk,
    private_key,
    public_pem,
    rights,
    token,
)
from tests.gateway.requests import Stream
from tests.gateway.support import damaged
from tests.support.servers import open_stream, serve_app
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.errors import AccessDenied
from tidegate.gateway import Gateway, Namespace
from tidegate.gateway.access import Grant
from tidegate.gateway.access.access import Access, NoCredentials
from tidegate.gateway.access.tickets import Tickets
from tidegate.gateway.access.webhook import Webhook
from tidegate.server import ServerSettings, create_app
from tidegate.sessions import Sessions

KEY = "an-api-key-of-more-than-32-characters"
NOW = int(time.time())
EVENT_SOURCE = {"Accept": "text/event-stream"}
API = {"Accept": "application/json"}


class Served:
    """A server and its client, with shorthand methods."""

    def __init__(self, app, url, client):
        self.app = app
        self.url = url
        self.client = client

    def get(self, path, **headers):
        return self.client.get(path, headers={k.replace("_", "-"): v for k, v in headers.items()})

    def stream(self, query, *headers):
        return Stream(open_stream(self.url.address, f"/v1/stream?{query}", *headers))

    def opened(self, query, *headers):
        """Open a stream, and return the data of its first frame."""
        with self.stream(query, *headers) as stream:
            (first, *_) = stream.until("stream_open")
            return json.loads(first.data)["data"]

    def ticket(self, channels, text, **more):
        answer = self.client.post(
            "/v1/tickets", json={"channels": channels, **more}, headers=bearer(text)
        )
        assert answer.status_code == 200, answer.text
        return answer.json()


@contextmanager
def serving(access=None, **options):
    app = create_app(ServerSettings(access=access or AccessConfig(jwt_key=SECRET), **options))
    with serve_app(app) as url, httpx.Client(base_url=str(url), trust_env=False) as client:
        yield Served(app, url, client)


@pytest.fixture(scope="module")
def served():
    access = AccessConfig(jwt_key=SECRET, api_keys=(KEY,), issuer="me", audience="live")
    with serving(access, gateway=GatewayConfig(broker="memory:")) as server:
        yield server


@pytest.fixture(scope="module")
def public():
    with serving(AccessConfig(jwt_key=public_pem(private_key()))) as server:
        yield server


@pytest.fixture(autouse=True)
def _quiet(caplog):
    """Check that no client input puts a traceback or unescaped text in the log."""
    caplog.set_level(logging.INFO)
    yield
    for record in caplog.get_records("call"):
        assert record.exc_info is None, record
        assert record.getMessage().isprintable(), record


def mine(**claims):
    claims = {"iss": "me", "aud": "live", "tidegate": rights("room:*", "user:{sub}"), **claims}
    return token(**claims)


def refused(answer, status, code):
    assert (answer.status_code, answer.json()["code"]) == (status, code), answer.text
    assert answer.json()["error"].isprintable()


# -- tokens ----------------------------------------------------------------------------------

BAD = {
    "none": ({}, "unauthorized"),
    "another scheme": ({"Authorization": "Basic YTpi"}, "unauthorized"),
    "no token": (bearer("nonsense"), "unauthorized"),
    "expired": (bearer(mine(exp=NOW - 1)), "token_expired"),
    "not yet valid": (bearer(mine(nbf=NOW + 3600)), "unauthorized"),
    "wrong audience": (bearer(mine(aud="other")), "unauthorized"),
    "wrong issuer": (bearer(mine(iss="you")), "unauthorized"),
    "wrong key": (bearer(token("another secret of 32 characters or more")), "unauthorized"),
    "bad claims": (bearer(mine(tidegate={"subscribe": "\x1b[31m"})), "unauthorized"),
    "10 kB": (bearer("x" * 10_000), "unauthorized"),
    "a wrong key of a back end": (bearer(KEY + "x"), "unauthorized"),
    "an expired cookie": ({"Cookie": f"tidegate_token={mine(exp=NOW - 1)}"}, "token_expired"),
}


@pytest.mark.parametrize("form", [EVENT_SOURCE, API], ids=["EventSource", "API client"])
@pytest.mark.parametrize(("headers", "code"), BAD.values(), ids=BAD)
def test_missing_or_invalid_credentials_get_401(served, headers, code, form):
    for path in ("/v1/stream?channel=room:1", "/session/a/events", "/session", "/v1/channels"):
        answer = served.client.get(path, headers={**headers, **form})
        refused(answer, 401, code)
        assert answer.headers["www-authenticate"] == "Bearer"
    answer = served.client.post("/v1/publish", json={}, headers={**headers, **form})
    refused(answer, 401, code)


def forged(algorithm, key):
    """Sign a token in a way that PyJWT refuses: with a public key as the secret, or not at all."""
    import base64
    import hmac

    def part(value):
        return base64.urlsafe_b64encode(value).rstrip(b"=").decode()

    claims = {"sub": "eve", "tidegate": rights("**", admin=True)}
    text = ".".join(
        part(json.dumps(section).encode()) for section in ({"alg": algorithm, "typ": "JWT"}, claims)
    )
    return f"{text}.{part(hmac.digest(key.encode(), text.encode(), 'sha256') if key else b'')}"


@pytest.mark.parametrize("form", [EVENT_SOURCE, API], ids=["EventSource", "API client"])
@pytest.mark.parametrize(
    "text",
    [
        forged("HS256", public_pem(private_key())),
        forged("HS256", public_pem(private_key()).strip()),
        forged("none", None),
        forged("None", None),
        token(private_key(number=1), "RS256", tidegate=rights("**")),
        token(private_key("SECP256R1"), "ES256", tidegate=rights("**")),
    ],
    ids=["RS to HS", "RS to HS, stripped", "none", "None", "wrong key", "wrong kind of key"],
)
def test_a_forged_token_gets_401(public, text, form):
    answer = public.client.get("/v1/stream?channel=a", headers={**bearer(text), **form})
    refused(answer, 401, "unauthorized")
    good = token(private_key(), "RS256", tidegate=rights("a"))
    assert public.opened("channel=a", f"Authorization: Bearer {good}")["denied"] == {}


@pytest.mark.parametrize("bears", ["Authorization: Bearer {}", "Cookie: a=b; tidegate_token={}"])
def test_stream_opens_only_permitted_channels(served, bears):
    header = bears.format(mine())
    opened = served.opened("channel=room:1&channel=user:ada&channel=user:bob&channel=x", header)
    assert set(opened["channels"]) == {"room:1", "user:ada"}
    assert opened["denied"] == {"user:bob": "access_denied", "x": "access_denied"}
    for form in (EVENT_SOURCE, API):
        answer = served.client.get(
            "/v1/stream?channel=user:bob", headers={**bearer(mine()), **form}
        )
        refused(answer, 403, "access_denied")
        answer = served.client.head("/v1/stream?channel=x", headers={**bearer(mine()), **form})
        assert answer.status_code == 403


def test_cross_origin_cookie_is_rejected(served):
    cookie = f"tidegate_token={mine()}"
    for origin, status in (("https://evil.example", 403), (str(served.url), 200)):
        headers = {"Cookie": cookie, "Origin": origin}
        answer = served.client.get("/v1/channels/room:1", headers=headers)
        assert answer.status_code == status
        # Nobody can make a browser send this one.
        answer = served.client.get("/v1/channels/room:1", headers={**bearer(mine()), **headers})
        assert answer.status_code == 200


# -- rights by route -------------------------------------------------------------------------

STATE = {"state": 1}
EVENT = {"type": "m"}
ROUTES = {
    ("GET", "/v1/channels/room:1"): ("subscribe", None),
    ("GET", "/v1/channels/room:1/history"): ("subscribe", None),
    ("GET", "/v1/channels/room:1/snapshot"): ("subscribe", None),
    ("PUT", "/v1/channels/room:1/snapshot"): ("publish", STATE),
    ("DELETE", "/v1/channels/room:1/history"): ("publish", None),
    ("GET", "/v1/channels"): ("admin", None),
    ("POST", "/v1/tickets"): ("subscribe", {"channels": ["room:1"]}),
    ("POST", "/session"): ("publish", {"sessionId": "a"}),
    ("POST", "/session/a/events"): ("publish", EVENT),
    ("PUT", "/session/a/snapshot"): ("publish", {**STATE, "lastEventId": 0}),
    ("POST", "/session/a/load"): ("subscribe", None),
    ("DELETE", "/session/a"): ("publish", None),
}


@pytest.mark.parametrize("right", ["subscribe", "publish", "presence", "admin"])
def test_each_route_requires_its_permission(served, right):
    names = ["room:*", "session/a"]
    own = bearer(mine(tidegate={"admin": True} if right == "admin" else {right: names}))
    served.client.post("/session", json={"sessionId": "a"}, headers=bearer(KEY)).raise_for_status()
    for (method, path), (needed, body) in ROUTES.items():
        answer = served.client.request(method, path, json=body, headers=own)
        if needed == right:
            assert answer.status_code in {200, 202, 204, 404}, (method, path, answer.text)
            assert answer.status_code != 404 or answer.json()["code"] == "snapshot_not_found"
        else:
            refused(answer, 403, "access_denied")


def test_every_route_of_a_session_requires_permission(served):
    own = bearer(mine(tidegate={}))
    routes = [route for route in Sessions().routes if "{session_id}" in route.path]
    assert routes
    for route in routes:
        for method in route.methods - {"HEAD"}:
            answer = served.client.request(method, route.path.format(session_id="a"), headers=own)
            refused(answer, 403, "access_denied")


def test_unknown_session_subpaths_require_authentication(served):
    for method in ("GET", "POST"):
        for path in ("/session/a/other", "/session/a/events/", "/session/a/b/events", "/session/"):
            refused(served.client.request(method, path), 401, "unauthorized")
            for headers in bearer(mine(tidegate={})), bearer(KEY):
                refused(served.client.request(method, path, headers=headers), 404, "not_found")


def test_denial_does_not_reveal_namespaces():
    with serving(namespaces=(Namespace(name="room"),)) as served:
        known = [(method, path) for method, path in ROUTES if "/room:1" in path]
        for headers, status, code in (
            ({}, 401, "unauthorized"),
            (bearer(token(tidegate=rights("other"))), 403, "access_denied"),
        ):
            for method, path in [*known, ("GET", "/v1/stream?channel=room:1")]:
                for asked in (path, path.replace("room", "none")):
                    refused(served.client.request(method, asked, headers=headers), status, code)
        everything = bearer(token(tidegate=rights("**", publish=["**"])))
        for method, path in known:
            answer = served.client.request(method, path.replace("room", "none"), headers=everything)
            refused(answer, 400, "unknown_namespace")


def test_publish_is_authorized_per_event(served):
    body = [{"channel": "room:1", **EVENT}, {"channels": ["x", "room:2"], **EVENT}]
    own = bearer(mine(tidegate={"publish": ["room:*"]}))
    answer = served.client.post("/v1/publish", json=body, headers=own)
    assert answer.status_code == 200
    codes = [(result["channel"], result.get("code")) for result in answer.json()["results"]]
    assert codes == [("room:1", None), ("x", "access_denied"), ("room:2", None)]
    answer = served.client.post("/v1/publish", json=body[0], headers=bearer(mine()))
    assert answer.json()["results"][0]["code"] == "access_denied"


def test_generated_session_id_needs_wildcard_permission(served):
    single_session = bearer(mine(tidegate={"publish": ["session/b"]}))
    every = bearer(mine(tidegate={"publish": ["session/*"]}))
    refused(served.client.post("/session", headers=single_session), 403, "access_denied")
    refused(
        served.client.post("/session", content=b"{", headers=single_session), 403, "access_denied"
    )
    assert (
        served.client.post("/session", json={"sessionId": "b"}, headers=single_session).status_code
        == 201
    )
    assert served.client.post("/session", headers=every).status_code == 201
    refused(served.client.post("/session", content=b"{", headers=every), 400, "invalid_json")


def test_session_list_is_filtered_by_permission(served):
    served.client.post("/session", json={"sessionId": "mine"}, headers=bearer(KEY))
    served.client.post("/session", json={"sessionId": "other"}, headers=bearer(KEY))

    def listed(**claims):
        answer = served.client.get("/session", headers=bearer(mine(tidegate=claims)))
        return {session["sessionId"] for session in answer.json()["sessions"]}

    assert listed(subscribe=["session/mine"]) == {"mine"}
    assert listed() == set()
    assert {"mine", "other"} <= listed(admin=True)


@pytest.mark.slow
def test_the_tags_of_a_grant_are_enforced(served):
    red = mine(tidegate=rights("tagged", tags={"team": "red"}))
    headers = f"Authorization: Bearer {red}"
    with served.stream("channel=tagged", headers) as stream:
        stream.until("stream_open")
        for team in ("blue", "red"):
            body = {"channel": "tagged", "type": "m", "data": team, "tags": {"team": team}}
            served.client.post("/v1/publish", json=body, headers=bearer(KEY)).raise_for_status()
        events = [event for event in stream.until("m") if event.type == "m"]
        assert [json.loads(event.data)["data"] for event in events] == ["red"]
    for query, code in (("tags=team:blue", 403), ("", 200)):
        with served.stream(f"channel=tagged&{query}", headers) as stream:
            stream.received = stream.sock.recv(65536)
            assert stream.headers["status"].startswith(f"HTTP/1.1 {code}")
    for part in ("history", "snapshot"):
        answer = served.client.get(f"/v1/channels/tagged/{part}", headers=bearer(red))
        refused(answer, 403, "access_denied")


# -- tickets ---------------------------------------------------------------------------------


def test_ticket_is_reusable_for_its_channels(served):
    now = time.time()
    made = served.ticket(["room:1", "user:ada"], mine())
    assert now + 3500 < made["expires"] <= now + 3700
    for _ in range(3):
        opened = served.opened(
            f"channel=room:1&ticket={made['ticket']}", "Accept: text/event-stream"
        )
        assert opened["denied"] == {}
    opened = served.opened(f"channel=room:1&channel=room:2&ticket={made['ticket']}")
    assert opened["denied"] == {"room:2": "access_denied"}


def test_ticket_expiry_is_capped_by_grant(served):
    ends = int(time.time()) + 600
    made = served.ticket(["room:1"], mine(exp=ends), ttl=86400)
    assert made["expires"] == ends
    assert served.ticket(["room:1"], mine(), ttl=1.5)["expires"] <= time.time() + 2


@pytest.mark.parametrize("form", [EVENT_SOURCE, API], ids=["EventSource", "API client"])
def test_misused_or_tampered_ticket_is_rejected(served, form):
    ticket = served.ticket(["room:1"], mine())["ticket"]
    old = Tickets(SECRET.encode()).make(Grant(user="ada"), ["room:1"], NOW - 1)
    for text, channel, status, code in (
        (ticket, "room:2", 403, "access_denied"),
        (ticket, "user:ada", 403, "access_denied"),
        (damaged(ticket), "room:1", 401, "unauthorized"),
        (ticket + "%0d%0a", "room:1", 401, "unauthorized"),
        ("x" * 10_000, "room:1", 401, "unauthorized"),
        ("", "room:1", 401, "unauthorized"),
        (old, "room:1", 401, "token_expired"),
    ):
        answer = served.client.get(f"/v1/stream?channel={channel}&ticket={text}", headers=form)
        refused(answer, status, code)


def test_ticket_cannot_publish_or_issue_tickets(served):
    ticket = served.ticket(["room:1", "session/t"], bearer_everything())["ticket"]
    for path, body in (
        ("/v1/publish", {"channel": "room:1", **EVENT}),
        ("/v1/tickets", {"channels": ["room:1"]}),
        ("/session/t/events", EVENT),
    ):
        refused(served.client.post(f"{path}?ticket={ticket}", json=body), 401, "unauthorized")
    answer = served.client.delete(f"/v1/channels/room:1/history?ticket={ticket}")
    refused(answer, 401, "unauthorized")


def bearer_everything():
    return mine(tidegate=rights("**", publish=["**"]))


def test_ticket_reads_a_session(served):
    served.client.post("/session", json={"sessionId": "t"}, headers=bearer(KEY))
    ticket = served.ticket(["session/t"], bearer_everything())["ticket"]
    with Stream(open_stream(served.url.address, f"/session/t/events?ticket={ticket}")) as stream:
        stream.received = stream.sock.recv(65536)
        assert stream.headers["status"].startswith("HTTP/1.1 200")
    refused(served.client.get(f"/session/a/events?ticket={ticket}"), 403, "access_denied")


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        ({}, 400, "invalid_body"),
        ({"channels": []}, 400, "channel_required"),
        ({"channels": ["a b"]}, 400, "invalid_channel"),
        ({"channels": ["session/a:b/c"]}, 400, "invalid_channel"),
        ({"channels": ["room:*"]}, 400, "invalid_channel"),
        ({"channels": [f"room:{n}" for n in range(101)]}, 400, "too_many_channels"),
        ({"channels": ["room:1"], "ttl": 0}, 400, "invalid_ttl"),
        ({"channels": ["room:1"], "ttl": 86401}, 400, "invalid_ttl"),
        ({"channels": ["room:1"], "ttl": "1h"}, 400, "invalid_body"),
        ({"channels": ["room:1", "x"]}, 403, "access_denied"),
    ],
)
def test_invalid_ticket_request_is_rejected(served, body, status, code):
    refused(served.client.post("/v1/tickets", json=body, headers=bearer(mine())), status, code)


def test_ticket_request_body_is_limited(served):
    names = [f"{'x' * 197}{number:03}" for number in range(100)]
    assert served.ticket(names, KEY)["ticket"]
    answer = served.client.post("/v1/tickets", content=b" " * 32769, headers=bearer(KEY))
    refused(answer, 413, "body_too_large")
    assert "32768" in answer.json()["error"]


def test_tickets_work_with_the_server_token():
    with serving(AccessConfig(), token="a-token") as served:
        made = served.ticket(["room:1"], "a-token")
        opened = served.opened(f"channel=room:1&channel=x&ticket={made['ticket']}")
        assert opened["denied"] == {"x": "access_denied"}
        changed = served.client.get(f"/v1/stream?channel=room:1&ticket=x{made['ticket']}")
        refused(changed, 401, "unauthorized")
        refused(served.client.get("/v1/stream?channel=room:1"), 401, "unauthorized")
        refused(served.client.get(f"/?ticket=x{made['ticket']}"), 401, "unauthorized")


# -- revocation ------------------------------------------------------------------------------


@pytest.mark.parametrize("named", [{"token_id": "7"}, {"user": "eve"}])
def test_revoked_client_gets_204(served, named):
    text = mine(sub="eve", jti="7")
    ticket = served.ticket(["room:1"], text)["ticket"]
    revocations = served.app.state.gateway.access.revocations
    revocations.revoke(**named, until=time.time() + 5)
    try:
        for query, headers in ((f"&ticket={ticket}", {}), ("", bearer(text))):
            url = f"/v1/stream?channel=room:1{query}"
            assert served.client.get(url, headers={**headers, **EVENT_SOURCE}).status_code == 204
            refused(served.client.get(url, headers={**headers, **API}), 403, "revoked")
        answer = served.client.get("/session/a/events", headers={**bearer(text), **EVENT_SOURCE})
        assert answer.status_code == 204
    finally:
        revocations._entries.clear()


# -- what else clients send ------------------------------------------------------------------


@pytest.mark.parametrize("form", [EVENT_SOURCE, API], ids=["EventSource", "API client"])
@pytest.mark.parametrize(
    ("query", "code"),
    [
        ("&".join(f"channel=room:{n}" for n in range(101)), "too_many_channels"),
        ("channel=room%0a1", "invalid_channel"),
        ("channel=%1b%5b31m", "invalid_channel"),
        ("", "channel_required"),
    ],
)
def test_invalid_stream_query_gets_400(served, query, code, form):
    answer = served.client.get(f"/v1/stream?{query}", headers={**bearer(mine()), **form})
    refused(answer, 400, code)


@pytest.mark.parametrize("body", [b"{", b"\xff", b"[" * 5000, b'{"channel": "\x1b[31m"}'])
@pytest.mark.parametrize("path", ["/v1/publish", "/v1/stream", "/v1/tickets"])
def test_bad_json_gets_400(served, path, body):
    answer = served.client.post(path, content=body, headers=bearer(mine()))
    assert (answer.status_code, answer.json()["code"][:8]) == (400, "invalid_")


def test_cursor_grants_no_channel_access(served):
    own = f"Authorization: Bearer {mine()}"
    publish = {"json": {"channel": "secret", "type": "m"}, "headers": bearer(KEY)}
    served.client.post("/v1/publish", **publish).raise_for_status()
    theirs = served.client.head("/v1/stream?channel=secret", headers=bearer(KEY))
    with served.stream("channel=secret&from=beginning", f"Authorization: Bearer {KEY}") as stream:
        cursor = stream.until("replay_complete")[-1].id
    assert theirs.status_code == 200
    opened = served.opened("channel=room:1", own, f"Last-Event-ID: {cursor}")
    assert list(opened["channels"]) == ["room:1"]
    assert opened["channels"]["room:1"]["recovered"] is False
    refused(
        served.get(
            "/v1/stream?channel=secret", authorization=f"Bearer {mine()}", last_event_id=cursor
        ),
        403,
        "access_denied",
    )
    for broken in (damaged(cursor), "x" * 10_000, "nonsense"):
        with served.stream("channel=room:1", own, f"Last-Event-ID: {broken}") as stream:
            _, event, *_ = stream.until("replay_complete")
            assert json.loads(event.data)["data"]["reason"] == "cursor_invalid"


# -- JWKS, a callable, a webhook --------------------------------------------------------------


def test_jwks_keys_are_fetched_and_refreshed(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    keys = [jwk(private_key(), kid="one")]
    issuer = Answering(lambda request, body: JSONResponse({"keys": keys}))
    with serve_app(issuer.app) as url, serving(AccessConfig(jwks_url=f"{url}/")) as served:
        first = token(private_key(), "RS256", headers={"kid": "one"}, tidegate=rights("a"))
        for _ in range(3):
            served.opened("channel=a", f"Authorization: Bearer {first}")
        assert len(issuer.asked) == 1
        changed = private_key(number=1)
        second = token(changed, "RS256", headers={"kid": "two"}, tidegate=rights("a"))
        refused(served.get("/v1/channels/a", **bearer(second)), 401, "unauthorized")
        keys[:] = [jwk(changed, kid="two")]
        assert served.get("/v1/channels/a", **bearer(second)).status_code == 200
        refused(served.get("/v1/channels/a", **bearer(first)), 401, "unauthorized")


def test_unavailable_issuer_is_a_retryable_error(monkeypatch, caplog):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    issuer = Answering(lambda request, body: Response("away", 500))
    with serve_app(issuer.app) as url, serving(AccessConfig(jwks_url=f"{url}/")) as served:
        headers = bearer(token(private_key(), "RS256"))
        answer = served.client.get("/v1/stream?channel=a", headers={**headers, **EVENT_SOURCE})
        assert answer.status_code == 200
        assert re.search(r'retry: \d{5}\n\n.*"access_unavailable"', answer.text, re.DOTALL)
        answer = served.client.get("/v1/stream?channel=a", headers={**headers, **API})
        refused(answer, 503, "access_unavailable")
        assert 10 <= int(answer.headers["retry-after"]) <= 30


def test_webhook_authorizes_clients(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")

    def answer(request, body):
        known = json.loads(body)["cookie"] == "session=ada"
        return JSONResponse({"sub": "ada", "tidegate": rights("a")}, 200 if known else 401)

    other = Answering(answer)
    with serve_app(other.app) as url, serving(AccessConfig(webhook=f"{url}/")) as served:
        for _ in range(3):
            opened = served.opened("channel=a&channel=b", "Cookie: session=ada")
            assert opened["denied"] == {"b": "access_denied"}
        assert len(other.asked) == 1
        refused(served.get("/v1/channels/a", cookie="session=eve"), 401, "unauthorized")
        refused(served.get("/session/x/events", cookie="session=ada"), 403, "access_denied")
        assert json.loads(other.asked[-1])["channels"] == ["session/x"]


@pytest.mark.parametrize("setting", ["jwks_url", "webhook"])
def test_a_revoked_user_is_refused_before_anything_is_cached(monkeypatch, setting):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    claims = {"sub": "eve", "tidegate": rights("a")}
    bodies = {"jwks_url": {"keys": [jwk(private_key(), kid="one")]}, "webhook": claims}
    other = Answering(lambda request, body: JSONResponse(bodies[setting]))
    headers = bearer(token(private_key(), "RS256", headers={"kid": "one"}, **claims))
    with serve_app(other.app) as url, serving(AccessConfig(**{setting: f"{url}/"})) as served:
        served.app.state.gateway.access.revocations.revoke(user="eve", until=float("inf"))
        refused(served.get("/v1/channels/a", **headers), 403, "revoked")


async def test_a_request_does_not_reuse_a_webhooks_grant_for_other_channels():
    class Application:
        async def request(self, method, body, statuses):
            status = 200 if body["channels"] == ["public"] else 403
            return status, json.dumps({"tidegate": rights("**")}).encode()

    access = Access(Tickets(b""), webhook=Webhook(Application(), ttl=600))
    request = _request()
    for _ in range(2):  # the second grant comes from the cache
        await access.grant(request, ["public"])
    with pytest.raises(AccessDenied, match="do not allow"):
        await access.grant(request, ["private"])


async def test_a_revocation_overrides_the_authorize_callback():
    access = Access(Tickets(b""), authorize=authorize)
    access.revocations.revoke(user="eve", until=float("inf"))
    with pytest.raises(AccessDenied, match="revoked"):
        await access.grant(_request(headers=[(b"x-user", b"eve")]))


async def authorize(request, channels):
    match request.headers.get("x-user"):
        case None:
            return None
        case "broken":
            return "ada"
        case "banned":
            raise AccessDenied(403, "banned", "you are banned")
        case user:
            return Grant(user=user, subscribe=("user:{sub}",), publish=tuple(channels))


def test_authorize_callback_grants_permissions(caplog):
    gateway = Gateway(
        authorize=authorize,
        namespaces=[Namespace(name="user"), Namespace(name="news", anonymous=True)],
    )
    with serve_app(gateway) as url, httpx.Client(base_url=str(url), trust_env=False) as client:
        served = Served(gateway, url, client)
        assert served.opened("channel=user:ada", "X-User: ada")["denied"] == {}
        assert served.opened("channel=news:1")["denied"] == {}
        assert served.opened("channel=news:1&channel=user:a")["denied"] == {
            "user:a": "access_denied"
        }
        refused(served.get("/v1/channels/user:ada"), 401, "unauthorized")
        refused(served.get("/v1/channels/user:ada", x_user="bob"), 403, "access_denied")
        refused(served.get("/v1/channels/user:ada", x_user="banned"), 403, "banned")
        refused(served.get("/v1/channels/user:ada", x_user="broken"), 503, "access_unavailable")
        assert "authorize must return a Grant or None, not str" in caplog.text
        body = {"channel": "user:x", "type": "m"}
        answer = client.post("/v1/publish", json=body, headers={"x-user": "ada"})
        assert answer.json()["results"][0]["id"]
        made = client.post(
            "/v1/tickets", json={"channels": ["user:ada"]}, headers={"x-user": "ada"}
        ).json()
        assert served.opened(f"channel=user:ada&ticket={made['ticket']}")["denied"] == {}


async def test_failing_authorize_callback_denies_access(caplog):
    async def failing(request, channels):
        raise LookupError("no database")

    access = Access(Tickets(b""), authorize=failing)
    request = _request()
    with pytest.raises(AccessDenied) as caught:
        await access.grant(request)
    assert caught.value.code == "access_unavailable"
    assert "no database" in caplog.text
    caplog.clear()


def _request(**more):
    from starlette.requests import Request

    return Request(
        {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": [], **more}
    )


async def test_grant_in_scope_takes_precedence():
    access = Access(Tickets(b""))
    with pytest.raises(NoCredentials):
        await access.grant(_request())
    grant = Grant(user="ada")
    assert await access.grant(_request(**{"tidegate.grant": grant})) is grant
    old = Grant(user="ada", expires=1.0)
    with pytest.raises(AccessDenied, match="expired"):
        await access.grant(_request(**{"tidegate.grant": old}))


def test_authorize_and_access_are_mutually_exclusive():
    with pytest.raises(ValueError, match="either"):
        Gateway(authorize=authorize, access=Access(Tickets(b"")))


# -- without any of it -----------------------------------------------------------------------


def test_dev_mode_allows_anonymous_but_enforces_tokens():
    with serving(dev=True) as served:
        assert served.client.get("/v1/channels").status_code == 200
        assert served.client.post("/session").status_code == 201
        refused(served.get("/v1/channels", authorization="Bearer x"), 401, "unauthorized")
        opened = served.opened(
            "channel=a&channel=b", f"Authorization: Bearer {token(tidegate=rights('a'))}"
        )
        assert opened["denied"] == {"b": "access_denied"}
        answer = served.client.post("/session", headers={"Origin": "https://evil.example"})
        refused(answer, 403, "origin_not_allowed")


# -- ways around -----------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["%0A", "%0D%0A", "%00", "%09"])
def test_control_character_in_path_is_rejected(served, end):
    served.client.post("/session", json={"sessionId": "victim"}, headers=bearer(KEY))
    nothing = bearer(mine(tidegate={}))
    for method, path, body in (
        ("GET", "/session/victim/events", None),
        ("POST", "/session/victim/events", EVENT),
        ("PUT", "/session/victim/snapshot", {**STATE, "lastEventId": 0}),
        ("POST", "/session/victim/load", None),
        ("POST", "/session", {"sessionId": "new"}),
        ("GET", "/metrics", None),
        ("GET", "/v1/streams", None),
    ):
        answer = served.client.request(method, path + end, json=body, headers=nothing)
        refused(answer, 400, "invalid_path")


def test_reencoded_signature_does_not_bypass_revocation(served):
    # A user of its own: other tests' tokens of the same second would be the same text.
    text = mine(sub="mallory")
    assert served.get("/v1/channels/room:1", **bearer(text)).status_code == 200
    name = hashlib.sha256(text.rpartition(".")[0].encode()).hexdigest()[:32]
    admin = bearer(mine(sub="root", tidegate={"admin": True}))
    answer = served.client.post("/v1/tokens/revoke", json={"tokenId": name}, headers=admin)
    assert answer.status_code == 200
    for written in (text, f"{text}=", f"{text}=="):
        answer = served.get("/v1/channels/room:1", **bearer(written))
        assert answer.status_code in {401, 403}


def test_tagged_grant_cannot_read_sessions(served):
    served.client.post("/session", json={"sessionId": "t"}, headers=bearer(KEY))
    red = bearer(mine(tidegate=rights("**", tags={"team": "red"})))
    refused(served.client.get("/session/t/events", headers=red), 403, "access_denied")
    refused(served.client.post("/session/t/load", headers=red), 403, "access_denied")


def test_surrogate_in_subject_is_rejected(served):
    refused(served.get("/v1/channels/room:1", **bearer(mine(sub="\ud800"))), 401, "unauthorized")


def test_client_publisher_cannot_modify_the_channel():
    space = Namespace(name="chat", publish_from_client=True, snapshot="stored")
    with serving(namespaces=(space,)) as served:
        reader = bearer(token(tidegate=rights("chat:1")))
        event = {"channel": "chat:1", **EVENT}
        answer = served.client.post("/v1/publish", json=event, headers=reader)
        assert "code" not in answer.json()["results"][0]
        path = "/v1/channels/chat:1"
        refused(served.client.delete(f"{path}/history", headers=reader), 403, "access_denied")
        answer = served.client.put(f"{path}/snapshot", json=STATE, headers=reader)
        refused(answer, 403, "access_denied")


def test_invalid_ticket_grants_nothing():
    space = Namespace(name="open", anonymous=True)
    with serving(AccessConfig(), token="sesame", namespaces=(space,)) as served:
        for query in ("", "?ticket=x"):
            answer = served.client.post(f"/v1/tickets{query}", json={"channels": ["open:a"]})
            refused(answer, 401, "unauthorized")
            refused(served.client.get(f"/v1/openapi.json{query}"), 401, "unauthorized")
        ticket = served.ticket(["open:a"], "sesame")["ticket"]
        assert served.client.get(f"/v1/openapi.json?ticket={ticket}").status_code == 200


def test_unauthenticated_request_is_rejected_before_its_body(served):
    for path in ("/v1/tickets", "/v1/stream", "/v1/publish"):
        with socket.create_connection(served.url.address, 20) as client:
            # The rest of the body never comes.
            head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 900000\r\n\r\nx"
            client.sendall(head.encode())
            assert client.recv(65536).startswith(b"HTTP/1.1 401")


@pytest.mark.parametrize("origin", ["https://evil.example", "https://app.example", None])
def test_cookie_authorization_rejects_cross_origin_writes(origin):
    async def authorize(request, channels):
        return Grant.everything(user=request.cookies["session"])

    gateway = Gateway(authorize=authorize, allow_origins=["https://app.example"])
    with serve_app(gateway) as url, httpx.Client(base_url=str(url), trust_env=False) as client:
        headers = {"Cookie": "session=ada", **({"Origin": origin} if origin else {})}
        answer = client.post("/v1/publish", json={"channel": "a", **EVENT}, headers=headers)
        if origin == "https://evil.example":
            refused(answer, 403, "origin_not_allowed")
        else:
            assert answer.status_code == 200
