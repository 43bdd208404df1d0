"""uvicorn's protocol with an end to its patience: for heads that do not come, and unread answers.

uvicorn waits for ever for the rest of a request's head, however long that grows, and for a client
that does not read its answer. Each such client holds a descriptor, and costs its owner nothing.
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

__all__ = ["BoundedProtocol", "Reader", "RequestParser"]

_log = logging.getLogger("tidegate.stream")

_PHRASES: Final = {
    400: "Bad Request",
    408: "Request Timeout",
    431: "Request Header Fields Too Large",
}

_FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})


class BoundedProtocol(HttpToolsProtocol):
    """uvicorn's own HTTP/1.1 protocol; it lets go of clients that are too slow.

    A subclass may have other limits. A request whose head comes in one piece costs no timer but
    the connection's first one.

    Attributes:
        head_seconds: how long the head of a request may take: from the connection on, and of later
            requests from the first byte.
        head_bytes: how long a head may grow that does not end.
        unread_seconds: how long a client may not read any of an answer that waits for it.
        begun: how many messages the client has begun to send.
        completed: how many of them have come whole.
    """

    head_seconds: ClassVar[float] = 10.0
    head_bytes: ClassVar[int] = 64 * 1024
    unread_seconds: ClassVar[float] = 30.0

    parser: RequestParser

    # Of each connection; here they cost those nothing that do not change them.
    begun: int = 0
    completed: int = 0
    _headed: int = 0
    _head_size: int = 0
    _head_timer: asyncio.TimerHandle | None = None
    _unread_timer: asyncio.TimerHandle | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parser = RequestParser(self)

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as uvicorn's
        """Begin a connection, and wait for a head."""
        super().connection_made(transport)
        self._await_head()

    def connection_lost(self, exc: Exception | None) -> None:
        """End a connection."""
        self.wait_no_longer()
        super().connection_lost(exc)

    def on_message_begin(self) -> None:
        """Begin to read a request."""
        self.begun += 1
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        """Take note that the head is whole."""
        self._headed = self.begun
        self.head_came()
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        """Take note that the parser stands between two requests."""
        if not self.parser.is_early:
            self.completed += 1
            super().on_message_complete()

    def data_received(self, data: bytes) -> None:
        """Take what the client sends, and see whether a head has begun that is not whole."""
        if self.begun != self._headed:
            self._head_size += len(data)
        super().data_received(data)
        if self._head_size > self.head_bytes:
            self._on_long_head()
        elif self._head_timer is None and (self.begun != self._headed or not self._is_busy()):
            # What stands between two requests, or behind one that was answered early, is no head;
            # but from here on one is awaited as well.
            self._await_head()

    def on_response_complete(self) -> None:
        """Go on to the next request, and see whether the client reads this one's answer."""
        super().on_response_complete()
        if self.transport.get_write_buffer_size():
            self._await_reading()

    def pause_writing(self) -> None:
        """Write no more until the client has read, which has to be soon."""
        super().pause_writing()
        self._await_reading()

    @property
    def takes_offer(self) -> bool:
        """See `tidegate.stream.offers.Reader`: true for a websocket where those are served."""
        return self._should_upgrade()

    def head_came(self) -> None:
        """Wait for no head: there is a request to answer."""
        self._head_size = 0
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def wait_no_longer(self) -> None:
        """Watch the connection no more."""
        self.head_came()
        if self._unread_timer is not None:
            self._unread_timer.cancel()
            self._unread_timer = None

    def is_patient(self) -> bool:
        """Tell whether somebody else sees to it that the client reads."""
        return False

    def end_with(self, status: int, code: str, error: str) -> None:
        """Answer what is no request that could be read, and close the connection."""
        body = bytes(error_response(status, code, error).body)
        head = (
            f"HTTP/1.1 {status} {_PHRASES[status]}\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
        )
        self.transport.write(head.encode("ascii") + body)
        self.transport.close()

    def reset(self) -> None:
        """Close the connection at once; the client sees that, whether it reads or not."""
        transport = self.transport
        sock = transport.get_extra_info("socket")
        try:
            reset_on_close(sock)
        except (OSError, ValueError, AttributeError):
            # Closed already (uvloop and asyncio say so differently), or no socket at all.
            _log.debug("no SO_LINGER on %r", transport)
        transport.abort()

    def _is_busy(self) -> bool:
        """Tell whether an answer is under way, into which nothing else may be written."""
        cycle: Any = self.cycle
        return cycle is not None and not cycle.response_complete

    # -- heads -----------------------------------------------------------------------------

    def _await_head(self) -> None:
        self._head_timer = self.loop.call_later(self.head_seconds, self._on_late_head)

    def _on_late_head(self) -> None:
        self._head_timer = None
        transport = self.transport
        # A websocket's connection has another protocol by now.
        if transport.is_closing() or transport.get_protocol() is not self:
            return
        if self._is_busy():
            # The head that has begun behind its request has to wait.
            self._await_head()
        elif self.begun != self._headed:
            error = f"the head of the request did not come within {self.head_seconds:g} seconds"
            self.end_with(408, "head_too_slow", error)
        else:
            transport.close()

    def _on_long_head(self) -> None:
        if self._is_busy():
            self.reset()
        elif not self.transport.is_closing():
            error = f"the head of the request is longer than {self.head_bytes} bytes"
            self.end_with(431, "head_too_large", error)

    # -- answers ---------------------------------------------------------------------------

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
    """What a parser calls, and what it needs to know.

    Attributes:
        headers: those of the request that is read.
        parser: what reads the rest of the connection.
    """

    headers: list[tuple[bytes, bytes]]
    parser: RequestParser

    @property
    def takes_offer(self) -> bool:
        """Whether the connection goes on in the protocol that the request offers."""

    def on_message_begin(self) -> None:
        """A request begins."""

    def on_url(self, url: bytes) -> None:
        """A piece of its URL."""

    def on_header(self, name: bytes, value: bytes) -> None:
        """One of its headers."""

    def on_headers_complete(self) -> None:
        """Its head is whole."""

    def on_body(self, body: bytes) -> None:
        """A piece of its body."""

    def on_message_complete(self) -> None:
        """It is whole."""


