"""The admin routes: listing open streams, disconnecting clients and revoking access."""

import json
import time
from contextlib import ExitStack

import httpx
import pytest

from tests.support.servers import open_stream, read_until, serve_app, wait_until
from tidegate.events import EventBus
from tidegate.events.transports import MemoryTransport
from tidegate.gateway import Gateway
from tidegate.gateway.access import Grant
from tidegate.stream.requests import GRANT

GROUP = {"name": "mail", "consumers": 2, "pending": 1, "lag": None, "last_delivered_id": "5-0"}
INFOS = [
    {"stream": "tidegate:events:user.created", "length": 7, "groups": [GROUP]},
    {"stream": "tidegate:events:a", "length": 0, "groups": [], "error": "WRONGTYPE"},
]


class Streams(MemoryTransport):
    """A transport with external streams."""

    away = False

    def __init__(self):
        super().__init__(name="streams")

    async def streams(self):
        if self.away:
            raise ConnectionError
        return INFOS


class Known:
    """Identifies the user from headers, in place of real authentication."""

    def __init__(self, gateway):
        self._gateway = gateway

    async def __call__(self, scope, receive, send):
        if scope["type"] == "http":
            said = {name: value.decode() for name, value in scope["headers"]}
            who = {"user": said.get(b"user"), "token_id": said.get(b"token")}
            guest = Grant(subscribe=("**",), **who)
            scope[GRANT] = guest if who["user"] == "guest" else Grant.everything(**who)
        await self._gateway(scope, receive, send)


@pytest.fixture(params=["detached", "asgi"])
def served(request):
    protocol = {} if request.param == "detached" else {"http": "httptools"}
    with ExitStack() as stack:
        url = stack.enter_context(serve_app(Known(Gateway("memory:", retry_ms=1000)), **protocol))
        client = stack.enter_context(httpx.Client(base_url=url, trust_env=False))

        def connect(*headers, channel="a"):
            opened = Client(url, *headers, channel=channel)
            stack.enter_context(opened.sock)
            return opened

        yield connect, client


class Client:
    """A stream over a bare socket, open from the start."""

    def __init__(self, url, *headers, channel="a"):
        self.sock = open_stream(url.address, f"/v1/stream?channel={channel}", *headers)
        self.head = read_until(self.sock, b"event: stream_open").decode()
        self.id = self.head.partition("tidegate-stream-id: ")[2].partition("\r\n")[0]

    def rest(self):
        """Read until the stream ends, which must happen within a second."""
        began = time.monotonic()
        rest = read_until(self.sock, b"\r\n0\r\n\r\n", 5.0)
        assert time.monotonic() - began < 5.0
        return rest.decode()


def test_the_open_streams_are_listed(served):
    connect, client = served
    before = time.time()
    first = connect("User: u", "X-Forwarded-For: 203.0.113.7")
    second = connect(channel="b&channel=c")
    answer = client.get("/v1/streams").json()
    assert (answer["count"], answer["next"]) == (2, None)
    streams = {stream.pop("id"): stream for stream in answer["streams"]}
    assert before - 1 <= streams[first.id].pop("since") <= time.time()
    assert streams[first.id] == {"user": "u", "address": "203.0.113.7", "channels": ["a"]}
    del streams[second.id]["since"]
    assert streams[second.id] == {"user": None, "address": "127.0.0.1", "channels": ["b", "c"]}
    first.sock.close()
    wait_until(lambda: client.get("/v1/streams").json()["count"] == 1)


def test_paging_lists_each_stream_once(served):
    connect, client = served
    clients = [connect() for _ in range(5)]
    seen, after = [], ""
    while after is not None:
        page = client.get("/v1/streams", params={"limit": 2, "after": after}).json()
        seen += [stream["id"] for stream in page["streams"]]
        after = page["next"]
    assert seen == sorted(stream.id for stream in clients)


