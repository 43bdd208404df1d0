"""uvicorn protocol with header limits, a write timeout and safe handling of ``Upgrade``.

uvicorn waits indefinitely for incomplete request headers of any size, and for a client that does
not read its response. Such clients can exhaust file descriptors at no cost to themselves.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, ClassVar, Final, Protocol

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from tidegate.stream.peer import reset_on_close
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    import asyncio
    from array import array
    from typing import Any


_log = logging.getLogger("tidegate.stream")

_PHRASES: Final = {
    400: "Bad Request",
    408: "Request Timeout",
    431: "Request Header Fields Too Large",
}

_FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})


class BoundedProtocol(HttpToolsProtocol):
    """uvicorn's HTTP/1.1 protocol, extended to disconnect slow clients.

    Subclasses may override the limits. Headers that arrive in one read need no timer beyond the
    connection's initial one.

    Attributes:
        begun: number of requests that the client has started sending.
        completed: number of requests fully received.
    """

    head_seconds: ClassVar[float] = 10.0
    """The timeout for request headers.

    It starts at the connect for the first request, and at the first byte for later requests.
    """
    head_bytes: ClassVar[int] = 64 * 1024
    """The maximum size of incomplete request headers."""
    unread_seconds: ClassVar[float] = 30.0
    """How long a client may read nothing of a buffered response."""

    parser: RequestParser

    # Per-connection state. Class-level defaults use no instance memory until assigned.
    begun: int = 0
    completed: int = 0
    _headed: int = 0
    _head_size: int = 0
    _head_timer: asyncio.TimerHandle | None = None
    _unread_timer: asyncio.TimerHandle | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parser = RequestParser(self)

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Start the header timeout."""
        super().connection_made(transport)
        self._await_head()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop waiting for the disconnected client."""
        self.wait_no_longer()
        super().connection_lost(exc)

    def on_message_begin(self) -> None:
        """Count the new request."""
        self.begun += 1
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        """Stop the header timeout and dispatch the request."""
        self._headed = self.begun
        self.head_came()
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        """Count the completed request, unless the callback is premature."""
        if not self.parser.is_early:
            self.completed += 1
            super().on_message_complete()

    def data_received(self, data: bytes) -> None:  # type: ignore[override] # transports pass bytes
        """Parse the data and enforce the limits on incomplete headers."""
        if self.begun != self._headed:
            self._head_size += len(data)
        super().data_received(data)
        if self._head_size > self.head_bytes:
            self._on_long_head()
        elif self._head_timer is None and (self.begun != self._headed or not self._is_busy()):
            # Filler between requests, or body data after an early response, is not a header but
            # also starts the timeout.
            self._await_head()

    def on_response_complete(self) -> None:
        """Continue with the next request, and start the write timeout if data is buffered."""
        super().on_response_complete()
        if self.transport.get_write_buffer_size():
            self._await_reading()

    def pause_writing(self) -> None:
        """Pause writing and start the write timeout."""
        super().pause_writing()
        self._await_reading()

    @property
    def takes_offer(self) -> bool:
        """Whether the ``Upgrade`` is accepted: true for WebSocket, if that is enabled."""
        return self._should_upgrade()

    def head_came(self) -> None:
        """Cancel the header timeout."""
        self._head_size = 0
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def wait_no_longer(self) -> None:
        """Cancel the header and write timeouts."""
        self.head_came()
        if self._unread_timer is not None:
            self._unread_timer.cancel()
            self._unread_timer = None

    def is_patient(self) -> bool:
        """Return whether the current response enforces its own write timeout."""
        return False

    def end_with(self, status: int, code: str, error: str) -> None:
        """Send an error response for an unreadable request and close the connection."""
        body = bytes(error_response(status, code, error).body)
        head = (
            f"HTTP/1.1 {status} {_PHRASES[status]}\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
        )
        self.transport.write(head.encode("ascii") + body)
        self.transport.close()

    def reset(self) -> None:
        """Reset the connection, which a client notices even if it is not reading."""
        transport = self.transport
        sock = transport.get_extra_info("socket")
        try:
            reset_on_close(sock)
        except OSError, ValueError, AttributeError:
            # Already closed (uvloop and asyncio raise different errors), or not a socket.
            _log.debug("no SO_LINGER on %r", transport)
        transport.abort()

    def _is_busy(self) -> bool:
        """Return whether a response is in progress, so that nothing else may be written."""
        cycle: Any = self.cycle
        return cycle is not None and not cycle.response_complete

    # -- header limits -------------------------------------------------------------------

    def _await_head(self) -> None:
        self._head_timer = self.loop.call_later(self.head_seconds, self._on_late_head)

    def _on_late_head(self) -> None:
        self._head_timer = None
        transport = self.transport
        # A WebSocket upgrade has replaced this protocol.
        if transport.is_closing() or transport.get_protocol() is not self:
            return
        if self._is_busy():
            # The pipelined request must wait for the current response.
            self._await_head()
        elif self.begun != self._headed:
            error = f"the request headers did not arrive within {self.head_seconds:g} seconds"
            self.end_with(408, "head_too_slow", error)
        else:
            transport.close()

    def _on_long_head(self) -> None:
        if self._is_busy():
            self.reset()
        elif not self.transport.is_closing():
            error = f"the request headers exceed {self.head_bytes} bytes"
            self.end_with(431, "head_too_large", error)

    # -- write timeout -------------------------------------------------------------------

    def _await_reading(self) -> None:
        if self._unread_timer is None:
            size = self.transport.get_write_buffer_size()
            self._unread_timer = self.loop.call_later(self.unread_seconds, self._on_unread, size)

    def _on_unread(self, before: int) -> None:
        self._unread_timer = None
        size = self.transport.get_write_buffer_size()
        if not size:
            return
        if size < before or self.is_patient():
            self._await_reading()
        else:
            self.reset()


class Reader(Protocol):
    """The callbacks and state that `RequestParser` requires.

    Attributes:
        headers: headers of the current request.
        parser: parser for the rest of the connection.
    """

    headers: list[tuple[bytes, bytes]]
    parser: RequestParser

    @property
    def takes_offer(self) -> bool:
        """Whether the request's ``Upgrade`` is accepted."""

    def on_message_begin(self) -> None: ...

    def on_url(self, url: bytes) -> None: ...

    def on_header(self, name: bytes, value: bytes) -> None: ...

    def on_headers_complete(self) -> None: ...

    def on_body(self, body: bytes) -> None: ...

    def on_message_complete(self) -> None: ...


