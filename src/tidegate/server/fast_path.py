"""Handles stream and publish requests without going through uvicorn and the router.

Opening is most of a stream's cost, and all clients reconnect together after a restart. A request
for channels already active on this node needs no I/O. It is parsed, checked and served in one call,
with the same guard, query parsing and `EventStream` as any other. A publish is parsed and checked
the same way, and its endpoint runs in a task.

Other methods, incomplete or refused requests and streams that must wait fall back to uvicorn
without side effects.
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

from tidegate.gateway.access.access import AUTHORIZATION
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
"""Requests with any of these headers fall back to uvicorn."""


@dataclass(slots=True)
class PendingStream:
    """A subscribed stream that must be given its socket, or aborted, immediately."""

    response: EventStream
    opened: Opened
    scope: Scope
    head: bytes

    def write_to(self, taken: DetachedSocket) -> None:
        """Hand the socket to the stream."""
        self.response.write_to(taken, self.opened, self.scope, self.head)


@dataclass(slots=True)
class Call:
    """A prepared endpoint call, to be run once in a task owned by the connection."""

    _endpoint: Endpoint
    _request: Request
    _default_headers: Sequence[tuple[bytes, bytes]]
    _allowed: list[tuple[bytes, bytes]]

    async def answer(self) -> tuple[bytes, bool]:
        """Run the endpoint. An exception is logged and becomes a 500 response.

        Returns:
            The encoded response, and whether to close the connection after it.
        """
        try:
            response = await self._endpoint(self._request)
        except Exception:  # noqa: BLE001 - as Starlette and uvicorn do
            _log.exception("the endpoint of %s failed", self._request.scope["path"])
            response = error_response(500, "internal", INTERNAL)
        return self.encoded(response)

    def encoded(self, response: Response) -> tuple[bytes, bool]:
        """Encode a response with the default and CORS headers, as `answer` does."""
        head = _encode_head(
            response.status_code, self._default_headers, response.raw_headers, self._allowed
        )
        data = b"".join([head, b"\r\n", response.body])
        return data, _CLOSE in response.raw_headers


class FastPath:
    """Opens streams and prepares endpoint calls from raw request bytes.

    Args:
        streams: maps a ``GET`` path to a side-effect-free function that returns a stream or
            ``None``.
        calls: maps a ``POST`` path to its endpoint.
        guard: checks the host, origin and token.
        cors: supplies CORS headers, if enabled.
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
        """Cheaply check whether the bytes look like a complete stream request."""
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
        carried: dict[str, Any],
    ) -> PendingStream | None:
        """Open a stream, or return ``None`` without side effects.

        `data` is everything the client has sent, and `state` is the lifespan state. `carried`
        receives the scope entries that save the fallback path from authorizing the request again.
        """
        scope = read_request(data, b"GET")
        if scope is None or b"content-length" in scope[FIRST]:
            return None
        scope["client"], scope["server"], scope["state"] = client, server, dict(state)
        try:
            return self._begin(scope, default_headers)
        except Exception:  # noqa: BLE001 - the fallback path raises and logs it
            _log.debug("the fast path failed to open a stream", exc_info=True)
            return None
        finally:
            if AUTHORIZATION in scope:
                carried[AUTHORIZATION] = scope.pop(AUTHORIZATION)

    def _begin(
        self, scope: Scope, default_headers: Sequence[tuple[bytes, bytes]]
    ) -> PendingStream | None:
        make = self._streams.get(scope["path"])
        if make is None or self._guard.refusal(scope) is not None:
            return None
        response = make(Request(scope))
        if response is None or response.background is not None:
            return None
        # This can fail, so compute it before subscribing.
        allowed = self._allowed(scope)
        opened = response.open_now(scope)
        if opened is None:
            return None
        # Nothing below may fail, or the subscription would leak.
        head = _encode_head(200, default_headers, response.raw_headers, allowed)
        return PendingStream(response, opened, scope, head + b"transfer-encoding: chunked\r\n\r\n")

    def is_call(self, data: bytes) -> bool:
        """Cheaply check whether the bytes look like a request to a known endpoint."""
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
        """Return the response headers that the CORS middleware would add."""
        if self._cors is None:
            return []
        if b"origin" not in scope[FIRST]:
            return [(b"vary", b"Origin")]
        message: Message = {"type": "http.response.start", "status": 200, "headers": []}

        async def sent(_: Message) -> None:
            pass

        # The coroutine awaits only `sent`, so it finishes in one step.
        sending: Any = self._cors.send(message, sent, Headers(scope=scope))
        try:
            sending.send(None)
        except StopIteration:
            headers: list[tuple[bytes, bytes]] = message["headers"]
            return headers
        sending.close()
        raise RuntimeError("unsupported Starlette version: CORSMiddleware.send() suspended")


def _encode_head(status: int, *headers: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode a response head as uvicorn does, without the final blank line."""
    # Twice as fast as %-formatting each header.
    lines = [b": ".join(header) for some in headers for header in some]
    return b"HTTP/1.1 %d %b\r\n%b\r\n" % (status, _phrase(status), b"\r\n".join(lines))


@cache
def _phrase(status: int) -> bytes:
    return HTTPStatus(status).phrase.encode("ascii")


class _ParserCallbacks:
    """Collects one request from httptools callbacks."""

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
    """Parse a request as uvicorn would, into a scope without addresses or lifespan state.

    Returns ``None`` unless `data` is exactly one complete, simple HTTP/1.1 keep-alive request with
    the given method.
    """
    reading = _ParserCallbacks()
    parser = reading.parser = httptools.HttpRequestParser(reading)
    try:
        parser.feed_data(data)
        url = httptools.parse_url(reading.url)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade):
        return None
    finally:
        # Break the reference cycle with the parser.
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
    """ASGI middleware that serves streams ahead of the router.

    Every layer around a stream runs for each event and lives as long as the stream. Behind the
    router, a delivery costs 3 µs more, and 10,000 streams add 0.3 s to a garbage collection.

    Args:
        app: handles all other requests.
        make: returns the stream for a ``GET`` of `path`, or ``None``. Must have no side effects.
    """

    def __init__(
        self, app: ASGIApp, path: str, make: Callable[[Request], EventStream | None]
    ) -> None:
        self._app = app
        self._path = path
        self._make = make

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI request."""
        answer: ASGIApp | None = None
        if scope["type"] == "http" and scope["path"] == self._path and scope["method"] == "GET":
            answer = self._make(Request(scope))
        await (answer or self._app)(scope, receive, send)
