import logging

import fastapi
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount, Route
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from tests.stream.takers import BY_ASGI, WRITTEN, Taker, TakerResponse, ask, parted, turns
from tests.support.servers import serve_app, wait_until
from tidegate.stream.detach import DetachedSocket, detach_of

LOOPS = pytest.mark.parametrize("loop", ["uvloop", "asyncio"])


class Marking(BaseHTTPMiddleware):
    """Adds a header to each response."""

    def __init__(self, app, name):
        super().__init__(app)
        self.name = name

    async def dispatch(self, request, call_next):
        response = await call_next(request)
        response.headers[self.name] = "there"
        return response


class Wrapping:
    """Pure ASGI: wraps receive and send, adds a header, and forwards a few iterations later."""

    def __init__(self, app):
        self.app = app

    async def __call__(self, scope, receive, send):
        async def wrapped_receive():
            return await receive()

        async def wrapped_send(message):
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], (b"x-pure", b"there")]}
            await turns()
            await send(message)

        await self.app(dict(scope), wrapped_receive, wrapped_send)


class Hiding:
    """Needs to see the body, and therefore removes the extension."""

    def __init__(self, app):
        self.app = app

    async def __call__(self, scope, receive, send):
        extensions = {**scope.get("extensions", {})}
        extensions.pop("tidegate.detach", None)
        await self.app({**scope, "extensions": extensions}, receive, send)


def routed(taker, *middleware):
    async def endpoint(request):
        return TakerResponse(taker)

    return Starlette(routes=[Route("/", endpoint)], middleware=list(middleware))


def mounted(taker):
    return Starlette(
        routes=[Mount("/sub", Starlette(routes=[Mount("/app", routed(taker))]))],
        middleware=[Middleware(Marking, name="x-outer")],
    )


def by_fastapi(taker):
    app = fastapi.FastAPI()

    async def guarded() -> int:
        return 1

    @app.get("/")
    async def endpoint(dependency: int = fastapi.Depends(guarded)) -> fastapi.Response:
        return TakerResponse(taker)

    app.add_middleware(Marking, name="x-one")
    return app


STACKS = {
    "bare": (lambda taker: taker, []),
    "routed": (routed, []),
    "mounted": (mounted, [b"x-outer: there"]),
    "fastapi": (by_fastapi, [b"x-one: there"]),
    "cors": (
        lambda taker: routed(taker, Middleware(CORSMiddleware, allow_origins=["*"])),
        [b"access-control-allow-origin: *"],
    ),
    "gzip": (lambda taker: routed(taker, Middleware(GZipMiddleware)), []),
    "base": (lambda taker: routed(taker, Middleware(Marking, name="x-one")), [b"x-one: there"]),
    "bases": (
        lambda taker: routed(
            taker,
            Middleware(CORSMiddleware, allow_origins=["*"]),
            Middleware(Marking, name="x-one"),
            Middleware(Wrapping),
            Middleware(Marking, name="x-two"),
            Middleware(GZipMiddleware),
        ),
        [
            b"x-one: there",
            b"x-two: there",
            b"x-pure: there",
            b"access-control-allow-origin: *",
        ],
    ),
    "pure": (Wrapping, [b"x-pure: there"]),
}


@LOOPS
@pytest.mark.parametrize("name", STACKS)
def test_detach_keeps_middleware_headers(name, loop, caplog):
    build, expected = STACKS[name]
    taker = Taker()
    path = "/sub/app/" if name == "mounted" else "/"
    with serve_app(build(taker), loop=loop) as url:
        for number in (1, 2):
            head, body = parted(ask(url, "origin: http://a", "accept-encoding: gzip", path=path))
            assert head[0] == b"http/1.1 200 ok"
            assert b"content-type: text/event-stream" in head
            assert set(expected) <= set(head)
            assert body == WRITTEN
            wait_until(lambda count=number: taker.returned == count)
        wait_until(lambda: not url.server.server_state.tasks)
        assert not url.server.server_state.connections
        assert url.server.server_state.total_requests == 2
    assert taker.prepared == [True, True]
    assert all(isinstance(socket, DetachedSocket) and socket.chunked for socket in taker.taken)
    assert taker.after == [{"type": "http.disconnect"}] * 2
    assert [record for record in caplog.records if record.levelno > logging.DEBUG] == []


@LOOPS
@pytest.mark.parametrize("accepted", ["gzip", "identity"])
def test_detach_respects_delayed_start_and_content_encoding(loop, accepted):
    class Plain(Taker):
        def __init__(self):
            super().__init__()
            self.headers = [(b"content-type", b"text/plain")]

    taker = Plain()
    app = routed(taker, Middleware(GZipMiddleware, minimum_size=1))
    with serve_app(app, loop=loop) as url:
        head, body = parted(ask(url, f"accept-encoding: {accepted}"))
    assert taker.prepared == [True]
    if accepted == "gzip":
        assert taker.taken == [None]
        assert b"content-encoding: gzip" in head
        assert body.startswith(b"\x1f\x8b")
    else:
        assert taker.taken[0] is not None
        assert body == WRITTEN


def test_middleware_can_remove_the_extension():
    taker = Taker()
    with serve_app(Hiding(taker)) as url:
        assert parted(ask(url))[1] == BY_ASGI
    assert taker.offered == [False]


@pytest.mark.parametrize("http", [HttpToolsProtocol, H11Protocol])
def test_other_protocols_do_not_offer_detach(http):
    taker = Taker()
    with serve_app(taker, http=http) as url:
        assert parted(ask(url))[1] == BY_ASGI
    assert taker.offered == [False]


@pytest.mark.parametrize(
    "scope",
    [
        {},
        {"extensions": None},
        {"extensions": {}},
        {"extensions": {"tidegate.detach": {"version": 2}}},
        {"extensions": {"tidegate.detach": {}}},
    ],
)
def test_missing_or_incompatible_extension_returns_none(scope):
    assert detach_of(scope) is None
