"""Socket-level helpers: dead-peer detection, unacknowledged bytes and resets."""

from __future__ import annotations

import socket
import struct
import sys
from typing import Final

if sys.platform != "win32":
    import fcntl
    import termios


_LINGER_ZERO: Final = struct.pack("ii", 1, 0)
_TCP_INFO: Final = getattr(socket, "TCP_INFO", None)
_NUMBER: Final = struct.Struct("@I")
_RETRANSMITS_AT: Final = 2
_PROBES_AT: Final = 3
_LAST_ACK_AT: Final = 56
"""Offsets of ``tcpi_retransmits``, ``tcpi_probes`` and ``tcpi_last_ack_recv`` in Linux's ``struct
tcp_info``."""

_UNANSWERED: Final = 3
"""Consecutive unanswered retransmits or probes that mark a dead peer. They take over a second."""


class borrowed:  # noqa: N801 - used like a function
    """Temporarily wraps a descriptor in a socket object without closing it."""

    def __init__(self, fd: int) -> None:
        # Passing every argument avoids kernel queries. No operation used here depends on the
        # family.
        self._sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=fd)

    def __enter__(self) -> socket.socket:
        return self._sock

    def __exit__(self, *_: object) -> None:
        self._sock.detach()


def has_vanished(fd: int, seconds: float) -> bool:
    """Return whether the peer ignores retransmits or probes and has been silent for `seconds`.

    Unacknowledged data is a poor signal: it may be in flight to a long-idle client, and a closed
    window has none. The kernel retries in both cases, and a live client responds even if it is not
    reading. ``TCP_USER_TIMEOUT`` would disconnect slow and dead clients alike.

    This works only on TCP connections that are written to periodically.
    """
    if _TCP_INFO is None:
        return False
    try:
        with borrowed(fd) as sock:
            info = sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _LAST_ACK_AT + 4)
    except OSError:
        return False
    if len(info) < _LAST_ACK_AT + 4 or max(info[_RETRANSMITS_AT], info[_PROBES_AT]) < _UNANSWERED:
        return False
    silent_ms: int = _NUMBER.unpack_from(info, _LAST_ACK_AT)[0]
    return silent_ms >= 1000 * seconds


def unread(fd: int) -> int:
    """Return how many of the written bytes the peer's kernel has yet to acknowledge."""
    if sys.platform == "win32":
        return 0
    try:
        found: int = struct.unpack("i", fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)))[0]
    except OSError:
        return 0
    return found


def reset_on_close(sock: socket.socket) -> None:
    """Make close discard unsent data and send a reset, which even a non-reading peer notices.

    Raises:
        OSError: the socket is closed or cannot be reset.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_ZERO)