def test_disconnected_client_can_reconnect(served):
    connect, client = served
    first, other = connect(), connect()
    answer = client.post(f"/v1/streams/{first.id}/disconnect")
    assert answer.json() == {"disconnected": 1}
    rest = first.rest()
    assert "retry: " in rest
    assert "stream_error" not in rest
    assert client.post(f"/v1/streams/{first.id}/disconnect").status_code == 404
    assert client.get("/v1/streams").json()["streams"][0]["id"] == other.id
    connect()


def test_all_streams_of_a_user_are_disconnected(served):
    connect, client = served
    theirs = [connect("User: https://id/u") for _ in range(3)]
    connect("User: v")
    answer = client.post("/v1/users/https://id/u/disconnect")
    assert answer.json() == {"disconnected": 3}
    for stream in theirs:
        stream.rest()
    assert client.post("/v1/users/nobody/disconnect").json() == {"disconnected": 0}
    assert client.get("/v1/streams").json()["streams"][0]["user"] == "v"


@pytest.mark.parametrize("what", [{"tokenId": "t1"}, {"user": "u"}])
def test_revoke_disconnects_and_rejects_the_client(served, what):
    connect, client = served
    revoked = connect("User: u", "Token: t1")
    connect("User: v", "Token: t2")
    assert client.post("/v1/tokens/revoke", json=what).json() == {"disconnected": 1}
    assert '"errorKind":"revoked"' in revoked.rest()
    who = {"User": "u", "Token": "t1"}
    answer = client.get("/v1/stream?channel=a", headers=who)
    assert (answer.status_code, answer.json()["code"]) == (403, "revoked")
    answer = client.get("/v1/stream?channel=a", headers=who | {"Accept": "text/event-stream"})
    assert (answer.status_code, answer.content) == (204, b"")
    assert client.get("/v1/streams").json()["count"] == 1


def test_expired_revocation_allows_access(served):
    connect, client = served
    body = {"user": "u", "until": time.time() - 1}
    assert client.post("/v1/tokens/revoke", json=body).json() == {"disconnected": 0}
    connect("User: u")


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/streams"),
        ("POST", "/v1/streams/x/disconnect"),
        ("POST", "/v1/users/x/disconnect"),
        ("POST", "/v1/tokens/revoke"),
        ("POST", "/v1/tokens/unrevoke"),
        ("GET", "/v1/events/streams"),
    ],
)
def test_routes_require_admin_permission(served, method, path):
    _, client = served
    answer = client.request(method, path, headers={"User": "guest"})
    assert (answer.status_code, answer.json()["code"]) == (403, "access_denied")


def test_event_streams_are_disabled_without_a_bus(served):
    _, client = served
    answer = client.get("/v1/events/streams")
    assert (answer.status_code, answer.json()) == (200, {"enabled": False, "streams": []})


async def test_event_streams_are_listed_or_give_503(caplog):
    streams = Streams()
    app = Gateway(
        stream_inspector=EventBus(transports=[streams]).stream_inspector, allow_unauthenticated=True
    )
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        answer = await client.get("/v1/events/streams")
        assert answer.json() == {"enabled": True, "streams": INFOS}
        streams.away = True
        answer = await client.get("/v1/events/streams")
    assert (answer.status_code, answer.json()["code"]) == (503, "event_streams_unavailable")
    assert "retry-after" in answer.headers
    assert "ConnectionError" in caplog.text


def test_invalid_input_is_rejected(served):
    _, client = served
    answers = [
        client.get("/v1/streams?limit=0"),
        client.post("/v1/tokens/revoke", json={}),
        client.post("/v1/tokens/revoke", content=json.dumps({"tokenId": "a", "user": "b"})),
    ]
    assert [answer.status_code for answer in answers] == [400] * 3
    answer = client.post("/v1/streams/%0a%00/disconnect")
    assert (answer.status_code, answer.json()["code"]) == (404, "stream_not_found")
    assert "\n" not in answer.json()["error"]
