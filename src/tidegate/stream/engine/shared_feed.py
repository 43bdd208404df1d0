"""Feed sharing for streams that are written through ASGI.

Each such stream has its own writer task, but caught-up streams with identical subscriptions share
batches that are encoded once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.stream.engine.group import Group
from tidegate.stream.feed import adapt_closing

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.engine.engine import Engine
    from tidegate.stream.feed import WireFeed


_ALONE_SECONDS: Final = 1.0
"""How long a reader stays ungrouped after falling behind. Without this delay, middleware that needs
several loop iterations per write would cause a feed fork per stream and event."""


class SharedFeed:
    """A `ReadFeed` that transparently joins and leaves groups. Takes ownership of `feed`.

    It uses a private feed while it replays, catches up or has a unique subscription. A reader that
    is still writing when its group has new data leaves with a private feed.

    Attributes:
        waits: the reader is waiting for data. Set by `arm`; cleared by `give`, `disarm` and
            `abort`. See `Member` for the other attributes.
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
        self._alone_until = 0.0  # set by `block`; `arm` joins no group before this time
        self._given = b""  # the group's batch, from `give` until the reader takes it
        self._on_ready: Callable[[], None] | None = None
        engine.pressure.add(self)

    # -- ReadFeed ------------------------------------------------------------------------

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
            given = self._given
            self._given = b""
            return given
        return self.feed.chunk()

    def rest(self) -> bytes:
        """See `ReadFeed.rest`. This must be the last read."""
        given = self._given
        self._given = b""
        if self.group is not None:
            self.group.dismiss(self)
        return given if self.feed is None else given + self.feed.rest()

    def adapt_closing(self, frame: bytes) -> bytes:
        """See `adapt_closing`."""
        return adapt_closing(self.feed, frame)

    def arm(self) -> bool:
        """See `ReadFeed.arm`. Joins a group if caught up."""
        if self._given:
            return False
        if self.feed is None:
            self.waits = self.group is not None
        else:
            self.waits = self.feed.arm()
        if self.waits:
            self.engine.pressure.discard(self)  # a new frame wakes the reader, which calls `disarm`
            if self.feed is not None and self.engine.now() >= self._alone_until:
                self.engine.share(self)
        return self.waits

    def disarm(self) -> None:
        """See `ReadFeed.disarm`."""
        self.waits = False
        if not self.over:  # the reader also calls this after `abort`
            self.engine.pressure.add(self)
        if self.feed is not None:
            self.feed.disarm()

    @property
    def waiting_bytes(self) -> int:
        """See `ReadFeed.waiting_bytes`. Excludes data shared with the group."""
        return 0 if self.feed is None or self.feed.evicted else self.feed.waiting_bytes

    def evict(self, reason: EvictionReason) -> None:
        """See `ReadFeed.evict`."""
        if self.group is not None:
            self.group.release(self)
        feed = self.feed
        if feed is None:
            return
        if feed.evicted and self._on_ready is not None:
            # The forked backlog overflowed before the callback was attached.
            self._on_ready()
        feed.evict(reason)

    def abort(self) -> None:
        """See `ReadFeed.abort`."""
        self.engine.pressure.discard(self)
        self._given = b""
        self.waits = False
        if self.group is not None:
            self.group.leave(self)
        feed = self.feed
        self.feed = None
        if feed is not None:
            self.engine.unshare(self)
            feed.on_ready = None
            feed.abort()

    def statistics(self) -> object:
        """See `ReadFeed.statistics`. A grouped feed reports the group's counters."""
        if self.feed is not None:
            return self.feed.statistics()
        return None if self.group is None else self.group.feed.statistics()

    # -- Member --------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """See `Member.over`."""
        return self.feed is None and self.group is None

    def new_group(self, key: int, own: Hashable, feed: WireFeed) -> _AsgiGroup:
        """See `Member.new_group`."""
        return _AsgiGroup(self.engine, key, own, feed, chunked=None)

    def give(self, data: bytes) -> bool:
        """Offer a batch to the reader. Return false if it is busy."""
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
        """See `Member.block`. The busy reader needs no wakeup and stays ungrouped for a while."""
        self._alone_until = self.engine.now() + _ALONE_SECONDS
        if self.evicted:
            # Evicted before the callback was attached.
            self.engine.enqueue(self)

    def end(self) -> None:
        """See `Member.end`."""
        self._notify()

    def disconnect(self) -> None:
        """See `Member.disconnect`."""
        self.abort()
        self._notify()

    def _notify(self) -> None:
        if self._on_ready is not None:
            self._on_ready()


class _AsgiGroup(Group[SharedFeed]):
    """A group of streams that each have a writer task."""

    __slots__ = ()

    def work(self, until: float) -> bool:
        """See `Group.work`. Yields to the writer tasks between passes."""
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
