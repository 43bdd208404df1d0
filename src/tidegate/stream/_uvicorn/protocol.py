"""The uvicorn protocol that detaches sockets for streams."""

from __future__ import annotations

import asyncio
import logging
import select
import socket
import weakref
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

import uvicorn

from tidegate.stream._uvicorn.limits import BoundedProtocol
from tidegate.stream._uvicorn.self_check import can_detach
from tidegate.stream._uvicorn.transport import HeadWatch, WatchedTransport
from tidegate.stream.detach import EXTENSION as DETACH
from tidegate.stream.detach import VERSION, DetachedSocket, DetachExtension
from tidegate.stream.peer import has_vanished
from tidegate.stream.transport import EXTENSION, TransportExtension

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from uvicorn.protocols.http.httptools_impl import RequestResponseCycle


_log = logging.getLogger("tidegate.stream")

_MAX_DISCARDED: Final = 64 * 1024


SEND_BUFFER: Final = 64 * 1024
"""``SO_SNDBUF`` of a stream's socket. The kernel doubles it for bookkeeping."""

_HAS_EPOLL: Final = hasattr(select, "epoll")
_WITHOUT_CHUNKS: Final = frozenset({"0.9", "1.0"})
_PROTOCOL_ATTRIBUTES: Final = (
    "_unset_keepalive_if_required",
    "client",
    "connections",
    "cycle",
    "flow",
    "headers",
    "parser",
    "pipeline",
    "scope",
    "server_state",
)
_CYCLE_ATTRIBUTES: Final = (
    "disconnected",
    "keep_alive",
    "message_event",
    "more_body",
    "response_complete",
    "response_started",
    "scope",
)


