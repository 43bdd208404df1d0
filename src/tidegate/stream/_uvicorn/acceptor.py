"""Accepts connections, opens fast-path streams directly and passes the rest to uvicorn."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import select
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.throttle import Throttle
from tidegate.stream._uvicorn.fast_protocol import FastProtocol
from tidegate.stream._uvicorn.protocol import SEND_BUFFER
from tidegate.stream.descriptors import FdBudget
from tidegate.stream.detach import DetachedSocket

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    import uvicorn

    from tidegate.stream._uvicorn.fast_protocol import FastHandler, FastStream


_log = logging.getLogger("tidegate.server")

HAS_EPOLL: Final = hasattr(select, "epoll")

_SLICE: Final = 0.002
_BATCH: Final = 16
"""Connections handled per batch, about a millisecond of work."""

_READ: Final = 16 * 1024
_FULL_SECONDS: Final = 1.0
_WARNING_INTERVAL: Final = 60.0
_FULL: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Acceptor:
    """Async context manager that accepts connections on one event loop without blocking.

    A connection that has sent nothing costs only a descriptor and a dict entry.

    Args:
        listener: non-blocking socket. The caller closes it.
        server: the started uvicorn server, which handles everything `fast_path` declines.
        now: monotonic clock.
        idle_timeout: seconds to wait for a connection's first byte.
        fd_budget: when it is exhausted, the oldest silent connection is closed.
    """

    def __init__(
        self,
        listener: socket.socket,
        server: uvicorn.Server,
        fast_path: FastHandler,
        *,
        now: Callable[[], float] = monotonic,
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
        self._full_warning = Throttle(_WARNING_INTERVAL)
        self._timer: asyncio.TimerHandle | None = None

    @property
    def silent(self) -> int:
        """How many connections have not sent anything yet."""
        return len(self._silent)

    async def __aenter__(self) -> Acceptor:
        self._loop = asyncio.get_running_loop()
        # Streams inherit the limit that detaching from uvicorn would give them.
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), self._on_events)
        self._loop.add_reader(self._listener.fileno(), self._on_connections)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def close(self) -> None:
        """Stop accepting and close connections that have sent nothing. Idempotent."""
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

    # -- accepting -----------------------------------------------------------------------

    def _on_connections(self) -> None:
        # Limit the time spent, so that a connection burst does not starve open streams.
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
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            pass
        except OSError as error:
            self._cannot_accept(error)
        return accepted

    def _cannot_accept(self, error: OSError) -> None:
        if error.errno not in _FULL:
            _log.warning("cannot accept a connection: %s", error)
            return
        if self._full_warning.allow():
            _log.warning("out of resources; pausing new connections: %s", error)
        # The listener stays readable, so the loop would spin without a pause.
        self._loop.remove_reader(self._listener.fileno())
        self._loop.call_later(_FULL_SECONDS, self._accept_again)

    def _accept_again(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._listener.fileno(), self._on_connections)

    def _serve(self, accepted: Iterable[tuple[int, tuple[str, int], float]]) -> None:
        """Read a batch of requests, then handle them.

        Alternating between kernel and interpreter for each connection evicts CPU caches and takes
        25% longer.
        """
        requests = [
            (fd, client, self._read(fd, client, deadline)) for fd, client, deadline in accepted
        ]
        for fd, client, data in requests:
            if data:
                self._take(fd, client, data)

    def _read(self, fd: int, client: tuple[str, int], deadline: float) -> bytes:
        """Read from a connection. Return empty bytes if it is silent or closed."""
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
        carried: dict[str, Any] = {}
        waiting: list[FastStream] = []
        if self._fast_path.is_stream(data):
            begun = self._fast_path.begin(
                data,
                client=client,
                server=self._address,
                state=self._server.lifespan.state,
                default_headers=self._server.server_state.default_headers,
                carried=carried,
                waiting=waiting,
            )
        if begun is not None:
            self._detach(begun, fd, client)
        elif waiting:
            self._start_task(self._open(waiting[0], fd, client, data, carried))
        else:
            self._start_task(self._connect(socket.socket(fileno=fd), data, carried))

    async def _open(
        self,
        begun: FastStream,
        fd: int,
        client: tuple[str, int],
        data: bytes,
        carried: dict[str, Any],
    ) -> None:
        try:
            opened = await begun.open()
        except BaseException:
            os.close(fd)
            raise
        if opened:
            self._detach(begun, fd, client)
        else:
            await self._connect(socket.socket(fileno=fd), data, carried)

    def _detach(self, begun: FastStream, fd: int, client: tuple[str, int]) -> None:
        self._server.server_state.total_requests += 1
        host, port = client
        peer = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        begun.write_to(DetachedSocket(fd, chunked=True, peer=peer))

    # -- connections awaiting their first byte -------------------------------------------

    def _wait(self, fd: int, client: tuple[str, int], deadline: float) -> None:
        try:
            self._epoll.register(fd, select.EPOLLIN | select.EPOLLRDHUP)
        except OSError as error:
            # Out of kernel resources. Continue with the rest of the batch.
            _log.warning("cannot register a connection with epoll: %s", error)
            os.close(fd)
            return
        self._silent[fd] = client, deadline
        if not self._fd_budget.take() and len(self._silent) > 1:
            # Keep the remaining descriptors for clients that send requests, as this one yet may.
            self._expire_oldest()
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
            if deadline > now or self._now() >= now + _SLICE:
                self._timer = self._loop.call_later(max(0.0, deadline - now), self._on_timer)
                return
            self._expire_oldest()

    def _expire_oldest(self) -> None:
        """Close the oldest connection, unless `_on_events` has just not reached its request."""
        fd = next(iter(self._silent))  # the dict is in arrival order
        client, _ = self._silent.pop(fd)
        self._epoll.unregister(fd)
        data = b""
        with suppress(OSError):  # also raised if it is silent
            data = os.read(fd, _READ)
        if data:
            self._take(fd, client, data)
        else:
            os.close(fd)

    # -- handover to uvicorn -------------------------------------------------------------

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, sock: socket.socket, data: bytes, carried: dict[str, Any]) -> None:
        server = self._server

        def protocol() -> asyncio.Protocol:
            return FastProtocol(
                config=server.config,
                server_state=server.server_state,
                app_state=server.lifespan.state,
                _loop=self._loop,
                fast_path=self._fast_path,
                first=data,
                carried=carried,
            )

        try:
            await self._loop.connect_accepted_socket(protocol, sock)
        except (OSError, RuntimeError) as error:
            _log.debug("cannot pass a connection to uvicorn: %s", error)
            sock.close()


def _accepted(listener: socket.socket) -> tuple[int, Any]:
    """Accept a connection. Return its non-blocking descriptor and the peer address."""
    accept: Any = getattr(listener, "_accept", None)
    if accept is None:
        sock, address = listener.accept()
        fd = sock.detach()
    else:
        # socket.accept() wraps this call in a socket object, which doubles the cost.
        fd, address = accept()
    os.set_blocking(fd, False)
    return fd, address
