"""JSON answers: what every route says, and how every route says no."""

from __future__ import annotations

import random
import re
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Literal

from starlette.exceptions import HTTPException
from starlette.responses import Response

from tidegate.channel.frames import stream_error
from tidegate.serialization import dump_json
from tidegate.stream.frames import control_bytes, jittered, retry_bytes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from starlette.requests import Request
    from starlette.types import Scope

    from tidegate.channel.frames import StreamErrorKind

    Endpoint = Callable[[Request], Awaitable[Response]]

__all__ = [
    "INTERNAL",
    "REVOKED",
    "SSE_HEADERS",
    "RefusalForm",
    "accepts_event_stream",
    "by_method",
    "deny",
    "error_response",
    "interrupted_response",
    "is_event_source",
    "json_errors",
    "json_response",
    "refuse",
    "retry_after",
]

INTERNAL: Final = "the server failed; the reason is in its log"

RefusalForm = Literal["auto", "status"]

SSE_HEADERS: Final = {
    "content-type": "text/event-stream",
    "cache-control": "no-cache, no-transform",
    "x-accel-buffering": "no",
}
"""What every event stream is sent with."""

REVOKED: Final = "revoked"
"""The code of those who are to stop for good."""

_RETRY_SECONDS: Final = (10.0, 30.0)

# The only weight that takes a name back.
_ZERO = re.compile(rb"0+(\.0*)?")

_STATUS: Final[dict[str, int]] = {
    "subscriber_limit": 429,
    "stream_limit": 429,
    "rate_limited": 429,
    "draining": 503,
    "broker_unavailable": 503,
    "access_unavailable": 503,
}


def json_response(
    payload: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Answer with JSON.

    Args:
        payload: what msgspec can encode.
        status: the HTTP status.
        headers: further headers.
    """
    return Response(dump_json(payload), status, headers, "application/json")


def error_response(
    status: int,
    code: str,
    error: str,
    headers: Mapping[str, str] | None = None,
    **facts: object,
) -> Response:
    """Answer with an error: a sentence for people, a code for programs.

    Args:
        status: the HTTP status.
        code: ``snake_case``; clients may rely on it.
        error: a sentence that says what to do.
        headers: further headers.
        facts: further fields.
    """
    return json_response({"error": error, "code": code, **facts}, status, headers)


def interrupted_response() -> Response:
    """Answer a request that did not end before the process had to."""
    sentence = "the server is shutting down; it is not known what became of this"
    return error_response(503, "draining", sentence, {"connection": "close"})


def by_method(endpoints: Mapping[str, Endpoint]) -> Endpoint:
    """Make one endpoint of several, so that one route knows all methods of its path.

    With a route for each method, the answer 405 would name those of the first only.

    Args:
        endpoints: by method; ``HEAD`` goes where ``GET`` does.
    """

    async def endpoint(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        return await endpoints[method](request)

    return endpoint


def json_errors() -> dict[Any, Any]:
    """Return Starlette exception handlers that answer with JSON, never with a traceback."""
    return {HTTPException: _http_error, Exception: _internal_error}


_MESSAGES: Final = {
    404: "there is nothing at this path",
    405: "this path does not take this method; see the header Allow",
}


async def _http_error(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)  # noqa: S101 - what it was registered for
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
    """Refuse a stream for now: the client is welcome later.

    A browser's EventSource never comes back after a status other than 200. A client that
    names ``text/event-stream`` in ``Accept`` therefore gets a stream that says why, asks
    for 10 to 30 s of patience and ends; any other gets the status.

    Args:
        scope: the request's ASGI scope.
        kind: why, by name.
        error: why, as a sentence.
        form: ``"status"`` gives every client the plain status.
        rng: draws from [0, 1), for the jitter.
        clock: the time in seconds since 1970.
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
    """Refuse what a client will not get, however often it asks.

    Who has been revoked is told so in the form that ends his attempts: a browser's EventSource
    by 204, any other client by the status.

    Args:
        scope: the request's ASGI scope.
        status: for those who read one.
        code: why, for programs.
        error: why, as a sentence.
        form: ``"status"`` gives every client the plain status.
    """
    if code == REVOKED and form == "auto" and is_event_source(scope):
        return Response(status_code=204)
    headers = {"www-authenticate": "Bearer"} if status == 401 else None
    return error_response(status, code, error, headers)


def retry_after(rng: Callable[[], float] = random.random) -> dict[str, str]:
    """Return a ``Retry-After`` header of 10 to 30 s."""
    return {"retry-after": str(round(jittered(*_RETRY_SECONDS, rng)))}


def is_event_source(scope: Scope) -> bool:
    """Tell whether a request's ``Accept`` names ``text/event-stream``, as an EventSource's does."""
    return accepts_event_stream([value for key, value in scope["headers"] if key == b"accept"])


def accepts_event_stream(accept: Iterable[bytes]) -> bool:
    """Tell whether ``Accept`` names ``text/event-stream``; a wildcard does not name it.

    Args:
        accept: the raw values of the header, one for each time it was sent.
    """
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
