"""Takes a client's socket from a WSGI server, and keeps it out of the application's way."""

from __future__ import annotations

import os
import select
import socket
import sys
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.stream.descriptors import RESERVE, descriptors_left
from tidegate.stream.peer import borrowed

if sys.platform != "win32":
    import fcntl
    import resource

_SELECT_LIMIT: Final = 1024
"""``select`` fails for descriptors from this number on."""

_SEND_BUFFER: Final = 64 * 1024
"""The kernel would grow it to megabytes, and so hide a slow client."""

_WRITE_SECONDS: Final = 2.0
_READ_BYTES: Final = 64 * 1024


class FileId(NamedTuple):
    """Tells a descriptor's file from a later one with the same number."""

    device: int
    inode: int


_held: Final[dict[int, FileId | None]] = {}
"""The clients' descriptors, from their duplication until `forget`."""


def identify(fd: int) -> FileId | None:
    """Return ``None`` if the descriptor is closed."""
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return FileId(status.st_dev, status.st_ino)


def has_spare_descriptors(share: float = 0.5) -> bool:
    """Return whether a stream would leave this share of the open-file limit to the application."""
    if (left := descriptors_left()) is None:
        return True
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return left > max(share * limit, RESERVE)


class Interception:
    """Captures what a server writes to a descriptor. End it with `take` or `restore`.

    Raises:
        OSError: no descriptor is left. Nothing has changed then.
    """

    def __init__(self, server_fd: int) -> None:
        self._server_fd = server_fd
        self._was_inheritable = os.get_inheritable(server_fd)
        self._client_fd = _duplicate(server_fd)
        try:
            # The server writes to the substitute from now on, and `read` gets that data.
            substitute, self._capture = socket.socketpair()
        except OSError:
            close_client(self._client_fd)
            raise
        self._capture.setblocking(False)
        with substitute:
            os.set_blocking(substitute.fileno(), os.get_blocking(server_fd))
            self._substitute_id = identify(substitute.fileno())
            os.dup2(substitute.fileno(), server_fd, inheritable=False)

    def read(self) -> bytes:
        """Return what the server has written since the last call."""
        parts = []
        with suppress(OSError):  # usually because nothing more is there
            while part := self._capture.recv(_READ_BYTES):
                parts.append(part)
        return b"".join(parts)

    def take(self, head: bytes) -> int | None:
        """Send a response's head, and return the client's descriptor, or ``None`` if it has left.

        The caller must pass the descriptor to `close_client`, or to `forget` before closing it.
        """
        fd = self._client_fd
        # The server then neither waits for another request nor lingers before it closes.
        with suppress(OSError):
            self._capture.shutdown(socket.SHUT_WR)
        try:
            os.set_blocking(fd, False)
            _write_all(fd, head)
        except OSError:
            close_client(fd)
            return None
        with borrowed(fd) as sock, suppress(OSError):  # a Unix socket has no TCP options
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return fd

    def restore(self, written: bytes) -> None:
        """Return the socket to the server, after sending the client what `read` has returned."""
        try:
            current_id = identify(self._server_fd)
            if current_id is not None and current_id == self._substitute_id:  # not closed since
                os.dup2(self._client_fd, self._server_fd, inheritable=self._was_inheritable)
            _write_all(self._client_fd, written)
        except OSError:
            # The rest of the response must not follow a part of this.
            with borrowed(self._client_fd) as sock, suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        finally:
            close_client(self._client_fd)

    def disown(self) -> None:
        """Make `restore` leave the server's descriptor alone."""
        self._substitute_id = None

    def close(self) -> None:
        """Call it after the server's last write, which would otherwise fail."""
        self._capture.close()


def forget(fd: int) -> None:
    """Stop tracking a client's descriptor that is about to be closed."""
    _held.pop(fd, None)


def close_client(fd: int) -> None:
    """Close a client's descriptor that the engine does not have."""
    forget(fd)
    os.close(fd)


def _duplicate(fd: int) -> int:
    """Leave the low numbers to the application, whose libraries may call ``select``."""
    _register_fork_hook()
    try:
        duplicate = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, _SELECT_LIMIT)
    except OSError:  # the open-file limit allows no such number
        duplicate = os.dup(fd)
    _held[duplicate] = identify(duplicate)
    return duplicate


def _write_all(fd: int, data: bytes) -> None:
    """Write without changing the descriptor's blocking mode, which the server may share."""
    deadline = monotonic() + _WRITE_SECONDS
    poller = select.poll()
    poller.register(fd, select.POLLOUT)
    while data:
        if not poller.poll(1000 * max(deadline - monotonic(), 0)):
            raise TimeoutError("the client does not read")
        with suppress(BlockingIOError):
            data = data[os.write(fd, data) :]


@cache
def _register_fork_hook() -> None:
    os.register_at_fork(after_in_child=_close_in_child)


def _close_in_child() -> None:
    """A forked child would keep the streams open, and silent, after its parent's death."""
    for fd, file_id in _held.items():
        if identify(fd) == file_id:
            with suppress(OSError):
                os.close(fd)
    _held.clear()
