"""The replay buffer: a channel's newest events, bounded in count and bytes."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.channel.event import ChannelEvent


class Ring:
    """A ring buffer of events with consecutive ids.

    Append, drop and lookup are O(1): the nth event is at ``(n - 1) % capacity`` in a list that
    grows until full. A deque has O(n) lookup, so resuming in a million events would block the loop
    for milliseconds.

    Attributes:
        capacity: the maximum number of events.
        start_after: the id that precedes the first event ever appended.
        first: the id of the oldest event; ``last + 1`` when empty.
        last: the id of the newest event ever appended; `start_after` before the first.
        bytes: the sum of the sizes of the events held, where ``max_bytes`` is set; else 0.
        retained_bytes: their estimated memory use, under the same condition.
    """

    __slots__ = (
        "__weakref__",
        "_max_bytes",
        "_slots",
        "bytes",
        "capacity",
        "first",
        "last",
        "retained_bytes",
        "start_after",
    )

    def __init__(self, capacity: int, max_bytes: int | None = None, start_after: int = 0) -> None:
        self.capacity = capacity
        self._max_bytes = max_bytes
        self._slots: list[ChannelEvent | None] = []
        self.start_after = start_after
        self.first = start_after + 1
        self.last = start_after
        self.bytes = 0
        self.retained_bytes = 0

    def __len__(self) -> int:
        return self.last + 1 - self.first

    def append(self, event: ChannelEvent) -> None:
        """Add the event whose id is ``last + 1`` and drop what no longer fits.

        With ``max_bytes``, the event is serialized to measure it. An event larger than the limit
        empties the ring and is not retained.
        """
        capacity = self.capacity
        if capacity == 0:
            self.last += 1
            self.first = self.last + 1
            return
        # Serialize first, so a failing custom serializer leaves the ring unchanged.
        size = 0 if self._max_bytes is None else event.size
        if self.last - self.first + 1 == capacity:
            self._drop_oldest()
        slot = (self.last - self.start_after) % capacity
        if slot == len(self._slots):
            self._slots.append(event)
        else:
            self._slots[slot] = event
        # Increment after storing, so a failed append leaves no gap.
        self.last += 1
        if self._max_bytes is not None:
            self.bytes += size
            self.retained_bytes += _estimate_memory(event)
            while self.bytes > self._max_bytes:
                self._drop_oldest()

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest events until `retained_bytes` is at most `max_bytes`."""
        while self.retained_bytes > max_bytes:
            self._drop_oldest()

    def after(self, position: int) -> Iterator[ChannelEvent]:
        """Yield the events held whose id is greater than ``position``, oldest first."""
        for event_id in range(max(position + 1, self.first), self.last + 1):
            event = self._slots[(event_id - self.start_after - 1) % self.capacity]
            assert event is not None  # noqa: S101 - first..last are always filled
            yield event

    def _drop_oldest(self) -> None:
        slot = (self.first - self.start_after - 1) % self.capacity
        if self._max_bytes is not None:
            event = self._slots[slot]
            assert event is not None  # noqa: S101 - first..last are always filled
            self.bytes -= event.size
            self.retained_bytes -= _estimate_memory(event)
        self._slots[slot] = None
        self.first += 1


def _estimate_memory(event: ChannelEvent) -> int:
    """An event is held both as JSON and as Python objects, which cost extra per item and dict."""
    encoded = event.to_json()
    return 2 * len(encoded) + 48 * encoded.count(b",") + 184 * encoded.count(b"{")
