"""The ``tidegate.detach`` ASGI extension, which takes a response's socket from the server.

A long-lived stream needs only a descriptor, not the server's per-request state. A supporting server
puts a dict with these keys in ``scope["extensions"]["tidegate.detach"]``:

``version``
    Always 1. Other versions are incompatible.

``prepare()``
    Call before ``http.response.start``. If true, the server watches for the response head. If
    false, respond through ASGI. Either way, HTTP/1.0 gets an identity body.

``await take(timeout=5)``
    Await in the request's task, after ``http.response.start`` and one empty ``more_body`` message
    (some middleware delays the head until then). Returns a `DetachedSocket` once the kernel has the
    whole head. Afterwards ``send`` does nothing, ``receive`` returns ``http.disconnect`` and the
    application should return. On ``None`` or cancellation nothing was taken, and the response can
    continue through ASGI.

All calls run on the server's event loop. The application sends status 200 with ``connection:
close``. It reads and discards client input, and closes the descriptor, at shutdown at the latest.

`tidegate.stream.DetachProtocol` implements the extension for uvicorn. In any server:

- ``prepare`` never raises. It is false without ``epoll``, for anything but HTTP/1.x on a plain TCP
  or Unix socket, for ``HEAD``, if the request body is incomplete, and once the response has
  started, the connection is closing or a byte of a pipelined request has arrived.
- ``take`` waits for the final head, not a ``1xx``, and then hands the socket over without
  suspending and without ``SO_LINGER``. It returns ``None`` after the timeout, a disconnect, a
  half-close or a pipelined request, or if the descriptor cannot be duplicated. It also does for a
  head with a status other than 200, a ``content-length``, a ``content-encoding`` or a transfer
  coding other than ``chunked``. It may then be called again.
- After a handover, the server never reads, writes, polls or closes the connection, and leaves
  unread input in the socket. It must remove a duplicated descriptor from its ``epoll`` set before
  it closes the original, or events keep arriving. It drops its references to the request, counts
  it as served, logs no incomplete response, and excludes it from limits and graceful shutdown.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, TypedDict

if TYPE_CHECKING:
    from asyncio import Task
    from collections.abc import Awaitable, Callable, Mapping
    from typing import Any

__all__ = ["EXTENSION", "VERSION", "DetachExtension", "DetachedSocket", "Take", "detach_of"]

EXTENSION: Final = "tidegate.detach"
VERSION: Final = 1


class DetachedSocket:
    """The socket of a response whose head has been written.

    Attributes:
        fd: non-blocking, non-inheritable descriptor. The holder must close it.
        chunked: whether the body needs HTTP/1.1 chunked encoding. Otherwise closing the connection
            ends the body.
        peer: client address for logging, such as ``127.0.0.1:40312`` or ``unix``.
        tasks: tasks that the server awaits at shutdown, if it exposes them. Add background work
            here.
    """

    __slots__ = ("chunked", "fd", "peer", "tasks")

    def __init__(
        self, fd: int, *, chunked: bool, peer: str, tasks: set[Task[None]] | None = None
    ) -> None:
        self.fd = fd
        self.chunked = chunked
        self.peer = peer
        self.tasks = tasks

    def __repr__(self) -> str:
        return f"DetachedSocket({self.fd}, chunked={self.chunked}, peer={self.peer!r})"


class Take(Protocol):
    """The signature of ``take``."""

    def __call__(self, timeout: float = 5.0) -> Awaitable[DetachedSocket | None]:
        """Take the socket within `timeout` seconds, or return ``None``."""


class DetachExtension(TypedDict):
    """The value of ``scope["extensions"]["tidegate.detach"]``."""

    version: int
    prepare: Callable[[], bool]
    take: Take


def detach_of(scope: Mapping[str, Any]) -> DetachExtension | None:
    """Return the request's detach extension, or ``None`` if it is missing or incompatible."""
    extensions = scope.get("extensions") or {}
    offered: DetachExtension | None = extensions.get(EXTENSION)
    if offered is None or offered.get("version") != VERSION:
        return None
    return offered
