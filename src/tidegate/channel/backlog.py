"""One subscriber's bounded queue of frames not yet taken. Pure."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from tidegate.channel.watermarks import Watermarks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.channel.event import ChannelEvent
    from tidegate.channel.frames import EvictionReason

__all__ = ["Backlog"]

_UNCOUNTED = -1


class Backlog(Watermarks):
    """What waits for one consumer, its caps, and when to warn.

    Live frames count against the caps; forced frames (replay, control frames) and an
    event handed to a waiting consumer never do. Each entry carries its own tag, so the
    order of live and forced frames does not matter.

    Attributes:
        waiting: a consumer waits; the next frame is handed to it uncounted.
        closed: nothing is taken in any more.
    """

    __slots__ = ("_entries", "_uncounted_to", "closed", "waiting")

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        super().__init__(max_frames, max_bytes)
        # Without a deque while a wire waits: an empty one takes 760 bytes of each idle stream.
        self._entries: deque[tuple[ChannelEvent, int]] | None = None
        self._uncounted_to = 0
        self.waiting = False
        self.closed = False

    def __len__(self) -> int:
        return 0 if self._entries is None else len(self._entries)

    def push(self, event: ChannelEvent) -> EvictionReason | None:
        """Take in a live event, or say which cap forbids it.

        A closed backlog skips the event. The event is serialized only if it is counted.

        Returns:
            ``None`` when the event was taken or skipped, else the reason for eviction.
        """
        if self.closed:
            return None
        if self.waiting:
            # Into the buffer, uncounted, and the waiter is only woken: a consumer that
            # is cancelled in this very moment then loses nothing. (Setting the event as
            # the waiter's result loses it.)
            self.waiting = False
            self._append(event, _UNCOUNTED)
            assert event.id is not None  # noqa: S101 - it is no control frame
            self._uncounted_to = event.id
            return None
        if self.live_count >= self.max_frames:
            return "queue_overflow"
        size = event.size
        if self.live_count > 0 and self.live_bytes + size > self.max_bytes:
            return "queue_bytes_overflow"
        self._append(event, size)
        self.live_count += 1
        self.live_bytes += size
        return None

    def _append(self, event: ChannelEvent, size: int) -> None:
        if self._entries is None:
            self._entries = deque()
        self._entries.append((event, size))

    def force_push(self, frame: ChannelEvent) -> None:
        """Put a frame at the back, whatever the caps say; ignored when closed."""
        if not self.closed:
            self.waiting = False
            self._append(frame, _UNCOUNTED)
            if frame.id is not None:
                self._uncounted_to = frame.id

    def put_back(self, events: Sequence[ChannelEvent]) -> None:
        """Put what was taken last in front again; it counts as before, whatever the caps say.

        Also on a closed backlog: what waits there can still be taken.
        """
        if self._entries is None:
            self._entries = deque()
        for event in reversed(events):
            size = _UNCOUNTED
            if event.id is not None and event.id > self._uncounted_to:
                size = event.size
                self.live_count += 1
                self.live_bytes += size
            self._entries.appendleft((event, size))

    def pop(self) -> ChannelEvent | None:
        """Take the oldest frame; ``None`` when there is none."""
        if not self._entries:
            return None
        event, size = self._entries.popleft()
        if size != _UNCOUNTED:
            self.live_count -= 1
            self.live_bytes -= size
        return event

    def events(self) -> list[ChannelEvent]:
        """Return the frames that wait, the oldest first."""
        return [event for event, _ in self._entries or ()]

    def first_id(self) -> int | None:
        """Return the id of the oldest event that waits, control frames passed over."""
        return next((event.id for event, _ in self._entries or () if event.id is not None), None)

    def rest(self) -> None:
        """Let go of the room for what waits, if nothing does.

        That is asked here, with no call behind the answer: a signal handler may publish at any.
        """
        if not self._entries:
            self._entries = None

    def close(self) -> None:
        """Take nothing in any more; what waits can still be taken."""
        self.closed = True
        self.waiting = False

    def abort(self) -> None:
        """Take nothing in any more and drop what waits."""
        self.close()
        self._entries = None
        self.live_count = 0
        self.live_bytes = 0
