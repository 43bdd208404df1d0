"""Connection states, counters and results reported by streams and views."""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

_log = logging.getLogger("tidegate.client")

Phase = Literal["connecting", "open", "waiting", "finished"]
"""The connection phase of a stream."""

EndReason = Literal["session_closed", "no_content", "refused", "unavailable", "limit", "closed"]
"""Why a stream ended permanently.

In order: the session closed, the server returned 204, the server rejected the request, too many
attempts failed, a frame was too large, or the client closed the stream.
"""


@dataclass(frozen=True, slots=True)
class StreamState:
    """A change of connection phase. Publishers report only ``waiting``.

    Attributes:
        phase: ``connecting``, ``open`` (the headers or first frame confirmed admission),
            ``waiting`` (before a retry) or ``finished``.
        attempt: the number of consecutive retries; 0 if there were none.
        delay: seconds until the retry; 0.0 in other phases.
        cause: the reason for ``waiting`` or ``finished``; otherwise empty.
    """

    phase: Phase
    attempt: int = 0
    delay: float = 0.0
    cause: str = ""


StateCallback = Callable[[StreamState], None]
"""Called in the stream's task on each phase change. Exceptions are logged and ignored."""


def report(callback: StateCallback | None, state: StreamState) -> None:
    """Call `callback`, if any, and log its exceptions instead of raising them."""
    if callback is None:
        return
    try:
        callback(state)
    except Exception:  # noqa: BLE001 - a display must not end the stream
        _log.exception("on_state raised for %s", state.phase)


@dataclass(frozen=True, slots=True)
class StreamStatistics:
    """Counters over the lifetime of a stream.

    Attributes:
        connects: successful connections.
        retries: waits before a reconnect.
        events: frames delivered, including control frames.
        malformed: frames skipped because their envelope was invalid.
        bytes_received: body bytes of all responses, after HTTP decoding.
        last_status: the latest HTTP status; 0 before the first response.
        last_problem: the reason for the latest reconnect, or ``""``.
    """

    connects: int
    retries: int
    events: int
    malformed: int
    bytes_received: int
    last_status: int
    last_problem: str


class Applied(enum.Enum):
    """The effect of a frame on a view."""

    CHANGED = "changed"
    """The state was updated."""

    CAUGHT_UP = "caught_up"
    """All missed events have been replayed."""

    NOTHING = "nothing"
    """The state is unchanged."""

    RESYNC = "resync"
    """Events are missing: reload the state and reopen the stream at its cursor."""
