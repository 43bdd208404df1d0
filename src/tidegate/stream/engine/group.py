"""Fan-out: caught-up streams with identical subscriptions share one feed.

The first member's feed becomes the group's feed. Each batch is encoded once and written to every
member in a time-sliced fan-out pass. Events that arrive during a pass are batched into the next. A
member that cannot keep up leaves with a fork of the feed, which has its own backlog, and rejoins
after catching up.

A group is in one of these states:

armed
    Its feed is empty, and will call `on_ready`. A stream can join at once.
sweeping
    A pass is writing ``_data`` to the members, over as many time slices as it needs.
resting
    A long pass has ended, and the next waits briefly for more events.
ended
    Its last member has left, or its feed has ended.

Invariants:

- A stream joins only while both its own feed and the group's are idle. They are then at the same
  cursor, so the stream neither misses nor repeats a frame. The feed of a busy channel is rarely
  idle, so `read_ahead` empties it into ``_ahead``. If that fails, the stream waits as a candidate.
- Members lack the frames in ``_ahead``, except those that were there when they joined. So the next
  pass has several legs: each writes a shorter tail of the batch to members that joined later.
- During a pass, the members from ``_at`` up to ``_stop`` also lack the current leg's frames, and
  those of ``_legs`` lack theirs. Members have received every other frame that the feed returned.
- A member that leaves takes a fork with exactly the frames that it lacks.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from tidegate.stream.engine.framing import framed_batch, unsent_from
from tidegate.stream.feed import find_lagging

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from tidegate.stream.feed import WireFeed


class Work(Protocol):
    """An item in the engine's work queue."""

    queued: bool

    def work(self, until: float) -> bool:
        """Work until the given time. Return whether the work is finished."""

    def disconnect(self) -> None:
        """Handle a failure by disconnecting the affected clients, which can then resume."""


class Scheduler(Protocol):
    """The part of `Engine` that groups and the backlog limit use."""

    now: Callable[[], float]
    sweeps: int
    writes: int

    def enqueue(self, work: Work) -> None:
        """See `Engine.enqueue`."""

    def enqueue_at(self, work: Work, due: float) -> None:
        """See `Engine.enqueue_at`."""

    def remove_group(self, group: Group[Any]) -> None:
        """See `Engine.remove_group`."""

    def end_all(self, connections: list[Any], group: Group[Any]) -> None:
        """See `Engine.end_all`."""


class Member(Protocol):
    """The interface that groups and the engine require of a stream.

    Attributes:
        feed: its private feed. ``None`` while grouped and after closing.
        group: the `Group` that writes to it.
        at: its index in the group.
        key: its hashed share key while it waits to be grouped.
        queued: whether it is in the engine's work queue.
    """

    feed: WireFeed | None
    group: Any
    at: int
    key: int | None
    queued: bool

    @property
    def chunked(self) -> bool | None:
        """Whether the body is chunked, or ``None`` if the ASGI server encodes it."""

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """The callback for its private feed. See `ReadFeed.on_ready`."""

    @property
    def over(self) -> bool:
        """Whether the stream has ended."""

    @property
    def full(self) -> bool:
        """Whether the stream is blocked."""

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> Any:
        """Create a `Group` for this type of member."""

    def work(self, until: float) -> bool:
        """Process pending output, or try to join a group."""

    def block(self, rest: bytes | memoryview) -> None:
        """Handle a partial write. A member that was evicted as a result must enqueue itself."""

    def end(self) -> None:
        """Close normally after the last frame."""

    def disconnect(self) -> None:
        """Abort without a closing frame."""


_STRIDE: Final = 32
"""Writes between clock checks, about 0.3 ms of work."""

_FEW: Final = 64
"""A member list up to this length is not compacted on join."""

_REST: Final = 0.25
"""Pause between fan-out passes, as a fraction of the last pass's duration. It lets publishers that
await responses submit their next events, so that one write carries them all. Without it, one-event
and many-event passes alternate, and eight concurrent events to 1,000 streams cost 1.7 times as
much."""

