"""A POST is retried only if the failure is temporary and the retry is safe."""

import asyncio

import pytest

from tests.client.support import in_turn, scripted
from tests.support.servers import eventually
from tidegate.client import http
from tidegate.client.http import Poster
from tidegate.errors import ClientError, PublishRefused


def poster(**options):
    return Poster(**{"random": lambda: 0.0, **options})


def accept(peer):
    peer.answer(200, {"n": 1})


async def post(server, *, idempotent=True, deadline=20.0, **options):
    made = poster(**options)
    try:
        url = server if isinstance(server, str) else f"{server.url}/x"
        return await made.post(url, {"a": 1}, dict, deadline, idempotent=idempotent)
    finally:
        await made.aclose()


async def test_post_decodes_response_and_merges_headers():
    with scripted(accept) as server:
        made = poster(token="t", headers={"X": "1", "Y": "1"}, own={"x": "2"})
        assert await made.post(f"{server.url}/x", {"a": 1}, dict, 20.0) == {"n": 1}
        await made.aclose()
        (peer,) = server.requests
        assert (peer.method, peer.target, peer.body) == ("POST", "/x", b'{"a":1}')
        assert (peer.headers["x"], peer.headers["y"]) == ("2", "1")
        assert peer.headers["authorization"] == "Bearer t"


@pytest.mark.parametrize("status", [408, 429, 500, 502, 503, 504])
async def test_idempotent_post_retries_temporary_statuses(status):
    with scripted(in_turn(lambda peer: peer.answer(status), accept)) as server:
        assert await post(server) == {"n": 1}
        assert len(server.requests) == 2
        assert server.requests[0].body == server.requests[1].body


async def test_idempotent_post_retries_after_timeout(monkeypatch):
    monkeypatch.setattr(http, "ATTEMPT_TIMEOUT", 0.05)
    with scripted(in_turn(lambda peer: peer.wait_gone(), accept)) as server:
        assert await post(server) == {"n": 1}
        await eventually(lambda: not server.open)


@pytest.mark.parametrize("status", [301, 400, 401, 403, 404, 409, 413])
async def test_rejection_is_not_retried(status):
    with scripted(lambda peer: peer.answer(status, {"error": "no", "code": "c"})) as server:
        with pytest.raises(PublishRefused, match="no") as raised:
            await post(server)
        assert (raised.value.status, raised.value.code) == (status, "c")
        assert len(server.requests) == 1


@pytest.mark.parametrize("status", [408, 429, 500, 503])
async def test_non_idempotent_post_is_not_retried(status):
    with scripted(in_turn(lambda peer: peer.answer(status), accept)) as server:
        with pytest.raises((PublishRefused, ClientError)):
            await post(server, idempotent=False)
        assert len(server.requests) == 1


async def test_retry_after_is_honoured():
    waits = iter([0.0, 0.5])
    with scripted(
        in_turn(lambda peer: peer.answer(503, retry_after="Thu, 01 Jan 1970 00:00:10 GMT"), accept)
    ) as server:
        assert await post(server, now=lambda: 10.0, random=lambda: next(waits)) == {"n": 1}


async def test_on_state_reports_each_wait():
    told = []
    scripts = [lambda peer: peer.cut(), lambda peer: peer.answer(503, {"error": "later"}), accept]
    with scripted(in_turn(*scripts)) as server:
        assert await post(server, on_state=told.append, random=lambda: 0.01) == {"n": 1}
    assert [(state.phase, state.attempt, state.delay > 0) for state in told] == [
        ("waiting", 1, True),
        ("waiting", 2, True),
    ]
    assert "Error" in told[0].cause
    assert "later" in told[1].cause


async def test_retry_after_beyond_deadline_raises():
    with scripted(lambda peer: peer.answer(503, {"error": "later"}, retry_after="60")) as server:
        with pytest.raises(PublishRefused, match="later"):
            await post(server, deadline=30.0)
        assert len(server.requests) == 1


async def test_without_retries_the_first_failure_raises():
    with scripted(lambda peer: peer.answer(500)) as server:
        with pytest.raises(ClientError, match="returned 500"):
            await post(server, retries=False)
        assert len(server.requests) == 1


async def test_invalid_response_is_not_retried():
    with scripted(lambda peer: peer.answer(200, [1])) as server:
        with pytest.raises(ClientError, match="sent an invalid response"):
            await post(server)
        assert len(server.requests) == 1


async def test_a_cancelled_call_leaves_no_connection():
    with scripted(lambda peer: peer.wait_gone()) as server:
        made = poster()
        call = asyncio.create_task(made.post(f"{server.url}/x", {}, dict, 20.0, idempotent=True))
        await eventually(lambda: server.requests)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await eventually(lambda: not server.open)
        await made.aclose()
