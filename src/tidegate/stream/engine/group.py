"""Streams that want the same and have the same: one feed, one write for each of them.

The feed of the first one leads. Whatever it yields is framed once and given to every stream of
the group in a sweep, in slices bounded by time; what comes during a sweep goes out together in
the next one. A stream that cannot take it leaves with a fork of the feed, which has a backlog of
its own, and comes back when it has caught up.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

from tidegate.stream.engine.framing import framed, unsent_from

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from tidegate.stream.feed import WireFeed

__all__ = ["Group", "Member", "Scheduler", "Work"]


class Work(Protocol):
    """What stands in the queue."""

    queued: bool

    def work(self, until: float) -> bool:
        """Do a part of the work; tell whether it is all done."""

    def cut(self) -> None:
        """It has failed: whom it concerns is cut, and comes back with his cursor."""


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
    """A stream as its group and its engine know it.

    Attributes:
        engine: whose.
        feed: what it reads by itself; ``None`` in a group, and at the end.
        group: the `Group` of its like that gives it its events.
        at: its place in it.
        key: what it is known by while it is alone with what it wants.
        queued: it stands in the engine's queue.
    """

    feed: WireFeed | None
    group: Any
    at: int
    key: int | None
    queued: bool

    @property
    def chunked(self) -> bool | None:
        """How frames stand in its body; ``None``: that is somebody else's business."""

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """What its own feed is to call; see `ReadFeed.on_ready`."""

    @property
    def over(self) -> bool:
        """It has nothing more to do."""

    @property
    def full(self) -> bool:
        """It cannot take anything now."""

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> Any:
        """Return a `Group` for it and its like."""

    def work(self, until: float) -> bool:
        """See whether there is something to read, or a group to join."""

    def block(self, rest: bytes | memoryview) -> None:
        """It has not taken all; one that has been evicted for it goes into the engine's queue."""

    def end(self) -> None:
        """It has been given all that there will be."""

    def cut(self) -> None:
        """End it without another word."""


M = TypeVar("M", bound=Member)

_STRIDE: Final = 32
"""Streams written to between two looks at the clock: some 0.3 ms."""

_FEW: Final = 64
"""Places up to which a list need not be closed up."""

_REST: Final = 0.25
"""Of a sweep's time, how long it is until the next one may begin. Publishers that wait for their
answers have their next events in by then, and one write carries them all: without it sweeps of one
event and of all the others alternate, and eight events under way to 1,000 streams cost 1.7 times
as much."""

_MAX_REST: Final = 0.01
_SHORT: Final = 0.002
"""A sweep over so quickly does not rest: there is little to be won, and latency to be lost."""


