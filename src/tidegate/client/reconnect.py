"""Reconnection policy: which responses to retry, with what delay, and from which cursor."""

from __future__ import annotations

import enum
import math
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.client.cursor import Cursor


DEFAULT_RETRY: Final = 3.0
"""Reconnection delay in seconds, until the server sends ``retry``."""

MAX_RETRY: Final = 3600.0
"""Upper limit on a delay requested by the server, in seconds."""

_BASE: Final = 1.0
_CAP: Final = 30.0
_LAST_ATTEMPT: Final = 1.0
"""The seconds to keep for a publish's last attempt, and the shortest pause before it."""


class Verdict(enum.Enum):
    """How to handle the response to a stream request."""

    OPEN = "open"
    RETRY = "retry"
    REFRESH = "refresh"
    FINISHED = "finished"
    REFUSED = "refused"
    NOT_AN_EVENT_STREAM = "not_an_event_stream"


def classify_response(status: int, content_type: str, *, can_refresh: bool) -> Verdict:
    """Classify a response, after redirects.

    `can_refresh` means that a new token is obtainable and has not been tried since the stream was
    last open or unavailable.
    """
    if status == 200:
        essence = content_type.partition(";")[0].strip().lower()
        return Verdict.OPEN if essence == "text/event-stream" else Verdict.NOT_AN_EVENT_STREAM
    if status == 204:
        return Verdict.FINISHED
    if status == 401 and can_refresh:
        return Verdict.REFRESH
    if status >= 500 or status in {408, 429}:
        return Verdict.RETRY
    return Verdict.REFUSED


def retry_after(value: str | None, now: float) -> float | None:
    """Parse ``Retry-After`` (seconds or a date) into a delay from 0 to `MAX_RETRY` seconds.

    `now` is the Unix time. Returns ``None`` if the header is missing or invalid.
    """
    if value is None:
        return None
    text = value.strip()
    if text.isascii() and text.isdigit():
        # Nine digits already exceed the cap, and int() rejects very long strings.
        return min(float(int(text[:9])), MAX_RETRY)
    try:
        then = parsedate_to_datetime(text)
    except ValueError:
        return None
    if then.tzinfo is None:  # the zone "-0000" means UTC
        then = then.replace(tzinfo=UTC)
    return min(max(then.timestamp() - now, 0.0), MAX_RETRY)


def retry_seconds(retry_ms: int) -> float:
    """Return the reconnection time of a stream in seconds, at most `MAX_RETRY`."""
    # Compare as integers, because a huge value would overflow a float.
    return min(retry_ms, int(MAX_RETRY) * 1000) / 1000


def backoff(attempt: int, random: Callable[[], float]) -> float:
    """Return a random delay of up to 2^attempt seconds, capped at 30. Attempts count from 0."""
    return random() * min(_CAP, math.ldexp(_BASE, min(attempt, 16)))


def choose_publish_delay(
    attempt: int, after: float, seconds_left: float, random: Callable[[], float]
) -> float:
    """Return `after` plus the backoff. The caller gives up if that reaches `seconds_left`.

    A long backoff would end a publish with much of its time unused, so it is shortened once.
    """
    delay = after + backoff(attempt, random)
    longest = seconds_left - _LAST_ATTEMPT
    if delay <= longest:
        return delay
    shortened = longest - random()
    return shortened if shortened >= max(after, _LAST_ATTEMPT) else delay


class Reconnect:
    """The cursor and backoff state that a stream keeps across connections.

    Attributes:
        cursor: where to resume; ``None`` for live events only.
        retry: the base delay in seconds, which the server can change.
        attempt: retries since the stream was last open.
    """

    __slots__ = ("_anchored", "attempt", "cursor", "retry")

    def __init__(self, cursor: Cursor | None = None, retry: float = DEFAULT_RETRY) -> None:
        self.cursor = cursor
        self.retry = retry
        self.attempt = 0
        self._anchored = True

    def moved(self, cursor: Cursor) -> None:
        """Record that the consumer has handled all events up to `cursor`."""
        if cursor != self.cursor:
            self.cursor = cursor.after(self.cursor) if self._anchored else cursor
            self._anchored = True

    def resynced(self) -> None:
        """Accept the next cursor even if it is lower, because the server reported a resync."""
        self._anchored = False

    def restarted(self, cursor: Cursor | None) -> None:
        """Reset the backoff and move to `cursor`, even backwards."""
        self.cursor = cursor
        self.attempt = 0
        self._anchored = True

    def asked(self, retry_ms: int) -> None:
        """Adopt the delay from the stream's ``retry`` field."""
        self.retry = retry_seconds(retry_ms)

    def opened(self) -> None:
        """Reset the backoff after a successful connection."""
        self.attempt = 0

    def delay(self, random: Callable[[], float], after: float | None = None) -> float:
        """Count an attempt and return its delay in seconds.

        `after`, from ``Retry-After``, replaces the base delay for this attempt.
        """
        seconds = (self.retry if after is None else after) + backoff(self.attempt, random)
        self.attempt += 1
        return seconds