class DetachProtocol(BoundedProtocol):
    """uvicorn's HTTP/1.1 protocol with stream extensions and slow-client timeouts.

    Use it as ``uvicorn app:app --http tidegate.stream:DetachProtocol``. It lets streams take over
    their sockets, and applies limits on slow clients, which a subclass may override.
    If the installed uvicorn fails a
    self-check, it logs one warning and streams fall back to ASGI.
    """

    def __init__(self, *args: Any, _probing: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.loop.get_task_factory() is not None:
            self.app = _defer_start(self.app)
        self._held: RequestResponseCycle | None = None
        self._parse_failed = False
        self._discarded = 0
        self.detaches = _probing or can_detach(DetachProtocol)
        """Whether sockets can be detached from the installed uvicorn."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Wrap the transport so that response heads can be inspected."""
        super().connection_made(WatchedTransport(transport))

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's state and break its reference cycles."""
        super().connection_lost(exc)
        if isinstance(self.transport, WatchedTransport):
            # Wake any take() that is waiting for the head.
            self.transport.unwatch()
        self._forget()

    def on_headers_complete(self) -> None:
        """Start the request and add the extensions to its scope."""
        super().on_headers_complete()
        scope: Any = getattr(self, "scope", None)
        cycle: Any = getattr(self, "cycle", None)
        # Skip WebSocket requests, and scopes that a future uvicorn builds elsewhere.
        if getattr(cycle, "scope", None) is not scope or not isinstance(scope, dict):
            return
        handover = Handover(self, cycle, self.begun)
        transport: TransportExtension = {
            "reset": self.reset,
            "vanished": self._vanished,
            "buffered": self._buffered,
            "flush": self.flush,
            "hold": handover.hold,
        }
        detach: DetachExtension = {
            "version": VERSION,
            "prepare": handover.prepare,
            "take": handover.take,
        }
        extensions = scope.setdefault("extensions", {})
        extensions[EXTENSION] = transport
        extensions[DETACH] = detach

    def data_received(self, data: bytes) -> None:  # type: ignore[override] # transports pass bytes
        """Parse client input, or discard it while a stream is open."""
        if self._held is not None:
            # Input is being discarded, so the connection cannot be reused.
            self._held.keep_alive = False
        elif not self._parse_failed:
            super().data_received(data)
            return
        self._discarded += len(data)
        if self._discarded > _MAX_DISCARDED:
            self.reset()

    def on_response_complete(self) -> None:
        """Start the next request, or close if this was the last one before a parse error."""
        self._held = None
        is_last = self._parse_failed and not self.pipeline
        super().on_response_complete()
        if is_last:
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        """Respond to a malformed request in the standard JSON error format.

        Complete earlier requests get their responses before the connection closes, so that a
        successful publish is never reported as failed.
        """
        cycle: Any = self.cycle
        if cycle is None or cycle.response_complete:
            self.end_with(400, "bad_request", msg)
        elif not cycle.more_body:
            self._parse_failed = True
        elif self.pipeline:
            # The malformed request is still queued and has not started.
            self.pipeline.popleft()
            self._parse_failed = True
        elif cycle.response_started:
            self.reset()
        else:
            self.end_with(400, "bad_request", msg)

    def is_patient(self) -> bool:
        """Return whether a stream, which has its own write timeout, is open."""
        return self._held is not None

    # -- extension support ---------------------------------------------------------------

    def hold(self, cycle: RequestResponseCycle) -> None:
        """Keep reading during a long-lived response, and discard the input."""
        # A pipelined request makes uvicorn pause reading and switch cycles, after which it would
        # miss the client's disconnect.
        if self.pipeline:
            self.pipeline.clear()
            self.cycle = cycle
            cycle.keep_alive = False
        self._held = cycle
        self.flow.resume_reading()

    async def flush(self) -> None:
        """Wait until the kernel has accepted all written data or the connection is closed."""
        # uvloop raises on a closed transport, which has nothing left to flush.
        with suppress(RuntimeError):
            # With a high-water mark of zero "paused" means "not all written".
            self.transport.set_write_buffer_limits(high=0)
            try:
                await self.flow.drain()
            finally:
                # An error from a closed transport must not mask a cancellation.
                with suppress(RuntimeError):
                    self.transport.set_write_buffer_limits()

    def leave(self, cycle: RequestResponseCycle) -> None:
        """Remove the connection from uvicorn after its socket was detached."""
        self.wait_no_longer()
        self._unset_keepalive_if_required()
        self.connections.discard(self)
        self.server_state.total_requests += 1
        cycle.disconnected = True
        cycle.message_event.set()
        # Break the reference cycle through the parser's callbacks.
        self.parser = None  # type: ignore[assignment]
        self._forget()

    def _vanished(self, seconds: float) -> bool:
        sock = self.transport.get_extra_info("socket")
        fd = -1 if sock is None else sock.fileno()
        return fd >= 0 and has_vanished(fd, seconds)

    def _buffered(self) -> int:
        return self.transport.get_write_buffer_size()

    def _forget(self) -> None:
        # Break the reference cycle through the scope's extensions.
        self.scope = self.headers = self.cycle = None  # type: ignore[assignment]
        self._held = None


def _defer_start(app: Any) -> Any:
    """Delay the application by one loop iteration.

    uvicorn creates the task before the scope is complete. An eager task would miss the extensions
    and the HTTP version.
    """

    async def later(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(0)
        await app(scope, receive, send)

    return later


_NULL_PROTOCOL: Final = asyncio.Protocol()
"""Receives and ignores ``connection_lost`` for all detached transports."""


class Handover:
    """Implements `tidegate.stream.detach` for one request.

    Args:
        cycle: uvicorn's request state. Referenced weakly, because its scope holds this object.
        number: the request's sequence number on the connection.
    """

    __slots__ = ("_cycle", "_number", "_protocol", "_watch")

    def __init__(self, protocol: DetachProtocol, cycle: RequestResponseCycle, number: int) -> None:
        self._protocol = protocol
        try:
            self._cycle: Callable[[], RequestResponseCycle | None] = weakref.ref(cycle)
        except TypeError:
            # A future uvicorn may use __slots__. The garbage collector then frees the cycle.
            self._cycle = lambda: cycle
        self._number = number
        self._watch: HeadWatch | None = None

    def prepare(self) -> bool:
        """Return whether the socket can be detached, and if so watch for the response head."""
        cycle = self._cycle()
        transport = self._protocol.transport
        if (
            cycle is None
            or not isinstance(transport, WatchedTransport)
            or _lacks_internals(self._protocol, cycle)
            or cycle.response_started
        ):
            return False
        possible = (
            _HAS_EPOLL
            and self._protocol.detaches
            and cycle.scope["method"] != "HEAD"
            and not transport.get_extra_info("sslcontext")
            and transport.get_extra_info("socket") is not None
            and self._is_alone(cycle)
        )
        identity = cycle.scope["http_version"] in _WITHOUT_CHUNKS
        if identity:
            # An identity body ends by closing the connection.
            cycle.keep_alive = False
        if possible or identity:
            watch = HeadWatch(identity=identity)
            transport.watch(watch)
            self._watch = watch if possible else None
        return possible

    async def take(self, timeout: float = 5.0) -> DetachedSocket | None:  # noqa: ASYNC109 - returns None instead of cancelling
        """Detach the socket once the head is written. Return ``None`` if that fails."""
        watch = self._watch
        if watch is None:
            return None
        transport = self._protocol.transport
        if watch.suitable is None or transport.get_write_buffer_size():
            try:
                async with asyncio.timeout(timeout):
                    await watch.seen()
                    while transport.get_write_buffer_size() and not transport.is_closing():
                        await self._protocol.flush()
                        # Avoid spinning on a loop that interprets buffer limits differently.
                        await asyncio.sleep(0)
            except TimeoutError:
                return None
        # No await from here on, so cancellation cannot leak the socket.
        return self._taken(watch)

    def hold(self) -> None:
        """Read and discard client input. See `tidegate.stream.transport`."""
        cycle = self._cycle()
        if cycle is not None and not self._protocol.transport.is_closing():
            self._protocol.hold(cycle)

    def _is_alone(self, cycle: RequestResponseCycle) -> bool:
        """Return whether the request is fully received and nothing is pipelined after it."""
        protocol = self._protocol
        return (
            protocol.cycle is cycle
            and protocol.begun == self._number
            and not protocol.pipeline
            and not cycle.more_body
            and not cycle.disconnected
            and not cycle.response_complete
            and not protocol.transport.is_closing()
        )

    def _taken(self, watch: HeadWatch) -> DetachedSocket | None:
        cycle = self._cycle()
        protocol = self._protocol
        transport = protocol.transport
        if (
            cycle is None
            or not watch.suitable
            or not isinstance(transport, WatchedTransport)
            or not self._is_alone(cycle)
        ):
            return None
        try:
            sock: socket.socket = transport.get_extra_info("socket").dup()
        except OSError as error:
            _log.debug("cannot duplicate a socket to detach it: %s", error)
            return None
        sock.setblocking(False)
        with suppress(OSError):
            # Stop the kernel from growing the buffer to megabytes. `tidegate serve` sets this on
            # its listener, but other servers do not.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        try:
            # This closes only the loop's descriptor and sends no reset. SO_LINGER is set only just
            # before an abort, which the is_closing() check has ruled out.
            transport.release(_NULL_PROTOCOL)
        except (OSError, RuntimeError) as error:
            sock.close()
            _log.debug("cannot release the transport: %r", error)
            return None
        self._watch = None
        protocol.leave(cycle)
        return DetachedSocket(
            sock.detach(),
            chunked=watch.chunked,
            peer=_peer(protocol.client),
            tasks=protocol.server_state.tasks,
        )


def _peer(client: tuple[str, int] | None) -> str:
    if client is None:
        return "unix"
    host, port = client
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _lacks_internals(protocol: DetachProtocol, cycle: RequestResponseCycle) -> bool:
    for owner, names in ((protocol, _PROTOCOL_ATTRIBUTES), (cycle, _CYCLE_ATTRIBUTES)):
        for name in names:
            if not hasattr(owner, name):
                _warn_once(type(owner).__name__, name)
                return True
    return False


@cache
def _warn_once(owner: str, name: str) -> None:
    _log.warning(
        "uvicorn %s has no %s.%s; streams fall back to ASGI",
        ascii(uvicorn.__version__),
        owner,
        name,
    )
