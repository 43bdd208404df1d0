"""Reading one feed in many tasks: what streams that go through ASGI have of a group.

Where a socket cannot be taken, each stream is written by a task of its own. What it writes is the
same for all that want the same and have had all there is: it is made once, and handed to each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.stream.engine.group import Group

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.engine.engine import Engine
    from tidegate.stream.feed import WireFeed

__all__ = ["SharedFeed"]

_ALONE_SECONDS: Final = 1.0
"""How long a reader that was too slow for its group reads by itself. Behind a middleware that takes
several turns of the loop for a write, each event would cost every stream a feed otherwise."""


class SharedFeed:
    """A feed whose reader need not know whether it is the only one: see `ReadFeed`.

    It has a feed of its own while it replays, catches up, or is alone with what it wants, and none
    in a group. A reader that does not wait when its group has something for it, because its last
    write is still under way, leaves with a feed of its own.

    Args:
        engine: of the running loop.
        feed: to begin with. It belongs to this one from here on.

    Attributes:
        feed: its own, or ``None``; for the others see `Member`.
        waits: its reader is to be told of what comes.
    """

    __slots__ = (
        "_alone_until",
        "_given",
        "_on_ready",
        "at",
        "engine",
        "feed",
        "group",
        "key",
        "queued",
        "waits",
    )

    chunked: Final = None
    full: Final = False

    def __init__(self, engine: Engine, feed: WireFeed) -> None:
        self.engine = engine
        self.feed: WireFeed | None = feed
        self.group: _AsgiGroup | None = None
        self.key: int | None = None
        self.at = 0
        self.queued = False
        self.waits = False
        self._alone_until = 0.0
        self._given = b""
        self._on_ready: Callable[[], None] | None = None
        engine.pressure.add(self)

    # -- for its reader --------------------------------------------------------------------

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """See `ReadFeed.on_ready`."""
        return self._on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self._on_ready = callback
        if self.feed is not None:
            self.feed.on_ready = callback

    @property
    def done(self) -> bool:
        """See `ReadFeed.done`."""
        if self._given:
            return False
        return self.feed.done if self.feed is not None else self.group is None

    @property
    def evicted(self) -> bool:
        """See `ReadFeed.evicted`."""
        return self.feed is not None and self.feed.evicted

    def chunk(self) -> bytes:
        """See `ReadFeed.chunk`."""
        if self._given or self.feed is None:
            given, self._given = self._given, b""
            return given
        return self.feed.chunk()

    def rest(self) -> bytes:
        """See `ReadFeed.rest`; nothing comes behind it."""
        given, self._given = self._given, b""
        if self.group is not None:
            self.group.dismiss(self)
        return given if self.feed is None else given + self.feed.rest()

    def arm(self) -> bool:
        """See `ReadFeed.arm`; with all there is it joins its like."""
        if self._given:
            return False
        if self.feed is None:
            self.waits = self.group is not None
            return self.waits
        self.waits = self.feed.arm()
        if self.waits and self.engine.now() >= self._alone_until:
            self.engine.share(self)
        return self.waits

    def disarm(self) -> None:
        """See `ReadFeed.disarm`."""
        self.waits = False
        if self.feed is not None:
            self.feed.disarm()

    @property
    def waiting_bytes(self) -> int:
        """See `ReadFeed.waiting_bytes`; what a group has given belongs to all of it."""
        return 0 if self.feed is None or self.feed.evicted else self.feed.waiting_bytes

    def evict(self, reason: EvictionReason) -> None:
        """See `ReadFeed.evict`."""
        if self.group is not None:
            self.group.release(self)
        feed = self.feed
        if feed is None:
            return
        if feed.evicted and self._on_ready is not None:
            # By what its group had for it, before it could be told.
            self._on_ready()
        feed.evict(reason)

    def abort(self) -> None:
        """See `ReadFeed.abort`."""
        self.engine.pressure.discard(self)
        self._given = b""
        self.waits = False
        if self.group is not None:
            self.group.leave(self)
        feed, self.feed = self.feed, None
        if feed is not None:
            self.engine.unshare(self)
            feed.on_ready = None
            feed.abort()

    def statistics(self) -> object:
        """See `ReadFeed.statistics`; in a group there are but those of all."""
        if self.feed is not None:
            return self.feed.statistics()
        return None if self.group is None else self.group.feed.statistics()

    # -- for its group ---------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """See `Member.over`."""
        return self.feed is None and self.group is None

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> _AsgiGroup:
        """See `Member.new_group`."""
        return _AsgiGroup(self.engine, key, own, feed, chunked=None)

    def give(self, data: bytes) -> bool:
        """Take what the group has for it; tell whether it does."""
        if not self.waits:
            return False
        self.waits = False
        self._given = data
        self._notify()
        return True

    def work(self, _until: float) -> bool:
        """See `Member.work`."""
        if self.evicted:
            self._notify()
        elif self.waits:
            self.engine.share(self)
        return True

    def block(self, _rest: bytes | memoryview) -> None:
        """See `Member.block`: its reader comes by itself, and stays alone for a while."""
        self._alone_until = self.engine.now() + _ALONE_SECONDS
        if self.evicted:
            # Before its reader could be told.
            self.engine.enqueue(self)

    def end(self) -> None:
        """See `Member.end`."""
        self._notify()

    def cut(self) -> None:
        """See `Member.cut`."""
        self.abort()
        self._notify()

    def _notify(self) -> None:
        if self._on_ready is not None:
            self._on_ready()


class _AsgiGroup(Group[SharedFeed]):
    """Streams each of which is written by a task of its own."""

    __slots__ = ()

    def work(self, until: float) -> bool:
        """See `Group.work`; between two sweeps the readers have their turn."""
        done = super().work(until)
        if not done and not self.sweeping:
            self.engine.enqueue_at(self, 0.0)
            return True
        return done

    def _give(self, begin: int, data: bytes) -> int:
        given = 0
        for connection in self._records[begin : self._at]:
            if connection is None:
                continue
            if connection.give(data):
                given += 1
            else:
                self._at = connection.at + 1
                self._fall_behind(connection, 0)
                break
        return given
