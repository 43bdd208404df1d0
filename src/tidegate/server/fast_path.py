"""Requests that are made often, answered without a pass through uvicorn and the application.

Most of what a server spends on a stream it spends on letting it in, and when a node restarts all
come at the same time. A request for a stream whose channels are here already needs to wait for
nothing: it is read, checked and answered in one call, by the same guard, the same reading of the
query and the same `EventStream` as every other. A publish is read and checked in the same way, and
its endpoint runs in a task. Whatever else a request turns out to be (another method, a refusal,
something that has not come whole, for a stream also something to wait for) has had no effect by
then, and goes the long way, through uvicorn and the application, which finds out again and says so.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import httptools
from starlette.datastructures import Headers
from starlette.requests import Request

from tidegate.stream.requests import BODY, FIRST
from tidegate.stream.responses import INTERNAL, error_response

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from starlette.middleware.cors import CORSMiddleware
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from tidegate.server.guard import Guard
    from tidegate.stream import EventStream
    from tidegate.stream.detach import DetachedSocket
    from tidegate.stream.opening import Opened

    Endpoint = Callable[[Request], Awaitable[Response]]

__all__ = ["Call", "DirectStreams", "FastPath", "PendingStream", "read_request"]

_log = logging.getLogger("tidegate.server")

_MAX_HEAD: Final = 16 * 1024
_CLOSE: Final = (b"connection", b"close")

_ASGI: Final = {"version": "3.0", "spec_version": "2.3"}
_UNSUPPORTED_HEADERS: Final = frozenset({b"expect", b"transfer-encoding", b"upgrade"})
"""With one of these headers a request is uvicorn's."""


@dataclass(slots=True)
class PendingStream:
    """A client that has been subscribed: it gets its stream now, or its end."""

    response: EventStream
    opened: Opened
    scope: Scope
    head: bytes

    def write_to(self, taken: DetachedSocket) -> None:
        """Give the stream its socket."""
        self.response.write_to(taken, self.opened, self.scope, self.head)


@dataclass(slots=True)
class Call:
    """A request whose endpoint is to be run: once, in a task of the connection."""

    _endpoint: Endpoint
    _request: Request
    _default_headers: Sequence[tuple[bytes, bytes]]
    _allowed: list[tuple[bytes, bytes]]

    async def answer(self) -> tuple[bytes, bool]:
        """Run the endpoint.

        Returns:
            The response as bytes, and whether the connection ends with it. What an endpoint
            raises is logged, and answered with 500.
        """
        try:
            response = await self._endpoint(self._request)
        except Exception:  # noqa: BLE001 - as Starlette and uvicorn do
            _log.exception("the endpoint of %s failed", self._request.scope["path"])
            response = error_response(500, "internal", INTERNAL)
        return self.encoded(response)

    def encoded(self, response: Response) -> tuple[bytes, bool]:
        """Return a response as `answer` does, with the headers that every one has."""
        head = _encode_head(
            response.status_code, self._default_headers, response.raw_headers, self._allowed
        )
        data = b"".join([head, b"\r\n", response.body])
        return data, _CLOSE in response.raw_headers


class FastPath:
    """Begins streams, and calls endpoints, from the bytes of their requests.

    Args:
        streams: by path: what makes the response to ``GET``, if that is a stream; it must
            have no effect.
        calls: by path: the endpoint of ``POST``.
        guard: who may call.
        cors: what says so to browsers, if anything does.
    """

    def __init__(
        self,
        streams: Mapping[str, Callable[[Request], EventStream | None]],
        calls: Mapping[str, Endpoint],
        guard: Guard,
        cors: CORSMiddleware | None,
    ) -> None:
        self._streams = dict(streams)
        self._starts = tuple(f"GET {path}?".encode("ascii") for path in streams)
        self._calls = dict(calls)
        self._posts = tuple(f"POST {path} HTTP/1.1\r\n".encode("ascii") for path in calls)
        self._guard = guard
        self._cors = cors

    def is_stream(self, data: bytes) -> bool:
        """Tell whether bytes look like a whole request for a stream: cheap."""
        return (
            data.startswith(self._starts) and data.endswith(b"\r\n\r\n") and len(data) <= _MAX_HEAD
        )

    def begin(
        self,
        data: bytes,
        *,
        client: tuple[str, int],
        server: tuple[str, int],
        state: dict[str, Any],
        default_headers: Sequence[tuple[bytes, bytes]],
    ) -> PendingStream | None:
        """Begin a stream, or return ``None``, having done nothing.

        Args:
            data: all that the client has sent.
            client: its address.
            server: the one that is listened on.
            state: of the application's lifespan.
            default_headers: what every response has.
        """
        scope = read_request(data, b"GET")
        if scope is None or b"content-length" in scope[FIRST]:
            return None
        scope["client"], scope["server"], scope["state"] = client, server, dict(state)
        try:
            return self._begin(scope, default_headers)
        except Exception:  # noqa: BLE001 - the application meets it again, and logs it
            _log.debug("a stream could not be begun at once", exc_info=True)
            return None

    def _begin(
        self, scope: Scope, default_headers: Sequence[tuple[bytes, bytes]]
    ) -> PendingStream | None:
        make = self._streams.get(scope["path"])
        if make is None or self._guard.refusal(scope) is not None:
            return None
        response = make(Request(scope))
        if response is None or response.background is not None:
            return None
        # With the channels' names and the like in it, but without what is known when it is open.
        allowed = self._allowed(scope)
        opened = response.open_now(scope)
        if opened is None:
            return None
        # Nothing from here on can fail: there is a subscription.
        head = _encode_head(200, default_headers, response.raw_headers, allowed)
        return PendingStream(response, opened, scope, head + b"transfer-encoding: chunked\r\n\r\n")

    def is_call(self, data: bytes) -> bool:
        """Tell whether bytes look like a request whose endpoint is known here: cheap."""
        return data.startswith(self._posts)

    def call(
        self,
        data: bytes,
        *,
        client: tuple[str, int] | None,
        server: tuple[str, int | None] | None,
        state: dict[str, Any],
        default_headers: Sequence[tuple[bytes, bytes]],
    ) -> Call | None:
        """Prepare a call, or return ``None``; the arguments are those of `begin`."""
        scope = read_request(data, b"POST")
        if scope is None:
            return None
        scope["client"], scope["server"], scope["state"] = client, server, dict(state)
        endpoint = self._calls.get(scope["path"])
        if endpoint is None or self._guard.refusal(scope) is not None:
            return None
        return Call(endpoint, Request(scope), default_headers, self._allowed(scope))

    def _allowed(self, scope: Scope) -> list[tuple[bytes, bytes]]:
        """Return what the CORS middleware adds to the head."""
        if self._cors is None:
            return []
        if b"origin" not in scope[FIRST]:
            return [(b"vary", b"Origin")]
        message: Message = {"type": "http.response.start", "status": 200, "headers": []}

        async def sent(_: Message) -> None:
            pass

        # It awaits nothing but what it is given.
        sending: Any = self._cors.send(message, sent, Headers(scope=scope))
        try:
            sending.send(None)
        except StopIteration:
            headers: list[tuple[bytes, bytes]] = message["headers"]
            return headers
        sending.close()
        raise RuntimeError("the CORS middleware of this version of Starlette awaits something")


