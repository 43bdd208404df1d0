"""JSON responses, error responses and stream refusals shared by all routes."""

from __future__ import annotations

import random
import re
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Literal

from starlette.exceptions import HTTPException
from starlette.responses import Response

from tidegate._internal.serialization import dump_json
from tidegate.channel.frames import stream_error
from tidegate.stream.frames import control_bytes, jittered, retry_bytes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from starlette.requests import Request
    from starlette.types import Scope

    from tidegate.channel.frames import StreamErrorKind

    Endpoint = Callable[[Request], Awaitable[Response]]


INTERNAL: Final = "internal server error; see the server log for details"

RefusalForm = Literal["auto", "status"]
"""How a stream is refused: in the form that suits its client, or always with an HTTP status."""

SSE_HEADERS: Final = {
    "content-type": "text/event-stream",
    "cache-control": "no-cache, no-transform",
    "x-accel-buffering": "no",
}
"""Response headers of every event stream."""

REVOKED: Final = "revoked"
"""The error code that tells a client to stop reconnecting."""

_RETRY_SECONDS: Final = (10.0, 30.0)

# Only q=0 excludes a listed media type.
_ZERO = re.compile(rb"0+(\.0*)?")

_STATUS: Final[dict[str, int]] = {
    "subscriber_limit": 429,
    "stream_limit": 429,
    "rate_limited": 429,
    "draining": 503,
    "broker_unavailable": 503,
    "access_unavailable": 503,
}


class _JsonResponse(Response):
    """Skips the general header handling of `Response`, which is slow for the publish path."""

    media_type = "application/json"
    background = None
    status_code = 200

    def __init__(self, body: bytes) -> None:
        self.body = body
        self.raw_headers = [
            (b"content-length", b"%d" % len(body)),
            (b"content-type", b"application/json"),
        ]


def json_response(
    payload: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Build a JSON response from any payload that msgspec can encode."""
    if status == 200 and headers is None:
        return _JsonResponse(dump_json(payload))
    return Response(dump_json(payload), status, headers, "application/json")


def error_response(
    status: int,
    code: str,
    error: str,
    headers: Mapping[str, str] | None = None,
    **facts: object,
) -> Response:
    """Build a JSON error response.

    `code` is a stable ``snake_case`` identifier for programs, and `error` tells a person what to
    do. `facts` become additional fields.
    """
    return json_response({"error": error, "code": code, **facts}, status, headers)


def interrupted_response() -> Response:
    """Build the response for a request that was interrupted by shutdown."""
    sentence = "the server is shutting down; the outcome of this request is unknown"
    return error_response(503, "draining", sentence, {"connection": "close"})


def by_method(endpoints: Mapping[str, Endpoint]) -> Endpoint:
    """Combine per-method endpoints into one. ``HEAD`` uses the ``GET`` endpoint.

    With a separate route per method, a 405 response would list only the first route's methods.
    """
    if len(endpoints) == 1:
        return next(iter(endpoints.values()))

    async def endpoint(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        return await endpoints[method](request)

    return endpoint


def json_errors() -> dict[Any, Any]:
    """Return Starlette exception handlers that respond with JSON, never with a traceback."""
    return {HTTPException: _http_error, Exception: _internal_error}


_MESSAGES: Final = {
    404: "no route matches this path",
    405: "method not allowed for this path; see the Allow header",
}


async def _http_error(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)  # noqa: S101 - registered for this type
    status = error.status_code
    try:
        code = HTTPStatus(status).name.lower()
    except ValueError:
        code = f"http_{status}"
    return error_response(status, code, _MESSAGES.get(status, error.detail), error.headers)


async def _internal_error(_: Request, __: Exception) -> Response:
    return error_response(500, "internal", INTERNAL)


def refuse(
    scope: Scope,
    kind: StreamErrorKind,
    error: str,
    *,
    form: RefusalForm = "auto",
    rng: Callable[[], float] = random.random,
    clock: Callable[[], float] = time.time,
) -> Response:
    """Refuse a stream temporarily.

    A browser's EventSource never reconnects after a status other than 200. A client that lists
    ``text/event-stream`` in ``Accept`` therefore gets a short stream with the reason and a
    reconnect delay of 10 to 30 s. Other clients get an HTTP error status.

    Args:
        scope: the request's ASGI scope.
        kind: machine-readable reason.
        error: human-readable message.
        form: ``"status"`` sends the HTTP status to every client.
        rng: returns a number in [0, 1), for jitter.
        clock: returns Unix time.
    """
    if form == "auto" and is_event_source(scope):
        body = retry_bytes(1000 * jittered(*_RETRY_SECONDS, rng)) + control_bytes(
            stream_error(int(clock() * 1000), kind=kind, error=error)
        )
        return Response(body, headers=SSE_HEADERS)
    return error_response(_STATUS[kind], kind, error, retry_after(rng))


def deny(
    scope: Scope, status: int, code: str, error: str, *, form: RefusalForm = "auto"
) -> Response:
    """Refuse a request permanently.

    An EventSource with revoked credentials gets 204, which stops its reconnects, unless `form` is
    ``"status"``. All other clients get `status`.
    """
    if code == REVOKED and form == "auto" and is_event_source(scope):
        return Response(status_code=204)
    headers = {"www-authenticate": "Bearer"} if status == 401 else None
    return error_response(status, code, error, headers)


def retry_after(rng: Callable[[], float] = random.random) -> dict[str, str]:
    """Return a ``Retry-After`` header of 10 to 30 s."""
    return {"retry-after": str(round(jittered(*_RETRY_SECONDS, rng)))}


def shorten_retry(refusal: Response) -> Response:
    """Tell a refused publisher to retry in a second, and return the same response.

    The usual delay spreads out a crowd of browsers, but would outlast a publisher's deadline.
    """
    refusal.headers["retry-after"] = "1"
    return refusal


def is_event_source(scope: Scope) -> bool:
    """Return whether the request accepts ``text/event-stream``, as an EventSource does."""
    return accepts_event_stream([value for key, value in scope["headers"] if key == b"accept"])


def accepts_event_stream(accept: Iterable[bytes]) -> bool:
    """Return whether any raw ``Accept`` value lists ``text/event-stream``, ignoring wildcards."""
    return any(_is_event_stream(entry) for value in accept for entry in value.lower().split(b","))


def _is_event_stream(entry: bytes) -> bool:
    media, *parameters = (part.strip() for part in entry.split(b";"))
    if media != b"text/event-stream":
        return False
    for parameter in parameters:
        name, _, weight = parameter.partition(b"=")
        if name.strip() == b"q":
            return _ZERO.fullmatch(weight.strip()) is None
    return True
