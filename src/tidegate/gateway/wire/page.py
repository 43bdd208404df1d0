"""The frames of one history read."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final

from tidegate.gateway.wire.frames import EventFrame
from tidegate.gateway.wire.gaps import GAP

if TYPE_CHECKING:
    from collections.abc import Sequence


_size: Final = attrgetter("size")


class Page(tuple[EventFrame, ...]):  # noqa: SLOT001 - a tuple cannot have slots
    """Events from history, oldest first. A crowd of clients shares them, so they are scanned once.

    Attributes:
        size: the events' total size in bytes.
    """

    def __init__(self, frames: Sequence[EventFrame]) -> None:
        self.size: int = sum(map(_size, frames))
        # The index after the last gap or gap mark. Only a resume needs it, so it is set on demand.
        self._whole_from: int | None = None

    def is_whole_from(self, index: int) -> bool:
        """Return whether the events from ``index`` on link to each other and have no gap mark."""
        if self._whole_from is None:
            self._whole_from = self._find_last_gap()
        return index >= self._whole_from

    def _find_last_gap(self) -> int:
        whole_from = 0
        position = None
        for index, frame in enumerate(self):
            if frame.publication.type == GAP:
                whole_from = index + 1
            elif frame.prev != position:
                whole_from = index
            position = frame.position
        return whole_from


NO_PAGE: Final = Page(())