def _encode_head(status: int, *headers: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Return a head without the blank line, as uvicorn writes it."""
    # Half as long as with % for each.
    lines = [b": ".join(header) for some in headers for header in some]
    return b"HTTP/1.1 %d %b\r\n%b\r\n" % (status, _phrase(status), b"\r\n".join(lines))


@cache
def _phrase(status: int) -> bytes:
    return HTTPStatus(status).phrase.encode("ascii")


class _ParserCallbacks:
    """What httptools calls while it reads a request."""

    __slots__ = ("body", "complete", "headers", "messages", "parser", "stays", "url")

    def __init__(self) -> None:
        self.parser: httptools.HttpRequestParser
        self.stays = False
        self.url = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.body = b""
        self.messages = 0
        self.complete = False

    def on_message_begin(self) -> None:
        self.messages += 1

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        self.stays = self.parser.should_keep_alive()

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.complete = True


def read_request(data: bytes, method: bytes) -> Scope | None:
    """Read a request into a scope, which lacks the addresses and the lifespan's state.

    Args:
        data: all that the client has sent.
        method: the one that it must have.

    Returns:
        ``None`` if it is not one plain and whole request of HTTP/1.1 on a connection that
        goes on.
    """
    reading = _ParserCallbacks()
    parser = reading.parser = httptools.HttpRequestParser(reading)
    try:
        parser.feed_data(data)
        url = httptools.parse_url(reading.url)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade):
        return None
    finally:
        # Each has the other: that would be left to the garbage collector.
        del reading.parser
    headers = reading.headers
    first = dict(reversed(headers))
    if (
        not reading.complete
        or not reading.stays
        or reading.messages != 1
        or parser.get_method() != method
        or parser.get_http_version() != "1.1"
        or not _UNSUPPORTED_HEADERS.isdisjoint(first)
        or b"%" in url.path
    ):
        return None
    path: str = url.path.decode("ascii")
    return {
        "type": "http",
        "asgi": _ASGI,
        "http_version": "1.1",
        "method": method.decode("ascii"),
        "scheme": "http",
        "path": path,
        "raw_path": url.path,
        "query_string": url.query or b"",
        "root_path": "",
        "headers": headers,
        FIRST: first,
        "extensions": {},
        BODY: reading.body,
    }


class DirectStreams:
    """Lets a stream through ASGI pass as few layers as it can: a pure ASGI middleware.

    Each layer between a stream and its server is called for every event, and is there as long as
    the stream: behind the routes an event costs 3 µs more for each client, and 10,000 streams hold
    up the process for 0.3 s longer whenever Python looks for garbage.

    Args:
        app: answers everything else.
        path: where the streams are.
        make: returns the response to ``GET``, if that is a stream; it must have no effect.
    """

    def __init__(
        self, app: ASGIApp, path: str, make: Callable[[Request], EventStream | None]
    ) -> None:
        self._app = app
        self._path = path
        self._make = make

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        answer: ASGIApp | None = None
        if scope["type"] == "http" and scope["path"] == self._path and scope["method"] == "GET":
            answer = self._make(Request(scope))
        await (answer or self._app)(scope, receive, send)
