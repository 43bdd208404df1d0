"""A stream's subscription: encoding its frames for a writer, and sharing it between streams."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from tidegate.channel.names import REPLAY_COMPLETE
from tidegate.gateway.subscription.backlog import BatchEntry, Entry
from tidegate.gateway.subscription.batches import MAX_EVENTS
from tidegate.gateway.subscription.delivery import (
    OPEN,
    BaseSubscription,
    BaseSubscriptionHost,
    SubscriptionStatistics,
    describe_start,
)
from tidegate.gateway.subscription.events import GatewayEvent
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.audience import AudienceFrame
from tidegate.gateway.wire.cursor import encode_cursor
from tidegate.gateway.wire.frames import ControlFrame, EventFrame, IdFrame, StreamOpening, poll_open
from tidegate.sse.encoder import append_id
from tidegate.stream.feed import LEADING_BYTES, LEADING_FRAMES

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from tidegate.gateway.subscription.batches import BatchCache
    from tidegate.gateway.subscription.follower import ChannelFollower, FollowerSource
    from tidegate.gateway.wire.cursor import CursorWriter

__all__ = [
    "PollSubscription",
    "ReplaySubscription",
    "StreamRequest",
    "Subscription",
    "SubscriptionHost",
    "SubscriptionStatistics",
    "build_share_key",
]

_channel: Final = attrgetter("channel")
_REST_BYTES: Final = 2 * 1024 * 1024
_CHUNK_BYTES: Final = 65536
_BATCH_FRAMES: Final = 512
_BATCH_BYTES: Final = 32 * 1024


class SubscriptionHost(BaseSubscriptionHost, Protocol):
    """The node operations that a subscription uses."""

    batches: BatchCache

    def new_stream_id(self) -> str:
        """Generate a random stream id."""

    def add(self, stream: Subscription) -> None:
        """Register a forked stream whose followers are already in their channels."""

    def resume(
        self, stream: Subscription, names: Iterable[str], cursor: str, *, caps: tuple[int, int]
    ) -> Subscription:
        """Continue a shared stream from a cursor, without opening or replay frames."""


class Subscription(BaseSubscription[SubscriptionHost]):
    """One stream's subscription, created by `Node.subscribe`. Implements `WireFeed`."""

    __slots__ = ()

    # -- reading ---------------------------------------------------------------------------

    def take(self, max_frames: int = 64, max_bytes: int = 65536) -> list[GatewayEvent]:
        """Dequeue available frames as events, until either limit is reached."""
        taken: list[GatewayEvent] = []
        size = 0
        while len(taken) < max_frames and size < max_bytes:
            entry = self.take_entry()
            if entry is None:
                break
            frame = entry.frame
            assert frame is not None  # noqa: S101 - guaranteed by `take_entry`
            cursor = self.start_cursor
            if isinstance(frame, EventFrame):
                self._node.counts.deliveries.events += 1
                size += frame.size
                taken.append(GatewayEvent.of_event(frame, cursor))
            elif not isinstance(frame, AudienceFrame | IdFrame):
                taken.append(GatewayEvent.of_control(frame, cursor))
        return taken

    def take_bytes(self, max_bytes: int = 65536) -> bytes:
        """Dequeue available frames as SSE bytes, until ``max_bytes`` is reached."""
        return b"".join([frame for frame, _ in self.take_frames(None, max_bytes)])

    def take_frames(
        self, max_frames: int | None = 64, max_bytes: int = 65536, *, in_batches: bool = False
    ) -> list[tuple[bytes, Entry[ChannelFollower]]]:
        """Dequeue available SSE frames with their entries, until either limit is reached.

        With ``in_batches``, a stream that is behind also returns several frames as one piece with a
        `BatchEntry`. It may then exceed ``max_bytes`` by one such batch.
        """
        taken: list[tuple[bytes, Entry[ChannelFollower]]] = []
        size = count = 0
        while size < max_bytes and count != max_frames and (entry := self.take_entry()):
            frame = entry.frame
            assert frame is not None  # noqa: S101 - guaranteed by `take_entry`
            body = frame.raw if self.raw and type(frame) is EventFrame else frame.sse
            if frame.moves_cursor:
                at = entry.location if self._cursor is None else None  # then it is the only slot
                cursor = self.cursor.encode() if at is None else encode_cursor(at.check, at.text)
                body = append_id(body, cursor)
            taken.append((body, entry))
            size += len(body)
            count += 1
            if self._pulling and in_batches and type(frame) is EventFrame and size < max_bytes:
                assert entry.follower is not None  # noqa: S101 - an event has a channel
                data, batch = self._take_batch(entry.follower)
                if batch is not None:
                    taken.append((data, batch))
                    # Leave room for a single frame. If the socket blocks within the batch, that
                    # frame returns to the backlog, and an eviction can name it.
                    size = min(size + len(data), max_bytes - 1)
        return taken

    def _take_batch(self, follower: ChannelFollower) -> tuple[bytes, Entry[ChannelFollower] | None]:
        """Dequeue a channel's next events as one piece from the node's cache, if possible."""
        # Queued frames come first. A group encodes once anyway, and a lone reader shares nothing.
        is_leading = self.backlog.max_frames == LEADING_FRAMES
        if self.backlog.queue or is_leading or len(follower.channel.followers) < 2:
            return b"", None
        events = follower.list_next(MAX_EVENTS)
        if not events:
            return b"", None
        batch = self._node.batches.encode(
            events, self._writer(), follower.index, self.tags, raw=self.raw
        )
        events = events[: len(batch.passes)]
        location = events[-1].location
        entry = BatchEntry(
            follower,
            None,
            location,
            before=follower.location,
            events=events,
            passes=batch.passes,
            count=batch.delivered,
            is_replay=follower.is_replaying,
        )
        self._delivered += batch.delivered
        follower.skip(events, batch.delivered)
        if batch.passes[-1]:
            self._set_location(follower, location)
        else:
            self.move(follower, location)
        return batch.data, entry if batch.data else None

    @property
    def lagging(self) -> Hashable | None:
        """See `find_lagging`."""
        return self._pulling[0].channel if self._pulling else None

    @property
    def waiting_bytes(self) -> int:
        """The size of the queued live events."""
        return self.backlog.live_bytes

    def chunk(self) -> bytes:
        """Return the next batch of complete frames; empty if none are available."""
        return self._chunk(_CHUNK_BYTES)

    def rest(self) -> bytes:
        """Return the final batch. A long replay is truncated and can resume from its cursor."""
        return self._chunk(_REST_BYTES)

    def _chunk(self, max_bytes: int) -> bytes:
        batch = self.take_frames(None, max_bytes, in_batches=True)
        # Frames count as delivered once they are handed to the ASGI server.
        self._node.counts.written(batch, 1)
        return b"".join([frame for frame, _ in batch])

    def frames(self) -> list[tuple[bytes, object]]:
        """See `WireFeed.frames`. Each frame's handle is its backlog entry."""
        return list(self.take_frames(_BATCH_FRAMES, _BATCH_BYTES, in_batches=True))

    def written(self, batch: Sequence[tuple[bytes, Any]], streams: int, ago: float = 0.0) -> None:
        """See `WireFeed.written`."""
        self._node.counts.written(batch, streams, ago)

    # -- sharing between streams -----------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether all channels are live and no frames or cursor updates are pending."""
        backlog = self.backlog
        return (
            self._state is OPEN
            and not self._pulling
            and not self._moved
            and not ((backlog.queue and len(backlog)) or backlog.closed or backlog.warned)
        )

    def share_key(self) -> Hashable | None:
        """See `WireFeed.share_key`. Covers the channels in order, options and carried slots."""
        if not self.idle:
            return None
        carried = tuple([slot.text for slot in self.carried]) if self.carried else ()
        return build_share_key(self.channels, self.tags, self._caps, carried, raw=self.raw)

    def lead(self) -> None:
        """See `WireFeed.lead`."""
        self.backlog.set_caps(LEADING_FRAMES, LEADING_BYTES)

    def open_shared(self) -> tuple[str, bytes, str]:
        """Open a stream that shares this `idle` subscription.

        Returns:
            The new stream's id, its ``stream_open`` SSE frame and its start cursor.
        """
        cursor = self.cursor
        if self._opening is None or self._opening[0] != cursor:
            channels = {
                follower.channel.name: describe_start(follower, follower.location, recovered=False)
                for follower in self._followers
            }
            # Cached, because thousands of streams start at the same cursor after a restart.
            self._opening = cursor, StreamOpening(self._node.name, channels)
        stream_id = self._node.new_stream_id()
        frame = self._encode_audiences() + self._opening[1].sse(self.now_ms(), stream_id)
        return stream_id, append_id(frame, cursor.encode("ascii")), cursor

    @property
    def weight(self) -> int:
        """The number of streams that share this subscription."""
        return 1 + self._sharing

    @property
    def channels(self) -> tuple[FollowerSource, ...]:
        """The subscribed channels, in cursor order."""
        return tuple(map(_channel, self._followers))

    def fork(self, unsent: Sequence[Any]) -> Subscription:
        """Create an independent subscription at this position, ignoring subscriber limits.

        Args:
            unsent: the last dequeued entries, which the new stream has yet to receive.
        """
        caps = self._caps
        cursor = self._writer().copy()
        for entry in reversed(unsent):
            if entry.follower is not None and entry.before is not None:
                cursor.replace(entry.follower.index, entry.before)
        if self._pulling:
            # During catch-up, the slower stream reads history for itself.
            names = [follower.channel.name for follower in self._followers]
            return self._node.resume(self, names, cursor.text(), caps=caps)
        request = StreamRequest(
            channels=(), tags=self.tags, raw=self.raw, max_queued=caps[0], max_queued_bytes=caps[1]
        )
        clone = Subscription(self._node, request, self.stream_id, quiet=True)
        clone.carried = self.carried
        clone._take_over(self, cursor, [*unsent, *self.backlog.entries()])
        return clone

    def _take_over(
        self, other: Subscription, cursor: CursorWriter, waiting: list[Entry[ChannelFollower]]
    ) -> None:
        """Copy the state of ``other``, rewound to before ``waiting``, and queue those entries."""
        self._state = OPEN  # without joining, because the cloned followers have started
        self._join = None
        if other._cursor is not None:
            self._cursor = cursor
        followers = dict.fromkeys(other._followers)
        # A closed subscription has no followers left, but its entries still refer to them.
        followers |= dict.fromkeys(
            entry.follower for entry in waiting if entry.follower is not None
        )
        clones = {follower: follower.clone(self) for follower in followers}
        for entry in reversed(waiting):
            if entry.follower is not None and entry.before is not None:
                clones[entry.follower].location = entry.before
        if not other.backlog.closed:
            self._followers = [clones[follower] for follower in other._followers]
            self._node.add(self)
        for entry in waiting:
            if self.backlog.closed:
                return
            follower = None if entry.follower is None else clones[entry.follower]
            if follower is not None and isinstance(entry.frame, EventFrame):
                self.offer(follower, entry.frame)
                # `move` has advanced such an entry past filtered events, which `offer` cannot know.
                if entry.location is not None and entry.location is not entry.frame.location:
                    self.move(follower, entry.location)
            else:
                self.backlog.force(Entry(follower, entry.frame, entry.location))
        if other.backlog.closed:
            self.evicted = other.evicted
            self.backlog.close()


