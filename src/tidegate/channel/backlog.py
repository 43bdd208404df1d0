"""A subscriber's bounded queue of undelivered frames."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from tidegate.channel.watermarks import Watermarks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.channel.event import ChannelEvent
    from tidegate.channel.frames import EvictionReason


_UNCOUNTED = -1


class Backlog(Watermarks):
    """The frames queued for one consumer.

    Only live frames count against the limits. Replayed events, control frames and an event passed
    to a waiting consumer are exempt. Each entry records whether it counts, so both kinds can be
    interleaved.

    Attributes:
        waiting: a consumer is waiting, so the next frame is exempt.
        closed: new frames are ignored.
    """

    __slots__ = ("_entries", "_uncounted_to", "closed", "waiting")

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        super().__init__(max_frames, max_bytes)
        # Allocated lazily: an empty deque would cost 760 bytes per idle stream.
        self._entries: deque[tuple[ChannelEvent, int]] | None = None
        self._uncounted_to = 0
        self.waiting = False
        self.closed = False

    def __len__(self) -> int:
        return 0 if self._entries is None else len(self._entries)

    @property
    def exempt_count(self) -> int:
        """The number of queued frames that do not count against the limits."""
        return len(self) - self.live_count

    def push(self, event: ChannelEvent) -> EvictionReason | None:
        """Queue a live event, or return the eviction reason if it would exceed a limit.

        A closed backlog ignores the event. The event is serialized only if it is counted.
        """
        if self.closed:
            return None
        if self.waiting:
            # Buffer the event instead of making it the waiter's result, which would be lost if the
            # consumer were cancelled at this moment.
            self.waiting = False
            self._append(event, _UNCOUNTED)
            assert event.id is not None  # noqa: S101 - not a control frame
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
        """Append a frame regardless of the limits, unless closed."""
        if not self.closed:
            self.waiting = False
            self._append(frame, _UNCOUNTED)
            if frame.id is not None:
                self._uncounted_to = frame.id

    def put_back(self, events: Sequence[ChannelEvent]) -> None:
        """Return the latest taken events to the front, counted as before.

        This ignores the limits and also works when closed.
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
        """Remove and return the oldest frame, if any."""
        if not self._entries:
            return None
        event, size = self._entries.popleft()
        if size != _UNCOUNTED:
            self.live_count -= 1
            self.live_bytes -= size
        return event

    def events(self) -> list[ChannelEvent]:
        """Return the queued frames, oldest first."""
        return [event for event, _ in self._entries or ()]

    def first_id(self) -> int | None:
        """Return the id of the oldest queued event, skipping control frames."""
        return next((event.id for event, _ in self._entries or () if event.id is not None), None)

    def rest(self) -> None:
        """Free the deque if it is empty.

        Make no calls between the check and the assignment: a signal handler could publish there.
        """
        if not self._entries:
            self._entries = None

    def close(self) -> None:
        """Stop accepting frames. Queued frames remain readable."""
        self.closed = True
        self.waiting = False

    def abort(self) -> None:
        """Stop accepting frames and discard the queued ones."""
        self.close()
        self._entries = None
        self.live_count = 0
        self.live_bytes = 0
