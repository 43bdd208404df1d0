"""Writes a stream through ASGI ``send`` when its socket cannot be detached."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate.channel.frames import stream_error
from tidegate.stream.bursts import BURST_END_SECONDS
from tidegate.stream.feed import adapt_closing
from tidegate.stream.frames import HEARTBEAT, control_bytes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidegate.stream.feed import ReadFeed
    from tidegate.stream.options import StreamOptions
    from tidegate.stream.transport import TransportExtension


_log = logging.getLogger("tidegate.stream")

_EVICTION_SECONDS: Final = 5.0
_BLOCKED_SECONDS: Final = 0.25
_END_SECONDS: Final = 0.1


class AsgiWriter:
    """Writes a feed to one client serially, with heartbeats and timeouts.

    One lazily rescheduled timer handles heartbeats and deadlines, so events cause no timer work.
    All methods except `run` may be called inside ``publish`` on the same event loop, and neither
    block nor raise.

    Args:
        transport: the server's ``tidegate.transport`` extension, if available.
        name: stream id for logging.
        options: supplies ``heartbeat`` and ``write_timeout``.
        clock: returns Unix time.
        heartbeat_frame: written to an idle stream. An empty one still wakes a WSGI worker.
        beats_after_bursts: also write it once after each burst. See `tidegate.stream.bursts`.
    """

    __slots__ = (
        "_abandoned",
        "_beat_due",
        "_clock",
        "_closing_frame",
        "_complete",
        "_deadline",
        "_evicted",
        "_feed",
        "_heartbeat_frame",
        "_last_write",
        "_loop",
        "_options",
        "_owes_heartbeat",
        "_running",
        "_scope",
        "_send",
        "_stopped",
        "_timer",
        "_transport",
        "_unsent",
        "_waiter",
        "_writing_since",
        "name",
    )

    def __init__(
        self,
        feed: ReadFeed,
        send: Callable[[dict[str, Any]], Awaitable[None]],
        *,
        transport: TransportExtension | None,
        name: str,
        options: StreamOptions,
        clock: Callable[[], float],
        heartbeat_frame: bytes = HEARTBEAT,
        beats_after_bursts: bool = False,
    ) -> None:
        self._feed = feed
        self._heartbeat_frame = heartbeat_frame
        self._send = send
        self._transport = transport
        self.name = name
        self._options = options
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        # One timeout scope covers the stream, and expiring it interrupts any await. A scope per
        # write would allocate two objects per event.
        self._scope = asyncio.timeout(None)
        self._waiter: asyncio.Future[None] | None = None  # while `_pump` waits for `_wake`
        self._timer: asyncio.TimerHandle | None = None  # the next `_tick`
        # Set by `_write` until the write succeeds. `_check_progress` advances it whenever the
        # transport holds fewer bytes than ``_unsent``, which it saw last.
        self._writing_since: float | None = None
        self._unsent: int | None = None
        self._last_write = self._loop.time()
        self._beat_due = False  # set by `_tick`, cleared by any write
        # Whether a burst still needs its heartbeat: set by `_note_burst`, and cleared by `_tick`.
        # It is always ``None`` if the client has not asked for those heartbeats.
        self._owes_heartbeat: bool | None = False if beats_after_bursts else None
        # The following are set once and never cleared.
        self._running = False  # `run` has entered the scope, so `_interrupt` can expire it
        self._closing_frame: bytes | None = None  # by `close_gracefully`
        self._evicted = False  # the feed's eviction has been noticed
        self._deadline: float | None = None  # after either, when to disconnect; only moves earlier
        self._complete = False  # the last message is being written
        self._stopped = False  # nothing more is taken from the feed
        self._abandoned = False  # `disconnect` could not reset the socket, so `run` ends the body

    async def run(self, start: dict[str, Any] | None, first: bytes) -> None:
        """Write `start`, `first` and the feed until the stream ends or the client disconnects.

        `start` is the ``http.response.start`` message, or ``None`` if it was already sent.
        Exceptions from ``send`` propagate, except `OSError`, which means a disconnect.
        """
        self._feed.on_ready = self
        if self._timer is None:
            # An existing timer means that a close deadline was set before the start.
            seconds = min(self._options.heartbeat, self._options.write_timeout)
            self._timer = self._loop.call_later(seconds, self._tick)
        try:
            if self._stopped:
                # The client disconnected before the start.
                return
            async with self._scope:
                self._running = True
                try:
                    if start is not None:
                        await self._write(start)
                    if self._transport is not None:
                        self._transport["hold"]()
                    await self._pump(first)
                except Exception:
                    if self._writing_since is not None:
                        raise
                    _log.exception("stream %s failed", self.name)
                    last = adapt_closing(self._feed, self._internal_error())
                    await self._write(_body(last, more=False))
        except OSError:
            # Our own interrupt (TimeoutError is an OSError), or a client disconnect.
            if self._abandoned:
                await self._end_unread()
        finally:
            self._stopped = True
            if self._timer is not None:
                self._timer.cancel()
            self._feed.on_ready = None

    # -- closing and eviction ------------------------------------------------------------

    def gone(self) -> None:
        """Stop immediately because the client disconnected."""
        # Servers also report a disconnect after every complete response.
        if not self._stopped and not self._complete:
            self._stopped = True
            self._feed.abort()
            self._interrupt()

    def close_gracefully(self, frame: bytes, seconds: float) -> None:
        """Write the backlog and `frame`, then close.

        The client is disconnected after `seconds`, or immediately if it is already blocked.
        """
        if self._stopped or self._closing_frame is not None:
            return
        self._closing_frame = frame
        if self.full:
            self.disconnect()
            return
        self._expire_in(seconds)
        self._wake()

    def disconnect(self) -> None:
        """Abort the connection without a closing frame, as far as the server supports it."""
        if self._stopped:
            return
        self._stopped = True
        if self._transport is None:
            self._abandoned = True
        else:
            self._transport["reset"]()
        self._interrupt()

    # -- writing -------------------------------------------------------------------------

    async def _pump(self, pending: bytes) -> None:
        feed = self._feed
        while not self._stopped:
            if self._closing_frame is not None:
                last = pending + feed.rest() + adapt_closing(feed, self._closing_frame)
                await self._write(_body(last, more=False))
                return
            chunk = pending + feed.chunk()
            pending = b""
            if feed.done:
                await self._write(_body(chunk, more=False))
                return
            if chunk:
                await self._write(_body(chunk, more=True))
                if self._owes_heartbeat is False:
                    self._note_burst()
            elif self._beat_due:
                await self._write(_body(self._heartbeat_frame, more=True))
            # Arm first: another read costs more and usually finds nothing.
            if self._may_wait() and feed.arm():
                self._waiter = self._loop.create_future()
                try:
                    await self._waiter
                finally:
                    self._waiter = None
                    feed.disarm()

    def _may_wait(self) -> bool:
        return not self._stopped and not self._beat_due and self._closing_frame is None

    async def _write(self, message: dict[str, Any]) -> None:
        self._beat_due = False
        self._unsent = None
        self._writing_since = self._loop.time()
        self._complete = message.get("more_body") is False
        await self._send(message)
        transport = self._transport
        if self._complete and transport is not None and transport["buffered"]():
            # Otherwise the server would keep a non-reading client's connection forever.
            await transport["flush"]()
        # Not in a ``finally``: run() recognizes a failed write by this still being set.
        self._writing_since = None
        self._last_write = self._loop.time()

    async def _end_unread(self) -> None:
        # Without the transport extension a blocked write cannot be aborted. End the response anyway
        # and leave the unread data to the server.
        with suppress(OSError):
            async with asyncio.timeout(_END_SECONDS):
                await self._send(_body(adapt_closing(self._feed, b""), more=False))

    def _internal_error(self) -> bytes:
        error = "internal server error; reconnect with your cursor"
        return control_bytes(stream_error(int(self._clock() * 1000), kind="internal", error=error))

    # -- wakeups -------------------------------------------------------------------------

    def __call__(self) -> None:
        """Wake the writer. This is the feed's ``on_ready`` callback."""
        if self._feed.evicted and not self._evicted:
            self._evicted = True
            if self.full:
                # The eviction frame would only queue behind unread data.
                self.disconnect()
                return
            self._expire_in(_EVICTION_SECONDS)
        self._wake()

    @property
    def full(self) -> bool:
        """Whether a write is waiting for the client to read."""
        if self._writing_since is None:
            return False
        if self._transport is not None:
            # An empty buffer means that the write is still passing through middleware.
            return self._transport["buffered"]() > 0
        return self._loop.time() - self._writing_since >= _BLOCKED_SECONDS

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _interrupt(self) -> None:
        if self._running:
            self._scope.reschedule(self._loop.time())

    # -- timer ---------------------------------------------------------------------------

    def _expire_in(self, seconds: float) -> None:
        deadline = self._loop.time() + seconds
        if self._deadline is None or deadline < self._deadline:
            self._deadline = deadline
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(deadline, self._tick)

    def _note_burst(self) -> None:
        """Move the timer forward to the burst's earliest end, unless it waits for a deadline."""
        if self._deadline is None:
            self._owes_heartbeat = True
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(self._quiet_seconds, self._tick)

    @property
    def _quiet_seconds(self) -> float:
        """The time from the last write to the next heartbeat."""
        if self._owes_heartbeat:
            return min(self._options.heartbeat, BURST_END_SECONDS)
        return self._options.heartbeat

    def _tick(self) -> None:
        if self._deadline is not None:
            # _expire_in() moved the timer to the deadline.
            self.disconnect()
            return
        now = self._loop.time()
        heartbeat = self._quiet_seconds
        write_timeout = self._options.write_timeout
        if self._transport is not None and self._transport["vanished"](write_timeout):
            self.disconnect()
            return
        if self._writing_since is not None:
            self._check_progress(now)
            limit = self._writing_since + write_timeout
            if now >= limit:
                self.disconnect()
                self._feed.evict("write_timeout")
                return
            # If the write finished now, this is the earliest that a heartbeat would be due.
            later = min(limit, now + heartbeat)
        elif now >= self._last_write + heartbeat:
            self._beat_due = True
            self._wake()
            if self._owes_heartbeat:
                self._owes_heartbeat = False
            later = now + min(self._options.heartbeat, write_timeout)
        else:
            # If a write started now, this is the earliest that it would time out.
            later = min(self._last_write + heartbeat, now + write_timeout)
        self._timer = self._loop.call_at(later, self._tick)

    def _check_progress(self, now: float) -> None:
        """Restart the write timeout if the transport shows that the client has read data."""
        if self._transport is not None:
            unsent = self._transport["buffered"]()
            if self._unsent is not None and unsent < self._unsent:
                self._writing_since = now
            self._unsent = unsent


def _body(body: bytes, *, more: bool) -> dict[str, Any]:
    return {"type": "http.response.body", "body": body, "more_body": more}
