"""Warning and eviction thresholds for a subscriber's backlog."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tidegate.channel.frames import EvictionReason, Threshold


class Watermarks:
    """Tracks a backlog's live frames against a count limit and a byte limit.

    A single oversized frame is allowed if no other live frame is queued. `warned` stays true from a
    warning until the backlog is `low` again.
    """

    __slots__ = (
        "live_bytes",
        "live_count",
        "max_bytes",
        "max_frames",
        "warned",
    )

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        self.live_count = 0
        self.live_bytes = 0
        self.warned = False
        self.set_caps(max_frames, max_bytes)

    def set_caps(self, max_frames: int, max_bytes: int) -> None:
        """Change the limits without rechecking the queued frames."""
        self.max_frames = max_frames
        self.max_bytes = max_bytes

    @property
    def low(self) -> bool:
        """Whether count and bytes are at most 37.5% of their limits, which resets a warning."""
        # Computed on demand, because stored thresholds would cost memory per stream.
        return (
            8 * self.live_count <= 3 * self.max_frames and 8 * self.live_bytes <= 3 * self.max_bytes
        )

    def overflow(self, size: int) -> EvictionReason | None:
        """Return the limit that another live frame of `size` bytes would exceed, if any."""
        if self.live_count >= self.max_frames:
            return "queue_overflow"
        if self.live_count > 0 and self.live_bytes + size > self.max_bytes:
            return "queue_bytes_overflow"
        return None

    def due_warning(self) -> Threshold | None:
        """After a push, return the measure that reached 75% of its limit, unless already warned."""
        if self.warned:
            self.warned = not self.low
            return None
        many = 4 * self.live_count >= 3 * self.max_frames
        big = 4 * self.live_bytes >= 3 * self.max_bytes
        if not (many or big):
            return None
        self.warned = True
        if many and big:
            return "frames_and_bytes"
        return "frames" if many else "bytes"
