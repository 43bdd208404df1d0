"""State allocated only for blocked or closing connections. No I/O."""

from __future__ import annotations

import math


class Blocked:
    """State of a connection whose send buffer is full.

    Attributes:
        rest: remainder of partially written frames, which must be sent first.
        since: when the socket blocked or last accepted data.
    """

    __slots__ = ("rest", "since")

    def __init__(self, rest: bytes | memoryview, since: float) -> None:
        self.rest = rest
        self.since = since


class Ending:
    """State of a closing connection.

    Attributes:
        deadline: when to disconnect or, if `graceful`, when to check the client's progress.
        graceful: extend the deadline for as long as the client keeps reading.
        may_finish_reading: become graceful once everything is written.
        lingers: everything is written, but the client may not have read it yet.
    """

    __slots__ = ("_moved_at", "_unread", "deadline", "graceful", "lingers", "may_finish_reading")

    def __init__(self, deadline: float, *, graceful: bool, now: float) -> None:
        self.deadline = deadline
        self.graceful = graceful
        self.may_finish_reading = False
        self.lingers = False
        # The fewest unread bytes that `is_read` has seen, and when it first saw them.
        self._unread: float = math.inf
        self._moved_at = now

    def linger(self, until: float) -> None:
        """Mark all data as written. `until` is the time of the next progress check."""
        self.lingers = True
        if self.may_finish_reading and not self.graceful:
            self.graceful = True
            self.deadline = until

    def is_read(self, unread: int, now: float, seconds: float) -> bool:
        """Return whether the `unread` byte count has decreased within the last `seconds`."""
        if unread < self._unread:
            self._unread = unread
            self._moved_at = now
        return now - self._moved_at < seconds
