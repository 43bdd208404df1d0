"""Why a durable subscription makes no progress."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.health import Problems, RecentError, Stall
from tidegate._internal.throttle import Throttle
from tidegate.errors import DatabaseUnavailable, InboxInProgress, TidegateError

if TYPE_CHECKING:
    from tidegate.events.model.envelope import Envelope

_LOG: Final = logging.getLogger("tidegate.events")
_WARNING_INTERVAL: Final = 30.0
_STUCK_SECONDS: Final = 60.0
_STALL_SECONDS: Final = 1.0


class InboxUnavailable(DatabaseUnavailable):
    """The inbox could not claim an event, so the handler was not called."""


class HandlerHealth:
    """The state of one subscription. A call is stuck one minute after its ``timeout``, if any."""

    def __init__(self, name: str, timeout: float = 0.0) -> None:
        self._starts: dict[object, float] = {}  # the monotonic start time of each running call
        self._unreported: dict[object, Envelope] = {}  # those not logged as stuck, oldest first
        self._has_timer = False  # whether `_log_stuck_calls` is scheduled
        self._name = name
        self._limit = timeout + _STUCK_SECONDS
        self._own = RecentError()
        self._inbox = RecentError()
        self._warnings = Throttle(_WARNING_INTERVAL)
        self._stalled_since: float | None = None  # see `note_stall`
        self._stall: Stall | None = None  # the problem, once the stall has lasted `_STALL_SECONDS`
        self._stall_warnings = Throttle(_WARNING_INTERVAL)

    def start_call(self, call: object, envelope: Envelope) -> None:
        """Watch a call, which any hashable object identifies, until `end_call`."""
        self._starts[call] = monotonic()
        self._unreported[call] = envelope
        if not self._has_timer:
            self._log_stuck_calls()

    def end_call(self, call: object) -> float | None:
        """Return when a call started, or ``None`` if it never did."""
        self._unreported.pop(call, None)
        return self._starts.pop(call, None)

    def warn(self, error: BaseException) -> None:
        """Record why the subscription is waiting, and log it at most twice a minute."""
        if not isinstance(error, InboxInProgress):  # another process is handling the event
            (self._inbox if isinstance(error, InboxUnavailable) else self._own).record(error)
        if self._warnings.allow():
            trace = None if isinstance(error, TidegateError) else error
            _LOG.warning("Handler %s is waiting: %s", self._name, error, exc_info=trace)

    def note_stall(self, *, is_stalled: bool) -> None:
        """Record whether waiting retries keep the subscription from reading."""
        if not is_stalled:
            self._stalled_since = self._stall = None
        elif self._stalled_since is None:
            self._stalled_since = monotonic()
        elif monotonic() - self._stalled_since >= _STALL_SECONDS:
            self._stall = Stall("It reads no new events, because too many are waiting for retries.")
            if self._stall_warnings.allow():
                _LOG.warning(
                    "Handler %s reads no new events, because too many are waiting for retries or "
                    "behind them. Fix the handler's error. For long retries, use a durable "
                    "handler, or use fewer attempts and requeue the dead letters later.",
                    self._name,
                )

    def find_problems(self) -> Problems:
        """Return the state of the handler, and of the inbox if that is failing."""
        now = monotonic()
        problem = self._own.problem
        inbox = self._inbox.problem
        if (seconds := now - min(self._starts.copy().values(), default=now)) > self._limit:
            problem = problem or f"A call has been stuck for {seconds:.0f} s."
        problem = problem or self._stall
        return {f"handler {self._name}": problem} | ({"inbox": inbox} if inbox else {})

    def _log_stuck_calls(self) -> None:
        """Log each stuck call once, and run again when the next one would be stuck."""
        self._has_timer = False
        for call, envelope in list(self._unreported.items()):
            seconds = monotonic() - self._starts[call]
            if seconds < self._limit:
                asyncio.get_running_loop().call_later(self._limit - seconds, self._log_stuck_calls)
                self._has_timer = True
                return
            del self._unreported[call]
            _LOG.warning(
                "Handler %s has not returned for %.0f s from %s %a, and later events may wait "
                "behind it. If it is stuck, give its network calls a timeout, or pass timeout=.",
                self._name,
                seconds,
                envelope.type,
                envelope.id,
            )
