"""Credentials that expire or are revoked while a stream is open."""

import json
import socket
import time

import httpx
import pytest

from tests.gateway.access.support import SECRET, bearer, rights, token
from tests.gateway.requests import Stream
from tests.support.servers import open_stream, serve_app
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.server import ServerSettings, create_app

KEY = "an-api-key-of-more-than-32-characters"
EVENT_SOURCE = {"Accept": "text/event-stream"}


@pytest.fixture(scope="module")
def served():
    access = AccessConfig(jwt_key=SECRET, api_keys=(KEY,))
    settings = ServerSettings(access=access, gateway=GatewayConfig(broker="memory:"))
    with (
        serve_app(create_app(settings)) as url,
        httpx.Client(base_url=str(url), trust_env=False) as client,
    ):
        yield url, client


def last_words(stream):
    """Read to the end of a stream, and return its last frame's data."""
    while chunk := stream.sock.recv(65536):
        stream.received += chunk
    return json.loads(stream.events[-1].data)["data"]


def test_revocation_closes_stream_and_stops_event_source(served):
    url, client = served
    text = token(sub="eve", jti="eve-1", tidegate=rights("room:*"))
    made = client.post("/v1/tickets", json={"channels": ["room:1"]}, headers=bearer(text)).json()
    path = f"/v1/stream?channel=room:1&ticket={made['ticket']}"
    with Stream(open_stream(url.address, path, "Accept: text/event-stream")) as stream:
        stream.until("stream_open")
        (listed,) = client.get("/v1/streams", headers=bearer(KEY)).json()["streams"]
        assert listed["user"] == "eve"
        before = time.monotonic()
        answer = client.post("/v1/tokens/revoke", json={"tokenId": "eve-1"}, headers=bearer(KEY))
        assert answer.status_code == 200, answer.text
        assert last_words(stream)["errorKind"] == "revoked"
        assert time.monotonic() - before < 10
    assert client.get(path, headers=EVENT_SOURCE).status_code == 204
    assert client.get(path).json()["code"] == "revoked"


def test_stream_resumes_with_a_new_token(served):
    url, client = served
    old = token(exp=time.time() + 1.5, tidegate=rights("room:*"))
    header = f"Authorization: Bearer {old}"
    with Stream(open_stream(url.address, "/v1/stream?channel=room:2", header)) as stream:
        (opened,) = stream.until("stream_open")
        assert last_words(stream)["errorKind"] == "token_expired"
    assert client.get("/v1/stream?channel=room:2", headers=bearer(old)).status_code == 401
    event = {"channel": "room:2", "type": "m"}
    client.post("/v1/publish", json=event, headers=bearer(KEY)).raise_for_status()
    header = f"Authorization: Bearer {token(tidegate=rights('room:*'))}"
    cursor = f"Last-Event-ID: {opened.id}"
    with Stream(open_stream(url.address, "/v1/stream?channel=room:2", header, cursor)) as stream:
        types = [received.type for received in stream.until("replay_complete")]
        assert types == ["stream_open", "m", "replay_complete"]


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/v1/publish", b'{"channel": "room:3", "type": "late"}'),
        ("PUT", "/v1/channels/room:3/snapshot", b'{"state": 1}'),
        ("POST", "/session/late/events", b'{"type": "late"}'),
        ("PUT", "/session/late/snapshot", b'{"state": 1, "lastEventId": 0}'),
    ],
)
def test_revocation_during_upload_rejects_the_write(served, method, path, body):
    url, client = served
    client.post("/session", json={"sessionId": "late"}, headers=bearer(KEY)).raise_for_status()
    name = f"mallory-{path}"
    granted = {"publish": ["room:*", "session/*"]}
    text = token(sub="mallory", jti=name, tidegate=granted)
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {text}\r\n"
    with socket.create_connection(url.address, timeout=20) as sock:
        sock.sendall(f"{head}Content-Length: {len(body)}\r\nExpect: 100-continue\r\n\r\n".encode())
        # It is let in, and its body awaited.
        assert sock.recv(4096).startswith(b"HTTP/1.1 100 ")
        revoked = client.post("/v1/tokens/revoke", json={"tokenId": name}, headers=bearer(KEY))
        revoked.raise_for_status()
        sock.sendall(body)
        answer = sock.recv(4096)
    assert answer.startswith(b"HTTP/1.1 403 ")
    assert b'"revoked"' in answer
    history = client.get("/v1/channels/room:3/history", headers=bearer(KEY)).json()
    assert history["events"] == []
