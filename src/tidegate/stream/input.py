"""What clients send: decoded with errors that say what is wrong. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from tidegate.serialization import repair_json

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

__all__ = [
    "FIRST",
    "GRANT",
    "RECHECK",
    "BadInput",
    "check_depth",
    "decoded",
    "header_of",
    "raw_header",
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
