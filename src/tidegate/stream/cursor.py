"""Parses and validates a request's resume cursor and ``maxQueued`` parameter. No I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


MAX_QUEUED_RANGE: Final = (16, 2048)
"""Inclusive bounds for ``?maxQueued``, the backlog limit in live frames."""

_MAX_HEADER_CURSOR: Final = 2048
"""nginx answers 502 if all response headers together exceed its default buffer of 4 kB."""

_MAX_ID: Final = 2**53 - 1
_EPOCH = re.compile(r"[A-Za-z0-9._~-]{1,128}", re.ASCII)
# Not \d, which matches non-ASCII digits that int() would accept.
_DIGITS = re.compile(r"[0-9]+", re.ASCII)
_SHOWN: Final = 82
_QUERY_NAMES: Final = frozenset(
    {"lasteventid", "last-event-id", "last_event_id", "evs_last_event_id"}
)


@dataclass(frozen=True, slots=True)
class Cursor:
    """The position from which a client wants to resume."""

    last_event_id: int | None = None
    """The last id received, or ``None`` for live events only."""
    epoch: str | None = None
    """The epoch of that id, if the client sent one."""
    rejected: str | None = None
    """An invalid cursor value, escaped and truncated for logging."""


def is_epoch(text: str) -> bool:
    """Return whether `text` is a valid epoch: 1 to 128 of ``A-Z a-z 0-9 . _ ~ -``."""
    return _EPOCH.fullmatch(text) is not None


def read_query_cursor(query: Iterable[tuple[str, str]]) -> str | None:
    """Return ``?lastEventId=``, in any spelling that EventSource polyfills send.

    The last value wins, because a polyfill appends its cursor to a URL that may have one.
    """
    cursor = None
    for name, value in query:
        if value and name.lower() in _QUERY_NAMES:
            cursor = value
    return cursor


def given_cursor(header: bytes | None, query: str | None) -> str | None:
    """Return ``Last-Event-ID`` if it is not empty, otherwise ``?lastEventId=``.

    The header is passed as bytes because browsers send UTF-8, regardless of how the framework
    decodes headers.
    """
    return (header or b"").decode("utf-8", "replace") or query or None


def parse_cursor(
    header: bytes | None = None,
    query: str | None = None,
    *,
    epoch_header: str | None = None,
    epoch_query: str | None = None,
) -> Cursor:
    """Parse a session cursor. Never raises.

    A cursor is an ASCII decimal up to 2^53 - 1, optionally with leading zeros and an ``<epoch>-``
    prefix. An invalid value is reported in ``rejected`` and counts as no cursor, as does an empty
    value.

    Args:
        header: raw ``Last-Event-ID``. Takes precedence over `query` unless empty.
        query: value of ``?lastEventId=``.
        epoch_header: ``Tidegate-Epoch``, for a cursor without a prefix. An invalid epoch becomes
            ``""``, which matches no channel.
        epoch_query: value of ``?epoch=``, used if the header is missing.
    """
    given = given_cursor(header, query)
    if given is None:
        return Cursor()
    digits = given
    epoch = None
    if "-" in given:
        epoch, _, digits = given.rpartition("-")
        if not is_epoch(epoch):
            return Cursor(rejected=_escape(given))
    number = _parse_id(digits)
    if number is None:
        return Cursor(rejected=_escape(given))
    if epoch is None:
        epoch = next((e for e in (epoch_header, epoch_query) if e), None)
        if epoch is not None and not is_epoch(epoch):
            # Force an epoch mismatch. Ignoring the epoch would accept an id from another history.
            epoch = ""
    return Cursor(number, epoch)


def parse_max_queued(values: Sequence[str]) -> int | None:
    """Parse all values of ``?maxQueued``. Return ``None`` if there are none.

    Raises:
        ValueError: the value is empty, not decimal, repeated or outside `MAX_QUEUED_RANGE`.
    """
    if not values:
        return None
    low, high = MAX_QUEUED_RANGE
    number = _parse_id(values[0]) if len(values) == 1 else None
    if number is None or not low <= number <= high:
        raise ValueError(f"maxQueued must be given once, as a decimal number from {low} to {high}")
    return number


def _parse_id(text: str) -> int | None:
    if _DIGITS.fullmatch(text) is None:
        return None
    # Check the length first: int() of a long string takes quadratic time or raises.
    significant = text.lstrip("0")
    if len(significant) > len(str(_MAX_ID)):
        return None
    number = int(significant or "0")
    return number if number <= _MAX_ID else None


def _escape(text: str) -> str:
    # Truncate before escaping too, which can grow a string tenfold.
    return ascii(text[:_SHOWN])[:_SHOWN]


def omit_long_cursor(headers: Mapping[str, str]) -> Mapping[str, str]:
    """Return response headers without a ``Last-Event-ID`` that a proxy might refuse."""
    if len(headers.get("last-event-id", "")) <= _MAX_HEADER_CURSOR:
        return headers
    return {name: value for name, value in headers.items() if name != "last-event-id"}
