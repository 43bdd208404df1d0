"""Requesting, parsing and validating a session's state."""

import asyncio
import gzip
import json
import socket

import httpx
import pytest

from tests.client.support import scripted
from tidegate.client import Loaded, load_session, load_session_sync
from tidegate.errors import ClientError, LoadFailed

ANSWER = {
    "sessionId": "a1",
    "state": {"n": 1},
    "lastEventId": 7,
    "epoch": "e1",
    "complete": False,
}
LOADED = Loaded({"n": 1}, 7, "e1", complete=False)


def test_load_response_is_parsed():
    assert Loaded.read(ANSWER) == LOADED
    assert Loaded.read(LOADED) is LOADED
    assert Loaded.read({"state": None, "lastEventId": 0}) == Loaded(None)
    assert Loaded.read({"state": 1, "lastEventId": "e1-5"}).last_event_id == "e1-5"


@pytest.mark.parametrize(
    "answer",
    [
        None,
        5,
        [],
        {},
        {"state": 1},
        {"lastEventId": 1},
        {"state": 1, "lastEventId": -1},
        {"state": 1, "lastEventId": "a b"},
        {"state": 1, "lastEventId": True},
        {"state": 1, "lastEventId": 1, "epoch": 5},
        {"state": 1, "lastEventId": 1, "epoch": "a b"},
    ],
)
def test_invalid_load_response_is_rejected(answer):
    with pytest.raises(LoadFailed, match="not a session state"):
        Loaded.read(answer)


async def both(url, **options):
    """Load with the async and the sync API, whose results must be equal."""
    outcomes = []
    for load in (
        lambda: load_session(url, **options),
        lambda: asyncio.to_thread(load_session_sync, url, **options),
    ):
        try:
            outcomes.append(await load())
        except ClientError as error:
            outcomes.append(error)
    first, second = outcomes
    assert type(first) is type(second)
    assert str(first).partition("Error:")[0] == str(second).partition("Error:")[0]
    return first


@pytest.mark.parametrize("end", ["", "/events", "/load"])
async def test_any_session_url_is_accepted(end):
    with scripted(lambda peer: peer.answer(200, ANSWER)) as server:
        assert await both(f"{server.session}{end}", token="t", headers={"X-Mine": "1"}) == LOADED
        for peer in server.requests:
            assert (peer.method, peer.target) == ("POST", "/session/a1/load")
            assert peer.headers["authorization"] == "Bearer t"
            assert peer.headers["x-mine"] == "1"
            assert peer.headers["accept-encoding"] == "identity"


async def test_a_refusal_is_final():
    def script(peer):
        peer.answer(404, {"error": "no such session", "code": "session_not_found"})

    with scripted(script) as server:
        error = await both(server.session)
        assert isinstance(error, LoadFailed)
        assert str(error).endswith(
            "/session/a1/load returned 404 (session_not_found): no such session"
        )


@pytest.mark.parametrize("status", [408, 429, 500, 503])
async def test_temporary_status_is_retryable(status):
    with scripted(lambda peer: peer.answer(status)) as server:
        error = await both(server.session)
        assert type(error) is ClientError
        assert f"returned {status}" in str(error)


@pytest.mark.parametrize("body", [b"<html>", json.dumps([1]).encode(), b'{"state": 1}'])
async def test_invalid_state_response_is_final(body):
    with scripted(lambda peer: peer.answer(200, body)) as server:
        assert isinstance(await both(server.session), LoadFailed)


async def test_oversized_response_is_final(monkeypatch):
    exact = json.dumps(ANSWER).encode()
    monkeypatch.setattr("tidegate.client.http.MAX_STATE", len(exact))

    def endless(peer):
        peer.stream(content_type="application/json")
        while True:
            peer.write(b" " * 2**16)

    with scripted(lambda peer: peer.answer(200, exact)) as server:
        assert await both(server.session) == LOADED
    for script in (lambda peer: peer.answer(200, exact + b" "), endless):
        with scripted(script) as server:
            error = await both(server.session)
            assert isinstance(error, LoadFailed)
            assert f"exceeds the limit of {len(exact)} bytes" in str(error)


async def test_endless_error_body_is_truncated():
    def endless(peer):
        peer.head(403, transfer_encoding="chunked")
        while True:
            peer.write(b" " * 2**16)

    with scripted(endless) as server:
        error = await both(server.session)
        assert isinstance(error, LoadFailed)
        assert "returned 403: Whatever" in str(error)


async def test_compressed_response_is_rejected():
    body = gzip.compress(json.dumps(ANSWER).encode())
    with scripted(lambda peer: peer.answer(200, body, content_encoding="gzip")) as server:
        error = await both(server.session)
        assert isinstance(error, LoadFailed)
        assert str(error).endswith("/load responded with the unrequested content encoding gzip")


async def test_server_error_text_is_sanitized():
    sentence = "\x1b[2J\x9b\u202e\n" * 1000
    with scripted(lambda peer: peer.answer(404, {"error": sentence, "code": sentence})) as server:
        error = await both(server.session)
        assert str(error).isprintable()
        assert len(str(error)) < 1000


async def test_connect_error_is_retryable():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    error = await both(f"http://127.0.0.1:{port}/session/a1")
    assert type(error) is ClientError
    assert "no state could be loaded from" in str(error)


async def test_a_header_that_http_does_not_allow_is_final():
    with scripted(lambda peer: peer.answer()) as server:
        error = await both(server.session, headers={"X": "a\nb"})
        assert isinstance(error, LoadFailed)
        assert "does not allow" in str(error)


async def test_a_url_that_names_no_session_is_refused():
    with pytest.raises(ValueError, match="session/ID"):
        await load_session("http://h/stream")
    with pytest.raises(ValueError, match="session/ID"):
        load_session_sync("http://h/stream")


async def test_a_callers_client_is_used_and_left_open():
    with scripted(lambda peer: peer.answer(200, ANSWER)) as server:
        async with httpx.AsyncClient() as client:
            assert await load_session(server.session, client=client) == LOADED
            assert not client.is_closed
        with httpx.Client() as client:
            assert load_session_sync(server.session, client=client) == LOADED
            assert not client.is_closed
