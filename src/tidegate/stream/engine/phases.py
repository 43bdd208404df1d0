"""What a stream has on top of its record while its socket is full, and while it ends. Pure."""

from __future__ import annotations

import math

__all__ = ["Blocked", "Ending", "Timeouts"]


class Timeouts:
    """The times that many streams have in common.

    Attributes:
        heartbeat: seconds of silence after which a comment is written.
        write_timeout: seconds that one write may be blocked.
    """

    __slots__ = ("heartbeat", "write_timeout")

    def __init__(self, heartbeat: float, write_timeout: float) -> None:
        self.heartbeat = heartbeat
        self.write_timeout = write_timeout


class Blocked:
    """What a stream whose socket is full has on top.

    Attributes:
        rest: what is missing of frames that were begun; it goes out before anything else.
        since: when the socket was found full, or took something last.
    """

    __slots__ = ("rest", "since")

    def __init__(self, rest: bytes | memoryview, since: float) -> None:
        self.rest = rest
        self.since = since


class Ending:
    """What a stream that is about to end has on top.

    Args:
        deadline: when it is cut, whatever is still missing; or, of one that is `patient`, when to
            see how far its client has come.
        patient: it ends in good order: its client may take its time, as long as it reads.

    Attributes:
        may_read_on: once all is written, its client may take its time as well.
        lingers: all is written; only the client has still to read it.
    """

    __slots__ = ("_moved_at", "_unread", "deadline", "graceful", "lingers", "may_finish_reading")

    def __init__(self, deadline: float, *, graceful: bool, now: float) -> None:
        self.deadline = deadline
        self.graceful = graceful
        self.may_finish_reading = False
        self.lingers = False
        self._unread: float = math.inf
        self._moved_at = now

    def linger(self, until: float) -> None:
        """All is written, and only the client has still to read it.

        Args:
            until: when to see how far he has come.
        """
        self.lingers = True
        if self.may_finish_reading and not self.graceful:
            self.graceful = True
            self.deadline = until

    def is_read(self, unread: int, now: float, seconds: float) -> bool:
        """Tell whether its client has read on within some time.

        Args:
            unread: the bytes that it has still to read.
            now: the time.
            seconds: how long it may pause.
        """
        if unread < self._unread:
            self._unread = unread
            self._moved_at = now
        return now - self._moved_at < seconds
