"""Decides whether a request of an open page stores its login session.

Such a request carries the session as it was at its start. Storing it unchanged would undo a logout
in another tab, and would keep the session from ever expiring. Discarding every change would lose a
renewed token, whose predecessor is no longer valid.

================  ============================================
The request       Stores a changed session
================  ============================================
A refresh         Unless only times have changed
A poll or stream  Unless only numbers or times have changed
A script          Never
================  ============================================

Middleware that logs idle users out writes the time of every request, which explains the exceptions.
"""

from __future__ import annotations

import datetime as dt
import logging
import pickle
import re
import time
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum, IntEnum, auto
from typing import Any, Final

_LOG: Final = logging.getLogger("tidegate.live")
_MAX_LOGGED_KEYS: Final = 100

_ABSENT: Final = object()

_TIMESTAMP_RANGE: Final = 366 * 86400
"""A number counts as a Unix time if it is at most this many seconds from now."""
_TIMESTAMP_UNITS: Final = (1, 10**3, 10**6, 10**9)  # per second

_MAX_TIME_LENGTH: Final = 64
_DECIMAL: Final = re.compile(r"\d+(\.\d+)?")
_WEEKDAY: Final = r"(mon|tue|wed|thu|fri|sat|sun)[a-z]*,? "
_MONTH: Final = r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_DATE: Final = (
    r"(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.](\d\d|\d{4})"
    rf"|\d\d?[ -]{_MONTH}[ -]\d{{4}}|{_MONTH} +\d\d?(,? \d{{4}})?)"
)
_CLOCK: Final = r"\d\d?:\d\d(:\d\d([.,]\d+)?)?( ?[ap]m)?( ?[a-z]{1,4})?( ?[+-]\d\d(:?\d\d)?)?"
_WRITTEN_TIME: Final = re.compile(
    rf"({_WEEKDAY})?{_DATE}(t|,? ){_CLOCK}( \d{{4}})?|{_CLOCK}|\d{{8}}t\d{{6}}z?", re.IGNORECASE
)
"""ISO 8601, HTTP dates, ``ctime`` and the usual formats of ``strftime``."""
_ISO_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")

_logged: Final[set[tuple[str, str]]] = set()
"""Each message that this process has logged, with each key that it has named."""

_STORED: Final = (
    "A poll or a stream changed the session keys %s, so the session was stored. That also renews "
    "it: if this happens regularly, an open page keeps its user logged in."
)
_DISCARDED: Final = (
    "A request of an open page changed only numbers or times in the session keys %s. The change "
    "was discarded, so that an idle user's session can expire. To keep such a value, write it in "
    "an ordinary request, or store it in the database."
)
_DISCARDED_FOR_SCRIPT: Final = (
    "A request for one of Tidegate's scripts changed the session keys %s. The change was "
    "discarded. Let the middleware that writes these keys skip the scripts' paths."
)


class RequestKind(Enum):
    """A request that an open page sends without its user."""

    REFRESH = auto()
    STREAM = auto()  # or a poll
    SCRIPT = auto()


class _Change(IntEnum):
    """How a value has changed, in the order of importance."""

    NONE = 0
    TIME = 1
    NUMBER = 2
    DATA = 3


def should_store(kind: RequestKind, before: Mapping[Any, Any], after: Mapping[Any, Any]) -> bool:
    """Compare a session with what its request has loaded, and log each key's outcome once."""
    changes = _compare_keys(before, after)
    threshold = _Change.NUMBER if kind is RequestKind.REFRESH else _Change.DATA
    important = [key for key, change in changes.items() if change >= threshold]
    if kind is RequestKind.SCRIPT:
        _log_once(_DISCARDED_FOR_SCRIPT, important)
        return False
    if not important:
        _log_once(_DISCARDED, list(changes))
        return False
    if kind is RequestKind.STREAM:
        _log_once(_STORED, list(changes))
    return True


def _compare_keys(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> dict[Any, _Change]:
    """Return the keys that were added, changed or removed."""
    changes: dict[Any, _Change] = {}
    for key in before.keys() | after.keys():
        change = _compare(before.get(key, _ABSENT), after.get(key, _ABSENT))
        if change is not _Change.NONE:
            changes[key] = change
    return changes


def _compare(before: object, after: object) -> _Change:
    if after is _ABSENT:
        return _Change.DATA  # a logout may remove nothing but a numeric id
    is_new = before is _ABSENT or before is None
    if isinstance(after, Mapping) and after and is_new:
        return _compare({}, after)
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        return max(_compare_keys(before, after).values(), default=_Change.NONE)
    if isinstance(after, list | tuple) and after and is_new:
        return _compare([], after)
    if isinstance(before, list | tuple) and isinstance(after, list | tuple):
        return _compare_lists(list(before), list(after))
    if _is_equal(before, after):
        return _Change.NONE
    if is_new:
        return _classify(after)
    return max(_classify(before), _classify(after))


def _compare_lists(before: list[object], after: list[object]) -> _Change:
    if len(before) == len(after):
        return max(map(_compare, before, after, strict=True), default=_Change.NONE)
    # The times of recent requests are bookkeeping. The ids in a shopping cart are not.
    if after and all(_classify(item) is _Change.TIME for item in before + after):
        return _Change.TIME
    return _Change.DATA


def _is_equal(before: object, after: object) -> bool:
    if before == after:
        return True
    if type(before) is not type(after) or type(after).__eq__ is not object.__eq__:
        return False
    # A store that pickles can hold objects that never equal their own copies.
    try:
        return pickle.dumps(before) == pickle.dumps(after)
    except pickle.PicklingError, TypeError, AttributeError:
        return False


def _classify(value: object) -> _Change:
    if isinstance(value, dt.datetime | dt.time | dt.timedelta):
        return _Change.TIME
    if isinstance(value, bool):
        return _Change.DATA
    if isinstance(value, int | float):
        return _Change.TIME if _is_timestamp(value) else _Change.NUMBER
    # A day measures no idle time, and the user may have selected it. So a refresh stores it.
    is_day = isinstance(value, dt.date) or (isinstance(value, str) and _ISO_DAY.fullmatch(value))
    if is_day or isinstance(value, Decimal):
        return _Change.NUMBER
    if isinstance(value, str) and _is_written_time(value):
        return _Change.TIME
    return _Change.DATA


def _is_written_time(text: str) -> bool:
    if len(text) > _MAX_TIME_LENGTH:
        return False
    if _DECIMAL.fullmatch(text):  # other digits may be a user's id or a one-time code
        return _is_timestamp(float(text))
    return _WRITTEN_TIME.fullmatch(text) is not None


def _is_timestamp(number: float) -> bool:
    earliest = time.time() - _TIMESTAMP_RANGE
    latest = time.time() + _TIMESTAMP_RANGE
    return any(earliest * unit <= number <= latest * unit for unit in _TIMESTAMP_UNITS)


def _log_once(message: str, keys: list[Any]) -> None:
    names = sorted(f"{key!r:.80}" for key in keys)
    new_names = [name for name in names if (message, name) not in _logged]
    new_names = new_names[: max(0, _MAX_LOGGED_KEYS - len(_logged))]
    if new_names:
        _logged.update((message, name) for name in new_names)
        _LOG.warning("%s Logged once per process.", message % ", ".join(new_names))
