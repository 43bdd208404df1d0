"""A channel subscription: its internal state and the consumer's handle."""

from __future__ import annotations

import asyncio
import warnings
import weakref
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from tidegate.channel.statistics import SubscriptionStatistics
from tidegate.errors import ConcurrentConsumers

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.channel.backlog import Backlog
    from tidegate.channel.event import ChannelEvent
    from tidegate.channel.frames import EvictionReason


_TURNS_PER_READ: Final = 8
"""Loop turns that a healthy reader may need per event, as with `asyncio.wait_for` or middleware."""


class _Host(Protocol):
    """The part of `Channel` that its subscriptions call."""

    @property
    def name(self) -> str: ...

    def _detach(self, subscriber: Subscriber) -> bool: ...

    def _share(self, subscriber: Subscriber, streams: int) -> None: ...

    def _fork(
        self, subscriber: Subscriber, unsent: list[ChannelEvent], max_queued: int, max_bytes: int
    ) -> ChannelSubscription: ...

    def _encode_for_wire(self, events: list[ChannelEvent]) -> list[bytes]: ...

    def _evict_for_wire(self, subscriber: Subscriber, reason: EvictionReason) -> None: ...


class Subscriber:
    """Internal state of one consumer.

    The channel references this object instead of the public handle, so an abandoned handle can be
    garbage-collected and its slot freed.

    Attributes:
        backlog: the queued frames.
        on_ready: wakes a stream writer; see `ChannelSubscription.on_ready`.
        has_socket: the consumer is an HTTP stream; see `ChannelSubscription.allow_bursts`.
        waiter: wakes a waiting task.
        consuming: a task is inside ``anext``.
        delivered: events taken by the consumer.
        warned: warnings sent.
        evicted: removed for being too slow.
        sharing: additional streams that receive this subscriber's frames.
        aborted: ended by the consumer.
        budget_exceeded: its replay stopped at the byte budget.
        peak_exempt: the most exempt frames that `has_lost_ground` has found in the backlog since
            the consumer last caught up.
    """

    __slots__ = (
        "_checked_delivered",
        "_read_due",
        "aborted",
        "backlog",
        "budget_exceeded",
        "channel",
        "consuming",
        "delivered",
        "evicted",
        "has_socket",
        "on_ready",
        "peak_exempt",
        "sharing",
        "waiter",
        "warned",
    )

    def __init__(self, channel: _Host, backlog: Backlog) -> None:
        self.channel = channel
        self.backlog = backlog
        self.on_ready: Callable[[], None] | None = None
        self.waiter: asyncio.Future[None] | None = None
        self.consuming = False
        self.has_socket = False
        self.delivered = 0
        self.sharing = 0
        self.warned = 0
        self.evicted = False
        self.aborted = False
        self.budget_exceeded = False
        self.peak_exempt = 0
        # For `keeps_reading`: `delivered` at its last call, and the last turn without a new read.
        self._checked_delivered = 0
        self._read_due: int | None = None

    @property
    def writable(self) -> bool:
        """Whether the consumer writes to a socket that has room."""
        return self.has_socket and not getattr(self.on_ready, "full", False)

    def keeps_reading(self, turn: int) -> bool:
        """Return whether the consumer has read recently, or has had no turn of the loop yet."""
        if self.delivered != self._checked_delivered:
            self._checked_delivered = self.delivered
            self._read_due = turn + _TURNS_PER_READ
        elif self._read_due is None:
            self._read_due = turn
        return turn <= self._read_due

    def has_lost_ground(self) -> bool:
        """At the start of a burst, return whether the consumer is behind and not catching up."""
        if not len(self.backlog):
            self.peak_exempt = 0
            return False
        if self.backlog.exempt_count < self.peak_exempt:
            return False
        self.peak_exempt = self.backlog.exempt_count
        return True

    def close(self) -> None:
        """End the subscription once its queued frames are read."""
        self.backlog.close()
        self.wake()

    def abort(self) -> None:
        """Discard queued frames and end the subscription."""
        self.aborted = True
        self.backlog.abort()
        self.wake()

    def pop(self) -> ChannelEvent | None:
        """Take the oldest frame and count it."""
        event = self.backlog.pop()
        if event is not None and event.id is not None:
            self.delivered += 1
        return event

    def wake(self) -> None:
        """Wake the waiting task or stream writer."""
        waiter = self.waiter
        if waiter is None:
            if self.on_ready is not None:
                self.on_ready()
            return
        self.waiter = None
        if not waiter.done():
            # contextlib.suppress would cost more than the rest of a delivery.
            try:  # noqa: SIM105
                waiter.set_result(None)
            except RuntimeError:
                # The consumer's loop is closed. It is evicted when its backlog fills.
                pass


