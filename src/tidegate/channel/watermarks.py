"""How full a subscriber's backlog is, when to warn, and when it is full. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tidegate.channel.frames import EvictionReason, Threshold

__all__ = ["Watermarks"]


class Watermarks:
    """The live frames that wait in a backlog, counted and in bytes, against two caps.

    Attributes:
        max_frames: the most live frames that may wait.
        max_bytes: the most bytes of live frames; one oversized frame may wait alone.
        live_count: live frames that wait.
        live_bytes: their bytes.
        warned: a warning was given, and the backlog has not shrunk enough since.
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
        """Allow more, or less, from now on; what waits already is not looked at."""
        self.max_frames = max_frames
        self.max_bytes = max_bytes

    @property
    def low(self) -> bool:
        """Both measures are at most 37.5 %, where a warned backlog counts as recovered."""
        # In integers, and not kept: there is one of these for each stream.
        return (
            8 * self.live_count <= 3 * self.max_frames and 8 * self.live_bytes <= 3 * self.max_bytes
        )

    def overflow(self, size: int) -> EvictionReason | None:
        """Say which cap forbids one more live frame of ``size`` bytes, if one does."""
        if self.live_count >= self.max_frames:
            return "queue_overflow"
        if self.live_count > 0 and self.live_bytes + size > self.max_bytes:
            return "queue_bytes_overflow"
        return None

    def due_warning(self) -> Threshold | None:
        """Decide after an accepted push whether a warning is due, once per episode.

        Returns:
            The measure that passed 75 % of its cap, or ``None``.
        """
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