class RequestParser(httptools.HttpRequestParser):
    """httptools' parser, which reads on behind an offer that is not taken.

    Behind the head of such a request it calls ``on_message_complete`` early, while `is_early` is
    true: that is to be passed over.

    Args:
        reader: whose connection it reads.
        calls: what it calls; by default the reader.
    """

    def __init__(self, reader: Reader, calls: _SkipSyntheticHead | None = None) -> None:
        super().__init__(reader if calls is None else calls)
        # As uvicorn has it, to answer what came before a mistake.
        self.set_dangerous_leniencies(lenient_data_after_close=True)
        self._reader = reader

    @property
    def is_early(self) -> bool:
        """Whether the body of the request is still to come, whatever httptools says."""
        return self.should_upgrade() and not self._reader.takes_offer

    def feed_data(self, data: bytes | bytearray | memoryview[int] | array[int]) -> None:
        """Read on.

        Raises:
            HttpParserError: that is no request.
            HttpParserUpgrade: what follows is in another protocol, which the reader takes.
        """
        try:
            super().feed_data(data)
        except httptools.HttpParserUpgrade as offer:
            reader = self._reader
            if reader.takes_offer:
                raise
            # httptools cannot be told to go on: another one reads the body, behind a head that
            # says no more than how long that is.
            reader.parser = RequestParser(reader, _SkipSyntheticHead(reader))
            lines = [b": ".join(one) + b"\r\n" for one in reader.headers if one[0] in _FRAMING]
            head = b"POST / HTTP/1.1\r\n%b\r\n" % b"".join(lines)
            reader.parser.feed_data(head + bytes(data)[offer.args[0] :])


class _SkipSyntheticHead:
    """Passes on what is read behind a head that the reader knows already."""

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
