"""Detached connections, and the groups that fan out to their sockets.

A connection is in one of these states::

    grouped <--> private <--> blocked
                    |            |
                    v            v
                 closing --> lingering --> closed

private
    It has a ``feed`` of its own, because it replays, catches up or has a unique subscription.
grouped
    It is caught up, and its ``group`` writes to it. It has no feed or buffer. If it falls behind or
    is closed, it leaves the group, with a fork of the group's feed for any unsent frames.
blocked
    Its send buffer is full. The backlog grows until `writable` is called, or until an overflow or
    the write timeout evicts the client.
closing
    ``ending`` is set. It writes its last frames, and takes no new events.
lingering
    Everything is written, and the write side is shut down. The stream counts as ended, but the
    socket stays open until the client has read it or a deadline passes.
closed
    ``fd`` is -1. A disconnect leads here from any state.

Invariants:

- It never has both a feed and a group, and is never blocked while grouped.
- Only a blocked connection has a partly written frame. Its remainder is ``blocked.rest``, which is
  sent before anything else. So every other write starts at a frame boundary.
- Frames that the socket did not take return to the backlog, where the limits apply to them.
- `_over` runs the end callbacks once, however the stream ends.
"""

from __future__ import annotations

import logging
import os
import select
import socket
from array import array
from typing import TYPE_CHECKING, Final, Protocol

from tidegate.stream.bursts import BURST_END_SECONDS
from tidegate.stream.engine.framing import (
    LAST_CHUNK,
    framed,
    framed_batch,
    framed_each,
    unsent_from,
)
from tidegate.stream.engine.group import Group, Member, Scheduler
from tidegate.stream.engine.phases import Blocked, Ending
from tidegate.stream.engine.writes import write_each
from tidegate.stream.feed import adapt_closing
from tidegate.stream.frames import HEARTBEAT, retry_bytes, token_expired_bytes
from tidegate.stream.peer import borrowed, has_vanished, reset_on_close, unread

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.drain import Drain
    from tidegate.stream.feed import WireFeed
    from tidegate.stream.options import StreamOptions


_log = logging.getLogger("tidegate.stream")

EVENTS: Final = select.EPOLLIN | select.EPOLLRDHUP if hasattr(select, "EPOLLRDHUP") else 0
BLOCKED_EVENTS: Final = EVENTS | select.EPOLLOUT if hasattr(select, "EPOLLOUT") else 0

_MAX_DISCARDED: Final = 64 * 1024
_READ: Final = 4096
_REST_BYTES: Final = 2 * 1024 * 1024
_LINGER_SECONDS: Final = 4.8
"""Just under 5 seconds, because the timing wheel may fire one `GRAIN` late."""
_FINAL_SEND_BUFFER: Final = 256 * 1024


class _SocketScheduler(Scheduler, Protocol):
    """The part of `Engine` that connections use."""

    clock: Callable[[], float]

    def wake(self, connection: Connection) -> None: ...

    def share(self, connection: Member) -> None: ...

    def unshare(self, connection: Member) -> None: ...

    def blocked(self, connection: Connection) -> None: ...

    def unblocked(self, connection: Connection) -> None: ...

    def closed(self, connection: Connection, fd: int) -> None: ...

    def at(self, connection: Connection, due: float) -> None: ...