class Group(Generic[M]):
    """A leading feed and the streams that get what it gives.

    A sweep goes over the places of those records alone that were there when it began. A place is
    empty as soon as its record leaves, before the descriptor can be another's, and who comes
    meanwhile has one behind the sweep's end.

    Args:
        engine: whose.
        key: what its engine knows it by.
        own: what its feeds have in common.
        feed: the one that leads.
        chunked: how its frames stand in the body.

    Attributes:
        live: the number of its records.
        swept_at: when the last sweep began: all records were written to since, or when they came.
    """

    __slots__ = (
        "_at",
        "_began",
        "_candidates",
        "_data",
        "_ended",
        "_given",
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
        self._records: list[M | None] = []
        self._candidates: dict[M, None] = {}
        self._pieces: list[tuple[bytes, object]] = []
        self._sizes: list[int] = []
        self._data = b""
        self._at = 0
        self._stop = 0
        self._ended = False
        self._given: list[tuple[float, int]] = []
        self._began = 0.0
        self._rests_until = 0.0
        feed.on_ready = self.on_ready
        feed.lead()

    @property
    def over(self) -> bool:
        """Whether its feed has ended."""
        return self._ended

    @property
    def sweeping(self) -> bool:
        """Whether a sweep is under way."""
        return bool(self._data)

    def on_ready(self) -> None:
        """The feed has something, or has ended."""
        self.engine.enqueue(self)

    # -- coming and going ----------------------------------------------------------------

    def join(self, connection: M) -> None:
        """Take a record in that has all that the feed has given."""
        self._candidates.pop(connection, None)
        connection.key = None
        connection.group = self
        if not self._data and len(self._records) > max(_FEW, 2 * self.live):
            # On a quiet channel no sweep does it, and who came and went would leave his place.
            self._compact()
        connection.at = len(self._records)
        self._records.append(connection)
        self.live += 1
        if self.live > 1:
            self.feed.weigh(1)

    def wait(self, connection: M) -> None:
        """Try to take a record in at the next occasion."""
        connection.key = self.key
        self._candidates[connection] = None

    def wait_no_longer(self, connection: M) -> None:
        """Forget a record that waits to be taken in."""
        self._candidates.pop(connection, None)

    def leave(self, connection: M) -> None:
        """Let a record go; with the last one the feed ends."""
        if connection.group is self:
            connection.group = None
            if not self._ended:
                self._vacate(connection.at)
            self.live -= 1
            if self.live:
                self.feed.weigh(-1)
            elif not self._ended:
                self._ended = True
                self.engine.remove_group(self)
                self.feed.on_ready = None
                self._notify()
                self.feed.abort()

    def _vacate(self, at: int) -> None:
        """Nobody is at that place any more, and nobody will be."""
        self._records[at] = None

    def dismiss(self, connection: M) -> None:
        """Let a record go that is about to end, with a feed only if it has yet to see something."""
        if not self._data and self.feed.idle:
            self.leave(connection)
        else:
            self.release(connection)

    def release(self, connection: M) -> None:
        """Let a record go with a feed of its own, which has what it has not seen yet."""
        if self._ended:
            # All that there was has been written to it.
            connection.group = None
            return
        unsent = self._pieces if self._data and self._at <= connection.at < self._stop else []
        self._fork(connection, [token for _, token in unsent])

    def _fork(self, connection: M, unsent: list[object]) -> None:
        # Before it leaves: the feed of a group without records is over.
        feed = self.feed.fork(unsent)
        self.leave(connection)
        connection.feed = feed
        feed.on_ready = connection.on_ready

    # -- the sweep -----------------------------------------------------------------------

    def work(self, until: float) -> bool:
        """Go on with the sweep, or begin the next one.

        Returns:
            Whether there is nothing more to do now.
        """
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
                # To encode a megabyte takes as long as a slice.
                return False
        if self._slice(until):
            self._data = b""
            self._pieces = []
            self._rest()
            # Mostly nothing has come meanwhile: then there is no need to be woken for a look.
            return not self._candidates and self.feed.arm()
        return self._ended

    def cut(self) -> None:
        """Cut all: what the feed gave may be lost to them, and their cursors tell from where."""
        for connection in list(self._records):
            if connection is not None:
                connection.cut()

    def _rest(self) -> None:
        now = self.engine.now()
        took = now - self._began
        if took > _SHORT:
            self._rests_until = now + min(took * _REST, _MAX_REST)

    def _begin(self) -> bool:
        pieces = self.feed.frames()
        if not pieces:
            if self.feed.done:
                self._end()
            else:
                self._admit()
            return False
        frames = [framed(frame, chunked=bool(self.chunked)) for frame, _ in pieces]
        self._pieces = pieces
        self._sizes = [len(frame) for frame in frames]
        self._data = b"".join(frames)
        if 2 * self.live < len(self._records):
            self._compact()
        self._at, self._stop = 0, len(self._records)
        self.swept_at = self.engine.now()
        self.engine.sweeps += 1
        self._admit()
        return True

    def _compact(self) -> None:
        """Take the empty places out of the list; between two sweeps alone."""
        self._records = [connection for connection in self._records if connection is not None]
        for at, connection in enumerate(self._records):
            assert connection is not None  # noqa: S101 - said above
            connection.at = at

    def _slice(self, until: float) -> bool:
        """Give it to as many records as there is time for; tell whether it was the last."""
        engine = self.engine
        given = 0
        while self._at < self._stop and (not self._at or engine.now() < until):
            begin = self._at
            self._at = min(begin + _STRIDE, self._stop)
            given += self._give(begin, self._data)
        # As late as the last of them got it.
        self._given.append((engine.now(), given))
        if self._at < self._stop and not self._ended:
            return False
        engine.writes += self._at
        self._notify()
        return True

    def _notify(self) -> None:
        """Let the feed count what it has given.

        Behind the sweep, not behind each slice, where the kernel has emptied the caches: that took
        some 20 µs more for each, about 2 % of all that a delivery costs.
        """
        now = self.engine.now()
        for at, streams in self._given:
            self.feed.written(self._pieces, streams, now - at)
        self._given = []

    @abstractmethod
    def _give(self, begin: int, data: bytes) -> int:
        """Give some bytes to the records from one place up to `_at`, or the first that is too slow.

        That one has `_fall_behind`, which takes as long as ten writes: the clock is to be looked at
        before the next one. The sweep goes on behind it, at `_at`.

        Returns:
            How many have taken all.
        """

    def _fall_behind(self, connection: M, sent: int) -> None:
        """A stream has taken only so much: it goes on with a backlog of its own."""
        first, missing = unsent_from(self._sizes, sent)
        # A view: a copy of a large event for each of many slow clients would be gigabytes.
        rest = memoryview(self._data)[sent : sent + missing]
        self.feed.written(self._pieces[:first], 1)
        self._fork(connection, [token for _, token in self._pieces[first:]])
        connection.block(rest)

    def _admit(self) -> None:
        """Take in those who have caught up with the feed, now that it waits at its head."""
        for connection in list(self._candidates):
            del self._candidates[connection]
            if connection.feed is not None and not connection.over:
                self.engine.enqueue(connection)

    def _end(self) -> None:
        """The feed is over: so are all."""
        self._ended = True
        self.engine.remove_group(self)
        self.feed.on_ready = None
        self.feed.abort()
        self.engine.end_all(
            [connection for connection in self._records if connection is not None], self
        )
        self._records = []
