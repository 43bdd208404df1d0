"""The uvicorn protocol of ``tidegate serve``, which calls fast-path endpoints directly."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from tidegate.stream._uvicorn.protocol import DetachProtocol
from tidegate.stream.responses import interrupted_response

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from starlette.responses import Response

    from tidegate.stream.detach import DetachedSocket


_log = logging.getLogger("tidegate.server")

_CLOSE: Final = (b"connection", b"close")
_MAX_WAITING: Final = 64 * 1024
_UNREAD_SECONDS: Final = 30.0
"""Seconds that a client may leave responses unread before it is disconnected."""


class FastStream(Protocol):
    """See `tidegate.server.fast_path.PendingStream`."""

    async def open(self) -> bool:
        """Wait for the subscription, or return false to leave the request to uvicorn."""

    def write_to(self, taken: DetachedSocket) -> None:
        """Hand the socket to the opened stream."""


class _Call(Protocol):
    def reuse(self, data: bytes) -> bool: ...

    def join_batch(
        self, respond: Callable[[Response], None], tasks: set[asyncio.Task[Any]]
    ) -> bool: ...

    async def run(self) -> Response: ...

    def encode(self, response: Response, default_headers: list[tuple[bytes, bytes]]) -> bytes: ...


class FastHandler(Protocol):
    """Handles raw requests ahead of uvicorn. See `tidegate.server.fast_path.FastPath`."""

    def is_stream(self, data: bytes) -> bool:
        """Return whether the bytes look like a complete stream request."""

    def is_call(self, data: bytes) -> bool:
        """Return whether the bytes look like a request to a known endpoint."""

    @property
    def begin(self) -> Callable[..., FastStream | None]:
        """Opens a stream, or returns ``None`` to leave the request to uvicorn."""

    @property
    def call(self) -> Callable[..., _Call | None]:
        """Prepares an endpoint call, or returns ``None`` to leave the request to uvicorn."""


class FastProtocol(DetachProtocol):
    """Runs fast-path endpoints and leaves other requests to uvicorn.

    Incomplete and pipelined requests also go to uvicorn. Its parser never sees fast-path requests,
    so to uvicorn the connection just appears idle.

    A connection has at most one call in progress. The call joins a batch of publishes, or else runs
    in a task of its own. Either way it ends in `_respond`, and input waits until then.

    Args:
        first: bytes that the acceptor has already read.
        carried: scope entries that the fast path computed for the request in `first`.
    """

    def __init__(
        self,
        *args: Any,
        fast_path: FastHandler,
        first: bytes,
        carried: dict[str, Any],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._fast_path = fast_path
        self._first = first
        self._carried = carried
        self._answering = False  # from the start of a call until the client can take another
        self._is_last = False  # set by a shutdown during a call
        self._waiting = b""  # input that arrived while answering
        # The call in progress, or the last one, which the next request may reuse.
        self._call: _Call | None = None
        self._responded_at = 0.0  # loop time, for the keep-alive timer

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Process the bytes that were already read, before the loop reads more."""
        super().connection_made(transport)
        first = self._first
        self._first = b""
        self.data_received(first)
        if self.flow.read_paused:
            # uvloop starts reading after this call, even if reading was paused.
            self.loop.call_soon(self._pause_again)

    def on_message_begin(self) -> None:
        """Add the carried entries to the connection's first request only."""
        super().on_message_begin()
        cast("dict[str, Any]", self.scope).update(self._carried)
        self._carried.clear()

    def _pause_again(self) -> None:
        if self.flow.read_paused and not self.transport.is_closing():
            self.transport.pause_reading()

    def data_received(self, data: bytes) -> None:  # type: ignore[override] # transports pass bytes
        """Route input to the fast path or uvicorn, or buffer it while a call is running."""
        if self._answering:
            self._waiting += data
            if len(self._waiting) > _MAX_WAITING:
                self.flow.pause_reading()
            return
        call = self._call
        if call is None or not call.reuse(data):
            # Any other input drops the call, so a reused one always starts between requests.
            call = self._call = self._create_call(data)
        if call is None:
            super().data_received(data)
            return
        self._answering = True
        if not call.join_batch(self._respond, self.tasks):
            self._start_task(self._run(call))

    def _create_call(self, data: bytes) -> _Call | None:
        """Return the call for a request, or ``None`` if the input is for uvicorn."""
        if not self._fast_path.is_call(data) or not self._is_between_requests():
            return None
        call = self._fast_path.call(
            data, client=self.client, server=self.server, state=self.app_state
        )
        if call is not None:
            self.head_came()
        return call

    async def _run(self, call: _Call) -> None:
        try:
            response = await call.run()
        except asyncio.CancelledError:
            # The graceful shutdown timed out.
            _log.warning("shutdown interrupted a request")
            self._respond(interrupted_response())
            raise
        self._respond(response)

    def _respond(self, response: Response) -> None:
        """Send the response to the call in progress, unless the client has disconnected."""
        if self.transport.is_closing():
            return
        assert self._call is not None  # noqa: S101 - kept while answering
        self.transport.write(self._call.encode(response, self.server_state.default_headers))
        if self._is_last or _CLOSE in response.raw_headers:
            self.transport.close()
        elif self.flow.write_paused or self._waiting:
            # In a task, so that this connection cannot hold up the other responses of a batch.
            self._start_task(self._catch_up())
        else:
            self._await_next_request()

    async def _catch_up(self) -> None:
        """Wait until the client reads its responses, then process the input that has waited."""
        if self.flow.write_paused and not self.transport.is_closing():
            try:
                async with asyncio.timeout(_UNREAD_SECONDS):
                    await self.flow.drain()
            except TimeoutError:
                self.transport.abort()
        if self.transport.is_closing():
            return
        if self._is_last:
            self.transport.close()
            return
        self._await_next_request()
        waiting = self._waiting
        self._waiting = b""
        if waiting:
            self.data_received(waiting)

    def _await_next_request(self) -> None:
        self._answering = False
        if (
            self.timeout_keep_alive_task is None
            or self.flow.read_paused
            or self.transport.get_write_buffer_size()
        ):
            self.on_response_complete()
        else:
            # Cheaper than replacing the keep-alive timer for each request.
            self._responded_at = self.loop.time()
            self.server_state.total_requests += 1

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection, unless it was used after the timer started."""
        remaining = self._responded_at + self.timeout_keep_alive - self.loop.time()
        if self._answering:
            self.timeout_keep_alive_task = None
        elif remaining > 0:
            self.timeout_keep_alive_task = self.loop.call_later(
                remaining, self.timeout_keep_alive_handler
            )
        else:
            super().timeout_keep_alive_handler()

    def shutdown(self) -> None:
        """Close the connection after the current response."""
        if self._answering:
            self._is_last = True
        else:
            super().shutdown()

    def _is_between_requests(self) -> bool:
        cycle: Any = self.cycle
        return (
            self.begun == self.completed
            and (cycle is None or cycle.response_complete)
            and not self.pipeline
        )

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
