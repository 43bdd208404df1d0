"""A pipelined Redis connection, on `asyncio.Protocol` and hiredis.

redis-py's pools open one connection per concurrent command, and do not report whether a failed
command was sent. Tidegate needs few connections per node, and needs to know.

A connection passes through three states and never reconnects:

1. Connecting: `PipelinedConnection.run` opens the socket and sends ``AUTH``, ``SELECT`` and
   ``PING``. No other command is written.
2. Open: commands are written in call order. Replies and pushes are handled in ``data_received``,
   without a task. While a listener pauses, they wait in the parser.
3. Closed: ``error`` is set. Either of the other states can lead here.

Invariants:

- Each command that has a reply has one callback in ``_replies``, in the order of writing.
- Each callback is called exactly once: with the reply, or with an exception as a value. It is
  never called while its command is being submitted, and it may submit further commands.
- A command that fails with `NotSentError` was not written. After any other `ConnectionError`, its
  outcome is unknown.
- A server that owes a reply and stays silent for the timeout is disconnected. An idle connection
  sends ``PING``, so that it always finds out.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import hiredis
from redis import exceptions
from redis.exceptions import ResponseError

from tidegate._internal.tasks import wait_for_event
from tidegate.backends.redis.client import (
    CLOSED_BEFORE_TLS,
    REDIS_ERRORS,
    create_ssl_context,
    encode_command,
    parse_error,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.backends.redis.client import Address, RedisUrl


Argument = bytes | str | int

_MAX_PENDING: Final = 50_000
_MAX_UNSENT_BYTES: Final = 128 * 1024 * 1024
_TICKS: Final = 5
_RECOVERY_WAIT: Final = 0.1
_VERIFY_AFTER: Final = 1.0
_KEEPALIVE_AFTER: Final = 5.0
_REPLICATED_WRITE: Final = "#!lua flags=allow-oom\nredis.call('SET', KEYS[1], '', 'PX', 1000)"


class NotSentError(ConnectionError):
    """The command never left this process."""


class Listener(Protocol):
    """Receives what Redis pushes on a pub/sub connection."""

    def on_push(self, connection: PipelinedConnection, push: list[Any]) -> Iterable[None]:
        """Handle a message or a subscription change.

        Return ``()``, or a generator that does the work. Each ``yield`` pauses for one loop turn.
        """

    def on_closed(self) -> None:
        """A pub/sub connection has closed."""


class PipelinedConnection(asyncio.Protocol):
    """Sends commands to one server and matches replies to them.

    Args:
        timeout: closes the connection when an expected reply takes this many seconds.
        listener: makes this a pub/sub connection, on which only ``PING`` has a reply.
        recovering: the previous connection just timed out, so calls fail fast until this one works.

    Attributes:
        error: why it closed; `None` until then.
        blocking_time: seconds added to the timeout, for a blocking command.
    """

    def __init__(
        self, timeout: float, *, listener: Listener | None = None, recovering: bool = False
    ) -> None:
        self.error: Exception | None = None
        self.blocking_time = 0.0
        self._timeout = timeout
        self._listener = listener
        self._recovering = recovering
        self._loop = asyncio.get_running_loop()
        self._parser = hiredis.Reader(exceptions.InvalidResponse, parse_error)
        self._replies: deque[Callable[[Any], None]] = deque()
        self._unsent = bytearray()  # this turn's commands, which `_flush` writes together
        self._transport: Any = None  # from `connection_made` until EOF or `connection_lost`
        self._open = False  # from the end of the handshake until `close`
        self._settled = asyncio.Event()  # set once the connection is open or closed
        self._closed = asyncio.Event()
        self._paused = False  # from a listener's pause until the parser is empty again
        self._expecting = True  # the handshake or a push is due; any reply or push clears it
        self._silent_ticks = 0  # how often `_watch` found a reply overdue since the last one
        self._closed_at = self._received_at = 0.0
        self._replication: asyncio.Future[Any] | None = None  # the reply to the latest WAIT

    @property
    def just_timed_out(self) -> bool:
        """Whether the server was silent so recently that it probably still is."""
        recent = self._loop.time() < self._closed_at + self._timeout
        return recent and isinstance(self.error, TimeoutError)

    async def run(self, url: RedisUrl, address: Address, *, sentinel: bool = False) -> None:
        """Connect, then enforce the timeout until the connection fails or is closed."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._connect(url, address, sentinel=sentinel))
                tasks.create_task(self._watch())
        except* REDIS_ERRORS as errors:
            self.close(errors.exceptions[0])
        finally:
            self.close(ConnectionError("the connection was closed"))

    def close(self, error: Exception) -> None:
        """Fail all pending calls and make `run` return. Idempotent."""
        if self.error is not None:
            return
        self.error, self._closed_at, self._open = error, self._loop.time(), False
        self._settled.set()
        self._closed.set()
        self._unsent.clear()
        if self._transport is not None:
            self._transport.abort()
        while self._replies:
            self._replies.popleft()(ConnectionError(str(error)))
        if self._listener is not None:
            self._listener.on_closed()

    def close_when_answered(self, error: Exception) -> None:
        """Close once the pending calls have their replies."""
        if self._open and self._replies:
            self.send("PING")
            self._replies.append(lambda _: self.close_when_answered(error))
        else:
            self.close(error)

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
        """Queue a command that has no reply. Call `wait_connected` first; no effect once closed."""
        if self.error is None:
            if not self._unsent:
                self._loop.call_soon(self._flush)
            self._unsent += encode_command(command)

    async def call(self, *command: Argument) -> Any:
        """Run a command.

        Raises:
            ResponseError: Redis replied with an error.
            ConnectionError: the outcome is unknown, unless it is a `NotSentError`.
        """
        await self.wait_connected()
        if self._is_full():
            raise NotSentError("too many commands are waiting")
        return await self._request(*command)

    def try_submit(self, command: tuple[Argument, ...], on_reply: Callable[[Any], None]) -> bool:
        """Write a command now, or return false if `verify` or `call` would wait or raise."""
        if (
            not self._open
            or self._loop.time() - self._received_at > _VERIFY_AFTER
            or (self._replies and self._is_full())
        ):
            return False
        try:
            self._unsent += encode_command(command)
        except TypeError, ValueError:
            return False
        self._replies.append(on_reply)
        self._flush()
        return True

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

    def expect_push(self) -> None:
        """Close the connection unless something arrives within the timeout."""
        self._expecting = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport, unless the connection was closed meanwhile."""
        self._transport = transport
        if self.error is not None:
            self._transport.abort()

    def eof_received(self) -> None:
        """Close before `connection_lost`, so that commands in between count as not sent."""
        self._transport = None  # It closes itself, and TLS fails on an abort from here.
        self.close(ConnectionError("the server closed the connection"))

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the pending calls."""
        self._transport = None
        self.close(ConnectionError(str(exc or "the connection was lost")))

    def data_received(self, data: bytes) -> None:
        """Handle the complete replies and pushes."""
        self._parser.feed(data)
        if self._paused:
            self._transport.pause_reading()
        else:
            self._dispatch()

    def _dispatch(self, pauses: Iterable[None] = ()) -> None:
        """Finish the push that ``pauses`` belongs to, then empty the parser."""
        self._received_at = self._loop.time()
        try:
            while self.error is None:
                for _ in pauses:
                    self._paused = True
                    self._loop.call_soon(self._dispatch, pauses)
                    return
                if (value := self._parser.gets()) is False:
                    if self._paused:
                        self._paused = False
                        self._transport.resume_reading()
                    return
                self._expecting = False
                self._silent_ticks = 0
                if self._listener is not None and type(value) is list and value[0] != b"pong":
                    pauses = self._listener.on_push(self, value)
                elif isinstance(value, Exception) and (
                    # Such as LOADING, or an error that may belong to a command without a callback.
                    not isinstance(value, ResponseError)
                    or self._listener
                    or not self._replies
                    or not self._open  # Redis closes after a refusal, which would hide its reason.
                ):
                    self.close(value)
                elif self._replies:
                    self._replies.popleft()(value)
        except exceptions.InvalidResponse as error:
            self.close(error)
        except Exception:  # A callback failed. The loop logs it.
            self.close(ConnectionError("a reply could not be handled"))
            raise

    def _is_full(self) -> bool:
        unsent = len(self._unsent) + self._transport.get_write_buffer_size()
        return len(self._replies) >= _MAX_PENDING or unsent >= _MAX_UNSENT_BYTES

    def _request(self, *command: Argument) -> asyncio.Future[Any]:
        if self.error is not None:
            raise ConnectionError(str(self.error))
        self.send(*command)
        reply = self._loop.create_future()
        self._replies.append(partial(_settle, reply))
        return reply

    def _flush(self) -> None:
        if self._unsent:
            data, self._unsent = self._unsent, bytearray()  # The transport may keep it.
            self._transport.write(data)

    async def _connect(self, url: RedisUrl, address: Address, *, sentinel: bool) -> None:
        host, port = address
        if port:
            tls = create_ssl_context(url)
            try:
                await self._loop.create_connection(lambda: self, host, port, ssl=tls)
            except (ConnectionResetError, BrokenPipeError) as error:
                raise ConnectionError(CLOSED_BEFORE_TLS if tls else str(error)) from error
        else:
            await self._loop.create_unix_connection(lambda: self, host)
        credentials = url.sentinel_credentials if sentinel else url.credentials
        username = credentials["username"]
        password = credentials["password"] or ""
        if username or password:
            await self._request("AUTH", *([username] if username else []), password)
        if url.db and not sentinel:
            await self._request("SELECT", url.db)
        await self._request("PING")
        self._open = self.error is None
        self._settled.set()

    async def _watch(self) -> None:
        # Counting ticks keeps a pause of this process from looking like a silent server.
        tick = self._timeout / _TICKS
        while self._silent_ticks <= _TICKS + self.blocking_time / tick:
            if await wait_for_event(self._closed, tick):
                raise ConnectionAbortedError  # Cancels `_connect`.
            if self._replies or self._expecting:
                self._silent_ticks += 1
            elif self._open and self._loop.time() - self._received_at > _KEEPALIVE_AFTER:
                self._request("PING").cancel()
        raise TimeoutError(f"no response within {self._timeout:g} s")


def _settle(future: asyncio.Future[Any], reply: object) -> None:
    if not future.done():
        future.set_exception(reply) if isinstance(reply, Exception) else future.set_result(reply)
