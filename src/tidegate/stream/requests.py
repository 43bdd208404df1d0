"""What clients send: decoded with errors that say what is wrong. Pure."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from tidegate.serialization import repair_json
from tidegate.stream.responses import error_response, retry_after

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.stream.drain import Drain

__all__ = [
    "BODY",
    "FIRST",
    "GRANT",
    "RECHECK",
    "BadInput",
    "BodyError",
    "BodyInterrupted",
    "BodyTooLarge",
    "BodyTooSlow",
    "body_error_response",
    "check_depth",
    "decoded",
    "header_of",
    "raw_header",
    "read_body",
    "shown",
]

GRANT: Final = "tidegate.grant"
"""Where a scope has the `Grant` of its client, if that is known before the request is routed."""

RECHECK: Final = "tidegate.recheck"
"""Where a scope may have what raises when its client's credentials no longer count."""

FIRST: Final = "tidegate.headers"
"""Where a scope may have the first header of each name, by name: a dozen are asked for."""

_SHOWN: Final = 80
_SPARE_LEVELS: Final = 64

T = TypeVar("T")

BODY: Final = "tidegate.body"
"""Where a scope has its request's body, if that was read with the head."""

_SECONDS: Final = 30.0


class BadInput(Exception):
    """What a client sent is not what the route takes.

    Attributes:
        code: for programs, ``snake_case``.
        error: a sentence for people.
    """

    def __init__(self, code: str, error: str) -> None:
        super().__init__(code, error)
        self.code = code
        self.error = error


def decoded(decoder: msgspec.json.Decoder[T], body: bytes) -> T:
    """Decode a request body, honouring a byte order mark and replacing lone surrogates.

    Raises:
        BadInput: ``invalid_json`` or ``invalid_body``.
    """
    try:
        try:
            return decoder.decode(body)
        except msgspec.ValidationError:
            raise
        except (msgspec.DecodeError, UnicodeDecodeError):
            return decoder.decode(repair_json(body))
    except UnicodeDecodeError as error:
        problem = f"the body is not valid {error.encoding} at byte {error.start}; send UTF-8"
        raise BadInput("invalid_json", problem) from None
    except msgspec.ValidationError as error:
        raise BadInput("invalid_body", f"the body does not fit: {error}") from None
    except msgspec.DecodeError as error:
        raise BadInput("invalid_json", f"the body is not JSON: {error}") from None
    except RecursionError:
        raise BadInput("invalid_json", "the body is nested too deeply") from None


def check_depth(value: object) -> None:
    """See that what could be decoded can also be encoded later, with room to spare.

    Both stop at the interpreter's recursion limit, and between the two lie some levels at
    which a value would be accepted and then be nothing that a wire can carry.

    Raises:
        BadInput: ``invalid_json``.
    """
    trial: object = value
    for _ in range(_SPARE_LEVELS):
        trial = [trial]
    try:
        msgspec.json.encode(trial)
    except RecursionError:
        raise BadInput("invalid_json", "the body is nested too deeply") from None


def header_of(scope: Mapping[str, Any], name: bytes) -> str | None:
    """Return the first of a request's headers that has a name, in lower case, or ``None``."""
    value = raw_header(scope, name)
    return None if value is None else value.decode("latin-1")


def raw_header(scope: Mapping[str, Any], name: bytes) -> bytes | None:
    """Return the same as it was sent."""
    first: Mapping[bytes, bytes] | None = scope.get(FIRST)
    if first is not None:
        return first.get(name)
    # Not Headers(scope=scope).get: that takes 3 µs for one that is not there.
    for given, value in scope["headers"]:
        if given == name:
            found: bytes = value
            return found
    return None


def shown(text: str) -> str:
    """Make what was sent safe to show: quoted ASCII, clipped."""
    clipped = ascii(text[:_SHOWN])
    return clipped if len(text) <= _SHOWN else clipped + "..."


class BodyError(Exception):
    """The body was not read."""


class BodyTooLarge(BodyError):
    """The body is larger than allowed.

    Args:
        limit: the most bytes that it may have.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(f"the body is larger than {limit} bytes")


class BodyInterrupted(BodyError):
    """The process is to stop; the rest of the body is not awaited."""


class BodyTooSlow(BodyError):
    """The body did not come in time."""


class _BodyRead:
    """A body being read, as a drain knows it: it is simply interrupted."""

    __slots__ = ("interrupted", "scope")

    def __init__(self, seconds: float) -> None:
        self.scope = asyncio.timeout(seconds)
        self.interrupted = False

    def farewell(self, _frame: bytes, _seconds: float) -> None:
        self.cut()

    def cut(self) -> None:
        self.interrupted = True
        self.scope.reschedule(asyncio.get_running_loop().time())


async def read_body(
    request: Request, limit: int, seconds: float = _SECONDS, *, drain: Drain | None = None
) -> bytes:
    """Read a body of at most ``limit`` bytes.

    It is counted while it is read: what ``Content-Length`` says can only shorten that, and
    a chunked body says nothing.

    Args:
        request: whose body to read.
        limit: in bytes.
        seconds: how long it may take.
        drain: what interrupts it when the process is to stop; a client that sends slowly
            would hold that up.

    Raises:
        BodyInterrupted: the process is to stop.
        BodyTooLarge: it is larger; the rest is not read.
        BodyTooSlow: it did not come in time.
        ClientDisconnect: the client went before the end.
        AccessDenied: the client's credentials were revoked, or have expired, meanwhile.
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
    """Say to the client why its body was not read.

    Args:
        error: why.
        rng: draws from [0, 1), for jitter.
    """
    if isinstance(error, BodyTooLarge):
        # The connection stays: closed with bytes unread it would be reset, and the
        # client might not see this answer.
        return error_response(413, "body_too_large", str(error))
    if isinstance(error, BodyInterrupted):
        headers = {**retry_after(rng), "connection": "close"}
        sentence = "the server is shutting down; come back later"
        return error_response(503, "draining", sentence, headers)
    sentence = "the body did not come in time"
    return error_response(408, "body_too_slow", sentence, {"connection": "close"})
