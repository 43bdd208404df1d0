"""What follows when a durable handler raises: one rule for the outbox, Redis and NATS."""

from __future__ import annotations

import random
from typing import Final, NamedTuple

from tidegate.errors import HandlerCrashed, InboxInProgress, UnknownPayload
from tidegate.events.consume.handler_health import InboxUnavailable
from tidegate.events.consume.retry import Retry

NOT_AN_ATTEMPT: Final = (InboxInProgress, InboxUnavailable)
"""The inbox kept the handler from running."""

_MAX_DELAY: Final = 1e9
"""About 30 years. Every backend can store a due time that far ahead."""

_UNDECODABLE_SECONDS: Final = 600.0
"""Long enough for a rolling deploy. Until then, the event holds back the others of its key."""

_MIN_UNDECODABLE_DELAY: Final = 0.25
"""Only the delays measure that time, so they cannot be zero."""


class Verdict(NamedTuple):
    """The outcome of a failed call.

    Attributes:
        error: the error to store and report.
        counts: whether the call used an attempt. If not, it is repeated after a short pause.
        delay: the seconds until the next attempt; ``None`` makes the event a dead letter.
    """

    error: BaseException
    counts: bool = True
    delay: float | None = None


def judge_failure(retry: Retry, error: BaseException, attempt: int) -> Verdict:
    """Apply a policy to call number ``attempt``. A policy that fails ends the retries."""
    cause = error.__cause__ if isinstance(error, HandlerCrashed) else error
    if isinstance(cause, NOT_AN_ATTEMPT):
        return Verdict(cause, counts=False)
    try:
        delay = retry.delay(error, attempt, random.random())  # noqa: S311
        return Verdict(error, delay=None if delay is None else min(_MAX_DELAY, max(0.0, delay)))
    except Exception as problem:  # noqa: BLE001 - Retry may be subclassed
        return Verdict(problem)


def delay_undecodable(retry: Retry, error: UnknownPayload, attempt: int) -> float | None:
    """Return the seconds until a process of another release may try the event, or ``None``."""
    if not isinstance(error, retry.on):
        return None
    if retry.attempts is not None and attempt >= retry.attempts:
        return None
    base = max(retry.base, _MIN_UNDECODABLE_DELAY)
    cap = max(retry.cap, _MIN_UNDECODABLE_DELAY)
    # A job does not store when it first failed. Without jitter, its attempts give the time exactly.
    waited = Retry(attempt, base, cap, jitter=0).longest()
    if waited >= _UNDECODABLE_SECONDS:
        return None
    waited_afterwards = Retry(attempt + 1, base, cap, jitter=0).longest()
    return min(waited_afterwards, _UNDECODABLE_SECONDS) - waited
