"""The demo application: Tidegate sessions in a Starlette app, with fault injection routes.

A real application needs only what is in `create_app`: two `Sessions`, their routes and a
lifespan. The rest injects faults.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs

from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route

from examples.demo.story import tell
from tidegate.sessions import Sessions
from tidegate.stream import Drain
from tidegate.stream.transport import transport_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from tidegate import Channel
    from tidegate.stream.transport import TransportExtension

PAGE = Path(__file__).parent / "page"
SMALL_RING = 64
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


def create_app(stop: Callable[[], None]) -> Starlette:
    """Create the application.

    Args:
        stop: called when the page asks for a restart and all streams have ended.
    """
    drain = Drain()
    seen: Counter[str] = Counter()

    def on_diagnostic(session_id: str, kind: str, data: dict[str, Any]) -> None:
        # Reporting on the diagnostics session itself would cause a feedback loop.
        if session_id != "diagnostics":
            report = {"session": session_id, "kind": kind, "data": data}
            sessions.create("diagnostics").publish("diagnostic", report)
        seen[kind] += session_id == "flood"

    options: dict[str, Any] = {
        "allow_unauthenticated": True,  # a local demo
        "drain": drain,
        "idle_seconds": None,
        "retry_ms": 1000,
        "on_diagnostic": on_diagnostic,
    }
    sessions = Sessions(**options)
    # A short history makes it easy to trigger a resync.
    small = Sessions(**options, ring_size=SMALL_RING)
    cuttable = Cuttable()

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        async with drain, sessions, small:
            # EventSource stops reconnecting if the session does not exist.
            for name in ("build", "story", "diagnostics"):
                sessions.create(name)
            small.create("flood")
            yield

    async def story(_: Request) -> Response:
        being_told = bool(sessions.get("story").runs)
        if not being_told:
            sessions.start("story", tell())
        return JSONResponse({"started": not being_told})

    async def flood(request: Request) -> Response:
        channel = small.get("flood").channel
        until = request.query_params.get("until")
        if until == "ring_passed":
            return JSONResponse(await pass_the_ring(channel, drain))
        if until in {"slow_client_warning", "client_evicted"}:
            return JSONResponse(await flood_until(channel, lambda: seen[until], drain))
        return JSONResponse({"error": "until what?"}, 400)

    async def cut(request: Request) -> Response:
        query = request.query_params
        return JSONResponse({"cut": cuttable.cut(query.get("session", ""), query.get("tab", ""))})

    async def restart(_: Request) -> Response:
        async def then() -> None:
            await drain.drain()
            stop()

        return JSONResponse({"restarting": True}, background=BackgroundTask(then))

    return Starlette(
        routes=[
            *sessions.routes,
            Mount("/small", small),
            *[
                Route(f"/demo/{handler.__name__}", from_our_page(handler), methods=["POST"])
                for handler in (story, flood, cut, restart)
            ],
            *page_routes(),
        ],
        middleware=[
            Middleware(TrustedHostMiddleware, allowed_hosts=["127.0.0.1", "localhost"]),
            Middleware(cuttable.around),
        ],
        lifespan=lifespan,
    )


# -- the flood -----------------------------------------------------------------------------

# A browser buffers about 10 MB before applying backpressure. Sixteen of these events stay below
# the backlog's byte limit, so the event count limit is reached first.
WATER = "~" * 120_000


# Shutdown waits for running requests, so these floods stop when a drain starts.


async def flood_until(channel: Channel, count: Callable[[], int], drain: Drain) -> dict[str, Any]:
    """Publish large events until the count rises, the limit is reached or a drain starts."""
    before = count()
    for published in range(1, 3000):
        channel.publish("flood", {"filler": WATER})
        if count() > before:
            return {"reached": True, "published": published}
        # Let healthy clients keep up.
        await asyncio.sleep(0.003)
        if drain.draining:
            break
    return {"reached": False, "published": published}


async def pass_the_ring(channel: Channel, drain: Drain) -> dict[str, Any]:
    """Publish small events until they displace the whole history or a drain starts."""
    for published in range(1, channel.ring_size + 1):
        channel.publish("tide", {"number": published - 1})
        await asyncio.sleep(0.002)
        if drain.draining:
            break
    return {"reached": published == channel.ring_size, "published": published}


# -- the page and its buttons --------------------------------------------------------------


def page_routes() -> list[Route]:
    """Return a route for each file of the page; the files are read once."""
    types = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}

    def route(path: str, file: Path) -> Route:
        content = file.read_bytes()

        async def answer(_: Request) -> Response:
            return Response(content, media_type=types[file.suffix], headers=HEADERS)

        return Route(path, answer)

    files = [file for file in sorted(PAGE.iterdir()) if file.suffix in types]
    return [route("/", PAGE / "index.html"), *[route(f"/page/{f.name}", f) for f in files]]


def from_our_page(
    handler: Callable[[Request], Awaitable[Response]],
) -> Callable[[Request], Awaitable[Response]]:
    """Prevent CSRF: a cross-origin page cannot set this header without a preflight."""

    async def guarded(request: Request) -> Response:
        if request.headers.get("x-tidegate-demo") != "1":
            return JSONResponse({"error": "only the demo's own page may do that"}, 403)
        return await handler(request)

    return guarded


class Cuttable:
    """Tracks the sockets of open streams in order to simulate network failures."""

    def __init__(self) -> None:
        # Keep only the newest few per tab. Older streams have already ended.
        self._transports: defaultdict[tuple[str, str], deque[TransportExtension]]
        self._transports = defaultdict(lambda: deque(maxlen=4))

    def cut(self, session_id: str, tab: str) -> int:
        """Reset a tab's recent connections to a session, and return their number."""
        transports = self._transports.pop((session_id, tab), ())
        for transport in transports:
            # Look it up now, because detaching a stream replaces it.
            transport["reset"]()
        return len(transports)

    def around(self, app: ASGIApp) -> ASGIApp:
        """Wrap ``app`` so that its streams can be reset."""

        async def wrapped(scope: Scope, receive: Receive, send: Send) -> None:
            transport = transport_of(scope)
            if transport is not None and scope["path"].endswith("/events"):
                tab = parse_qs(scope["query_string"].decode("latin-1")).get("tab", [""])[0]
                self._transports[scope["path"].split("/")[-2], tab].append(transport)
            await app(scope, receive, send)

        return wrapped