class ChannelSubscription:
    """An async iterator and context manager over a channel's frames.

    Leaving an ``async for`` loop keeps the subscription open. End it with `abort` or by leaving
    ``async with``. If garbage-collected while attached, it is aborted with a `ResourceWarning`.

    Cancelling a wait never loses or duplicates a frame. Only one task may wait at a time, in the
    channel's event loop.

    To limit a wait, use `asyncio.timeout`.
    """

    __slots__ = ("__weakref__", "_subscriber")

    def __init__(self, subscriber: Subscriber) -> None:
        self._subscriber = subscriber
        # A subscription that is still open at interpreter exit is not a leak.
        weakref.finalize(self, _collected, subscriber).atexit = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.abort()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ChannelEvent:
        """Return the next frame: an event, or a control frame without an id.

        Raises:
            StopAsyncIteration: the subscription was closed, evicted or aborted, and its backlog is
                empty.
            ConcurrentConsumers: another task is already waiting.
        """
        subscriber = self._subscriber
        if subscriber.consuming:
            raise ConcurrentConsumers
        event = subscriber.pop()
        if event is not None:
            return event
        backlog = subscriber.backlog
        subscriber.consuming = True
        try:
            while not backlog.closed:
                waiter = subscriber.waiter = asyncio.get_running_loop().create_future()
                backlog.waiting = True
                # Check after setting the flag: a signal handler or finalizer may have published.
                if not len(backlog):
                    await waiter
                event = subscriber.pop()
                if event is not None:
                    return event
            raise StopAsyncIteration
        finally:
            # Reset the wait state, including on cancellation.
            backlog.waiting = False
            subscriber.waiter = None
            subscriber.consuming = False

    def abort(self) -> None:
        """Discard queued frames and unsubscribe. Idempotent, and valid before iteration starts."""
        self._subscriber.channel._detach(self._subscriber)
        self._subscriber.abort()

    def statistics(self) -> SubscriptionStatistics:
        """Return a snapshot of the counters."""
        subscriber = self._subscriber
        return SubscriptionStatistics(
            queued_frames=subscriber.backlog.live_count,
            queued_bytes=subscriber.backlog.live_bytes,
            delivered=subscriber.delivered,
            warned=subscriber.warned,
            evicted=subscriber.evicted,
        )

    # Synchronous interface for stream writers.

    @property
    def ended(self) -> bool:
        """Whether the subscription is closed and its backlog is empty."""
        return self._subscriber.backlog.closed and not len(self._subscriber.backlog)

    @property
    def evicted(self) -> bool:
        """Whether the subscriber was evicted. If so, its last frame is ``client_evicted``."""
        return self._subscriber.evicted

    @property
    def aborted(self) -> bool:
        """Whether the consumer ended the subscription."""
        return self._subscriber.aborted

    @property
    def budget_exceeded(self) -> bool:
        """Whether the replay hit its byte budget; the stream ends after ``replay_complete``."""
        return self._subscriber.budget_exceeded

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """Called when a frame arrives after `arm`, and when the subscription ends.

        It runs inside ``publish``, ``close`` or ``abort``, so it must be fast and must not raise or
        call the channel.
        """
        return self._subscriber.on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self._subscriber.on_ready = callback

    def allow_bursts(self) -> None:
        """Count events against the caps only while the socket is full or the ring is outrun.

        The writer reports a full socket through a ``full`` attribute on its `on_ready` callback.
        """
        self._subscriber.has_socket = True

    def arm(self) -> bool:
        """Request `on_ready` for the next frame, which is exempt from the backlog limits.

        Returns ``False`` if frames are already queued or the subscription has ended.
        """
        backlog = self._subscriber.backlog
        # Set the flag before checking: a signal handler or finalizer may publish in between.
        backlog.waiting = True
        if len(backlog) or backlog.closed:
            backlog.waiting = False
        else:
            backlog.rest()
        return backlog.waiting

    def disarm(self) -> None:
        """Cancel `arm`."""
        self._subscriber.backlog.waiting = False

    def take(self, max_frames: int = 64, max_bytes: int = 65536) -> list[ChannelEvent]:
        """Remove and return up to `max_frames` queued frames, in order.

        Stops once `max_bytes` is reached, so an oversized first frame is still returned. Frames
        that are not yet encoded count as 0 bytes.
        """
        frames: list[ChannelEvent] = []
        size = 0
        while len(frames) < max_frames and size < max_bytes:
            event = self._subscriber.pop()
            if event is None:
                break
            frames.append(event)
            size += event.known_size
        return frames

    def encode(self, events: list[ChannelEvent]) -> list[bytes]:
        """Return the JSON envelopes of `events`.

        Diagnostics for unserializable events are deferred, because a callback could close the
        stream that the caller is writing to.
        """
        return self._subscriber.channel._encode_for_wire(events)

    def put_back(self, events: Sequence[ChannelEvent]) -> None:
        """Requeue unwritten events. They must be a suffix of the latest `take` result."""
        subscriber = self._subscriber
        subscriber.backlog.put_back(events)
        subscriber.delivered -= sum(event.id is not None for event in events)

    @property
    def idle(self) -> bool:
        """Whether the subscription is open, caught up and has no active warning."""
        backlog = self._subscriber.backlog
        return not (len(backlog) or backlog.closed or backlog.warned)

    @property
    def channel(self) -> Any:
        """The `Channel` that this subscription belongs to."""
        return self._subscriber.channel

    @property
    def caps(self) -> tuple[int, int]:
        """The backlog limits, in live frames and bytes."""
        backlog = self._subscriber.backlog
        return backlog.max_frames, backlog.max_bytes

    def set_caps(self, max_frames: int, max_bytes: int) -> None:
        """Change the backlog limits, for a subscription shared by many streams."""
        self._subscriber.backlog.set_caps(max_frames, max_bytes)

    def share(self, streams: int) -> None:
        """Add or subtract streams that share this subscription. Each counts as a subscriber."""
        self._subscriber.channel._share(self._subscriber, streams)

    def fork(
        self, unsent: list[ChannelEvent], max_frames: int, max_bytes: int
    ) -> ChannelSubscription:
        """Create a subscription at the same position, with its own backlog limits.

        It first receives `unsent`, events already taken from this subscription. ``max_subscribers``
        is not checked, because the stream was already admitted while sharing this one.
        """
        return self._subscriber.channel._fork(self._subscriber, unsent, max_frames, max_bytes)

    def evict(self, reason: EvictionReason) -> None:
        """Evict the subscriber for a reason detected by its writer, unless it has already ended.

        As with an overflow, this queues ``client_evicted`` and emits a diagnostic.
        """
        self._subscriber.channel._evict_for_wire(self._subscriber, reason)


def _collected(subscriber: Subscriber) -> None:
    if subscriber.channel._detach(subscriber):
        subscriber.abort()
        warnings.warn(
            f"a subscription of channel {subscriber.channel.name!r} was garbage-collected; "
            "end it with abort() or 'async with'",
            ResourceWarning,
            stacklevel=2,
        )
