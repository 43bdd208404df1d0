"""One detached stream: a descriptor, and what is written to it next.

A record is in one of four states. It is *grouped* while it has all that there is and others want
the same: then its group writes to it, and it has nothing of its own. It has a *feed of its own*
while it replays, catches up, or is alone with what it wants. It is *blocked* while its socket is
full: then it has a feed of its own, whose backlog grows until the client is cut. And it *lingers*
when everything has been written, until the client has read it.
"""

from __future__ import annotations

import logging
import os
import select
import socket
from array import array
from typing import TYPE_CHECKING, Final, Protocol

from tidegate.stream.engine.framing import LAST_CHUNK, framed, framed_each, unsent_from
from tidegate.stream.engine.group import Group, Member, Scheduler
from tidegate.stream.engine.phases import Blocked, Ending, Timeouts
from tidegate.stream.engine.writes import write_each
from tidegate.stream.frames import HEARTBEAT, retry_bytes, token_expired_bytes
from tidegate.stream.peer import borrowed, has_vanished, reset_on_close, unread

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.drain import Drain
    from tidegate.stream.feed import WireFeed

__all__ = ["BLOCKED_EVENTS", "EVENTS", "Connection", "SocketGroup"]

_log = logging.getLogger("tidegate.stream")

EVENTS: Final = select.EPOLLIN | select.EPOLLRDHUP if hasattr(select, "EPOLLRDHUP") else 0
BLOCKED_EVENTS: Final = EVENTS | select.EPOLLOUT if hasattr(select, "EPOLLOUT") else 0

_MAX_DISCARDED: Final = 64 * 1024
_READ: Final = 4096
_REST_BYTES: Final = 2 * 1024 * 1024
_LINGER_SECONDS: Final = 4.8
"""Not 5: the wheel may be a grain late."""
_FINAL_SEND_BUFFER: Final = 256 * 1024


class _SocketScheduler(Scheduler, Protocol):
    """The part of `Engine` that connections use."""

    clock: Callable[[], float]

    def share(self, connection: Member) -> None:
        """See `Engine.share`."""

    def unshare(self, connection: Member) -> None:
        """See `Engine.unshare`."""

    def blocked(self, connection: Connection) -> None:
        """See `Engine.blocked`."""

    def unblocked(self, connection: Connection) -> None:
        """See `Engine.unblocked`."""

    def closed(self, connection: Connection, fd: int) -> None:
        """See `Engine.closed`."""

    def at(self, connection: Connection, due: float) -> None:
        """See `Engine.at`."""


