"""Feeds: subscriptions that are read as encoded SSE frames."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, cast

from tidegate.channel.event import ChannelEvent
from tidegate.channel.names import CLIENT_EVICTED, REPLAY_COMPLETE, SLOW_CLIENT_WARNING
from tidegate.stream.frames import event_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from tidegate.channel import ChannelSubscription
    from tidegate.channel.frames import EvictionReason
    from tidegate.stream.deliveries import Deliveries


LEADING_FRAMES: Final = 8192
"""Backlog limit of a group's feed. It is high because a delay there is no single client's fault."""

LEADING_BYTES: Final = 32 * 1024 * 1024
"""The corresponding limit in bytes."""

_BATCH_FRAMES: Final = 512
_BATCH_BYTES: Final = 32 * 1024


class ReadFeed(Protocol):
    """A source of encoded frames for one reader.

    All methods run on the event loop and never block.
    """

    on_ready: Callable[[], None] | None
    """Called when an armed feed has data, and always when the feed ends. It runs inside other
    subscription calls, so it must be cheap and must not raise. A single stream's callback also has
    a ``full`` attribute, true while its socket accepts no more."""

    @property
    def done(self) -> bool:
        """Whether the feed has ended and its backlog is empty."""

    @property
    def evicted(self) -> bool:
        """Whether the subscriber was evicted. The eviction frame is then last in the backlog."""

    @property
    def waiting_bytes(self) -> int:
        """Size of the queued live events in bytes."""

    def chunk(self) -> bytes:
        """Return the next batch of complete frames, or empty bytes."""

    def rest(self) -> bytes:
        """Return the current backlog as complete frames, up to a size limit."""

    def arm(self) -> bool:
        """Request an `on_ready` call. Return false if the feed already has data or has ended."""

    def disarm(self) -> None:
        """Cancel `arm`."""

    def evict(self, reason: EvictionReason) -> None:
        """Evict the subscriber for a reason detected by the writer."""

    def abort(self) -> None:
        """Drop the backlog and end the feed. Idempotent."""

    def statistics(self) -> object:
        """Return the current counters, for logging."""


class WireFeed(ReadFeed, Protocol):
    """A feed that can be shared by a group and forked."""

    def frames(self) -> list[tuple[bytes, object]]:
        """Return the next batch as (frame, token) pairs. `fork` and `put_back` take the tokens.

        A feed that is behind, and leads no group, may join several frames into one pair.
        """

    def put_back(self, unsent: Sequence[object]) -> None:
        """Requeue unwritten frames, so that they count against the backlog limit.

        `unsent` holds the trailing tokens of the last `frames` batch.
        """

    def written(
        self, batch: Sequence[tuple[bytes, object]], streams: int, ago: float = 0.0
    ) -> None:
        """Record that `batch` was written to `streams` streams, `ago` seconds ago.

        `batch` is all or part of a `frames` result. Never raises.
        """

    def eviction_frames(self) -> list[bytes]:
        """Drop the backlog and return only its slow-client warning and eviction frames."""

    @property
    def idle(self) -> bool:
        """Whether the feed is caught up and has no pending control frames."""

    def share_key(self) -> Hashable | None:
        """Return a key shared by feeds with identical future output, or ``None`` unless idle.

        Idle feeds with equal keys are interchangeable. A feed's key never changes.
        """

    def lead(self) -> None:
        """Become a group's feed, with higher backlog limits."""

    def add_subscribers(self, streams: int) -> None:
        """Adjust how many streams this feed counts as in limits. `streams` may be negative."""

    def fork(self, unsent: Sequence[object]) -> WireFeed:
        """Return an independent feed that continues from this feed's position.

        `unsent` holds the tokens of a contiguous tail of recent `frames` output. The new feed
        queues those frames as live events.
        """


def find_lagging(feed: ReadFeed | None) -> Hashable | None:
    """Return the channel on which a feed is catching up from history, if any.

    A feed reports it through an optional ``lagging`` property.
    """
    channel: Hashable | None = getattr(feed, "lagging", None)
    return channel


def adapt_closing(feed: ReadFeed | None, frame: bytes) -> bytes:
    """Return the last bytes of a stream that is closed early, normally `frame`.

    A feed for another protocol replaces them through an optional ``adapt_closing`` method. An empty
    `frame` means that a write was abandoned, so frames that the feed returned may be lost.
    """
    adapt: Callable[[bytes], bytes] | None = getattr(feed, "adapt_closing", None)
    return frame if adapt is None else adapt(frame)


