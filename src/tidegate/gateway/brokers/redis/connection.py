"""A pipelined connection shared by concurrent callers.

redis-py's pools open one connection per concurrent command, and do not report whether a failed
command was sent. The broker needs few connections per node, and needs to know.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from redis.exceptions import ResponseError

from tidegate.backends.redis import REDIS_ERRORS

if TYPE_CHECKING:
    from redis.asyncio.connection import AbstractConnection

__all__ = ["Argument", "Listener", "NotSentError", "PipelinedConnection"]

Argument = bytes | str | int

_MAX_PENDING: Final = 50_000
_MAX_UNSENT_BYTES: Final = 128 * 1024 * 1024
_TICKS: Final = 5
_RECOVERY_WAIT: Final = 0.1


class NotSentError(ConnectionError):
    """The command never left this process."""


class Listener(Protocol):
    """Receives what Redis pushes on a pub/sub connection."""

    async def on_push(self, connection: PipelinedConnection, push: list[Any]) -> None:
        """Handle a message or a subscription change. Reading pauses until this returns."""

    def on_closed(self) -> None:
        """A pub/sub connection has closed."""


class PipelinedConnection:
    """Sends commands in call order and matches replies to them. It never reconnects.

    Args:
        raw: not yet connected.
        timeout: closes the connection when an expected reply takes this many seconds.
        listener: makes this a pub/sub connection, on which only ``PING`` has a reply.
        recovering: the previous connection timed out, so callers fail fast until this one works.

    Attributes:
        error: why it closed; `None` while it is open.
    """

    def __init__(
        self,
        raw: AbstractConnection,
        timeout: float,
        *,
        listener: Listener | None = None,
        recovering: bool = False,
    ) -> None:
        self.error: Exception | None = None
        self._raw = raw
        self._timeout = timeout
        self._listener = listener
        self._recovering = recovering
        self._loop = asyncio.get_running_loop()
        self._replies: deque[asyncio.Future[Any]] = deque()
        self._unsent = bytearray()
        self._has_unsent = asyncio.Event()
        self._settled = asyncio.Event()
        self._expecting = True
        self._silent_ticks = 0

    async def run(self) -> None:
        """Connect, then transfer data until the connection fails or is closed."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._read())
                tasks.create_task(self._write())
                tasks.create_task(self._watch())
        except* REDIS_ERRORS as errors:
            self.close(errors.exceptions[0])
        finally:
            self.close(ConnectionError("the connection was closed"))
            with suppress(*REDIS_ERRORS):
                await self._raw.disconnect(nowait=True)

    def close(self, error: Exception) -> None:
        """Fail all pending calls and make `run` return. Idempotent."""
        if self.error is not None:
            return
        self.error = error
        self._settled.set()
        self._unsent.clear()
        self._has_unsent.set()
        while self._replies:
            if not (reply := self._replies.popleft()).done():
                reply.set_exception(ConnectionError(str(error)))
        if self._listener is not None:
            self._listener.on_closed()

    async def wait_connected(self) -> None:
        """Wait for the handshake, or raise `NotSentError`."""
        if not self._settled.is_set():
            try:
                async with asyncio.timeout(_RECOVERY_WAIT if self._recovering else None):
                    await self._settled.wait()
            except TimeoutError:
                raise NotSentError("the server is not responding") from None
        if self.error is not None:
            raise NotSentError(str(self.error))

    def send(self, *command: Argument) -> None:
        """Queue a command that has no reply. Does nothing on a closed connection."""
        if self.error is None:
            self._unsent += b"".join(self._raw.pack_command(*command))
            self._has_unsent.set()

    async def call(self, *command: Argument) -> Any:
        """Run a command.

        Raises:
            ResponseError: Redis replied with an error.
            ConnectionError: the outcome is unknown, unless it is a `NotSentError`.
        """
        await self.wait_connected()
        if len(self._replies) >= _MAX_PENDING or len(self._unsent) >= _MAX_UNSENT_BYTES:
            raise NotSentError("too many commands are waiting")
        self.send(*command)
        reply = self._loop.create_future()
        self._replies.append(reply)
        return await reply

    def expect_push(self) -> None:
        """Close the connection unless something arrives within the timeout."""
        self._expecting = True

    async def _read(self) -> None:
        await self._raw.connect()  # type: ignore[no-untyped-call]
        await self._raw.send_command("PING")
        await self._raw.read_response()
        self._settled.set()
        while True:
            self._expecting, self._silent_ticks = False, 0
            try:
                value = await self._raw.read_response(disconnect_on_error=False)
            except ResponseError as error:
                if self._listener is not None or not self._replies:
                    raise
                if not (reply := self._replies.popleft()).done():
                    reply.set_exception(error)
                continue
            if self._listener is not None and isinstance(value, list) and value[0] != b"pong":
                await self._listener.on_push(self, value)
            elif self._replies and not (reply := self._replies.popleft()).done():
                reply.set_result(value)

    async def _write(self) -> None:
        while True:
            await self._has_unsent.wait()
            if self.error is not None:
                raise ConnectionAbortedError  # Ends the other tasks of `run`.
            self._has_unsent.clear()
            data = bytes(self._unsent)
            self._unsent.clear()
            await self._raw.send_packed_command(data, check_health=False)

    async def _watch(self) -> None:
        # Counting ticks keeps a pause of this process from looking like a silent server.
        while self._silent_ticks <= _TICKS and self.error is None:
            await asyncio.sleep(self._timeout / _TICKS)
            if self._replies or self._expecting:
                self._silent_ticks += 1
        raise TimeoutError(f"no response within {self._timeout:g} s")
