"""Experimental HTTP/2 over TLS: uvicorn's protocol with backpressure.

A browser's streams share one connection. uvicorn buffers data beyond the client's flow-control
window without limit. Here ``send`` waits instead, so a slow client is evicted as it is over
HTTP/1.1. Aborting one stream does not affect the others on its connection.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

from uvicorn.protocols.http.zttp_h2_impl import ZttpH2Protocol

from tidegate.stream._uvicorn.protocol import DetachProtocol
from tidegate.stream.peer import has_vanished
from tidegate.stream.transport import EXTENSION, TransportExtension, transport_of

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send
    from uvicorn.protocols.http.zttp_h2_impl import RequestResponseCycle


_MAX_WAITING: Final = 64 * 1024
"""Bytes that one response may buffer beyond the flow-control window before ``send`` waits."""


class TlsProtocol(asyncio.Protocol):
    """Selects HTTP/2 or HTTP/1.1 from the ALPN result."""

    alpn_protocols: ClassVar[list[str]] = ["h2", "http/1.1"]

    def __init__(self, **options: Any) -> None:
        self._options = options

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Pass the connection to the negotiated protocol."""
        encrypted = transport.get_extra_info("ssl_object")
        is_http2 = encrypted is not None and encrypted.selected_alpn_protocol() == "h2"
        protocol: asyncio.Protocol = (Http2Protocol if is_http2 else DetachProtocol)(
            **self._options
        )
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class Http2Protocol(ZttpH2Protocol):
    """uvicorn's own HTTP/2 protocol, with ``tidegate.transport`` added for each request."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.app = _BackpressureApp(self.app)
        self._window_changed = asyncio.Event()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Start the timeout for the first request."""
        super().connection_made(transport)
        self.timeout_keep_alive_task = self.loop.call_later(
            DetachProtocol.head_seconds, self.timeout_keep_alive_handler
        )

    def handle_request(self, event: Any) -> None:
        """Start a request and add the extension before the application sees its scope."""
        super().handle_request(event)
        cycle = self.cycles.get(event.stream_id)
        if cycle is None:
            return
        transport: TransportExtension = {
            "reset": partial(self._reset, cycle),
            "vanished": self._vanished,
            "buffered": partial(self._buffered, cycle),
            "flush": partial(self._flush, cycle),
            "hold": _nothing,
        }
        extensions: Any = cycle.scope["extensions"]
        extensions[EXTENSION] = transport

    def data_received(self, data: bytes) -> None:
        """Process input, which may contain window updates."""
        super().data_received(data)
        self._window_changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop waiting for the disconnected client."""
        super().connection_lost(exc)
        self._window_changed.set()

    # -- extension support ---------------------------------------------------------------

    def _reset(self, cycle: RequestResponseCycle) -> None:
        """Reset one stream without affecting the others on the connection."""
        if not cycle.disconnected and not cycle.response_complete:
            cycle.abort_stream()
            cycle.message_event.set()
        self._window_changed.set()

    def _vanished(self, seconds: float) -> bool:
        sock = self.transport.get_extra_info("socket")
        fd = -1 if sock is None else sock.fileno()
        return fd >= 0 and has_vanished(fd, seconds)

    def _buffered(self, cycle: RequestResponseCycle) -> int:
        # All streams share the socket's buffer. Count it only while it blocks them.
        shared = self.transport.get_write_buffer_size() if self.flow.write_paused else 0
        return (cycle.stream.pending_bytes or 0) + shared

    async def _flush(self, cycle: RequestResponseCycle) -> None:
        while cycle.stream.pending_bytes and not cycle.disconnected:
            if self.transport.is_closing():
                return
            self._window_changed.clear()
            await self._window_changed.wait()


class _BackpressureApp:
    """Wraps an application so that ``send`` waits for a slow client."""

    def __init__(self, app: Any) -> None:
        self._app: ASGIApp = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        transport = transport_of(scope)
        assert transport is not None  # noqa: S101 - the protocol above adds it

        async def paced(message: Message) -> None:
            await send(message)
            # After the last message, the server is responsible for flushing.
            if message.get("more_body") and transport["buffered"]() > _MAX_WAITING:
                await transport["flush"]()

        await self._app(scope, receive, paced)


def _nothing() -> None:
    """Implement ``hold`` as a no-op: HTTP/2 flow control already bounds client input."""
