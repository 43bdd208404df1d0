"""Recently read history pages, shared by clients that catch up at different speeds."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import attrgetter
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidegate.gateway.wire.page import Page


_MAX_BYTES: Final = 8 * 1024 * 1024
_MAX_PAGES: Final = 32
_position = attrgetter("position")


class PageCache:
    """The last pages read from one channel.

    A cached page can only continue a client's chain. Detecting a gap takes a broker read.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self._pages: deque[Page] = deque()

    def add(self, frames: Page) -> None:
        """Cache a page, evicting the least recently added ones."""
        self._pages.append(frames)
        self.bytes += frames.size
        while self.bytes > _MAX_BYTES or len(self._pages) > _MAX_PAGES:
            self.bytes -= self._pages.popleft().size

    def find(self, position: str) -> tuple[Page, int] | None:
        """Return a page and the index of the event that directly follows `position`."""
        for frames in reversed(self._pages):
            index = bisect_right(frames, position, key=_position)
            if index < len(frames) and frames[index].prev == position:
                return frames, index
        return None
