"""The continuity rule: an event's ``prev`` must equal the current position, in the same epoch.

Resuming, merging and delivery rely on this check alone. `Chain` applies it to incoming events, and
`find` to history pages.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, cast

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.gateway.brokers.base import Head, HistoryPage


Gap = Literal["ring_evicted", "history_rewound"]
"""Why two positions do not link: events between them expired, or the history was rolled back."""

_position = attrgetter("position")

_NO_ITEMS: Final[list[Any]] = []
_NO_INDEX: Final[dict[str, int]] = {}
"""Read-only placeholders that save 120 bytes per empty chain, common on per-user channels."""


class Linked(Protocol):
    """An event that refers to its predecessor."""

    @property
    def position(self) -> str:
        """The event's position."""

    @property
    def prev(self) -> str:
        """The predecessor's position."""

    @property
    def epoch(self) -> str:
        """The history generation that both positions belong to."""

    @property
    def size(self) -> int:
        """The approximate size in bytes."""


class Link(enum.Enum):
    """The result of `Chain.offer`."""

    APPENDED = "appended"
    """The event is the new head."""

    KNOWN = "known"
    """The event is a duplicate."""

    UNLINKED = "unlinked"
    """The event does not follow the head; a history read is needed."""


class Chain[E: Linked]:
    """A ring buffer of a channel's newest events, always contiguous and from one epoch.

    Appends and lookups are O(1). The newest event is kept even if it exceeds ``max_bytes``.

    Attributes:
        base: the position before the oldest retained event.
        head: the position of the newest event, or ``base``.
        bytes: the total size of the retained events.
        generation: incremented on reset, which invalidates reads started earlier.
    """

    __slots__ = (
        "_gap_mark",
        "_index",
        "_items",
        "_max_bytes",
        "_max_events",
        "_offset",
        "_start",
        "base",
        "bytes",
        "epoch",
        "generation",
        "head",
    )

    def __init__(self, max_events: int, max_bytes: int) -> None:
        self._max_events = max_events
        self._max_bytes = max_bytes
        self.epoch = ""
        self.generation = 0
        self.base = self.head = ""
        self._items: list[E | None] = _NO_ITEMS
        self._start = 0  # the list index of the oldest event
        self._offset = 0  # the serial number of the list's first item
        self._index = _NO_INDEX
        self._gap_mark = -1  # the serial number of the last gap mark since the reset
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._items) - self._start

    def reset(self, head: Head) -> None:
        """Empty the chain and restart it at a head read from the primary."""
        self.epoch = head.epoch
        self.generation += 1
        self.base = self.head = head.position
        self._items = _NO_ITEMS
        self._index = _NO_INDEX
        self._gap_mark = -1
        self._start = self.bytes = 0

    def offer(self, item: E) -> Link:
        """Append an event if it follows the head.

        An event is a duplicate only if its exact position is in the chain. One that sorts before
        the head may be new, after a clock step or a replica promotion.
        """
        if item.epoch == self.epoch:
            if item.prev == self.head:
                self._append(item)
                return Link.APPENDED
            if self.holds(item.position):
                return Link.KNOWN
        return Link.UNLINKED

    def holds(self, position: str) -> bool:
        """Return whether the events after a position can be read from the chain."""
        return position == self.base or position in self._index

    def reached(self, position: str, since: str) -> bool:
        """Return whether ``position`` is in the chain and not before the earlier head ``since``.

        A broker head older than ``since`` means that the broker lost its newest events.
        """
        if not self.holds(position):
            return False
        # Events leave at the old end. If ``since`` has left, every position in the chain is newer.
        return not self.holds(since) or self._next_serial(position) >= self._next_serial(since)

    def note_gap_mark(self) -> None:
        """Remember that the event just appended stands for lost events."""
        self._gap_mark = self._index[self.head]

    def has_gap_mark_after(self, position: str) -> bool:
        """Return whether a gap mark follows a position in the chain."""
        return self._gap_mark >= self._next_serial(position)

    def count_after(self, position: str) -> int:
        """Count the events after a position in the chain."""
        return self._offset + len(self._items) - self._next_serial(position)

    def next_after(self, position: str) -> E | None:
        """Return the event after a position in the chain, or ``None`` at the head."""
        where = self._next_serial(position) - self._offset
        return self._items[where] if where < len(self._items) else None

    def list_after(self, position: str, limit: int) -> list[E]:
        """Return up to ``limit`` events after a position in the chain."""
        where = self._next_serial(position) - self._offset
        return cast("list[E]", self._items[where : where + limit])

    def newest(self) -> E | None:
        """Return the newest event held."""
        return self._items[-1] if len(self) else None

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest events, or all of them, until at most ``max_bytes`` remain."""
        while self.bytes > max_bytes:
            self._drop_oldest()

    def _next_serial(self, position: str) -> int:
        serial = self._index.get(position)
        return self._offset + self._start if serial is None else serial + 1

    def _append(self, item: E) -> None:
        if self._index is _NO_INDEX:
            self._items = []
            self._index = {}
        last = len(self._items)
        self._index[item.position] = self._offset + last
        self._items.append(item)
        self.bytes += item.size
        self.head = item.position
        while last - self._start >= self._max_events or (
            self.bytes > self._max_bytes and last > self._start
        ):
            self._drop_oldest()
        if self._start > 64:
            del self._items[: self._start]
            self._offset += self._start
            self._start = 0

    def _drop_oldest(self) -> None:
        oldest = self._items[self._start]
        assert oldest is not None  # noqa: S101 - only slots before `_start` are empty
        self._items[self._start] = None
        self._start += 1
        self.bytes -= oldest.size
        del self._index[oldest.position]
        self.base = oldest.position


def classify_gap(held: str, prev: str) -> Gap | None:
    """Classify the gap after a position, or return ``None`` if there is none.

    Args:
        held: the reader's position.
        prev: the ``prev`` of the next event in history, or the head if there is no next event.
    """
    if prev == held:
        return None
    # If prev is older, the history spans the position but does not contain it.
    return "ring_evicted" if prev > held else "history_rewound"


def find(page: HistoryPage, held: str) -> int | Gap | None:
    """Find where a page continues from a position in the same epoch.

    The page must be ordered oldest first, read after ``held`` was known, and requested from
    ``held`` or earlier.

    Returns:
        The index of the next event (the page's length at its end), the kind of gap if it does not
        link, or ``None`` if the page ends before ``held``.
    """
    publications: Sequence[Linked] = page.publications
    index = bisect_right(publications, held, key=_position)
    if index < len(publications):  # the page has a later event, which must link to `held`
        gap = classify_gap(held, publications[index].prev)
    elif publications and publications[-1].position == held:
        gap = None
    elif page.complete:  # the history has no later event, so `held` must be its head
        gap = classify_gap(held, page.head.position)
    else:
        return None
    return index if gap is None else gap
