"""Reads request headers and bodies, with size limits, timeouts and JSON validation."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.serialization import MAX_DEPTH, is_too_deep, repair_json
from tidegate.sse.raw import parse_format
from tidegate.stream.responses import error_response, retry_after

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from typing import Any

    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.stream.drain import Drain


GRANT: Final = "tidegate.grant"
"""Scope key for the client's `Grant`, if it is known before routing."""

RECHECK: Final = "tidegate.recheck"
"""Optional scope key for a callable that raises if the credentials are no longer valid."""

REFUSAL: Final = "tidegate.refusal"
"""Optional scope key for the `OpeningRefused` of the server's fast path. That attempt may have
waited for the broker, so the fallback path sends its refusal and does not wait again."""

REUSED: Final = "tidegate.reused"
"""Marks a scope that also serves its connection's next requests, if they have the same headers."""

FIRST: Final = "tidegate.headers"
"""Optional scope key for a dict of each header's first value, which speeds up repeated lookups."""

_SHOWN: Final = 80
_TOO_DEEP: Final = f"the body is nested too deeply; the limit is {MAX_DEPTH} levels"


BODY: Final = "tidegate.body"
"""Scope key for a request body that has already been read."""

_SECONDS: Final = 30.0


class BadInput(Exception):
    """The request is invalid.

    Attributes:
        code: machine-readable ``snake_case`` code.
        error: human-readable message.
    """

    def __init__(self, code: str, error: str) -> None:
        super().__init__(code, error)
        self.code = code
        self.error = error


def decoded[T](decoder: msgspec.json.Decoder[T], body: bytes, *, any_depth: bool = False) -> T:
    """Decode a UTF-8 request body, skipping a byte order mark and replacing lone surrogates.

    With `any_depth`, only the interpreter limits the nesting, instead of `MAX_DEPTH`.

    Raises:
        BadInput: ``invalid_json`` or ``invalid_body``.
    """
    try:
        try:
            value = decoder.decode(body)
        except msgspec.ValidationError:
            raise
        except msgspec.DecodeError, UnicodeDecodeError:
            body = repair_json(body)
            value = decoder.decode(body)
    except UnicodeDecodeError as error:
        problem = f"the body is not valid {error.encoding} at byte {error.start}; send UTF-8"
        raise BadInput("invalid_json", problem) from None
    except msgspec.ValidationError as error:
        raise BadInput("invalid_body", f"invalid request body: {_shorten(str(error))}") from None
    except msgspec.DecodeError as error:
        problem = f"the body is not JSON: {error}"
        if b"\0" in body:
            problem = "the body is binary or UTF-16, not UTF-8; send UTF-8"
        raise BadInput("invalid_json", problem) from None
    except RecursionError:
        raise BadInput("invalid_json", _TOO_DEEP) from None
    if not any_depth and is_too_deep(body):
        raise BadInput("invalid_json", _TOO_DEEP)
    return value


def _shorten(message: str) -> str:
    """Cut the middle of a validation error, which quotes the input. Its end names the field."""
    if len(message) <= 3 * _SHOWN:
        return message
    return f"{message[:_SHOWN]}...{message[-_SHOWN:]}"


def header_of(scope: Mapping[str, Any], name: bytes) -> str | None:
    """Return the first value of a header, or ``None``. `name` must be lowercase."""
    value = raw_header(scope, name)
    return None if value is None else value.decode("latin-1")


def raw_header(scope: Mapping[str, Any], name: bytes) -> bytes | None:
    """Like `header_of`, but without decoding."""
    if FIRST in scope:
        first: Mapping[bytes, bytes] = scope[FIRST]
        return first.get(name)
    # Headers(scope=scope).get() is slow for a missing header.
    for given, value in scope["headers"]:
        if given == name:
            found: bytes = value
            return found
    return None


def is_raw_format(values: Sequence[str]) -> bool:
    """Return whether the values of ``format`` select the raw format, or raise `BadInput`."""
    try:
        return parse_format(",".join(values) if values else None) == "raw"
    except ValueError as error:
        raise BadInput("invalid_format", str(error)) from None


def shown(text: str) -> str:
    """Quote, escape and truncate client input for use in a message."""
    clipped = ascii(text[:_SHOWN])
    return clipped if len(text) <= _SHOWN else clipped + "..."


class BodyError(Exception):
    """The request body could not be read."""


class BodyTooLarge(BodyError):
    """The request body exceeds `limit` bytes."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"the body is larger than {limit} bytes")


class BodyInterrupted(BodyError):
    """Shutdown interrupted the read."""


class BodyTooSlow(BodyError):
    """Reading the request body timed out."""


class _BodyRead:
    """Lets a `Drain` interrupt a body read."""

    __slots__ = ("interrupted", "scope")

    def __init__(self, seconds: float) -> None:
        self.scope = asyncio.timeout(seconds)
        self.interrupted = False

    def close_gracefully(self, _frame: bytes, _seconds: float) -> None:
        self.disconnect()

    def disconnect(self) -> None:
        if not self.scope.expired():
            self.interrupted = True
            self.scope.reschedule(asyncio.get_running_loop().time())


async def read_body(
    request: Request, limit: int, seconds: float = _SECONDS, *, drain: Drain | None = None
) -> bytes:
    """Read a request body of at most `limit` bytes within `seconds`.

    Bytes are counted as they arrive, because a chunked body declares no length. ``Content-Length``
    only allows an earlier rejection. `drain` interrupts the read, so that a slow client cannot
    delay shutdown.

    Raises:
        BodyInterrupted: the process is shutting down.
        BodyTooLarge: the limit was exceeded. The remainder is not read.
        BodyTooSlow: the read timed out.
        ClientDisconnect: the client disconnected first.
        AccessDenied: the credentials expired or were revoked during the read.
    """
    whole: bytes | None = request.scope.get(BODY)
    if whole is not None:
        if len(whole) > limit:
            raise BodyTooLarge(limit)
        return whole
    declared = request.headers.get("content-length", "")
    if declared.isascii() and declared.isdigit() and int(declared[:20]) > limit:
        raise BodyTooLarge(limit)
    chunks: list[bytes] = []
    size = 0
    reading = _BodyRead(seconds)
    try:
        async with reading.scope, aclosing(request.stream()) as stream:
            if drain is not None:
                drain.add(reading)
            async for chunk in stream:
                size += len(chunk)
                if size > limit:
                    raise BodyTooLarge(limit)
                chunks.append(chunk)
    except TimeoutError:
        raise (BodyInterrupted if reading.interrupted else BodyTooSlow) from None
    finally:
        if drain is not None:
            drain.discard(reading)
    recheck = request.scope.get(RECHECK)
    if recheck is not None:
        recheck()
    return b"".join(chunks)


def body_error_response(error: BodyError, *, rng: Callable[[], float] = random.random) -> Response:
    """Build the response for a failed body read. `rng` jitters ``Retry-After``."""
    if isinstance(error, BodyTooLarge):
        # Keep the connection open. Closing it with unread bytes sends a reset, and the client might
        # miss this response.
        return error_response(413, "body_too_large", str(error))
    if isinstance(error, BodyInterrupted):
        headers = {**retry_after(rng), "connection": "close"}
        sentence = "the server is shutting down; retry later"
        return error_response(503, "draining", sentence, headers)
    sentence = "timed out reading the request body"
    return error_response(408, "body_too_slow", sentence, {"connection": "close"})
