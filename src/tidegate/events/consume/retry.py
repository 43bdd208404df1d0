"""The retry policy for handlers. No I/O; the caller supplies the random number."""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct

from tidegate.errors import HandlerCrashed, Permanent, UnknownPayload

# 2.0 ** 512 exceeds any cap without overflowing a float.
_MAX_DOUBLINGS: Final = 512


class Retry(Struct, frozen=True):
    """A retry policy with exponential backoff: the delay starts at ``base`` and doubles.

    By default, it makes five attempts. The first delay is about 1 s, and the longest is an hour.

    For a schedule that the fields cannot express, subclass it and override `delay`. If that method
    raises, the event gets no further attempt.

    Raises:
        ValueError: a field is invalid.
    """

    attempts: int | None = 5
    """The maximum number of calls, including the first; ``None`` for no limit."""
    base: float = 1.0
    """Seconds before the first retry."""
    cap: float = 3600.0
    """The maximum delay in seconds."""
    jitter: float = 0.2
    """The fraction, 0 to 1, by which a delay varies randomly in either direction."""
    on: type[BaseException] | tuple[type[BaseException], ...] = (Exception,)
    """The exceptions to retry. `tidegate.events.Permanent` is never retried.

    Both the handler's exception and its `HandlerCrashed` wrapper are matched, so the default also
    retries `CancelledError` and `SystemExit`. `UnknownPayload` is retried only if a durable handler
    of the outbox cannot decode its event, and for at most ten minutes.
    """

    def __post_init__(self) -> None:
        if self.attempts is not None and self.attempts < 1:
            raise ValueError(f"attempts counts the first call too, so it cannot be {self.attempts}")
        if not (0 <= self.base < math.inf and 0 <= self.cap < math.inf):
            raise ValueError("base and cap must be finite seconds, 0 or more")
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter must be between 0 and 1, not {self.jitter}")
        kinds = self.on if isinstance(self.on, tuple) else (self.on,)
        if not all(issubclass(kind, BaseException) for kind in kinds):
            raise ValueError("on must be an exception class or a tuple of them")

    def delay(self, error: BaseException, attempt: int, random: float) -> float | None:
        """Return the seconds until the next attempt, or ``None`` if there is none.

        Args:
            error: the handler's exception, possibly wrapped in `HandlerCrashed`.
            attempt: the number of calls so far.
            random: a number from 0 to 1.
        """
        raised = error.__cause__ if isinstance(error, HandlerCrashed) else None
        if any(isinstance(cause, Permanent | UnknownPayload) for cause in (error, raised)):
            return None
        if not (isinstance(error, self.on) or isinstance(raised, self.on)):
            return None
        if self.attempts is not None and attempt >= self.attempts:
            return None
        return self._after(attempt, 1 + self.jitter * (2 * random - 1))

    def longest(self) -> float:
        """Return the maximum total delay in seconds; infinite with unlimited attempts."""
        if self.attempts is None:
            return math.inf
        longest = 0.0
        for attempt in range(1, self.attempts):
            delay = self._after(attempt, 1 + self.jitter)
            if delay in (self.cap, 0) or attempt > _MAX_DOUBLINGS:
                # All remaining delays are the same.
                return longest + delay * (self.attempts - attempt)
            longest += delay
        return longest

    def _after(self, attempt: int, factor: float) -> float:
        return min(self.cap, self.base * factor * 2.0 ** min(attempt - 1, _MAX_DOUBLINGS))


OUTBOX_RETRY: Final = Retry(attempts=10)
"""The default of a handler whose events come through an outbox."""


def check_retry(retry: object) -> None:
    """Raise `TypeError` unless a ``retry`` argument is a policy or ``None``."""
    if retry is not None and not isinstance(retry, Retry):
        raise TypeError(f"retry must be a Retry, such as Retry(attempts=3), not {retry!r}")
