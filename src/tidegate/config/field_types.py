"""Field types that validate TOML values and parse environment variables.

Both sources produce the same value. A validator returns ``None`` for invalid input.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import ip_network
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable


MAX_SECONDS: Final = 3650 * 86400
"""The longest duration: ten years."""

_MAX_INTEGER: Final = 2**53 - 1
_UNITS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "": 1}
# Not \d, which can match non-ASCII digits that int() accepts.
_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
# Also accepts Go-style durations such as 1h30m0s.
_DURATION = re.compile(rf"{_NUMBER}|(?:{_NUMBER}(?:ms|s|m|h|d)){{1,5}}", re.ASCII)
_PART = re.compile(rf"({_NUMBER})(ms|s|m|h|d|)", re.ASCII)
_INTEGER = re.compile(r"[0-9]{1,18}", re.ASCII)
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


@dataclass(frozen=True, slots=True)
class FieldType:
    """The type of a setting.

    Attributes:
        allowed: describes valid values, to follow "must be" in errors.
        check: returns the normalized value, or ``None`` if it is invalid.
        from_text: converts an environment variable to input for ``check``.
        secret: the value is never displayed.
        from_environ: ``env:NAME`` references are resolved.
    """

    allowed: str
    check: Callable[[Any], Any]
    from_text: Callable[[str], Any] = str
    secret: bool = False
    from_environ: bool = False


def boolean() -> FieldType:
    """A boolean; also 1 or 0 in the environment."""
    return FieldType(
        "true or false",
        lambda value: value if isinstance(value, bool) else None,
        lambda text: _BOOLEANS.get(text.lower()),
    )


def integer(low: int, high: int | None = None) -> FieldType:
    """An integer from ``low`` to ``high``."""
    top = _MAX_INTEGER if high is None else high

    def check(value: Any) -> int | None:
        if not isinstance(value, int) or isinstance(value, bool):
            return None
        return value if low <= value <= top else None

    bounds = f"of at least {low}" if high is None else f"from {low} to {high}"
    return FieldType(
        f"an integer {bounds}",
        check,
        lambda text: int(text) if _INTEGER.fullmatch(text) else None,
    )


def duration(*, zero: bool = False) -> FieldType:
    """A positive duration, normalized to seconds. ``zero`` also allows 0."""

    def check(value: Any) -> float | None:
        seconds = _seconds(value) if isinstance(value, str) else value
        if not isinstance(seconds, int | float) or isinstance(seconds, bool):
            return None
        # Compare first, because a huge integer overflows float().
        if not 0 <= seconds <= MAX_SECONDS or (seconds == 0 and not zero):
            return None
        return float(seconds)

    least = "0 or more" if zero else "more than 0"
    return FieldType(f'seconds, or a string such as "15s", "10m", "1h" or "2d", {least}', check)


def choice(*names: str) -> FieldType:
    """One of several words."""
    return FieldType(
        " or ".join(f'"{name}"' for name in names),
        lambda value: value if isinstance(value, str) and value in names else None,
    )


def string(
    allowed: str, pattern: str, *, secret: bool = False, from_environ: bool = False
) -> FieldType:
    """A string that fully matches ``pattern``."""
    form = re.compile(pattern, re.ASCII)

    def check(value: Any) -> str | None:
        return value if isinstance(value, str) and form.fullmatch(value) else None

    return FieldType(allowed, check, secret=secret, from_environ=from_environ)


def strings(
    allowed: str, pattern: str, *, secret: bool = False, from_environ: bool = False
) -> FieldType:
    """A list of strings that match ``pattern``; comma-separated in the environment."""
    string_type = string(allowed, pattern)

    def check(value: Any) -> tuple[str, ...] | None:
        if not isinstance(value, list | tuple) or any(
            string_type.check(part) is None for part in value
        ):
            return None
        return tuple(value)

    return FieldType(allowed, check, _parts, secret=secret, from_environ=from_environ)


def networks() -> FieldType:
    """A list of networks or addresses; comma-separated in the environment."""

    def check(value: Any) -> tuple[str, ...] | None:
        if not isinstance(value, list | tuple):
            return None
        try:
            return tuple([str(ip_network(_text(network), strict=False)) for network in value])
        except ValueError:
            return None

    return FieldType('a list of networks or addresses such as "10.0.0.0/8"', check, _parts)


def _text(value: Any) -> str:
    # ip_network() would accept an integer as an address.
    if not isinstance(value, str):
        raise ValueError  # noqa: TRY004 - handled like an invalid network
    return value


def _seconds(text: str) -> float | None:
    if _DURATION.fullmatch(text) is None:
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(text))


def _parts(text: str) -> list[str]:
    return [part.strip() for part in text.split(",")] if text.strip() else []