class PollSubscription(Subscription):
    """The frames of a response that ends after its replay."""

    __slots__ = ()

    def _open(self) -> ControlFrame:
        return poll_open(super()._open().data, self.now_ms())

    def _pull(self) -> Entry[ChannelFollower] | None:
        entry = super()._pull()
        frame = None if entry is None else entry.frame
        if isinstance(frame, ControlFrame) and frame.type == REPLAY_COMPLETE:
            # Each channel sends this frame, and the cursor has a slot for each channel. To keep
            # the size linear, only the last of these frames has the cursor.
            frame.moves_cursor = not any(follower.is_replaying for follower in self._pulling)
        return entry


class ReplaySubscription(PollSubscription):
    """Ends once it has caught up, so that a buffering proxy passes the response on."""

    __slots__ = ()

    def take_frames(
        self, max_frames: int | None = 64, max_bytes: int = 65536, *, in_batches: bool = False
    ) -> list[tuple[bytes, Entry[ChannelFollower]]]:
        """See `Subscription.take_frames`."""
        taken = super().take_frames(max_frames, max_bytes, in_batches=in_batches)
        if self._state is OPEN and not self._pulling and not self.backlog.closed:
            self.flush_cursor()
            self.end()
        return taken


def build_share_key(
    channels: Iterable[FollowerSource],
    tags: Mapping[str, str] | None,
    caps: tuple[int, int],
    carried: tuple[bytes, ...] = (),
    *,
    raw: bool = False,
) -> Hashable:
    """Return a key that is equal for idle streams that will receive identical bytes."""
    return (*channels, None if tags is None else frozenset(tags.items()), caps, carried, raw)