class Connection:
    """One detached stream. Methods run on the engine's loop and neither block nor raise."""

    __slots__ = (
        "_discarded",
        "_drain",
        "_expires",
        "_on_end",
        "_retry_ms",
        "_slot",
        "_with_token",
        "at",
        "blocked",
        "chunked",
        "due",
        "ending",
        "engine",
        "fd",
        "feed",
        "group",
        "key",
        "name",
        "options",
        "owes_heartbeat",
        "queued",
        "written_at",
    )

    def __init__(
        self,
        engine: _SocketScheduler,
        fd: int,
        feed: WireFeed | None,
        *,
        chunked: bool,
        options: StreamOptions,
        name: str,
        drain: Drain | None,
        slot: AdmissionSlot | None,
        expires: float | None,
        with_token: bool,
        retry_ms: int,
        on_end: Callable[[], None] | None,
        beats_after_bursts: bool = False,
    ) -> None:
        self.engine = engine
        self.options = options
        self.name = name
        # Set to -1 by `close`, so that a reused number is never written to.
        self.fd = fd
        # Whether frames are sent as chunks. `_finish` clears it, to write the last chunk only once.
        self.chunked = chunked
        # Its private feed. `Engine.share` takes it, a group's fork restores it, closing drops it.
        self.feed = feed
        # The group that writes to it, and its index there. The group sets and clears them.
        self.group: SocketGroup | None = None
        self.at = 0
        # Its hashed share key while it waits to be grouped. See `Engine.share` and `unshare`.
        self.key: int | None = None
        # It is in the work queue. The engine sets and clears it.
        self.queued = False
        # Set by `block`. Cleared once the remainder is written.
        self.blocked: Blocked | None = None
        # Set by `_expire_in` when closing starts, and never cleared.
        self.ending: Ending | None = None
        # The last complete write, other than a fan-out pass. Heartbeats count from it.
        self.written_at = engine.now()
        # Whether a burst still needs its heartbeat: set by `note_burst`, and cleared by `tick`.
        # It is always ``None`` if the client has not asked for those heartbeats.
        self.owes_heartbeat: bool | None = False if beats_after_bursts else None
        # Its next tick, set by `Engine.at`; 0 during a tick. Earlier wheel entries are stale.
        self.due = 0.0
        # Bytes that the client has sent after its request.
        self._discarded = 0
        # When `tick` closes it gracefully, whether because its credentials expire, and the
        # reconnect delay to send then.
        self._expires = expires
        self._with_token = with_token
        self._retry_ms = retry_ms
        # Notified when it closes. `_over` clears each before notifying it.
        self._drain = drain
        self._slot = slot
        self._on_end = on_end
        if feed is not None:
            feed.on_ready = self.on_ready
        if drain is not None:
            drain.add(self)
        if slot is not None:
            slot.began(self)

    # -- closing and eviction ------------------------------------------------------------

    def close_gracefully(self, frame: bytes, seconds: float) -> None:
        """Write the backlog and `frame`, then close.

        The client is disconnected after `seconds`, or immediately if it is already blocked.
        """
        self._start_closing(frame, seconds, graceful=False)

    def _start_closing(self, frame: bytes, seconds: float, *, graceful: bool) -> None:
        if self.ending is not None:
            return
        if self.blocked is not None:
            self.disconnect()
            return
        if self.fd < 0:
            return
        ending = self._expire_in(seconds, graceful=graceful)
        # Only a drain allows slow reading. A client closed explicitly may have lost access.
        ending.may_finish_reading = self._drain is not None and self._drain.draining
        group = self.group
        if group is not None:
            group.dismiss(self)
        rest = self._rest()
        self._write(rest + framed_each(adapt_closing(self.feed, frame), chunked=self.chunked))
        self._close_feed()
        if not self.full and self.fd >= 0:
            self._finish()

    def disconnect(self) -> None:
        """Reset the connection without a closing frame."""
        if self.fd >= 0:
            self._reset_on_close()
            self.close()

    @property
    def full(self) -> bool:
        """Whether its socket is full."""
        return self.blocked is not None

    @property
    def waiting_bytes(self) -> int:
        """Backlog size in bytes. A closing stream reports 0, as its backlog is soon freed."""
        if self.feed is None or self.feed.evicted:
            return 0
        rest = 0 if self.blocked is None else len(self.blocked.rest)
        return rest + self.feed.waiting_bytes

    def evict(self, reason: EvictionReason) -> None:
        """Evict a slow client, sending the eviction frame if the socket accepts it."""
        if self.feed is not None:
            self.feed.evict(reason)

    # -- grouping ------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether its socket is closed."""
        return self.fd < 0

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> SocketGroup:
        """See `Member.new_group`."""
        return SocketGroup(self.engine, key, own, feed, chunked=self.chunked)

    # -- private feed --------------------------------------------------------------------

    @property
    def on_ready(self) -> Callable[[], None]:
        """The feed's callback. Using the connection itself saves a 64-byte bound method."""
        return self

    def __call__(self) -> None:
        """Schedule the connection because its feed has data or has ended."""
        self.engine.wake(self)

    def work(self, _until: float) -> bool:
        """Write one batch from the private feed. Return whether no work remains."""
        feed = self.feed
        if feed is None or self.fd < 0:
            return True
        if self.blocked is not None:
            if feed.evicted:
                self._write_final_frames()
            return True
        pieces = feed.frames()
        if pieces:
            self._write_batch(feed, pieces)
            if self.fd < 0 or self.blocked is not None:
                return True
        elif feed.done:
            # An evicted stream also ends cleanly if its socket accepted everything, so clients
            # unaware of evictions see no error.
            self._expire_in(_LINGER_SECONDS, graceful=not feed.evicted)
            self._finish()
            return True
        return self._arm(feed)

    def _arm(self, feed: WireFeed) -> bool:
        """Wait for the next frame, in a group if possible. Return false if one is available."""
        if not feed.arm():
            return False
        self.engine.share(self)
        return True

    def begin(self, head: bytes, first: Sequence[bytes]) -> None:
        """Send the response head, the opening frames and the first batch in one write."""
        for frame in first:
            head += framed(frame, chunked=self.chunked)
        feed = self.feed
        if feed is None:
            self._write(head)
            return
        self._write_batch(feed, feed.frames(), head)
        if self.fd >= 0 and self.blocked is None and not self._arm(feed):
            self.engine.wake(self)

    def _write_batch(
        self, feed: WireFeed, pieces: list[tuple[bytes, object]], head: bytes = b""
    ) -> None:
        """Write frames from the private feed, returning entirely unsent ones to the backlog."""
        frames = framed_batch(pieces, chunked=self.chunked)
        data = head + b"".join(frames)
        self._write(data)
        if self.fd < 0:
            return
        blocked = self.blocked
        if blocked is not None:
            sent = len(data) - len(blocked.rest)
            begun, missing = unsent_from([len(head), *map(len, frames)], sent)
            # Copy: a view would keep a whole batch alive per slow client.
            rest = bytes(blocked.rest[: max(missing, len(head) - sent)])
            blocked.rest = memoryview(rest)
            begun = max(begun - 1, 0)
            feed.put_back([token for _, token in pieces[begun:]])
            pieces = pieces[:begun]
        feed.written(pieces, 1)
        if self.owes_heartbeat is False:
            self.note_burst()

    def _rest(self) -> bytes:
        """Take the backlog up to a size limit. The client resumes by cursor for any excess."""
        parts: list[bytes] = []
        size = 0
        feed = self.feed
        if feed is None:
            return b""
        while size < _REST_BYTES and (pieces := feed.frames()):
            feed.written(pieces, 1)
            for frame, _ in pieces:
                parts.append(framed(frame, chunked=self.chunked))
                size += len(frame)
        return b"".join(parts)

    # -- writing -------------------------------------------------------------------------

    def _write(self, data: bytes) -> None:
        if self.fd < 0 or not data:
            return
        try:
            sent = os.write(self.fd, data)
        except BlockingIOError:
            sent = 0
        except OSError:
            self.gone()
            return
        if sent == len(data):
            self.written_at = self.engine.now()
        else:
            self.block(memoryview(data)[sent:])

    def block(self, rest: bytes | memoryview) -> None:
        """Enter the blocked state. `rest` is the remainder of partially written frames."""
        now = self.engine.now()
        self.blocked = Blocked(rest, now)
        self.engine.blocked(self)
        if self.feed is not None and self.feed.evicted:
            # The eviction frame did not fit. Try once more.
            self.engine.enqueue(self)
        self.engine.at(self, now + self.options.write_timeout)

    def writable(self) -> None:
        """Resume writing now that the send buffer has space."""
        blocked = self.blocked
        if blocked is None:
            return
        rest = blocked.rest
        if len(rest):
            try:
                sent = os.write(self.fd, rest)
            except BlockingIOError:
                return
            except OSError:
                self.gone()
                return
            if sent < len(rest):
                blocked.rest = rest[sent:]
                blocked.since = self.engine.now()
                return
        self.blocked = None
        self.written_at = self.engine.now()
        self.engine.unblocked(self)
        # The pending tick is the write timeout, but a heartbeat may be due sooner.
        self.engine.at(self, self.written_at + self.options.heartbeat)
        self.note_burst()
        if self.feed is None:
            self._finish()
        else:
            self.engine.wake(self)

    def _write_final_frames(self, closing_frame: bytes = b"") -> None:
        """Drop a blocked client's backlog and try to send its final frames.

        The small send buffer is full of unread events, so it is enlarged first. With
        `closing_frame` the close is graceful and the client may read slowly. It recovers the
        dropped events by cursor.
        """
        feed = self.feed
        blocked = self.blocked
        assert feed is not None  # noqa: S101 - callers handle a finished feed
        assert blocked is not None  # noqa: S101 - checked by callers
        frames = [framed(frame, chunked=self.chunked) for frame in feed.eviction_frames()]
        if closing_frame:
            frames.append(framed_each(adapt_closing(feed, closing_frame), chunked=self.chunked))
            if self.chunked:
                frames.append(LAST_CHUNK)
        data = b"".join([blocked.rest, *frames])
        with borrowed(self.fd) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _FINAL_SEND_BUFFER)
        try:
            sent = os.write(self.fd, data)
        except OSError:
            sent = 0
        if sent < len(data):
            self.disconnect()
            return
        self.blocked = None
        self.engine.unblocked(self)
        self._expire_in(_LINGER_SECONDS, graceful=bool(closing_frame))
        self._linger()

    # -- closing -------------------------------------------------------------------------

    def _expire_in(self, seconds: float, *, graceful: bool = False) -> Ending:
        now = self.engine.now()
        deadline = now + seconds
        ending = self.ending
        if ending is None:
            ending = self.ending = Ending(deadline, graceful=graceful, now=now)
        elif deadline < ending.deadline:
            ending.deadline = deadline
        self.engine.at(self, deadline)
        return ending

    def end(self) -> None:
        """End the body, and close the connection once the client has read it."""
        if self.fd >= 0:
            self._expire_in(_LINGER_SECONDS, graceful=True)
            self._finish()

    def _finish(self) -> None:
        self._close_feed()
        if self.chunked:
            self.chunked = False
            self._write(LAST_CHUNK)
            if self.blocked is not None:
                return
        self._linger()

    def _linger(self) -> None:
        """Shut down the write side, and keep the socket until it is read or times out.

        A plain close would leave unread data in the kernel for minutes, and a non-reading client
        would not notice the disconnect.
        """
        if self.fd < 0:
            return
        self._close_feed()
        self._over()
        if self.fd < 0:
            # An end callback closed the connection.
            return
        if self.ending is not None:
            self.ending.linger(self.engine.now() + _LINGER_SECONDS)
        try:
            with borrowed(self.fd) as sock:
                sock.shutdown(socket.SHUT_WR)
        except OSError:
            self.close()

    def gone(self) -> None:
        """Handle a client disconnect."""
        self.close()

    def close(self) -> None:
        """Close the descriptor and release all resources. Other group members are unaffected."""
        fd = self.fd
        self.fd = -1
        if fd < 0:
            return
        # Close first, so that a failure below cannot leak the descriptor.
        self.engine.closed(self, fd)
        try:
            os.close(fd)
        except OSError:
            _log.warning(
                "descriptor %d of stream %s was already closed by other code", fd, self.name
            )
        try:
            if self.group is not None:
                self.group.leave(self)
            self._close_feed()
        finally:
            self._over()

    def _reset_on_close(self) -> None:
        try:
            with borrowed(self.fd) as sock:
                reset_on_close(sock)
        except OSError:
            _log.debug("no SO_LINGER on %d", self.fd)

    def _close_feed(self) -> None:
        feed = self.feed
        self.feed = None
        if feed is not None:
            self.engine.unshare(self)
            feed.on_ready = None
            feed.abort()

    def _over(self) -> None:
        """Leave the drain, release the admission slot and run the end callback, once each."""
        drain = self._drain
        self._drain = None
        if drain is not None:
            drain.discard(self)
        slot = self._slot
        self._slot = None
        if slot is not None:
            self._notify(slot.ended)
        on_end = self._on_end
        self._on_end = None
        if on_end is not None:
            _log.debug("stream %s closed", self.name)
            self._notify(on_end)

    def _notify(self, callback: Callable[[], None]) -> None:
        """Run an end callback. Failures are logged so that they cannot abort a pass or drain."""
        try:
            callback()
        except Exception:  # noqa: BLE001 - the callback may raise anything
            _log.exception("an end callback of stream %s failed", self.name)

    # -- client input --------------------------------------------------------------------

    def readable(self) -> None:
        """Discard client input. Close on EOF or when the input exceeds its limit."""
        try:
            data = os.read(self.fd, _READ)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.gone()
            return
        self._discarded += len(data)
        if self._discarded > _MAX_DISCARDED:
            self.disconnect()

    # -- timers --------------------------------------------------------------------------

    def note_burst(self) -> None:
        """Schedule a heartbeat after what was just written, if the client has asked for that."""
        if self.owes_heartbeat is not None and self.fd >= 0:
            self.owes_heartbeat = True
            self.engine.at(self, self.engine.now() + BURST_END_SECONDS)

    def tick(self, now: float) -> float | None:
        """Handle due deadlines and heartbeats. Return the next due time, or ``None`` if closed."""
        if self.fd < 0:
            return None
        ending = self.ending
        blocked = self.blocked
        if ending is not None:
            if now < ending.deadline:
                return ending.deadline
            if ending.graceful:
                return self._check_read_progress(ending, now)
            self.disconnect()
            return None
        if self._expires is not None and now >= self._expires:
            self._expire()
            return None if self.ending is None else self.ending.deadline
        if blocked is not None:
            limit = blocked.since + self.options.write_timeout
            if now < limit:
                return limit if self._expires is None else min(limit, self._expires)
            if self.feed is None:
                self.disconnect()
                return None
            self.feed.evict("write_timeout")
            self._write_final_frames()
            return None if self.ending is None else self.ending.deadline
        if has_vanished(self.fd, self.options.write_timeout):
            self.disconnect()
            return None
        group = self.group
        written_at = self.written_at if group is None else max(self.written_at, group.swept_at)
        beat = written_at + self.options.heartbeat
        if self.owes_heartbeat:
            beat = min(beat, written_at + BURST_END_SECONDS)
        if now >= beat:
            if self.owes_heartbeat:
                self.owes_heartbeat = False
            # Safe to write: an unblocked connection has no partially written frame.
            self._send_heartbeat()
            # By then a dead peer will have failed to acknowledge the heartbeat.
            beat = now + min(self.options.heartbeat, self.options.write_timeout)
        return beat if self._expires is None else min(beat, self._expires)

    def _expire(self) -> None:
        """Close gracefully at the maximum age or when the credentials expire."""
        if self._with_token:
            closing_frame = token_expired_bytes(self._retry_ms, int(self.engine.clock() * 1000))
        else:
            closing_frame = retry_bytes(self._retry_ms)
        if self.blocked is None:
            self._start_closing(closing_frame, _LINGER_SECONDS, graceful=True)
        elif self.feed is None:
            self.disconnect()
        else:
            self._write_final_frames(closing_frame)

    def _check_read_progress(self, ending: Ending, now: float) -> float | None:
        """Close a finished stream once it is read, or disconnect a client that has stalled."""
        blocked = self.blocked
        left = unread(self.fd) + (0 if blocked is None else len(blocked.rest))
        if not left:
            self.close()
            return None
        if not ending.is_read(left, now, self.options.write_timeout):
            self.disconnect()
            return None
        ending.deadline = now + _LINGER_SECONDS
        return ending.deadline

    def _send_heartbeat(self) -> None:
        if self.group is None:
            self._write(framed(HEARTBEAT, chunked=self.chunked))
        elif not self.group.over:
            # If the group has ended, a later slice closes this connection.
            self.group.write_to(self, framed(HEARTBEAT, chunked=self.chunked))


