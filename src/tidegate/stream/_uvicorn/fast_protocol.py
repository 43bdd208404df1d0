"""The uvicorn protocol of ``tidegate serve``, which calls fast-path endpoints directly."""

from __future__ import annotations

import asyncio
import logging
import types
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from tidegate._internal.completion import Completion
from tidegate.stream._uvicorn.protocol import DetachProtocol
from tidegate.stream.responses import interrupted_response

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Generator

    from starlette.responses import Response

    from tidegate.stream.detach import DetachedSocket

    _Running = Coroutine[Any, Any, Response]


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

    async def run(self) -> Response: ...

    def encode(self, response: Response, default_headers: list[tuple[bytes, bytes]]) -> bytes: ...


class FastHandler(Protocol):
    """Handles raw requests ahead of uvicorn. See `tidegate.server.fast_path.FastPath`."""

    eager: bool
    """Whether calls can run outside a task, as long as they await only a `Completion`."""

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
        # A call that waits without a task. Set by `_step`; cleared by it or `_move_to_task`.
        self._suspended: tuple[_Call, _Running, Completion[Any]] | None = None
        self._call: _Call | None = None
        self._responded_at = 0.0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Process the bytes that were already read, before the loop reads more."""
        super().connection_made(transport)
        first, self._first = self._first, b""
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

    def data_received(self, data: bytes) -> None:
        """Route input to the fast path or uvicorn, or buffer it while a call is running."""
        if self._answering:
            self._waiting += data
            if len(self._waiting) > _MAX_WAITING:
                self.flow.pause_reading()
            return
        call = self._call
        if call is None or not call.reuse(data):
            # Any other input drops the call, so a reused one always starts between requests.
            call = None
            if self._fast_path.is_call(data) and self._is_between_requests():
                call = self._fast_path.call(
                    data, client=self.client, server=self.server, state=self.app_state
                )
            self._call = call
            if call is None:
                super().data_received(data)
                return
            self.head_came()
        if self._fast_path.eager:
            self._step(call, call.run())
        else:
            self._start_task(self._respond(call, call.run()))

    def _step(self, call: _Call, running: _Running) -> None:
        """Run a call without a task, until it responds or suspends."""
        self._suspended = None
        try:
            awaited = running.send(None)
        except StopIteration as done:
            response = done.value
        else:
            if type(awaited) is Completion:
                self._answering, self._suspended = True, (call, running, awaited)
                awaited.resume = partial(self._step, call, running)
            else:
                self._start_task(self._respond(call, _resume(running, awaited)))
            return
        self._answering = False
        if not self._write(call, response):
            return
        if self.flow.write_paused or self._waiting:
            self._start_task(self._finish())
        else:
            self._await_next_request()

    def _await_next_request(self) -> None:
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

    def connection_lost(self, exc: Exception | None) -> None:
        """Let a call in progress finish, also during a shutdown."""
        self._move_to_task()
        super().connection_lost(exc)

    def _move_to_task(self) -> None:
        """Give a suspended call a task. At shutdown, uvicorn awaits and interrupts only tasks."""
        if self._suspended is not None:
            (call, running, awaited), self._suspended = self._suspended, None
            awaited.resume = None
            self._start_task(self._respond(call, _resume(running, awaited)))

    def shutdown(self) -> None:
        """Close the connection after the current response."""
        self._move_to_task()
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
        self._answering = True
        task = self.loop.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def _write(self, call: _Call, response: Response) -> bool:
        """Send a response, and return whether the connection stays open."""
        if self.transport.is_closing():
            return False
        self.transport.write(call.encode(response, self.server_state.default_headers))
        if self._is_last or _CLOSE in response.raw_headers:
            self.transport.close()
            return False
        return True

    async def _respond(self, call: _Call, response: Awaitable[Response]) -> None:
        try:
            self._write(call, await response)
        except asyncio.CancelledError:
            # The graceful shutdown timed out.
            _log.warning("shutdown interrupted a request")
            self._write(call, interrupted_response())
            raise
        await self._finish()

    async def _finish(self) -> None:
        if self.flow.write_paused and not self.transport.is_closing():
            try:
                # Apply backpressure until the client reads its responses.
                async with asyncio.timeout(_UNREAD_SECONDS):
                    await self.flow.drain()
            except TimeoutError:
                self.transport.abort()
                return
        self._answering = False
        if self.transport.is_closing():
            return
        self._await_next_request()
        waiting, self._waiting = self._waiting, b""
        if waiting:
            self.data_received(waiting)


@types.coroutine
def _resume(running: _Running, awaited: Any) -> Generator[Any, None, Response]:
    """Continue a coroutine that has yielded `awaited`. Python 3.11 has no eager tasks."""
    try:
        while True:
            try:
                yield awaited
            except BaseException as error:  # noqa: BLE001 - forwarded, as `await` does
                awaited = running.throw(error)
            else:
                awaited = running.send(None)
    except StopIteration as done:
        return cast("Response", done.value)
