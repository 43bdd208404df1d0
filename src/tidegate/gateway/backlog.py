"""What waits for one stream: frames of all its channels, bounded, in the order they came. Pure."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from tidegate.channel.watermarks import Watermarks
from tidegate.gateway.frames import EventFrame

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.gateway.frames import ControlFrame, Place
    from tidegate.gateway.member import Member

__all__ = ["Entry", "MissedEntry", "StreamBacklog"]

_UNCOUNTED: Final = -1


class Entry:
    """One frame that waits.

    Attributes:
        member: the channel that it belongs to; ``None``: to the stream.
        frame: an event, a control frame, or ``None`` where events were dropped: what is then
            to be said is known when it is taken.
        place: where the stream is in the channel behind it; ``None``: where it was.
        before: where it was before that; known when it has been taken.
        size: what it counts in bytes while it waits; negative: it does not count.
        dropped: it is no longer to be taken.
    """

    __slots__ = ("before", "dropped", "frame", "member", "place", "size")

    def __init__(
        self,
        member: Member | None,
        frame: EventFrame | ControlFrame | None,
        place: Place | None,
        size: int = _UNCOUNTED,
    ) -> None:
        self.member = member
        self.frame = frame
        self.place = place
        self.before: Place | None = None
        self.size = size
        self.dropped = False


class MissedEntry(Entry):
    """An event that its client had missed before it came.

    It is no late delivery, and no newer one stands for it.
    """

    __slots__ = ()


class StreamBacklog(Watermarks):
    """The queue between a stream's channels and its socket.

    Live events count against the caps; control frames, and an event handed to a waiting
    consumer, do not. What a channel does when the caps are reached is its namespace's choice.

    Attributes:
        waiting: a consumer waits; the next frame is handed to it uncounted.
        closed: nothing is taken in any more.
        returned: as many that wait in front were put back: nothing may go before them.
    """

    __slots__ = ("_dropped", "_entries", "closed", "returned", "waiting")

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        super().__init__(max_frames, max_bytes)
        # Without a deque while nothing waits: an empty one takes 760 bytes.
        self._entries: deque[Entry] | None = None
        self._dropped = 0
        self.returned = 0
        self.waiting = False
        self.closed = False

    def __len__(self) -> int:
        return 0 if self._entries is None else len(self._entries) - self._dropped

    def push(self, member: Member, frame: EventFrame) -> EvictionReason | None:
        """Take in a live event, or say which cap forbids it. Not on a closed backlog."""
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
        self._append(Entry(member, frame, frame.place, size))
        return None

    def force(self, entry: Entry) -> None:
        """Put an entry at the back, whatever the caps say; ignored when closed."""
        if not self.closed:
            self.waiting = False
            entry.size = _UNCOUNTED
            self._append(entry)

    def has_event(self, member: Member) -> bool:
        """Tell whether the last thing that waits of a channel is an event to be replaced."""
        last = member.last_entry
        return (
            last is not None
            and isinstance(last.frame, EventFrame)
            and not isinstance(last, MissedEntry)
        )

    def replace_last(self, member: Member, frame: EventFrame) -> EvictionReason | None:
        """Let an event take the place of the channel's last one, which waits.

        Returns:
            Why it cannot: it is so much larger that the stream would have too many bytes.
        """
        last = member.last_entry
        assert last is not None  # noqa: S101 - `has_event` has said so
        if last.size != _UNCOUNTED:
            size = len(frame.sse)
            if self.live_count > 1 and self.live_bytes - last.size + size > self.max_bytes:
                return "queue_bytes_overflow"
            self.live_bytes += size - last.size
            last.size = size
        last.frame = frame
        last.place = frame.place
        return None

    def drop_oldest(self, member: Member, place: Place) -> bool:
        """Drop the oldest event of a channel to make room; where it stood, that will be said.

        Args:
            member: the channel.
            place: behind the event that looks for room.

        Returns:
            Whether there is more room now. If not, none of the channel's own waits, and the new
            event counts as dropped.
        """
        marker: Entry | None = None
        made_room = False
        for entry in self._entries or ():
            if entry.member is not member or entry.dropped:
                continue
            if entry.frame is None:
                marker = entry
            elif entry.size == _UNCOUNTED:
                # A control frame moves the cursor by itself: no mark before it may speak of
                # what comes behind it.
                marker = None
            else:
                self._uncount(entry)
                if marker is None:
                    entry.frame = None
                else:
                    marker.place = entry.place
                    self._drop(entry, marker)
                made_room = True
                break
        else:
            # The room is taken by other channels: it is the new event that goes.
            if marker is None:
                self.force(Entry(member, None, place))
            else:
                marker.place = place
        if self._dropped > self.max_frames:
            self._entries = deque(self.entries())
            self._dropped = 0
        return made_room

    def pop(self) -> Entry | None:
        """Take the oldest entry; ``None`` when there is none."""
        entries = self._entries
        while entries:
            entry = entries.popleft()
            if self.returned:
                self.returned -= 1
            if not entries:
                self._entries = None
            if entry.dropped:
                self._dropped -= 1
                continue
            if entry.size != _UNCOUNTED:
                # It keeps its size, for `put_back`.
                self.live_count -= 1
                self.live_bytes -= entry.size
            member = entry.member
            if member is not None:
                member.queued -= 1
                if member.last_entry is entry:
                    member.last_entry = None
            return entry
        return None

    def put_back(self, entries: Sequence[Entry]) -> None:
        """Put what was taken last in front again; it counts as it did, whatever the caps say.

        Also on a closed backlog: what waits there can still be taken.
        """
        if entries and self._entries is None:
            self._entries = deque()
        self.returned += len(entries)
        for entry in reversed(entries):
            assert self._entries is not None  # noqa: S101 - made above
            self._entries.appendleft(entry)
            if entry.size != _UNCOUNTED:
                self.live_count += 1
                self.live_bytes += entry.size
            member = entry.member
            if member is not None:
                member.queued += 1
                if member.last_entry is None:
                    member.last_entry = entry

    def purge(self, member: Member) -> None:
        """Drop whatever waits of one channel."""
        for entry in self._entries or ():
            if entry.member is member and not entry.dropped:
                if entry.size != _UNCOUNTED:
                    self._uncount(entry)
                self._drop(entry)
        member.last_entry = None

    def entries(self) -> list[Entry]:
        """Return what waits, the oldest first."""
        return [entry for entry in self._entries or () if not entry.dropped]

    def oldest_event(self) -> EventFrame | None:
        """Return the oldest event that waits."""
        for entry in self._entries or ():
            if isinstance(entry.frame, EventFrame) and not entry.dropped:
                return entry.frame
        return None

    def close(self) -> None:
        """Take nothing in any more; what waits can still be taken."""
        self.closed = True
        self.waiting = False

    def abort(self) -> None:
        """Take nothing in any more and drop what waits."""
        self.close()
        self._entries = None
        self._dropped = self.returned = self.live_count = self.live_bytes = 0

    def _append(self, entry: Entry) -> None:
        if self._entries is None:
            self._entries = deque()
        self._entries.append(entry)
        if entry.member is not None:
            entry.member.queued += 1
            entry.member.last_entry = entry

    def _uncount(self, entry: Entry) -> None:
        self.live_count -= 1
        self.live_bytes -= entry.size
        entry.size = _UNCOUNTED

    def _drop(self, entry: Entry, behind: Entry | None = None) -> None:
        entry.dropped = True
        self._dropped += 1
        if entry.member is not None:
            entry.member.queued -= 1
            if entry.member.last_entry is entry:
                entry.member.last_entry = behind
