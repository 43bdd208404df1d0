"""Connections whose clients must not all reconnect at once, because opening a stream is expensive.

A client obeys the last ``retry:`` that it has received. A killed process sends no closing frame, so
the first frame must already have the client's turn among all streams of the process. Every orderly
end replaces that long delay, so that a client which leaves alone reconnects as soon as usual.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from tidegate.stream.detach import DetachedSocket
from tidegate.stream.engine.connection import Connection
from tidegate.stream.engine.framing import framed
from tidegate.stream.frames import extend_retry, has_retry, retry_bytes

if TYPE_CHECKING:
    from collections.abc import Sequence


class ReconnectTurn(Protocol):
    """One stream's additions to the usual reconnect delay. Used in the engine's loop."""

    @property
    def crash_delay(self) -> float:
        """The seconds to add if the stream breaks off, as all do when the process is killed."""

    def reserve_delay(self) -> float:
        """Return the seconds to add because the stream ends now. Called at most once."""

    def release(self) -> None:
        """Called once, just before the descriptor is closed."""


class PacedSocket(DetachedSocket):
    """A socket that the engine serves with a `PacedConnection`."""

    __slots__ = ("turn",)

    def __init__(self, fd: int, *, chunked: bool, peer: str, turn: ReconnectTurn) -> None:
        super().__init__(fd, chunked=chunked, peer=peer)
        self.turn = turn


class PacedConnection(Connection):
    """Adds its turn to each reconnect delay, except at ``max_age``, which has its own jitter."""

    __slots__ = ("_has_final_delay", "_turn")

    def __init__(self, turn: ReconnectTurn, *arguments: Any, **options: Any) -> None:
        self._turn = turn
        # Set once the closing frames are chosen, so that no second delay follows them.
        self._has_final_delay = False
        super().__init__(*arguments, **options)  # last, because its slot may close it at once

    def begin(self, head: bytes, first: Sequence[bytes]) -> None:
        """See `Connection.begin`."""
        delay_ms = 1000 * self._turn.crash_delay
        super().begin(head, [extend_retry(frame, delay_ms) for frame in first])

    def close_gracefully(self, frame: bytes, seconds: float) -> None:
        """See `Connection.close_gracefully`."""
        if self.ending is None and has_retry(frame):
            frame = extend_retry(frame, 1000 * self._turn.reserve_delay())
        super().close_gracefully(frame, seconds)

    def close(self) -> None:
        """See `Connection.close`."""
        if self.fd >= 0:
            self._turn.release()
        super().close()

    def _start_closing(self, frame: bytes, seconds: float, *, graceful: bool) -> None:
        self._has_final_delay = True
        super()._start_closing(frame, seconds, graceful=graceful)

    def _write_final_frames(self, closing_frame: bytes = b"") -> None:
        if self.blocked is not None and not closing_frame:  # an eviction
            self.blocked.rest = bytes(self.blocked.rest) + self._encode_final_delay()
        super()._write_final_frames(closing_frame)

    def _finish(self) -> None:
        if not self._has_final_delay:  # the feed has ended, as after a reauthorizing event
            self._close_feed()
            self._write(self._encode_final_delay())
            if self.blocked is not None:
                return  # `writable` calls this again
        super()._finish()

    def _encode_final_delay(self) -> bytes:
        self._has_final_delay = True
        delay_ms = self._retry_ms + 1000 * self._turn.reserve_delay()
        return framed(retry_bytes(delay_ms), chunked=self.chunked)
