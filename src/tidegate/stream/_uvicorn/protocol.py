"""The uvicorn protocol that lets a stream reach its socket."""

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

__all__ = ["SEND_BUFFER", "DetachProtocol", "Handover"]

_log = logging.getLogger("tidegate.stream")

_MAX_DISCARDED: Final = 64 * 1024


SEND_BUFFER: Final = 64 * 1024
"""Bytes that the kernel may hold for one stream. It books twice as many, for its own needs."""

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
    """uvicorn's own HTTP/1.1 protocol, with two extensions added for streams, and time limits.

    Use it as ``uvicorn app:app --http tidegate.stream:DetachProtocol``. Every request's
    scope gets ``tidegate.transport`` and ``tidegate.detach`` (see `tidegate.stream.transport`
    and `tidegate.stream.detach`), and clients have the limits of `BoundedProtocol`; all else is
    uvicorn's. With a version of uvicorn that it was not tested with it says so once, and streams
    go through ASGI.
    """

    def __init__(self, *args: Any, _probing: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.loop.get_task_factory() is not None:
            self.app = _defer_start(self.app)
        self._held: RequestResponseCycle | None = None
        self._parse_failed = False
        self._discarded = 0
        self.detaches = _probing or can_detach(DetachProtocol)
        """Whether sockets are given away: that depends on how uvicorn works inside."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as uvicorn's
        """Begin a connection, whose heads can be watched."""
        super().connection_made(WatchedTransport(transport))

    def connection_lost(self, exc: Exception | None) -> None:
        """End a connection, and leave nothing of it to the garbage collector."""
        super().connection_lost(exc)
        if isinstance(self.transport, WatchedTransport):
            # Whoever waits for a head waits no longer.
            self.transport.unwatch()
        self._forget()

    def on_headers_complete(self) -> None:
        """Begin the next request, and add the extensions to its scope."""
        super().on_headers_complete()
        scope: Any = getattr(self, "scope", None)
        cycle: Any = getattr(self, "cycle", None)
        # What a later uvicorn makes elsewhere goes without, and so does a websocket.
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

    def data_received(self, data: bytes) -> None:
        """Take what the client sends; behind the request of a stream it is of no use."""
        if self._held is not None:
            # The connection cannot serve another request: part of it has been thrown away.
            self._held.keep_alive = False
        elif not self._parse_failed:
            super().data_received(data)
            return
        self._discarded += len(data)
        if self._discarded > _MAX_DISCARDED:
            self.reset()

    def on_response_complete(self) -> None:
        """Go on to the next request; behind the last one that could be read comes the end."""
        self._held = None
        is_last = self._parse_failed and not self.pipeline
        super().on_response_complete()
        if is_last:
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        """Answer what is no HTTP request, in the form of all our errors.

        Requests that came whole before it have their answers first, and then the connection ends:
        who has published must not be told that it was in vain.
        """
        cycle: Any = self.cycle
        if cycle is None or cycle.response_complete:
            self.end_with(400, "bad_request", msg)
        elif not cycle.more_body:
            self._parse_failed = True
        elif self.pipeline:
            # The one with the mistake waits for others, and is not begun.
            self.pipeline.popleft()
            self._parse_failed = True
        elif cycle.response_started:
            self.reset()
        else:
            self.end_with(400, "bad_request", msg)

    def is_patient(self) -> bool:
        """Tell whether a stream is written, which has a time limit of its own."""
        return self._held is not None

    # -- for the extensions --------------------------------------------------------------

    def hold(self, cycle: RequestResponseCycle) -> None:
        """Read on behind a request that lasts, and throw away what comes."""
        # A request that was pipelined behind the stream's has made uvicorn stop reading
        # and look at that one: it would not notice any more that the client goes.
        if self.pipeline:
            self.pipeline.clear()
            self.cycle = cycle
            cycle.keep_alive = False
        self._held = cycle
        self.flow.resume_reading()

    async def flush(self) -> None:
        """Return when the kernel has taken all that was written, or the connection is gone."""
        # uvloop raises on a transport that has been closed: then all is flushed.
        with suppress(RuntimeError):
            # With a high-water mark of zero "paused" means "not all written".
            self.transport.set_write_buffer_limits(high=0)
            try:
                await self.flow.drain()
            finally:
                # It may be closed by now, which must not hide a cancellation.
                with suppress(RuntimeError):
                    self.transport.set_write_buffer_limits()

    def leave(self, cycle: RequestResponseCycle) -> None:
        """Be done with the connection: the socket of ``cycle``'s request has been taken."""
        self.wait_no_longer()
        self._unset_keepalive_if_required()
        self.connections.discard(self)
        self.server_state.total_requests += 1
        cycle.disconnected = True
        cycle.message_event.set()
        # It holds this protocol's methods.
        self.parser = None  # type: ignore[assignment]
        self._forget()

    def _vanished(self, seconds: float) -> bool:
        sock = self.transport.get_extra_info("socket")
        fd = -1 if sock is None else sock.fileno()
        return fd >= 0 and has_vanished(fd, seconds)

    def _buffered(self) -> int:
        return self.transport.get_write_buffer_size()

    def _forget(self) -> None:
        # The scope holds the extensions, and they hold this protocol.
        self.scope = self.headers = self.cycle = None  # type: ignore[assignment]
        self._held = None


def _defer_start(app: Any) -> Any:
    """Let an application begin when its request is ready.

    uvicorn starts its task before that, and where tasks start eagerly the extensions and the
    version of HTTP would come too late.
    """

    async def later(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(0)
        await app(scope, receive, send)

    return later


class _NullProtocol(asyncio.Protocol):
    """Whom the loop tells about a connection that it has no more; one is enough for all."""

    __slots__ = ()


_NULL_PROTOCOL: Final = _NullProtocol()


class Handover:
    """One request's part of the extension ``tidegate.detach``; see `tidegate.stream.detach`.

    Args:
        protocol: the connection's.
        cycle: what uvicorn answers the request with. It is not kept alive: its scope holds
            this object.
        number: which of the connection's messages the request is.
    """

    __slots__ = ("_cycle", "_number", "_protocol", "_watch")

    def __init__(self, protocol: DetachProtocol, cycle: RequestResponseCycle, number: int) -> None:
        self._protocol = protocol
        try:
            self._cycle: Callable[[], RequestResponseCycle | None] = weakref.ref(cycle)
        except TypeError:
            # A later uvicorn's may have slots: then the garbage collector has to see to it.
            self._cycle = lambda: cycle
        self._number = number
        self._watch: HeadWatch | None = None

    def prepare(self) -> bool:
        """Watch the head that comes next, if the socket can be taken behind it."""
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
            # The end of such a body is the end of the connection.
            cycle.keep_alive = False
        if possible or identity:
            watch = HeadWatch(identity=identity)
            transport.watch(watch)
            self._watch = watch if possible else None
        return possible

    async def take(self, timeout: float = 5.0) -> DetachedSocket | None:  # noqa: ASYNC109 - part of the interface, which is no cancellation
        """Take the socket when the head has been written; ``None`` if that cannot be."""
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
                        # A loop that understands limits otherwise must not be held up.
                        await asyncio.sleep(0)
            except TimeoutError:
                return None
        # No suspension point from here on: whoever awaits this has the socket, or nobody.
        return self._taken(watch)

    def hold(self) -> None:
        """Read, and throw away, what the client sends; see `tidegate.stream.transport`."""
        cycle = self._cycle()
        if cycle is not None and not self._protocol.transport.is_closing():
            self._protocol.hold(cycle)

    def _is_alone(self, cycle: RequestResponseCycle) -> bool:
        """Tell whether the request is complete, and nothing has come behind it."""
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
            _log.debug("no descriptor for a detached socket: %s", error)
            return None
        sock.setblocking(False)
        with suppress(OSError):
            # As `tidegate serve` does on its listener; for a server that is not ours. Set
            # once, it is not grown by the kernel to megabytes.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        try:
            # Closes the loop's descriptor only. SO_LINGER is set nowhere but right before
            # the transport is aborted: it would be seen as closing above.
            transport.release(_NULL_PROTOCOL)
        except (OSError, RuntimeError) as error:
            sock.close()
            _log.debug("the transport does not let go: %r", error)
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
        "uvicorn %s has no %s.%s: streams stay in their requests' tasks",
        ascii(uvicorn.__version__),
        owner,
        name,
    )