_MAX_REST: Final = 0.01
_SHORT: Final = 0.002
"""No pause follows a pass shorter than this, since it would add latency for little gain."""

_AHEAD_BYTES: Final = 32 * 1024
"""A group stops reading ahead at this size, so that a pass does not fill the members' sockets."""


class _Leg(NamedTuple):
    """Part of a pass: the frames for the members after the previous leg's, up to index `stop`."""

    stop: int
    pieces: list[tuple[bytes, object]]


class Group[M: Member]:
    """A shared feed and the streams that receive its frames.

    A fan-out pass covers only the members present at its start, and later members are appended
    beyond its range. A slot is cleared when its member leaves, before the descriptor can be reused.

    Args:
        key: hash under which the engine indexes the group.
        own: the members' `WireFeed.share_key`.
        chunked: see `Member.chunked`.

    Attributes:
        live: number of members.
        swept_at: start of the last pass. Every member has been written to, or has joined, since.
    """

    __slots__ = (
        "_ahead",
        "_ahead_bytes",
        "_at",
        "_began",
        "_candidates",
        "_data",
        "_ended",
        "_given",
        "_late",
        "_legs",
        "_pieces",
        "_records",
        "_rests_until",
        "_sizes",
        "_stop",
        "chunked",
        "engine",
        "feed",
        "key",
        "live",
        "own",
        "queued",
        "swept_at",
    )

    def __init__(
        self, engine: Scheduler, key: int, own: Hashable, feed: WireFeed, *, chunked: bool | None
    ) -> None:
        self.engine = engine
        self.key = key
        self.own = own
        self.feed = feed
        self.chunked = chunked
        self.live = 0
        self.queued = False
        self.swept_at = 0.0
        self._records: list[M | None] = []  # members; `_vacate` leaves holes until `_compact`
        # Caught-up streams that found the feed busy. `_admit` lets them try again.
        self._candidates: dict[M, None] = {}
        # Frames that were taken early for the next pass, and their size. See `read_ahead`.
        self._ahead: list[tuple[bytes, object]] = []
        self._ahead_bytes = 0
        # The members that joined since then, in order, and how many of those frames each has.
        self._late: dict[M, int] = {}
        # The legs that follow the current one.
        self._legs: list[_Leg] = []
        # The current leg, set by `_start_leg`: its frames, the size of each on the wire, and the
        # bytes to write. `work` empties ``_data`` when the pass is complete.
        self._pieces: list[tuple[bytes, object]] = []
        self._sizes: list[int] = []
        self._data = b""
        # The index of the pass's next member, and the end of the leg's range.
        self._at = 0
        self._stop = 0
        # The time and the number of complete writes of each slice, until `_notify` reports them.
        self._given: list[tuple[float, int]] = []
        # When the last pass started, and until when `_rest` delays the next.
        self._began = 0.0
        self._rests_until = 0.0
        self._ended = False  # set by the last `leave` or by `_end`, and never cleared
        feed.on_ready = self.on_ready
        feed.lead()

    @property
    def over(self) -> bool:
        """Whether its feed has ended."""
        return self._ended

    @property
    def sweeping(self) -> bool:
        """Whether a fan-out pass is in progress."""
        return bool(self._data)

    def on_ready(self) -> None:
        """Schedule the group because its feed has data or has ended."""
        self.engine.enqueue(self)

    # -- membership ----------------------------------------------------------------------

    def read_ahead(self) -> None:
        """Take the feed's queued frames for the next pass, so that a stream can join now."""
        self._fill_ahead()
        # An emptied feed would not wake the group. Without frames it needs no turn: it would only
        # admit its candidates, which would wake it again, for as long as the feed is not idle.
        if self._ahead:
            self.engine.enqueue(self)

    def _fill_ahead(self) -> None:
        # A feed that catches up from history keeps its events: a fork would count them as queued.
        if self._ahead_bytes < _AHEAD_BYTES and find_lagging(self.feed) is None:
            pieces = self.feed.frames()
            self._ahead += pieces
            self._ahead_bytes += sum([len(frame) for frame, _ in pieces])

    def join(self, connection: M) -> None:
        """Add a member that has received everything the feed has produced."""
        if self._ahead:
            self._late[connection] = len(self._ahead)
        self._candidates.pop(connection, None)
        connection.key = None
        connection.group = self
        if not self._data and len(self._records) > max(_FEW, 2 * self.live):
            # A quiet channel has no passes to compact the list, so churn would grow it.
            self._compact()
        connection.at = len(self._records)
        self._records.append(connection)
        self.live += 1
        if self.live > 1:
            self.feed.add_subscribers(1)

    def wait(self, connection: M) -> None:
        """Queue a stream to join at the next opportunity."""
        connection.key = self.key
        self._candidates[connection] = None

    def wait_no_longer(self, connection: M) -> None:
        """Cancel a pending join."""
        self._candidates.pop(connection, None)

    def leave(self, connection: M) -> None:
        """Remove a member. Removing the last one aborts the feed."""
        if connection.group is self:
            connection.group = None
            self._late.pop(connection, None)
            if not self._ended:
                self._vacate(connection.at)
            self.live -= 1
            if self.live:
                self.feed.add_subscribers(-1)
            elif not self._ended:
                self._ended = True
                self.engine.remove_group(self)
                self.feed.on_ready = None
                self._notify()
                self.feed.abort()

    def _vacate(self, at: int) -> None:
        """Clear a slot. It is never reassigned."""
        self._records[at] = None

    def dismiss(self, connection: M) -> None:
        """Remove a closing member, forking the feed only if it has frames left to receive."""
        if not self._data and not self._ahead and self.feed.idle:
            self.leave(connection)
        else:
            self.release(connection)

    def release(self, connection: M) -> None:
        """Remove a member and give it a private feed with the frames it has not received."""
        if self._ended:
            # The member has already received everything.
            connection.group = None
            return
        unsent: list[tuple[bytes, object]] = []
        if self._data and connection.at >= self._at:
            legs = _Leg(self._stop, self._pieces), *self._legs
            unsent = next((leg.pieces for leg in legs if connection.at < leg.stop), [])
        self._fork(connection, unsent)

    def _fork(self, connection: M, unsent: list[tuple[bytes, object]]) -> None:
        """Give a member its own feed, with the `unsent` frames of this pass and the later ones."""
        unsent = unsent + self._ahead[self._late.get(connection, 0) :]
        # Fork first: the feed is aborted when the last member leaves.
        feed = self.feed.fork([token for _, token in unsent])
        self.leave(connection)
        connection.feed = feed
        feed.on_ready = connection.on_ready

    # -- fan-out -------------------------------------------------------------------------

    def work(self, until: float) -> bool:
        """Continue the current pass or start the next. Return whether no work remains."""
        if self._ended:
            return True
        if not self._data:
            now = self.engine.now()
            if now < self._rests_until:
                self.engine.enqueue_at(self, self._rests_until)
                return True
            if not self._begin():
                return self.over or self.feed.arm()
            self._began = now
            if self.engine.now() >= until:
                # Encoding a megabyte can use up the slice.
                return False
        while self._slice(until):
            if self.over or not self._legs:
                self.engine.writes += self._at
                self._data = b""
                self._pieces = []
                self._rest()
                # Usually no event arrived during the pass, so arming saves a wakeup.
                return not (self._candidates or self._ahead) and self.feed.arm()
            self._start_leg(self._legs.pop(0))
        return self._ended

    def disconnect(self) -> None:
        """Disconnect all members. They may have missed frames and must resume by cursor."""
        for connection in list(self._records):
            if connection is not None:
                connection.disconnect()

    def _rest(self) -> None:
        now = self.engine.now()
        took = now - self._began
        if took > _SHORT:
            self._rests_until = now + min(took * _REST, _MAX_REST)

    def _begin(self) -> bool:
        if self._ahead:
            self._fill_ahead()
        pieces = self._ahead or self.feed.frames()
        if not pieces:
            if self.feed.done:
                self._end()
            else:
                self._admit()
            return False
        if 2 * self.live < len(self._records):
            self._compact()
        first, *self._legs = self._plan_legs(pieces)
        self._at = 0
        self._start_leg(first)
        if self._ahead:
            self._ahead = []
            self._ahead_bytes = 0
            self._late = {}
        self.swept_at = self.engine.now()
        self.engine.sweeps += 1
        self._admit()
        return True

    def _plan_legs(self, pieces: list[tuple[bytes, object]]) -> list[_Leg]:
        """Split a pass among the members. Those that already have all its frames get no leg."""
        legs = []
        skipped = 0
        for connection, received in self._late.items():
            if received > skipped:
                legs.append(_Leg(connection.at, pieces[skipped:]))
                skipped = received
        if skipped < len(pieces):
            legs.append(_Leg(len(self._records), pieces[skipped:]))
        return legs

    def _start_leg(self, leg: _Leg) -> None:
        self._stop, self._pieces = leg
        frames = framed_batch(self._pieces, chunked=bool(self.chunked))
        self._sizes = [len(frame) for frame in frames]
        self._data = b"".join(frames)

    def _compact(self) -> None:
        """Remove empty slots. Call only between passes."""
        self._records = [connection for connection in self._records if connection is not None]
        for at, connection in enumerate(self._records):
            assert connection is not None  # noqa: S101 - filtered above
            connection.at = at

    def _slice(self, until: float) -> bool:
        """Write to members until the slice ends. Return whether the leg is complete."""
        engine = self.engine
        given = 0
        while self._at < self._stop and (not self._at or engine.now() < until):
            begin = self._at
            self._at = min(begin + _STRIDE, self._stop)
            given += self._give(begin, self._data)
        # Latency is recorded as of the slice's last write.
        self._given.append((engine.now(), given))
        if self._at < self._stop and not self._ended:
            return False
        self._notify()
        return True

    def _notify(self) -> None:
        """Report the leg's deliveries to the feed.

        Reporting after every slice would be slower, because system calls leave the CPU caches cold.
        """
        now = self.engine.now()
        for at, streams in self._given:
            self.feed.written(self._pieces, streams, now - at)
        self._given = []

    @abstractmethod
    def _give(self, begin: int, data: bytes) -> int:
        """Write to the members from `begin` to `_at`. Return how many accepted all the data.

        At the first slow member, set `_at` just past it, call `_fall_behind` and stop. That call
        costs about ten writes, so the clock must be checked before continuing.
        """

    def _fall_behind(self, connection: M, sent: int) -> None:
        """Move a member that accepted only `sent` bytes to a private backlog."""
        first, missing = unsent_from(self._sizes, sent)
        # Use a view: copying a large event for many slow clients could take gigabytes.
        rest = memoryview(self._data)[sent : sent + missing]
        self.feed.written(self._pieces[:first], 1)
        self._fork(connection, self._pieces[first:])
        connection.block(rest)

    def _admit(self) -> None:
        """Schedule the waiting streams to join, now that the feed has caught up."""
        for connection in list(self._candidates):
            del self._candidates[connection]
            if connection.feed is not None and not connection.over:
                self.engine.enqueue(connection)

    def _end(self) -> None:
        """Close all members because the feed has ended."""
        self._ended = True
        self.engine.remove_group(self)
        self.feed.on_ready = None
        self.feed.abort()
        self.engine.end_all(
            [connection for connection in self._records if connection is not None], self
        )
        self._records = []