class SocketGroup(Group["Connection"]):
    """A group of detached sockets, written with one system call each.

    Descriptors are kept in an array parallel to the member list. A pass therefore avoids touching
    connections, which have left the CPU cache after a system call. A departing member's slot
    becomes -1 before its descriptor can be reused, and is never reassigned.
    """

    __slots__ = ("_burst_members", "_fds")

    def __init__(
        self, engine: Scheduler, key: int, own: Hashable, feed: WireFeed, *, chunked: bool | None
    ) -> None:
        super().__init__(engine, key, own, feed, chunked=chunked)
        self._fds = array("i")
        # The members that want a heartbeat after each burst. A pass touches only these.
        self._burst_members: dict[Connection, None] = {}

    def join(self, connection: Connection) -> None:
        """See `Group.join`."""
        super().join(connection)
        self._fds.append(connection.fd)
        if connection.owes_heartbeat is not None:
            self._burst_members[connection] = None

    def leave(self, connection: Connection) -> None:
        """See `Group.leave`."""
        self._burst_members.pop(connection, None)
        super().leave(connection)

    def _vacate(self, at: int) -> None:
        self._fds[at] = -1
        super()._vacate(at)

    def _slice(self, until: float) -> bool:
        is_complete = super()._slice(until)
        if is_complete:
            # Not at the start: a long pass could reach a member only after its heartbeat.
            for connection in self._burst_members:
                if not connection.owes_heartbeat:
                    connection.note_burst()
        return is_complete

    def _compact(self) -> None:
        super()._compact()
        self._fds = array(
            "i", [connection.fd for connection in self._records if connection is not None]
        )

    def _give(self, begin: int, data: bytes) -> int:
        given = 0
        stop = self._at
        while begin < stop:
            begin, sent, written = write_each(self._fds, begin, stop, data)
            given += written
            if begin < stop:
                connection = self._records[begin]
                assert connection is not None  # noqa: S101 - the slot has a descriptor
                begin += 1
                if sent < 0:
                    # End callbacks may release members that have not received this batch yet.
                    self._at = begin
                    connection.gone()
                    self._at = stop
                    continue
                self._at = begin
                self._fall_behind(connection, sent)
                break
        return given

    def write_to(self, connection: Connection, data: bytes) -> None:
        """Write to one member at a frame boundary."""
        try:
            sent = os.write(connection.fd, data)
        except BlockingIOError:
            sent = 0
        except OSError:
            connection.gone()
            return
        if sent == len(data):
            connection.written_at = self.engine.now()
        else:
            self.release(connection)
            connection.block(data[sent:])
