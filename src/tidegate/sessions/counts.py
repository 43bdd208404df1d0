"""Metric counters for sessions, including deleted ones."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from tidegate.stream.deliveries import Deliveries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from tidegate.metrics import Reading
    from tidegate.sessions.session import Session


_log = logging.getLogger("tidegate.sessions")

_PER_CLIENT_KINDS: Final = frozenset({"slow_client_warning", "client_evicted"})


class SessionCounts:
    """Cumulative counters for all sessions.

    Attributes:
        deliveries: events written to session streams.
        evictions: slow-client evictions by reason.
    """

    def __init__(self) -> None:
        self.deliveries = Deliveries()
        self._warnings = 0
        self.evictions: dict[str, int] = {}
        self._published = 0

    def report(
        self,
        callback: Callable[[str, str, dict[str, Any]], None] | None,
        session_id: str,
        kind: str,
        data: dict[str, Any],
    ) -> None:
        """Count a channel diagnostic and pass it to `callback`, or log it if there is none.

        `kind` is a `tidegate.channel.diagnostics.DiagnosticKind`.
        """
        if kind == "slow_client_warning":
            self._warnings += 1
        elif kind == "client_evicted":
            reason = data["reason"]
            self.evictions[reason] = self.evictions.get(reason, 0) + 1
        if callback is None:
            level = logging.DEBUG if kind in _PER_CLIENT_KINDS else logging.WARNING
            _log.log(level, "session %s: %s %r", session_id, kind, data)
        else:
            callback(session_id, kind, data)

    def ended(self, session: Session) -> None:
        """Retain the publish count of a deleted session."""
        self._published += session.channel.last_event_id

    def readings(self, sessions: Iterable[Session]) -> Mapping[str, Reading]:
        """Return metric samples, given the current sessions."""
        channels = [session.channel for session in sessions]
        return {
            "streams": sum(channel.statistics().subscribers for channel in channels),
            "publications": self._published + sum(channel.last_event_id for channel in channels),
            "deliveries": self.deliveries.events,
            "slow_warnings": self._warnings,
            "evictions": {(reason,): times for reason, times in list(self.evictions.items())},
        }
