"""Credentials are verified once per request, whichever layers handle it."""

import pytest

from tests.server.two_ways import request, serving
from tidegate.config import AccessConfig
from tidegate.gateway.access.api_keys import ApiKeys

KEY = "k" * 32
STREAM = "/v1/stream?channel=room"


@pytest.fixture
async def served():
    async with serving(dev=False, access=AccessConfig(api_keys=(KEY,))) as served:
        yield served


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize(("key", "status"), [(KEY, 200), ("wrong", 401)])
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("GET", STREAM, b""),
        ("HEAD", STREAM, b""),
        ("POST", "/v1/stream", b'{"channel":"room"}'),
        ("POST", "/v1/tickets", b'{"channels":["room"]}'),
        ("POST", "/v1/publish", b'{"channel":"room","type":"m"}'),
    ],
)
async def test_credentials_are_verified_once(
    *, served, monkeypatch, plain, key, status, method, target, body
):
    verified = []
    verify = ApiKeys.grant_of

    def record(keys, text):
        verified.append(text)
        return verify(keys, text)

    monkeypatch.setattr(ApiKeys, "grant_of", record)
    headers = [f"Authorization: Bearer {key}"]
    if body:
        headers += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    # A channel's first subscriber falls back to the application; the second takes the fast path.
    for count in (1, 2):
        reader, writer = await served.connect(plain=plain)
        writer.write(request(target, *headers, method=method) + body)
        assert (await reader.readline()).startswith(b"HTTP/1.1 %d" % status)
        assert verified == [key] * count


async def test_a_grant_does_not_reach_the_next_request_on_the_connection(served):
    await served.drain()
    reader, writer = await served.connect()
    writer.write(request(STREAM, f"Authorization: Bearer {KEY}"))
    assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 503")
    writer.write(request(STREAM))
    assert (await reader.readline()).startswith(b"HTTP/1.1 401")
