"""Streams that bypass the router get the same response as from the route."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.server.two_ways import answer_of
from tidegate.server import ServerSettings, create_app
from tidegate.server.fast_path import DirectStreams

STREAM = "/v1/stream"


async def ask(
    app, query, *, path=STREAM, method="GET", headers=(), state=None, until=b"stream_open"
):
    """Send a request, and return the whole response up to the expected text."""
    said = []
    enough = asyncio.Event()
    asked = False

    async def receive():
        nonlocal asked
        if not asked:
            asked = True
            return {"type": "http.request", "body": b"", "more_body": False}
        await enough.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if message["type"] == "http.response.start":
            lines = sorted(b"%b: %b" % header for header in message["headers"])
            said.append(b"%d\n%b\n\n" % (message["status"], b"\n".join(lines)))
        else:
            said.append(message["body"])
            if until in message["body"] or not message.get("more_body", False):
                enough.set()

    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "query_string": query,
        "headers": list(headers),
        "client": ("127.0.0.1", 1),
        "server": ("127.0.0.1", 80),
        "scheme": "http",
        "root_path": "",
        "state": dict(state or {}),
    }
    async with asyncio.timeout(10):
        await app(scope, receive, send)
    return answer_of(b"".join(said).replace(b"\n", b"\r\n"))


@asynccontextmanager
async def served():
    app = create_app(ServerSettings(dev=True))
    async with app.router.lifespan_context(app) as state:
        yield app, state


async def never(scope, receive, send):
    raise AssertionError("it was to be answered in front")


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        (b"channel=room", ()),
        (b"channel=room&channel=hall&tags=a:b", ()),
        (b"channel=room", ((b"last-event-id", b"nonsense"),)),
        (b"channel=room&tail=3", ()),
    ],
)
async def test_direct_stream_matches_the_route(query, headers):
    async with served() as (app, state):
        direct = DirectStreams(never, STREAM, app.state.gateway.stream_now)
        ours = await ask(direct, query, headers=headers, state=state)
        theirs = await ask(app.router, query, headers=headers, state=state)
    assert "stream_open" in ours
    assert ours.split("\r\n\r\n")[:3] == theirs.split("\r\n\r\n")[:3]


@pytest.mark.parametrize(
    "asked",
    [
        {"query": b"x=1"},
        {"query": b"channel=room&from=nowhere"},
        {"query": b"channel=room", "method": "HEAD"},
        {"query": b"channel=room", "path": "/v1/channels/room"},
    ],
    ids=["no channel", "bad input", "HEAD", "another path"],
)
async def test_other_requests_reach_the_router(asked):
    calls = []

    async def routes(scope, receive, send):
        calls.append(scope["path"])
        await app.router(scope, receive, send)

    async with served() as (app, state):
        direct = DirectStreams(routes, STREAM, app.state.gateway.stream_now)
        ours = await ask(direct, **asked, state=state)
    assert ours
    assert len(calls) == 1
