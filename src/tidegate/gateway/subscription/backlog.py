"""The bounded FIFO queue of frames for one stream."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from tidegate.channel.watermarks import Watermarks
from tidegate.gateway.wire.frames import EventFrame

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.gateway.wire.frames import ChannelLocation, ControlFrame


_UNCOUNTED: Final = -1


class _Follower(Protocol):
    """The per-channel bookkeeping that the backlog maintains."""

    queued: int
    last_entry: Entry[Any] | None


class Entry[C: _Follower](msgspec.Struct, eq=False):
    """A queued frame.

    Attributes:
        follower: the channel follower it belongs to; ``None`` for a stream-level frame.
        frame: ``None`` in a placeholder for dropped events; the resync frame is built on dequeue.
        location: the channel position after this frame; ``None`` if unchanged.
        before: the position before it, set on dequeue.
        size: bytes counted against the limit; negative if exempt.
        dropped: skip this entry on dequeue.
    """

    follower: C | None
    frame: EventFrame | ControlFrame | None
    location: ChannelLocation | None
    size: int = _UNCOUNTED
    before: ChannelLocation | None = None
    dropped: bool = False


class ReplayEntry[C: _Follower](Entry[C]):
    """A replayed event. It is excluded from latency metrics and never conflated."""


class BatchEntry[C: _Follower](Entry[C], kw_only=True):
    """Several pulled events that are dequeued together. It has no ``frame``, and is never queued.

    Attributes:
        events: the events after ``before``, including those that the tag filter skips.
        passes: for each event, whether it passes that filter.
        count: how many do.
        is_replay: they belong to the initial replay.
    """

    events: Sequence[EventFrame]
    passes: Sequence[bool]
    count: int
    is_replay: bool


def split_batches[C: _Follower](entries: Iterable[Entry[C]]) -> list[Entry[C]]:
    """Replace each `BatchEntry` with the entries that dequeuing its events singly would give."""
    split: list[Entry[C]] = []
    for entry in entries:
        if not isinstance(entry, BatchEntry):
            split.append(entry)
            continue
        kind = ReplayEntry if entry.is_replay else Entry
        before = entry.before
        for event, passes in zip(entry.events, entry.passes, strict=True):
            if passes:
                split.append(kind(entry.follower, event, event.location, before=before))
            before = event.location
    return split


class StreamBacklog[C: _Follower](Watermarks):
    """The queue between a stream's channels and its socket.

    Live events count against the limits. Control frames and an event handed to a waiting reader do
    not. The namespace's ``slow`` policy decides what happens on overflow.

    Attributes:
        queue: the entries, including dropped ones. Usually ``None`` when empty. Only read it.
        waiting: a reader is waiting, so the next frame is exempt from the limits. The
            subscription's ``arm`` sets it; that frame, a wakeup or ``disarm`` clears it.
        closed: no more frames are accepted. Set by `close` and `abort`.
        returned: the number of leading entries that were put back and must be sent first. `pop`
            counts it down.
    """

    __slots__ = ("_dropped", "closed", "queue", "returned", "waiting")

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        super().__init__(max_frames, max_bytes)
        # Allocated on demand: an empty deque takes 760 bytes.
        self.queue: deque[Entry[C]] | None = None
        self._dropped = 0  # entries that `pop` will skip, because removing them would be O(n)
        self.returned = 0
        self.waiting = False
        self.closed = False

    def __len__(self) -> int:
        return 0 if self.queue is None else len(self.queue) - self._dropped

    def push(self, follower: C, frame: EventFrame) -> EvictionReason | None:
        """Queue a live event, or return the limit it exceeds. The backlog must be open."""
        if self.waiting:
            self.waiting = False
            size = _UNCOUNTED
        else:
            size = len(frame.sse)
            reason = self.overflow(size)
            if reason is not None:
                return reason
            self.live_count += 1
            self.live_bytes += size
        self._append(Entry(follower, frame, frame.location, size))
        return None

    def force(self, entry: Entry[C]) -> None:
        """Append an entry regardless of the limits, unless the backlog is closed."""
        if not self.closed:
            self.waiting = False
            entry.size = _UNCOUNTED
            self._append(entry)

    def has_event(self, follower: C) -> bool:
        """Return whether the channel's last queued entry can be conflated."""
        last = follower.last_entry
        return (
            last is not None
            and isinstance(last.frame, EventFrame)
            and not isinstance(last, ReplayEntry)
        )

    def replace_last(self, follower: C, frame: EventFrame) -> EvictionReason | None:
        """Replace the channel's last queued event, or return the limit this would exceed."""
        last = follower.last_entry
        assert last is not None  # noqa: S101 - checked by `has_event`
        if last.size != _UNCOUNTED:
            size = len(frame.sse)
            # As in `overflow`, a single event may exceed the byte limit.
            if self.live_count > 1 and self.live_bytes - last.size + size > self.max_bytes:
                return "queue_bytes_overflow"
            self.live_bytes += size - last.size
            last.size = size
        last.frame = frame
        last.location = frame.location
        return None

    def drop_oldest(self, follower: C, location: ChannelLocation) -> bool:
        """Replace the channel's oldest queued event with a placeholder.

        Returns:
            Whether space was freed. If not, the channel has no queued events, and the incoming
            event at ``location`` is dropped instead.
        """
        placeholder: Entry[C] | None = None
        made_room = False
        for entry in self.queue or ():
            if entry.follower is not follower or entry.dropped:
                continue
            if entry.frame is None:
                placeholder = entry
            elif entry.size == _UNCOUNTED:
                # A control frame moves the cursor, so an earlier placeholder cannot cover later
                # events.
                placeholder = None
            else:
                self._uncount(entry)
                if placeholder is None:
                    entry.frame = None
                else:
                    placeholder.location = entry.location
                    self._drop(entry, placeholder)
                made_room = True
                break
        else:
            # Other channels fill the backlog, so drop the incoming event.
            if placeholder is None:
                self.force(Entry(follower, None, location))
            else:
                placeholder.location = location
        if self._dropped > self.max_frames:
            self.queue = deque(self.entries())
            self._dropped = 0
        return made_room

    def pop(self) -> Entry[C] | None:
        """Remove and return the oldest entry, if any."""
        entries = self.queue
        while entries:
            entry = entries.popleft()
            if self.returned:
                self.returned -= 1
            if not entries:
                self.queue = None
            if entry.dropped:
                self._dropped -= 1
                continue
            if entry.size != _UNCOUNTED:
                # It keeps its size, for `put_back`.
                self.live_count -= 1
                self.live_bytes -= entry.size
            follower = entry.follower
            if follower is not None:
                follower.queued -= 1
                if follower.last_entry is entry:
                    follower.last_entry = None
            return entry
        return None

    def put_back(self, entries: Sequence[Entry[C]]) -> None:
        """Requeue the last popped entries at the front, even if the backlog is full or closed."""
        if entries and self.queue is None:
            self.queue = deque()
        self.returned += len(entries)
        for entry in reversed(entries):
            assert self.queue is not None  # noqa: S101 - made above
            self.queue.appendleft(entry)
            if entry.size != _UNCOUNTED:
                self.live_count += 1
                self.live_bytes += entry.size
            follower = entry.follower
            if follower is not None:
                follower.queued += 1
                if follower.last_entry is None:
                    follower.last_entry = entry

    def purge(self, follower: C) -> None:
        """Drop all queued entries of one channel."""
        for entry in self.queue or ():
            if entry.follower is follower and not entry.dropped:
                if entry.size != _UNCOUNTED:
                    self._uncount(entry)
                self._drop(entry)
        follower.last_entry = None

    def entries(self) -> list[Entry[C]]:
        """Return the queued entries, oldest first."""
        return [entry for entry in self.queue or () if not entry.dropped]

    def oldest_event(self) -> EventFrame | None:
        """Return the oldest queued event."""
        for entry in self.queue or ():
            if isinstance(entry.frame, EventFrame) and not entry.dropped:
                return entry.frame
        return None

    def close(self) -> None:
        """Stop accepting frames. Queued frames can still be read."""
        self.closed = True
        self.waiting = False

    def abort(self) -> None:
        """Stop accepting frames and discard the queue."""
        self.close()
        self.queue = None
        self._dropped = self.returned = self.live_count = self.live_bytes = 0

    def _append(self, entry: Entry[C]) -> None:
        if self.queue is None:
            self.queue = deque()
        self.queue.append(entry)
        if entry.follower is not None:
            entry.follower.queued += 1
            entry.follower.last_entry = entry

    def _uncount(self, entry: Entry[C]) -> None:
        self.live_count -= 1
        self.live_bytes -= entry.size
        entry.size = _UNCOUNTED

    def _drop(self, entry: Entry[C], behind: Entry[C] | None = None) -> None:
        entry.dropped = True
        self._dropped += 1
        if entry.follower is not None:
            entry.follower.queued -= 1
            if entry.follower.last_entry is entry:
                entry.follower.last_entry = behind