class Connection:
    """A detached stream, as its engine and its drain know it.

    Everything belongs to the engine's event loop, and nothing waits or raises.

    Attributes:
        fd: the socket's descriptor; -1 as soon as it is closed, so that nobody writes to a
            stranger who got the same number.
        feed: what it reads by itself; ``None`` in a group, and at the end.
        group: who writes to it.
        at: its place in its group.
        written_at: when something was written last, by its group's sweeps excepted.
        blocked: its socket is full.
        ending: nothing more than what waits will be written.
        due: when the wheel is to look at it; what it finds earlier is of no account.
    """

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
        "queued",
        "timeouts",
        "written_at",
    )

    def __init__(
        self,
        engine: _SocketScheduler,
        fd: int,
        feed: WireFeed | None,
        *,
        chunked: bool,
        timeouts: Timeouts,
        name: str,
        drain: Drain | None,
        place: AdmissionSlot | None,
        expires: float | None,
        with_token: bool,
        retry_ms: int,
        on_end: Callable[[], None] | None,
    ) -> None:
        self.engine = engine
        self.fd = fd
        self.feed = feed
        self.group: SocketGroup | None = None
        self.key: int | None = None
        self.chunked = chunked
        self.timeouts = timeouts
        self.name = name
        self.at = 0
        self.queued = False
        self.blocked: Blocked | None = None
        self.ending: Ending | None = None
        self.written_at = engine.now()
        self.due = 0.0
        self._discarded = 0
        self._drain = drain
        self._slot = place
        self._expires = expires
        self._with_token = with_token
        self._retry_ms = retry_ms
        self._on_end = on_end
        if feed is not None:
            feed.on_ready = self.on_ready
        if drain is not None:
            drain.add(self)
        if place is not None:
            place.began(self)

    # -- what others may ask of it -------------------------------------------------------

    def farewell(self, frame: bytes, seconds: float) -> None:
        """Write what waits, then ``frame``, and end; a blocked client is cut instead.

        Args:
            frame: the last bytes.
            seconds: how long that may take before the client is cut.
        """
        self._start_closing(frame, seconds, graceful=False)

    def _start_closing(self, frame: bytes, seconds: float, *, graceful: bool) -> None:
        if self.ending is not None:
            return
        if self.blocked is not None:
            self.cut()
            return
        if self.fd < 0:
            return
        ending = self._expire_in(seconds, graceful=graceful)
        # Who is sent away by hand is not: he may have lost his rights.
        ending.may_finish_reading = self._drain is not None and self._drain.draining
        group = self.group
        if group is not None:
            group.dismiss(self)
        self._write(self._rest() + framed_each(frame, chunked=self.chunked))
        self._close_feed()
        if not self.full and self.fd >= 0:
            self._finish()

    def cut(self) -> None:
        """Close the connection without another word: the client sees a reset."""
        if self.fd >= 0:
            self._reset_on_close()
            self.close()

    @property
    def full(self) -> bool:
        """Whether its socket is full."""
        return self.blocked is not None

    @property
    def waiting_bytes(self) -> int:
        """Bytes that wait for its socket, unless it is ending: then they are soon gone."""
        if self.feed is None or self.feed.evicted:
            return 0
        rest = 0 if self.blocked is None else len(self.blocked.rest)
        return rest + self.feed.waiting_bytes

    def evict(self, reason: EvictionReason) -> None:
        """Cut it as one that is too slow: its client is told, if the socket still takes that."""
        if self.feed is not None:
            self.feed.evict(reason)

    # -- its group -----------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether its socket is closed."""
        return self.fd < 0

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> SocketGroup:
        """See `Member.new_group`."""
        return SocketGroup(self.engine, key, own, feed, chunked=self.chunked)

    # -- its own feed --------------------------------------------------------------------

    @property
    def on_ready(self) -> Callable[[], None]:
        """What its feed is to call: the record itself. A bound method would take 64 bytes."""
        return self

    def __call__(self) -> None:
        """There is something to write, or the end has come."""
        self.engine.enqueue(self)

    def work(self, _until: float) -> bool:
        """Write one batch of its own feed.

        Returns:
            Whether there is nothing more to do now.
        """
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
            return self.blocked is not None
        if feed.done:
            # Also of one that was evicted, if its socket took all that there was: that is no cut,
            # and clients that know nothing of evictions see no error.
            self._expire_in(_LINGER_SECONDS, graceful=not feed.evicted)
            self._finish()
            return True
        if not feed.arm():
            return False
        self.engine.share(self)
        return True

    def begin(self, head: bytes, first: Sequence[bytes]) -> None:
        """Write the head, what stands before all frames, and what there is already, as one."""
        head += b"".join([framed(frame, chunked=self.chunked) for frame in first])
        if self.feed is None:
            self._write(head)
        else:
            self._write_batch(self.feed, self.feed.frames(), head)

    def _write_batch(
        self, feed: WireFeed, pieces: list[tuple[bytes, object]], head: bytes = b""
    ) -> None:
        """Write frames of its own feed; those that the socket takes nothing of wait there again."""
        chunked = self.chunked
        frames = [framed(frame, chunked=chunked) for frame, _ in pieces]
        data = head + b"".join(frames)
        self._write(data)
        if self.fd < 0:
            return
        blocked = self.blocked
        if blocked is not None:
            sent = len(data) - len(blocked.rest)
            begun, missing = unsent_from([len(head), *map(len, frames)], sent)
            # A copy: a view would keep all of the batch, for each slow client.
            rest = bytes(blocked.rest[: max(missing, len(head) - sent)])
            blocked.rest = memoryview(rest)
            begun = max(begun - 1, 0)
            feed.put_back([token for _, token in pieces[begun:]])
            pieces = pieces[:begun]
        feed.written(pieces, 1)

    def _rest(self) -> bytes:
        """Take all that waits, within bounds; where it is more, the cursor tells the rest."""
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
        """The socket is full.

        Args:
            rest: what is missing of frames that were begun.
        """
        now = self.engine.now()
        self.blocked = Blocked(rest, now)
        self.engine.blocked(self)
        if self.feed is not None and self.feed.evicted:
            # Its eviction frame did not go out with what stood before it: it has one more try.
            self.engine.enqueue(self)
        self.engine.at(self, now + self.timeouts.write_timeout)

    def writable(self) -> None:
        """The socket has room again."""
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
        # The wheel has it at the end of the write's time: silence may be shorter.
        self.engine.at(self, self.written_at + self.timeouts.heartbeat)
        if self.feed is None:
            self._finish()
        else:
            self.engine.enqueue(self)

    def _write_final_frames(self, farewell: bytes = b"") -> None:
        """Tell a client that is cut while its socket is full, if the socket still takes that.

        With the send buffer as small as it is, it would not: there is room for the events that
        the client has not read, and no more. So for this it is made larger.

        Args:
            farewell: the last frames of a stream that ends in good order: its client may take its
                time. What waits is dropped all the same, and the client's cursor tells from where.
        """
        feed, blocked = self.feed, self.blocked
        assert feed is not None  # noqa: S101 - what has been read to its end is not cut so
        assert blocked is not None  # noqa: S101 - the caller has seen to it
        frames = [framed(frame, chunked=self.chunked) for frame in feed.last_words()]
        if farewell:
            frames.append(framed_each(farewell, chunked=self.chunked))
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
            self.cut()
            return
        self.blocked = None
        self.engine.unblocked(self)
        self._expire_in(_LINGER_SECONDS, graceful=bool(farewell))
        self._linger()

    # -- the end -------------------------------------------------------------------------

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
        """Everything has been written: close the body, and the connection when that is read."""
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
        """Shut the write side, and keep the socket until the client has read all, or too long.

        A plain close would leave what is not read with the kernel, for minutes, and a client that
        never reads would not even see that it was cut.
        """
        if self.fd < 0:
            return
        self._close_feed()
        self._over()
        if self.fd < 0:
            # Who was told has cut it.
            return
        if self.ending is not None:
            self.ending.linger(self.engine.now() + _LINGER_SECONDS)
        try:
            with borrowed(self.fd) as sock:
                sock.shutdown(socket.SHUT_WR)
        except OSError:
            self.close()

    def gone(self) -> None:
        """The client has gone."""
        self.close()

    def close(self) -> None:
        """Close the descriptor and leave everything; what the group does is not affected."""
        fd, self.fd = self.fd, -1
        if fd < 0:
            return
        # First: whatever fails below, nobody is left with a descriptor that he does not know of.
        self.engine.closed(self, fd)
        try:
            os.close(fd)
        except OSError:
            _log.warning("somebody else has closed descriptor %d, of stream %s", fd, self.name)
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
        feed, self.feed = self.feed, None
        if feed is not None:
            self.engine.unshare(self)
            feed.on_ready = None
            feed.abort()

    def _over(self) -> None:
        """Nobody need wait for it any more."""
        drain, self._drain = self._drain, None
        if drain is not None:
            drain.discard(self)
        place, self._slot = self._slot, None
        if place is not None:
            self._notify(place.ended)
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            _log.debug("stream %s ends", self.name)
            self._notify(on_end)

    def _notify(self, callback: Callable[[], None]) -> None:
        """Tell of the end; a failure is logged, as it would be that of a whole sweep or drain."""
        try:
            callback()
        except Exception:  # noqa: BLE001 - the callback may raise anything
            _log.exception("what was to be told of the end of stream %s failed", self.name)

    # -- what comes from the client ------------------------------------------------------

    def readable(self) -> None:
        """Throw away what the client sends; too much of it, or its end, is the end."""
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
            self.cut()

    # -- the wheel -----------------------------------------------------------------------

    def tick(self, now: float) -> float | None:
        """Do what is due.

        Returns:
            When to look again; ``None`` at the end.
        """
        if self.fd < 0:
            return None
        ending, blocked = self.ending, self.blocked
        if ending is not None:
            if now < ending.deadline:
                return ending.deadline
            if ending.graceful:
                return self._check_read_progress(ending, now)
            self.cut()
            return None
        if self._expires is not None and now >= self._expires:
            self._expire()
            return None if self.ending is None else self.ending.deadline
        if blocked is not None:
            limit = blocked.since + self.timeouts.write_timeout
            if now < limit:
                return limit if self._expires is None else min(limit, self._expires)
            if self.feed is None:
                self.cut()
                return None
            self.feed.evict("write_timeout")
            self._write_final_frames()
            return None if self.ending is None else self.ending.deadline
        if has_vanished(self.fd, self.timeouts.write_timeout):
            self.cut()
            return None
        group = self.group
        written_at = self.written_at if group is None else max(self.written_at, group.swept_at)
        beat = written_at + self.timeouts.heartbeat
        if now >= beat:
            # A grouped stream has no frame half written, and one with a feed is not blocked.
            self._send_heartbeat()
            # It is then that a client who has vanished owes an answer.
            beat = now + min(self.timeouts.heartbeat, self.timeouts.write_timeout)
        return beat if self._expires is None else min(beat, self._expires)

    def _expire(self) -> None:
        """End in good order, since the stream is old or its client's credentials are."""
        if self._with_token:
            farewell = token_expired_bytes(self._retry_ms, int(self.engine.clock() * 1000))
        else:
            farewell = retry_bytes(self._retry_ms)
        if self.blocked is None:
            self._start_closing(farewell, _LINGER_SECONDS, graceful=True)
        elif self.feed is None:
            self.cut()
        else:
            self._write_final_frames(farewell)

    def _check_read_progress(self, ending: Ending, now: float) -> float | None:
        """See how far the client has come with a stream that has ended in good order."""
        blocked = self.blocked
        left = unread(self.fd) + (0 if blocked is None else len(blocked.rest))
        if not left:
            self.close()
            return None
        if not ending.is_read(left, now, self.timeouts.write_timeout):
            self.cut()
            return None
        ending.deadline = now + _LINGER_SECONDS
        return ending.deadline

    def _send_heartbeat(self) -> None:
        if self.group is None:
            self._write(framed(HEARTBEAT, chunked=self.chunked))
        elif not self.group.over:
            # Else its end is on its way, in a slice that is yet to come.
            self.group.write_to(self, framed(HEARTBEAT, chunked=self.chunked))