class RequestParser(httptools.HttpRequestParser):
    """An httptools parser that continues after a declined ``Upgrade``.

    A server may ignore ``Upgrade`` (RFC 9110, 7.8), but httptools stops after such a request's
    headers. The body would be lost or parsed as the next request, which allows request smuggling
    behind a proxy.

    The reader must ignore ``on_message_complete`` while `is_early` is true. Callbacks go to
    `calls`, which defaults to `reader`.
    """

    def __init__(self, reader: Reader, calls: _SkipSyntheticHead | None = None) -> None:
        super().__init__(reader if calls is None else calls)
        # Same as uvicorn, so that requests preceding invalid data get a response.
        self.set_dangerous_leniencies(lenient_data_after_close=True)
        self._reader = reader

    @property
    def is_early(self) -> bool:
        """Whether the body is still unread although httptools reported the request complete."""
        return self.should_upgrade() and not self._reader.takes_offer

    def feed_data(self, data: bytes | bytearray | memoryview[int] | array[int]) -> None:
        """Parse more data.

        Raises:
            HttpParserError: the request is malformed.
            HttpParserUpgrade: the reader accepts the upgrade.
        """
        try:
            super().feed_data(data)
        except httptools.HttpParserUpgrade as offer:
            reader = self._reader
            if reader.takes_offer:
                raise
            # httptools cannot resume. Parse the body with a new parser, primed with a synthetic
            # head that has only the framing headers.
            reader.parser = RequestParser(reader, _SkipSyntheticHead(reader))
            lines = [
                b": ".join(header) + b"\r\n" for header in reader.headers if header[0] in _FRAMING
            ]
            head = b"POST / HTTP/1.1\r\n%b\r\n" % b"".join(lines)
            reader.parser.feed_data(head + bytes(data)[offer.args[0] :])


class _SkipSyntheticHead:
    """Forwards parser callbacks, except those for the synthetic head."""

    __slots__ = ("_known", "_reader")

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._known = True

    def on_message_begin(self) -> None:
        if not self._known:
            self._reader.on_message_begin()

    def on_url(self, url: bytes) -> None:
        if not self._known:
            self._reader.on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._known:
            self._reader.on_header(name, value)

    def on_headers_complete(self) -> None:
        if not self._known:
            self._reader.on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._reader.on_body(body)

    def on_message_complete(self) -> None:
        self._known = False
        self._reader.on_message_complete()
