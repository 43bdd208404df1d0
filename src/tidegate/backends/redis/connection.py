"""A pipelined connection shared by concurrent callers.

redis-py's pools open one connection per concurrent command, and do not report whether a failed
command was sent. Tidegate needs few connections per node, and needs to know.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from redis import exceptions
from redis.exceptions import ResponseError

from tidegate.backends.redis.client import REDIS_ERRORS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redis.asyncio.connection import AbstractConnection


Argument = bytes | str | int

_MAX_PENDING: Final = 50_000
_MAX_UNSENT_BYTES: Final = 128 * 1024 * 1024
_TICKS: Final = 5
_RECOVERY_WAIT: Final = 0.1
_VERIFY_AFTER: Final = 1.0
_KEEPALIVE_AFTER: Final = 5.0
_REPLICATED_WRITE: Final = "#!lua flags=allow-oom\nredis.call('SET', KEYS[1], '', 'PX', 1000)"
_CLUSTER_ERRORS: Final[dict[str, type[ResponseError]]] = {  # redis-py 5 leaves these unparsed
    "ASK": exceptions.AskError,
    "CLUSTERDOWN": exceptions.ClusterDownError,
    "MASTERDOWN": exceptions.MasterDownError,
    "MOVED": exceptions.MovedError,
    "TRYAGAIN": exceptions.TryAgainError,
}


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
        recovering: the previous connection just timed out, so calls fail fast until this one works.

    Attributes:
        error: why it closed; `None` while it is open.
        blocking_time: seconds added to the timeout, for a blocking command.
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
        self.blocking_time = 0.0
        self._raw = raw
        self._timeout = timeout
        self._listener = listener
        self._recovering = recovering
        self._loop = asyncio.get_running_loop()
        self._replies: deque[asyncio.Future[Any]] = deque()
        self._unsent = bytearray()
        self._has_unsent = asyncio.Event()
        self._settled = asyncio.Event()
        self._closed_at = 0.0
        self._expecting = True
        self._silent_ticks = 0
        self._received_at = self._loop.time()
        self._replication: asyncio.Future[Any] | None = None

    @property
    def just_timed_out(self) -> bool:
        """Whether the server was silent so recently that it probably still is."""
        recent = self._loop.time() < self._closed_at + self._timeout
        return recent and isinstance(self.error, TimeoutError)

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
        self.error, self._closed_at = error, self._loop.time()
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
            self._unsent += _encode_command(command)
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
        return await self._request(*command)

    async def verify(self) -> None:
        """Raise `NotSentError` if the connection broke while idle, which may show only on use."""
        if self._loop.time() - self._received_at > _VERIFY_AFTER:
            try:
                await self.call("PING")
            except ConnectionError as error:
                raise NotSentError(str(error)) from None

    async def wait_for_replicas(self, count: int, scratch_key: str) -> None:
        """Wait until ``count`` replicas have the effects of the commands that have returned.

        Raises:
            ResponseError: too few replicas confirmed within half of the timeout.
            ConnectionError: the connection failed.
        """
        if self.error is not None:
            raise ConnectionError(str(self.error))
        # An unanswered WAIT was sent after every answered command, so callers can share it.
        if self._replication is None or self._replication.done():
            # WAIT covers only this connection's writes, and a duplicate publish writes nothing.
            self._request("EVAL", _REPLICATED_WRITE, 1, scratch_key).cancel()
            self._replication = self._request("WAIT", count, max(1, int(self._timeout * 500)))
            self._replication.add_done_callback(asyncio.Future.exception)  # callers may be gone
        replication = self._replication
        await asyncio.wait([replication])
        if error := replication.exception():  # its type must not suggest that nothing was written
            raise ConnectionError(str(error))
        if replication.result() < count:
            raise ResponseError(
                f"{replication.result()} replicas confirmed the write, but wait_replicas is {count}"
            )

    def _request(self, *command: Argument) -> asyncio.Future[Any]:
        self.send(*command)
        reply = self._loop.create_future()
        self._replies.append(reply)
        return reply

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
            self._received_at = self._loop.time()
            try:
                value = await self._raw.read_response(disconnect_on_error=False)
            except ResponseError as error:
                if self._listener is not None or not self._replies:
                    raise
                if not (reply := self._replies.popleft()).done():
                    code, _, detail = str(error).partition(" ")
                    kind = _CLUSTER_ERRORS.get(code)
                    reply.set_exception(kind(detail) if kind else error)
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
        tick = self._timeout / _TICKS
        while self._silent_ticks <= _TICKS + self.blocking_time / tick and self.error is None:
            await asyncio.sleep(tick)
            if self._replies or self._expecting:
                self._silent_ticks += 1
            elif self._loop.time() - self._received_at > _KEEPALIVE_AFTER:
                self._request("PING").cancel()
        raise TimeoutError(f"no response within {self._timeout:g} s")


def _encode_command(command: Sequence[Argument]) -> bytes:
    """Encode a command as RESP, in a third of the time that redis-py takes."""
    values = [one if isinstance(one, bytes) else _encode_argument(one) for one in command]
    parts = [b"$%d\r\n%b\r\n" % (len(value), value) for value in values]
    return b"*%d\r\n%b" % (len(values), b"".join(parts))


def _encode_argument(value: str | float | memoryview) -> bytes:
    # str() would turn a string enum into its name, and a buffer into its repr.
    if isinstance(value, str):
        return value.encode()
    return str(value).encode() if isinstance(value, (int, float)) else bytes(value)
