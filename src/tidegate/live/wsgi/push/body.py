"""The WSGI body that hands its client over to the stream engine."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final, Protocol

from tidegate.live.wsgi.push.probe import PROBE, check_probe
from tidegate.live.wsgi.push.servers import CannotPush
from tidegate.live.wsgi.push.sockets import FileId, Interception, identify
from tidegate.stream.engine.framing import framed

if TYPE_CHECKING:
    from collections.abc import Callable

_USES_CONTENT: Final = (
    "a middleware uses response.content. Let it skip a response that is `streaming`"
)


class SocketReceiver(Protocol):
    """A stream that waits for its client's socket. Its methods run in the request's thread."""

    @property
    def is_waiting(self) -> bool:
        """Whether it still wants the socket."""

    def hand_over(self, fd: int, *, chunked: bool) -> None:
        """Take the client's descriptor, after the head has been written."""

    def abandon(self) -> None:
        """Note that no socket will come, unless it has come already."""


class PushBody:
    """Yields a probe, and then ends if the engine has taken the socket, or else yields a poll.

    Args:
        opening: the subscription that waits for the socket.
        fd: the server's descriptor.
        file_id: its file when the view ran.
        poll: returns the body of a poll from the position at which the stream would have started.
        on_failure: receives the cause if this response could not stream.
        sends_probe: whether a client whose socket is taken also receives the probe.
        probe: a client whose socket cannot be taken receives it, so it is empty except in SSE.
    """

    def __init__(
        self,
        opening: SocketReceiver,
        fd: int,
        file_id: FileId,
        *,
        poll: Callable[[], bytes],
        on_failure: Callable[[CannotPush], None],
        sends_probe: bool = False,
        probe: bytes = PROBE,
    ) -> None:
        self._opening = opening
        self._fd = fd
        self._file_id = file_id
        self._poll = poll
        self._on_failure = on_failure
        self._sends_probe = sends_probe
        self._probe = probe
        self._polled: bytes | None = None  # set by `read_poll`
        self._must_poll = False  # set by `require_poll`
        self._interception: Interception | None = None  # from the first piece until `close`
        self._is_probing = False  # the interception has neither been taken nor restored
        self._is_finished = False  # nothing more is yielded
        self._thread = threading.get_ident()  # the one that iterates

    def __iter__(self) -> PushBody:
        return self

    def __next__(self) -> bytes:
        if self._is_finished:
            raise StopIteration
        if self._must_poll:
            return self._poll_instead(CannotPush(_USES_CONTENT))
        try:
            if self._interception is None:
                self._intercept()
                return self._probe
            self._hand_over(self._interception)
        except CannotPush as cause:
            return self._poll_instead(cause)
        raise StopIteration

    def read_poll(self) -> bytes:
        """Return the body that the response would have as a poll. It can still become a stream."""
        if self._polled is None:
            self._polled = self._poll()
        return self._polled

    def require_poll(self) -> None:
        """Before the iteration: yield only the result of `read_poll`."""
        self._must_poll = True

    def close(self) -> None:
        """Release whatever the engine has not taken. The server calls this after its last write."""
        was_sent = self._is_finished or self._interception is not None
        self._is_finished = True
        self._opening.abandon()
        if self._polled is not None and not was_sent:
            # Middleware has read the poll, and dropped this body. It will do that again.
            self._on_failure(CannotPush(_USES_CONTENT))
        if self._interception is not None:
            if self._is_probing:
                self._is_probing = False
                self._interception.restore(self._interception.read())
            self._interception.close()

    def __del__(self) -> None:
        """Middleware that replaces a response often does not close the original."""
        if self._is_probing and threading.get_ident() != self._thread:
            # The server could close its descriptor, and accept another client, during the swap.
            assert self._interception is not None  # noqa: S101 - set before `_is_probing`
            self._interception.disown()
        self.close()

    def _poll_instead(self, cause: CannotPush) -> bytes:
        """Give the stream up, and return the rest of the response."""
        self._is_finished = True
        self.close()
        self._on_failure(cause)
        return self.read_poll()

    def _intercept(self) -> None:
        if not self._opening.is_waiting or identify(self._fd) != self._file_id:
            raise CannotPush("a middleware delays the response. Exempt this path")
        try:
            self._interception = Interception(self._fd)
        except OSError:
            raise CannotPush("the process has no file descriptor left. Raise its limit") from None
        self._thread = threading.get_ident()
        self._is_probing = True

    def _hand_over(self, interception: Interception) -> None:
        written = interception.read()
        self._is_probing = False
        try:
            head = check_probe(written, self._probe)
        except CannotPush:
            interception.restore(written)
            raise
        self._is_finished = True
        first = head.data
        if self._sends_probe:
            first += framed(self._probe, chunked=head.chunked)
        client_fd = interception.take(first)
        if client_fd is not None:
            self._opening.hand_over(client_fd, chunked=head.chunked)
