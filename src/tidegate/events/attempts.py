"""What follows when a durable handler raises: one rule for the outbox, Redis and NATS."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.errors import HandlerCrashed, InboxInProgress
from tidegate.events.handler_health import InboxUnavailable

if TYPE_CHECKING:
    from tidegate.events.retry import Retry


NOT_AN_ATTEMPT: Final = (InboxInProgress, InboxUnavailable)
"""The inbox kept the handler from running."""

_MAX_DELAY: Final = 1e9
"""About 30 years. Every backend can store a due time that far ahead."""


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
