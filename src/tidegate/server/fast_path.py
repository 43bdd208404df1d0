"""Handles stream and publish requests without going through uvicorn and the router.

Opening is most of a stream's cost, and all clients reconnect together after a restart. A stream
request is parsed, checked and served with the same guard, query parsing and `EventStream` as any
other, and needs a task only to wait for the broker. A publish is parsed and checked the same way,
and a connection that repeats its request headers reuses the result. Single events are stored in
batches; see `tidegate.server.publish_batches`.

Other methods and incomplete or refused requests fall back to uvicorn without side effects.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass
from functools import cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import httptools
from starlette.datastructures import Headers
from starlette.requests import Request

from tidegate.gateway.access.access import AUTHORIZATION
from tidegate.stream.requests import BODY, FIRST, REFUSAL, REUSED
from tidegate.stream.responses import INTERNAL, error_response

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from starlette.middleware.cors import CORSMiddleware
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from tidegate.server.guard import Guard
    from tidegate.server.publish_batches import PublishBatches, Respond
    from tidegate.stream import EventStream
    from tidegate.stream.detach import DetachedSocket
    from tidegate.stream.opening import Opened

    Endpoint = Callable[[Request], Awaitable[Response]]


_log = logging.getLogger("tidegate.server")

_MAX_HEAD: Final = 16 * 1024
_CHUNKED: Final = (b"transfer-encoding", b"chunked")
_CLOSE: Final = (b"connection", b"close")
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *([0-9]+)\r\n", re.IGNORECASE)

_ASGI: Final = {"version": "3.0", "spec_version": "2.3"}
_UNSUPPORTED_HEADERS: Final = frozenset({b"expect", b"transfer-encoding", b"upgrade"})
"""Requests with any of these headers fall back to uvicorn."""


@dataclass(slots=True)
class PendingStream:
    """An authorized stream. Once `opened`, it must be given its socket immediately.

    Attributes:
        headers: the server's default headers and the CORS headers.
        carried: scope entries for the fallback path.
    """

    response: EventStream
    scope: Scope
    headers: list[tuple[bytes, bytes]]
    opened: Opened | None
    carried: dict[str, Any]

    async def open(self) -> bool:
        """Wait for the subscription. Return false, without side effects, if it is refused."""
        try:
            self.opened = await self.response.open_later(self.scope)
        except Exception:  # noqa: BLE001 - the fallback path raises and logs it
            _log.debug("the fast path failed to open a stream", exc_info=True)
        if REFUSAL in self.scope:
            self.carried[REFUSAL] = self.scope.pop(REFUSAL)
        return self.opened is not None

    def write_to(self, taken: DetachedSocket) -> None:
        """Hand the socket to the stream."""
        assert self.opened is not None  # noqa: S101 - checked by the acceptor
        head = _encode_response(200, [*self.headers, *self.response.raw_headers, _CLOSE, _CHUNKED])
        self.response.write_to(taken, self.opened, self.scope, head)


class Call:
    """Calls an endpoint for one connection's consecutive requests with the same head.

    Args:
        data: the first request, from which `read_request` created `scope`.
        allowed: CORS response headers.
    """

    __slots__ = ("_after", "_allowed", "_batches", "_before", "_endpoint", "_request", "_scope")

    def __init__(
        self,
        endpoint: Endpoint,
        batches: PublishBatches,
        data: bytes,
        scope: Scope,
        allowed: list[tuple[bytes, bytes]],
    ) -> None:
        self._endpoint = endpoint
        self._batches = batches
        self._scope = scope
        self._request = Request(scope)
        self._allowed = allowed
        # The head before and after the digits of Content-Length.
        self._before = self._after = b""
        end = data.find(b"\r\n\r\n", 0, _MAX_HEAD) + 4
        length = _LENGTH.search(data, 0, end)
        if length is not None:
            self._before, self._after = data[: length.start(1)], data[length.end(1) : end]
            scope[REUSED] = True
            # It would be wrong for later requests, and the body has been read.
            scope["headers"].remove((b"content-length", scope[FIRST].pop(b"content-length")))

    def reuse(self, data: bytes) -> bool:
        """Accept `data` if it is one complete request that differs only in its body and length."""
        start = data.find(b"\r\n\r\n") + 4
        head = b"%b%d%b" % (self._before, len(data) - start, self._after)
        # Compare hashes first: behind a proxy, timing could reveal another client's credentials.
        if not self._before or data[:start] not in {head}:  # noqa: FURB171
            return False
        self._scope[BODY] = data[start:]
        self._scope.pop(AUTHORIZATION, None)
        return True

    def join_batch(self, respond: Respond, tasks: set[asyncio.Task[Any]]) -> bool:
        """Add the request to a batch, or return false if it needs `run`; see `PublishBatches`."""
        if not self._batches.add(self._scope, self._scope[BODY], respond, tasks):
            return False
        self._scope[BODY] = b""  # An idle connection must not hold its last body.
        return True

    async def run(self) -> Response:
        """Run the endpoint. An exception is logged and becomes a 500 response."""
        try:
            return await self._endpoint(self._request)
        except Exception:  # noqa: BLE001 - as Starlette and uvicorn do
            _log.exception("the endpoint of %s failed", self._scope["path"])
            return error_response(500, "internal", INTERNAL)
        finally:
            self._scope[BODY] = b""

    def encode(self, response: Response, default_headers: list[tuple[bytes, bytes]]) -> bytes:
        """Encode a response with the default and CORS headers."""
        headers = [*default_headers, *response.raw_headers, *self._allowed]
        return _encode_response(response.status_code, headers, response.body)


class FastPath:
    """Opens streams and prepares endpoint calls from raw request bytes.

    Args:
        streams: maps a ``GET`` path to a side-effect-free function that returns a stream or
            ``None``.
        publish_path: the path for ``POST`` requests to `publish`.
        publish: the endpoint for those that `batches` does not take.
        batches: stores single events.
        guard: checks the host, origin and token.
        cors: supplies CORS headers, if enabled.
    """

    def __init__(
        self,
        streams: Mapping[str, Callable[[Request], EventStream | None]],
        *,
        publish_path: str,
        publish: Endpoint,
        batches: PublishBatches,
        guard: Guard,
        cors: CORSMiddleware | None,
    ) -> None:
        self._streams = dict(streams)
        self._starts = tuple(f"GET {path}?".encode("ascii") for path in streams)
        self._publish_path = publish_path
        self._publish_line = f"POST {publish_path} HTTP/1.1\r\n".encode("ascii")
        self._publish = publish
        self._batches = batches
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
        waiting: list[PendingStream],
    ) -> PendingStream | None:
        """Open a stream, or return ``None`` without side effects.

        `data` is everything the client has sent, and `state` is the lifespan state. `carried`
        receives the scope entries that save the fallback path from authorizing the request again.
        `waiting` receives a stream that is authorized but needs `PendingStream.open`, which the
        caller must await.
        """
        scope = read_request(data, b"GET")
        if scope is None or b"content-length" in scope[FIRST]:
            return None
        scope["client"], scope["server"], scope["state"] = client, server, dict(state)
        try:
            stream = self._begin(scope, default_headers, carried)
        except Exception:  # noqa: BLE001 - the fallback path raises and logs it
            _log.debug("the fast path failed to open a stream", exc_info=True)
            return None
        finally:
            if AUTHORIZATION in scope:
                carried[AUTHORIZATION] = scope.pop(AUTHORIZATION)
        if stream is None or stream.opened is not None:
            return stream
        waiting.append(stream)
        return None

    def _begin(
        self, scope: Scope, default_headers: Sequence[tuple[bytes, bytes]], carried: dict[str, Any]
    ) -> PendingStream | None:
        make = self._streams.get(scope["path"])
        if make is None or self._guard.refusal(scope) is not None:
            return None
        response = make(Request(scope))
        if response is None or response.background is not None:
            return None
        # This can fail, so compute it before subscribing.
        headers = [*default_headers, *self._allowed(scope)]
        opened = response.open_now(scope, stay_admitted=True)
        return PendingStream(response, scope, headers, opened, carried)

    def is_call(self, data: bytes) -> bool:
        """Cheaply check whether the bytes look like a publish request."""
        return data.startswith(self._publish_line)

    def call(
        self,
        data: bytes,
        *,
        client: tuple[str, int] | None,
        server: tuple[str, int | None] | None,
        state: dict[str, Any],
    ) -> Call | None:
        """Prepare a call, or return ``None``; the arguments are those of `begin`."""
        scope = read_request(data, b"POST")
        if scope is None:
            return None
        scope["client"], scope["server"], scope["state"] = client, server, dict(state)
        if scope["path"] != self._publish_path or self._guard.refusal(scope) is not None:
            return None
        return Call(self._publish, self._batches, data, scope, self._allowed(scope))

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


def _encode_response(
    status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes | memoryview = b""
) -> bytes:
    """Encode a response as uvicorn does."""
    return b"\r\n".join([_status_line(status), *map(b": ".join, headers), b"", body])


@cache
def _status_line(status: int) -> bytes:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}".encode("ascii")


class _ParserCallbacks:
    """Collects one request from httptools callbacks."""

    __slots__ = ("body", "complete", "headers", "hosts", "messages", "parser", "stays", "url")

    def __init__(self) -> None:
        self.parser: httptools.HttpRequestParser
        self.stays = False
        self.url = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.body = b""
        self.hosts = 0
        self.messages = 0
        self.complete = False

    def on_message_begin(self) -> None:
        self.messages += 1

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name == b"host":
            self.hosts += 1
        self.headers.append((name, value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        self.stays = self.parser.should_keep_alive()

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.complete = True


def read_request(data: bytes, method: bytes) -> Scope | None:
    """Parse a request as uvicorn would, into a scope without addresses or lifespan state.

    Returns ``None`` unless `data` is exactly one complete, simple HTTP/1.1 request with the given
    method. Only a ``GET`` may have ``Connection: close``: a stream closes its connection anyway.
    """
    reading = _ParserCallbacks()
    parser = reading.parser = httptools.HttpRequestParser(reading)
    try:
        parser.feed_data(data)
        url = httptools.parse_url(reading.url)
    except httptools.HttpParserError, httptools.HttpParserUpgrade:
        return None
    finally:
        # Break the reference cycle with the parser.
        del reading.parser
    headers = reading.headers
    first = dict(reversed(headers))
    if (
        not reading.complete
        or not (reading.stays or method == b"GET")
        or reading.messages != 1
        or reading.hosts != 1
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
    router, each delivery would cost more, and each stream would slow the garbage collector.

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
