"""Encoded events for streams that are behind, shared by those with the same cursor.

A group encodes each event once, but only for streams that are up to date. Without this cache, a
crowd that reconnects would cost so much more than before that it might never catch up.

The cache decides nothing about delivery. Each stream's follower supplies the events that come next,
and the cache returns their bytes. Batches end at events that their position selects, so streams
that start at different cursors soon ask for the same batches.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import compress
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.gateway.wire.gaps import GAP
from tidegate.sse.encoder import append_id

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping, Sequence

    from tidegate.gateway.wire.cursor import CursorWriter
    from tidegate.gateway.wire.frames import EventFrame


MAX_EVENTS: Final = 256
"""The most events in a batch, including those that the tag filter skips."""

_CUT_BYTES: Final = 24 * 1024
"""The average distance between the events that end a batch because of their position."""

_BATCH_BYTES: Final = 32 * 1024
_CACHE_BYTES: Final = 8 * 1024 * 1024
_OVERHEAD_BYTES: Final = 3000
"""The most memory that Python needs for a batch and its key, beside their text."""


class EncodedBatch(NamedTuple):
    """Consecutive events of one channel, without a gap or a gap mark.

    Attributes:
        data: the SSE frames of those that pass the tag filter, each with its cursor.
        passes: for each event, whether it passes.
        delivered: how many do.
        last: the last event's position.
        is_cut: it cannot grow. Otherwise it ends only because no later event was at hand.
    """

    data: bytes
    passes: list[bool]
    delivered: int
    last: str
    is_cut: bool

    def is_start_of(self, events: Sequence[EventFrame]) -> bool:
        """Return whether encoding ``events``, which have the same first one, would give this."""
        count = len(self.passes)
        has_length = len(events) >= count if self.is_cut else len(events) == count
        return has_length and events[count - 1].position == self.last


class BatchCache:
    """A node's most recently used batches."""

    def __init__(self) -> None:
        # Each with its cost in bytes. The least recently used is first.
        self._batches: OrderedDict[Hashable, tuple[EncodedBatch, int]] = OrderedDict()
        self._bytes = 0
        self._was_used = False  # since the last `expire`

    def encode(
        self,
        events: Sequence[EventFrame],
        cursor: CursorWriter,
        index: int,
        tags: Mapping[str, str] | None,
        *,
        raw: bool,
    ) -> EncodedBatch:
        """Return the first batch of a channel's events.

        Args:
            events: 1 to `MAX_EVENTS` events. The first follows the cursor, and is no gap mark.
            cursor: the stream's cursor.
            index: the channel's slot in it.
            tags: the stream's filter.
            raw: whether the stream has the raw format.
        """
        self._was_used = True
        text = cursor.text()
        tag_items = None if tags is None else frozenset(tags.items())
        key = events[0].channel, events[0].position, text, index, tag_items, raw
        batch, cost = self._batches.pop(key, (None, 0))
        self._bytes -= cost
        if batch is None or not batch.is_start_of(events):
            batch = _encode_batch(events, cursor, index, tags, raw=raw)
        tag_bytes = 0 if tags is None else sum(map(len, [*tags, *tags.values()]))
        cost = _OVERHEAD_BYTES + len(text) + tag_bytes + len(batch.data)
        self._batches[key] = batch, cost
        self._bytes += cost
        while self._bytes > _CACHE_BYTES:
            _, (_, cost) = self._batches.popitem(last=False)
            self._bytes -= cost
        return batch

    def expire(self) -> None:
        """Drop all batches, unless one was needed since the last call."""
        if not self._was_used:
            self._batches.clear()
            self._bytes = 0
        self._was_used = False


def _encode_batch(
    events: Sequence[EventFrame],
    cursor: CursorWriter,
    index: int,
    tags: Mapping[str, str] | None,
    *,
    raw: bool,
) -> EncodedBatch:
    bodies: list[bytes] = []
    passes: list[bool] = []
    room = _BATCH_BYTES
    id_bytes = len(cursor.text())
    last = events[0].prev
    is_cut = True
    for event in events:
        if event.prev != last or event.publication.type == GAP:
            break  # the follower turns either into a resync
        last = event.position
        passes.append(tags is None or event.matches(tags))
        if passes[-1]:
            bodies.append(event.raw if raw else event.sse)
            size = len(bodies[-1]) + id_bytes
            room -= size
            # The checksum of a position is as good as random, and equal for all streams.
            if room <= 0 or event.location.check % _CUT_BYTES < size:
                break
    else:
        is_cut = len(events) == MAX_EVENTS
    ids = cursor.encode_each(index, [event.location for event in compress(events, passes)])
    return EncodedBatch(
        b"".join(map(append_id, bodies, ids, strict=True)), passes, len(bodies), last, is_cut
    )