class SocketGroup(Group["Connection"]):
    """Detached streams that are written to together: a system call for each, and no more.

    Beside the list of its records it has their descriptors, place by place: a sweep need not look
    at a record then, each line of which costs 0.1 µs behind a kernel that has emptied the caches.
    The place of one that leaves is -1 before its descriptor can be used again, and a place is never
    taken a second time.
    """

    __slots__ = ("_fds",)

    def __init__(
        self, engine: Scheduler, key: int, own: Hashable, feed: WireFeed, *, chunked: bool | None
    ) -> None:
        super().__init__(engine, key, own, feed, chunked=chunked)
        self._fds = array("i")

    def join(self, connection: Connection) -> None:
        """See `Group.join`."""
        super().join(connection)
        self._fds.append(connection.fd)

    def _vacate(self, at: int) -> None:
        self._fds[at] = -1
        super()._vacate(at)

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
                assert connection is not None  # noqa: S101 - its descriptor is there
                begin += 1
                if sent < 0:
                    # What its end sets off may release others, which this event has yet to reach.
                    self._at = begin
                    connection.gone()
                    self._at = stop
                    continue
                self._at = begin
                self._fall_behind(connection, sent)
                break
        return given

    def write_to(self, connection: Connection, data: bytes) -> None:
        """Write something to one record between two frames."""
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
