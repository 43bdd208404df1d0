"""Fetching JSON: which responses are valid, and which failures are retryable."""

import pytest

from tests.client.support import scripted
from tidegate.client.http import StateRequest, fetch, fetch_sync
from tidegate.errors import ClientError, LoadFailed


async def both(server, method="GET", **options):
    """Fetch with the async and the sync API, and return both results."""
    question = StateRequest(method, f"{server.url}/x?y=z", "t", {"X-Mine": "1"}, **options)
    return [await fetch(question, None, 20.0), fetch_sync(question, None, 20.0)]


async def test_only_expected_404_code_means_absent():
    with scripted(lambda peer: peer.answer(404, {"error": "no", "code": "none"})) as server:
        assert await both(server, absent="none") == [None, None]
        with pytest.raises(LoadFailed, match=r"returned 404 \(none\): no"):
            await both(server, absent="other")
        with pytest.raises(LoadFailed):
            await both(server)
    no = {"error": "no", "code": "none"}
    with (
        scripted(lambda peer: peer.answer(403, no)) as server,
        pytest.raises(LoadFailed, match="returned 403"),
    ):
        await both(server, absent="none")


async def test_connect_error_is_retryable():
    with scripted(lambda peer: peer.cut()) as server:
        question = StateRequest("GET", f"{server.url}/x?secret", None, None)
        with pytest.raises(ClientError, match="no state could be loaded from http") as raised:
            fetch_sync(question, None, 20.0)
        assert not isinstance(raised.value, LoadFailed)
        assert "secret" not in str(raised.value)
    with pytest.raises(ClientError, match="no state could be loaded from http"):
        fetch_sync(StateRequest("GET", "http://a..b", None, None), None, 20.0)


async def test_non_json_response_is_final():
    with (
        scripted(lambda peer: peer.answer(200, b"<html>")) as server,
        pytest.raises(LoadFailed, match="did not respond with JSON"),
    ):
        await both(server)
