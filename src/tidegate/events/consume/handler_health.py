"""Why a durable subscription makes no progress."""

from __future__ import annotations

import logging
from typing import Final

from tidegate._internal.clock import monotonic
from tidegate._internal.health import Problems, RecentError
from tidegate.errors import DatabaseUnavailable, InboxInProgress, TidegateError

_LOG: Final = logging.getLogger("tidegate.events")
_WARNING_INTERVAL: Final = 30.0
_STUCK_SECONDS: Final = 60.0


class InboxUnavailable(DatabaseUnavailable):
    """The inbox could not claim an event, so the handler was not called."""


class HandlerHealth:
    """The state of one subscription. A call is stuck one minute after its ``timeout``, if any.

    Attributes:
        calls: the monotonic start time of each running call.
    """

    def __init__(self, name: str, timeout: float = 0.0) -> None:
        self.calls: dict[object, float] = {}
        self._name = name
        self._limit = timeout + _STUCK_SECONDS
        self._own = RecentError()
        self._inbox = RecentError()
        self._warn_at = 0.0

    def warn(self, error: BaseException) -> None:
        """Record why the subscription is waiting, and log it at most twice a minute."""
        if not isinstance(error, InboxInProgress):  # another process is handling the event
            (self._inbox if isinstance(error, InboxUnavailable) else self._own).record(error)
        if monotonic() >= self._warn_at:
            self._warn_at = monotonic() + _WARNING_INTERVAL
            trace = None if isinstance(error, TidegateError) else error
            _LOG.warning("Handler %s is waiting: %s", self._name, error, exc_info=trace)

    def find_problems(self) -> Problems:
        """Return the state of the handler, and of the inbox if that is failing."""
        now = monotonic()
        problem = self._own.problem
        inbox = self._inbox.problem
        if (seconds := now - min(self.calls.copy().values(), default=now)) > self._limit:
            problem = problem or f"A call has been stuck for {seconds:.0f} s."
        return {f"handler {self._name}": problem} | ({"inbox": inbox} if inbox else {})
