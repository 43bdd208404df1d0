"""Where connections come in: streams that can begin at once do, all others go to uvicorn."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import select
import socket
import time
from typing import TYPE_CHECKING, Any, Final

from tidegate.stream._uvicorn.fast_protocol import FastProtocol
from tidegate.stream.descriptors import FdBudget
from tidegate.stream.detach import DetachedSocket

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import uvicorn

    from tidegate.stream._uvicorn.fast_protocol import FastHandler

__all__ = ["HAS_EPOLL", "Acceptor"]

_log = logging.getLogger("tidegate.server")

HAS_EPOLL: Final = hasattr(select, "epoll")

_SLICE: Final = 0.002
_BATCH: Final = 16
"""Connections that are served together, a millisecond for all of them."""

_READ: Final = 16 * 1024
_FULL_SECONDS: Final = 1.0
_WARNING_INTERVAL: Final = 60.0
_FULL: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Acceptor:
    """Accepts the connections of a listener; an async context manager.

    A connection that has not sent anything yet costs a descriptor and an entry in a dict. All
    belongs to one event loop, and nothing waits.

    Args:
        listener: non-blocking. It is not closed.
        server: the uvicorn server that gets what is not begun here, started.
        fast_path: begins streams.
        now: a time in seconds that only grows.
        patience: seconds that a connection may send nothing at all before it is closed.
        room: tells whether one more may be silent; when it says no, the oldest one is closed.
    """

    def __init__(
        self,
        listener: socket.socket,
        server: uvicorn.Server,
        fast_path: FastHandler,
        *,
        now: Callable[[], float] = time.monotonic,
        idle_timeout: float = FastProtocol.head_seconds,
        fd_budget: FdBudget | None = None,
    ) -> None:
        self._listener = listener
        self._address: tuple[str, int] = listener.getsockname()[:2]
        self._server = server
        self._fast_path = fast_path
        self._now = now
        self._idle_timeout = idle_timeout
        self._silent: dict[int, tuple[tuple[str, int], float]] = {}
        self._fd_budget = FdBudget() if fd_budget is None else fd_budget
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        self._warned_at = float("-inf")
        self._timer: asyncio.TimerHandle | None = None

    @property
    def silent(self) -> int:
        """How many connections have not sent anything yet."""
        return len(self._silent)

    async def __aenter__(self) -> Acceptor:
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), self._on_events)
        self._loop.add_reader(self._listener.fileno(), self._on_connections)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def close(self) -> None:
        """Accept nothing more, and close what has not sent anything. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._listener.fileno())
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()
        if self._timer is not None:
            self._timer.cancel()
        for fd in self._silent:
            os.close(fd)
        self._silent.clear()

    # -- who comes in ------------------------------------------------------------------------

    def _on_connections(self) -> None:
        # In slices, as sweeps are: who is here already is not to wait for all who come.
        until = self._now() + _SLICE
        while self._now() < until:
            accepted = self._accept_some()
            deadline = self._now() + self._idle_timeout
            self._serve([(fd, client, deadline) for fd, client in accepted])
            if len(accepted) < _BATCH:
                return

    def _accept_some(self) -> list[tuple[int, tuple[str, int]]]:
        accepted: list[tuple[int, tuple[str, int]]] = []
        try:
            while len(accepted) < _BATCH:
                fd, address = _accepted(self._listener)
                accepted.append((fd, address[:2]))
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            pass
        except OSError as error:
            self._cannot_accept(error)
        return accepted

    def _cannot_accept(self, error: OSError) -> None:
        if error.errno not in _FULL:
            _log.warning("a connection could not be accepted: %s", error)
            return
        now = self._now()
        if now >= self._warned_at + _WARNING_INTERVAL:
            self._warned_at = now
            _log.warning("no connection can be accepted for now: %s", error)
        # The listener stays readable: without a pause this would be all that is done.
        self._loop.remove_reader(self._listener.fileno())
        self._loop.call_later(_FULL_SECONDS, self._accept_again)

    def _accept_again(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._listener.fileno(), self._on_connections)

    def _serve(self, accepted: Iterable[tuple[int, tuple[str, int], float]]) -> None:
        """Read what some connections say, and then do it.

        A step at a time for all of them: kernel and interpreter drive each other's code out of the
        processor's caches, and a stream after the other takes a quarter more time.
        """
        requests = [
            (fd, client, self._read(fd, client, deadline)) for fd, client, deadline in accepted
        ]
        for fd, client, data in requests:
            if data:
                self._take(fd, client, data)

    def _read(self, fd: int, client: tuple[str, int], deadline: float) -> bytes:
        """Return what a connection says; nothing: it is silent, or over."""
        data = b""
        try:
            data = os.read(fd, _READ)
        except BlockingIOError:
            self._wait(fd, client, deadline)
            return data
        except OSError:
            pass
        if not data:
            os.close(fd)
        return data

    def _take(self, fd: int, client: tuple[str, int], data: bytes) -> None:
        begun = None
        if self._fast_path.is_stream(data):
            begun = self._fast_path.begin(
                data,
                client=client,
                server=self._address,
                state=self._server.lifespan.state,
                default_headers=self._server.server_state.default_headers,
            )
        if begun is None:
            self._hand_over(fd, data)
            return
        self._server.server_state.total_requests += 1
        host, port = client
        peer = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        begun.write_to(DetachedSocket(fd, chunked=True, peer=peer))

    # -- who says nothing yet ------------------------------------------------------------------

    def _wait(self, fd: int, client: tuple[str, int], deadline: float) -> None:
        try:
            self._epoll.register(fd, select.EPOLLIN | select.EPOLLRDHUP)
        except OSError as error:
            # The system has no room for it; those who came with it are served all the same.
            _log.warning("a connection could not be watched: %s", error)
            os.close(fd)
            return
        self._silent[fd] = client, deadline
        if not self._fd_budget.take():
            # What is left is for those who have something to say.
            self._close_oldest()
        if self._timer is None:
            self._timer = self._loop.call_later(self._idle_timeout, self._on_timer)

    def _on_events(self) -> None:
        if self._closed:
            return
        readable = [(fd, *self._silent.pop(fd)) for fd, _ in self._epoll.poll(0, _BATCH)]
        for fd, _, _ in readable:
            self._epoll.unregister(fd)
        self._serve(readable)

    def _on_timer(self) -> None:
        self._timer = None
        now = self._now()
        while self._silent:
            _, deadline = next(iter(self._silent.values()))
            if deadline > now:
                self._timer = self._loop.call_later(deadline - now, self._on_timer)
                return
            self._close_oldest()

    def _close_oldest(self) -> None:
        # They stand in the order in which they came.
        fd = next(iter(self._silent))
        del self._silent[fd]
        self._epoll.unregister(fd)
        os.close(fd)

    # -- who goes on to uvicorn ------------------------------------------------------------------

    def _hand_over(self, fd: int, data: bytes) -> None:
        task = self._loop.create_task(self._connect(socket.socket(fileno=fd), data))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, sock: socket.socket, data: bytes) -> None:
        server = self._server

        def protocol() -> asyncio.Protocol:
            return FastProtocol(
                config=server.config,
                server_state=server.server_state,
                app_state=server.lifespan.state,
                _loop=self._loop,
                fast_path=self._fast_path,
                first=data,
            )

        try:
            await self._loop.connect_accepted_socket(protocol, sock)
        except (OSError, RuntimeError) as error:
            _log.debug("a connection could not be taken over: %s", error)
            sock.close()


def _accepted(listener: socket.socket) -> tuple[int, Any]:
    """Accept a connection that does not block: its descriptor, and who is at the other end."""
    accept: Any = getattr(listener, "_accept", None)
    if accept is None:
        sock, address = listener.accept()
        fd = sock.detach()
    else:
        # What socket.accept() is made of. That makes an object that knows its family, which
        # takes as long again as the system call.
        fd, address = accept()
    os.set_blocking(fd, False)
    return fd, address
