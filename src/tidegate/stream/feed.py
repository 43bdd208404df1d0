"""What one stream has to say, as bytes: the side of a stream that knows its channel."""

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

__all__ = ["LEADING_BYTES", "LEADING_FRAMES", "Feed", "ReadFeed", "WireFeed"]

LEADING_FRAMES: Final = 8192
"""Frames that may wait for a sweep: what many streams share is not theirs to be slow with."""

LEADING_BYTES: Final = 32 * 1024 * 1024
"""Their bytes."""

_BATCH_FRAMES: Final = 512
_BATCH_BYTES: Final = 32 * 1024


class ReadFeed(Protocol):
    """What a stream has to say, as one reader takes it: ready bytes, and no suspension point.

    Everything is called on the event loop, and nothing waits.
    """

    on_ready: Callable[[], None] | None
    """Called when an armed feed has something to read, and whenever the end comes. It is called
    inside other calls of the subscription: it must be cheap and must not raise. A single
    stream's callback also has a ``full`` attribute, true while its socket accepts no more."""

    @property
    def done(self) -> bool:
        """Nothing waits, and nothing more will come."""

    @property
    def evicted(self) -> bool:
        """The subscriber was cut; its eviction frame is the last of what waits."""

    @property
    def waiting_bytes(self) -> int:
        """Bytes of live events that wait."""

    def chunk(self) -> bytes:
        """Return the next batch of whole frames; empty when nothing waits."""

    def rest(self) -> bytes:
        """Return what waits at this moment, bounded, as whole frames."""

    def arm(self) -> bool:
        """Say that the wire waits; ``False`` when something is there already or has ended."""

    def disarm(self) -> None:
        """Say that the wire does not wait any more."""

    def evict(self, reason: EvictionReason) -> None:
        """Cut the subscriber for a reason that only its wire knows."""

    def abort(self) -> None:
        """Drop what waits and end now. Idempotent."""

    def statistics(self) -> object:
        """Return the counters at this moment, to be logged."""


class WireFeed(ReadFeed, Protocol):
    """A subscription that one stream reads, or many together."""

    def frames(self) -> list[tuple[bytes, object]]:
        """Return the next batch as frames, each with what `fork` knows it by; empty: none waits."""

    def put_back(self, unsent: Sequence[object]) -> None:
        """Let frames wait again that could not be written: a backlog counts events, not writes.

        Args:
            unsent: the last ones of what `frames` returned last, as `fork` knows them.
        """

    def written(
        self, batch: Sequence[tuple[bytes, object]], streams: int, ago: float = 0.0
    ) -> None:
        """Count what has been written to so many streams; never raises.

        Args:
            batch: what `frames` returned, or a part of it.
            streams: how many.
            ago: how many seconds since.
        """

    def last_words(self) -> list[bytes]:
        """Drop what waits but for the warning and the eviction frame, and return these."""

    @property
    def idle(self) -> bool:
        """It has given all there is, and nothing is to be told."""

    def share_key(self) -> Hashable | None:
        """Return what it has in common with feeds that go on exactly as it does.

        ``None`` unless it is idle: two feeds with the same key at the same moment can be exchanged
        for each other. It is always the same key.
        """

    def lead(self) -> None:
        """From here on many streams are written what it gives: more may wait."""

    def weigh(self, streams: int) -> None:
        """So many more streams are written what it gives, or fewer: they count for limits."""

    def fork(self, unsent: Sequence[object]) -> WireFeed:
        """Return a feed of its own that goes on from where this one stands.

        Args:
            unsent: of the last batches of `frames` those that the new one has yet to give, all
                behind the first of them included. They wait in it as live events do.
        """


class Feed:
    """A channel's subscription, read as ready SSE frames.

    Args:
        subscription: what to read; the feed aborts it where a wire must end.
        prefix: what goes before the number in ``id:`` lines.
        deliveries: where to count what is written, if anywhere.
    """

    __slots__ = ("_caps", "_deliveries", "_prefix", "_subscription")

    def __init__(
        self,
        subscription: ChannelSubscription,
        prefix: bytes = b"",
        deliveries: Deliveries | None = None,
    ) -> None:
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
        """Nothing waits, and nothing more will come."""
        return self._subscription.ended

    @property
    def evicted(self) -> bool:
        """See `ChannelSubscription.evicted`."""
        return self._subscription.evicted

    @property
    def waiting_bytes(self) -> int:
        """Bytes of live events that wait."""
        return self._subscription.statistics().queued_bytes

    def chunk(self) -> bytes:
        """Return the next batch of whole frames; empty when nothing waits.

        Where a replay stopped at its budget the feed ends behind ``replay_complete``:
        the client resumes at its cursor, so that nothing is lost.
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
        """See `WireFeed.frames`; a frame is known by its event."""
        return self._frames(_BATCH_BYTES)

    def _frames(self, max_bytes: int) -> list[tuple[bytes, object]]:
        prefix = self._prefix
        events = self._take(max_bytes)
        envelopes = self._subscription.encode(events)
        return [
            (event_bytes(event, envelope, prefix), event)
            for event, envelope in zip(events, envelopes, strict=True)
        ]

    def put_back(self, unsent: Sequence[object]) -> None:
        """See `WireFeed.put_back`."""
        self._subscription.put_back(cast("Sequence[ChannelEvent]", unsent))

    def written(
        self, batch: Sequence[tuple[bytes, object]], streams: int, _ago: float = 0.0
    ) -> None:
        """See `WireFeed.written`; how long it took is not known of these."""
        if self._deliveries is not None:
            events = [e for _, e in cast("Sequence[tuple[bytes, ChannelEvent]]", batch) if e.id]
            self._deliveries.events += len(events) * streams

    def last_words(self) -> list[bytes]:
        """See `WireFeed.last_words`."""
        frames: list[ChannelEvent] = []
        dropped: int | None = None
        while events := self._subscription.take():
            for event in events:
                if event.id is not None:
                    dropped = dropped or event.id
                elif event.type == CLIENT_EVICTED and dropped is not None:
                    # What was to come before it does not: that is where the client's gap begins.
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
        """See `WireFeed.share_key`: the same channel, form of ids and caps."""
        subscription = self._subscription
        if not subscription.idle:
            return None
        return (subscription.channel, self._prefix, self._caps)

    def lead(self) -> None:
        """See `WireFeed.lead`."""
        self._subscription.set_caps(LEADING_FRAMES, LEADING_BYTES)

    def weigh(self, streams: int) -> None:
        """See `ChannelSubscription.share`."""
        self._subscription.share(streams)

    def fork(self, unsent: Sequence[object]) -> Feed:
        """See `WireFeed.fork`."""
        events = cast("list[ChannelEvent]", list(unsent))
        twin = self._subscription.fork(events, *self._caps)
        return Feed(twin, self._prefix, self._deliveries)

    def rest(self) -> bytes:
        """Return all that waits at this moment; the backlog's caps bound it."""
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