class ChannelFeed:
    """Adapts a channel subscription to `WireFeed`, and aborts it when the stream must end.

    Args:
        prefix: precedes the number in ``id:`` lines.
        deliveries: optional counters for written events.
        raw: send events without their envelopes.
    """

    __slots__ = ("_caps", "_deliveries", "_prefix", "_raw", "_subscription")

    def __init__(
        self,
        subscription: ChannelSubscription,
        prefix: bytes = b"",
        deliveries: Deliveries | None = None,
        *,
        raw: bool = False,
    ) -> None:
        self._raw = raw
        self._subscription = subscription
        self._deliveries = deliveries
        self._prefix = prefix
        self._caps = subscription.caps

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """See `ChannelSubscription.on_ready`."""
        return self._subscription.on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self._subscription.on_ready = callback

    @property
    def done(self) -> bool:
        """Whether the feed has ended and its backlog is empty."""
        return self._subscription.ended

    @property
    def evicted(self) -> bool:
        """See `ChannelSubscription.evicted`."""
        return self._subscription.evicted

    @property
    def waiting_bytes(self) -> int:
        """Size of the queued live events in bytes."""
        return self._subscription.statistics().queued_bytes

    def chunk(self) -> bytes:
        """Return the next batch of complete frames, or empty bytes.

        If a replay exhausted its budget, the feed ends after ``replay_complete``. The client then
        resumes by cursor and loses nothing.
        """
        batch = self._frames(65536)
        self.written(batch, 1)
        return b"".join([frame for frame, _ in batch])

    def _take(self, max_bytes: int) -> list[ChannelEvent]:
        subscription = self._subscription
        events = subscription.take(_BATCH_FRAMES, max_bytes)
        if subscription.budget_exceeded:
            for number, event in enumerate(events):
                if event.id is None and event.type == REPLAY_COMPLETE:
                    subscription.abort()
                    return events[: number + 1]
        return events

    def frames(self) -> list[tuple[bytes, object]]:
        """See `WireFeed.frames`. Each token is the frame's event."""
        return self._frames(_BATCH_BYTES)

    def _frames(self, max_bytes: int) -> list[tuple[bytes, object]]:
        prefix = self._prefix
        events = self._take(max_bytes)
        envelopes = self._subscription.encode(events)
        return [
            (b"id: %b%d\n%b" % (prefix, event.id, event.to_raw()), event)
            if self._raw and event.id is not None
            else (event_bytes(event, envelope, prefix), event)
            for event, envelope in zip(events, envelopes, strict=True)
        ]

    def put_back(self, unsent: Sequence[object]) -> None:
        """See `WireFeed.put_back`."""
        self._subscription.put_back(cast("Sequence[ChannelEvent]", unsent))

    def written(
        self, batch: Sequence[tuple[bytes, object]], streams: int, _ago: float = 0.0
    ) -> None:
        """See `WireFeed.written`. Latency is not available for these events."""
        if self._deliveries is not None:
            events = [e for _, e in cast("Sequence[tuple[bytes, ChannelEvent]]", batch) if e.id]
            self._deliveries.events += len(events) * streams

    def eviction_frames(self) -> list[bytes]:
        """See `WireFeed.eviction_frames`."""
        frames: list[ChannelEvent] = []
        dropped: int | None = None
        while events := self._subscription.take():
            for event in events:
                if event.id is not None:
                    dropped = dropped or event.id
                elif event.type == CLIENT_EVICTED and dropped is not None:
                    # The queued events are dropped too, so the client's gap starts earlier.
                    data = event.data | {"firstDroppedId": dropped}
                    frames.append(ChannelEvent(None, event.type, data, event.meta))
                elif event.type in {SLOW_CLIENT_WARNING, CLIENT_EVICTED}:
                    frames.append(event)
        return [event_bytes(frame, frame.to_json(), self._prefix) for frame in frames]

    @property
    def idle(self) -> bool:
        """See `ChannelSubscription.idle`."""
        return self._subscription.idle

    def share_key(self) -> Hashable | None:
        """See `WireFeed.share_key`. The key covers the channel, formats and backlog limits."""
        subscription = self._subscription
        if not subscription.idle:
            return None
        return (subscription.channel, self._prefix, self._raw, self._caps)

    def lead(self) -> None:
        """See `WireFeed.lead`."""
        self._subscription.set_caps(LEADING_FRAMES, LEADING_BYTES)

    def add_subscribers(self, streams: int) -> None:
        """See `ChannelSubscription.share`."""
        self._subscription.share(streams)

    def fork(self, unsent: Sequence[object]) -> ChannelFeed:
        """See `WireFeed.fork`."""
        events = cast("list[ChannelEvent]", list(unsent))
        twin = self._subscription.fork(events, *self._caps)
        return ChannelFeed(twin, self._prefix, self._deliveries, raw=self._raw)

    def rest(self) -> bytes:
        """Return the whole backlog, which its limits keep bounded."""
        chunks: list[bytes] = []
        while chunk := self.chunk():
            chunks.append(chunk)
        return b"".join(chunks)

    def arm(self) -> bool:
        """See `ChannelSubscription.arm`."""
        return self._subscription.arm()

    def disarm(self) -> None:
        """See `ChannelSubscription.disarm`."""
        self._subscription.disarm()

    def evict(self, reason: EvictionReason) -> None:
        """See `ChannelSubscription.evict`."""
        self._subscription.evict(reason)

    def abort(self) -> None:
        """See `ChannelSubscription.abort`."""
        self._subscription.abort()

    def statistics(self) -> object:
        """See `ChannelSubscription.statistics`."""
        return self._subscription.statistics()
