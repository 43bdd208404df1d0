"""One subscriber of a channel: the record that it feeds, and the consumer's handle."""

from __future__ import annotations

import asyncio
import warnings
import weakref
from typing import TYPE_CHECKING, Any, Protocol, Self

from tidegate.channel.statistics import SubscriptionStatistics
from tidegate.errors import ConcurrentConsumers

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.channel.backlog import Backlog
    from tidegate.channel.event import ChannelEvent
    from tidegate.channel.frames import EvictionReason

__all__ = ["ChannelSubscription", "Subscriber"]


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
    """What a channel knows of one consumer. Not public: consumers hold the handle.

    The channel holds this record and not the handle, so that a handle that nobody holds
    any more can be collected and its place freed.

    Attributes:
        backlog: its queue.
        on_ready: a wire's way of waiting, see `ChannelSubscription.on_ready`.
        has_socket: the consumer is an HTTP stream; see `ChannelSubscription.allow_bursts`.
        waiter: a task's way of waiting.
        consuming: a task is inside ``anext``.
        delivered: events taken by the consumer.
        warned: warnings given to it.
        evicted: it was cut because it was too slow.
        sharing: streams beyond the first one that are written what this one takes.
        aborted: its consumer ended it.
        budget_exceeded: its replay stopped at the byte budget.
    """

    __slots__ = (
        "aborted",
        "backlog",
        "budget_exceeded",
        "channel",
        "consuming",
        "delivered",
        "evicted",
        "has_socket",
        "on_ready",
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

    @property
    def writable(self) -> bool:
        """Whether the consumer writes to a socket that has room."""
        return self.has_socket and not getattr(self.on_ready, "full", False)

    def close(self) -> None:
        """Let the consumer take what waits, then end."""
        self.backlog.close()
        self.wake()

    def abort(self) -> None:
        """Drop what waits and end."""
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
        """Tell the consumer that it need not wait any more."""
        waiter = self.waiter
        if waiter is None:
            if self.on_ready is not None:
                self.on_ready()
            return
        self.waiter = None
        if not waiter.done():
            # contextlib.suppress would cost more than the rest: 0.3 µs a delivery.
            try:  # noqa: SIM105
                waiter.set_result(None)
            except RuntimeError:
                # The loop was closed under its consumer: the backlog fills and evicts it.
                pass


class ChannelSubscription:
    """A consumer's hold on a channel: its own async iterator and an async context manager.

    Iterate it with ``async for``; leaving the loop does not end it, so that a consumer can
    go on later. End it with `abort`, or by leaving ``async with``. A subscription that is
    garbage-collected while attached is aborted, with a `ResourceWarning`.

    Waiting for the next frame may be cancelled at any moment: nothing is lost and nothing
    counted twice. Only one task may wait at a time. All of it belongs to the event loop
    in which the channel is used.
    """

    __slots__ = ("__weakref__", "_subscriber")

    def __init__(self, subscriber: Subscriber) -> None:
        self._subscriber = subscriber
        # Exit of the interpreter is no leak.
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
            StopAsyncIteration: the channel closed, the subscriber was evicted or aborted,
                and what had waited was taken.
            ConcurrentConsumers: another task waits already.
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
                # Only now: a signal handler or a finalizer may have published before.
                if not len(backlog):
                    await waiter
                event = subscriber.pop()
                if event is not None:
                    return event
            raise StopAsyncIteration
        finally:
            # Cancelled or served: neither may leave a trace.
            backlog.waiting = False
            subscriber.waiter = None
            subscriber.consuming = False

    def abort(self) -> None:
        """Drop what waits and end now. Idempotent; also before the first ``anext``."""
        self._subscriber.channel._detach(self._subscriber)
        self._subscriber.abort()

    def statistics(self) -> SubscriptionStatistics:
        """Return the counters at this moment."""
        subscriber = self._subscriber
        return SubscriptionStatistics(
            queued_frames=subscriber.backlog.live_count,
            queued_bytes=subscriber.backlog.live_bytes,
            delivered=subscriber.delivered,
            warned=subscriber.warned,
            evicted=subscriber.evicted,
        )

    # -- for wires: the same frames without a suspension point --------------------------

    @property
    def ended(self) -> bool:
        """Nothing waits, and nothing more will come."""
        return self._subscriber.backlog.closed and not len(self._subscriber.backlog)

    @property
    def evicted(self) -> bool:
        """The subscriber was cut; its eviction frame is the last of what waits."""
        return self._subscriber.evicted

    @property
    def aborted(self) -> bool:
        """The subscription was ended by its own side."""
        return self._subscriber.aborted

    @property
    def budget_exceeded(self) -> bool:
        """The replay stopped at its byte budget: a wire ends after ``replay_complete``."""
        return self._subscriber.budget_exceeded

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """Called when an armed wire has something to take, and whenever the end comes.

        Called inside ``publish``, ``close`` or ``abort``: it must be cheap, and must
        neither raise nor call the channel back.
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
        """Say that the wire waits: the next frame is handed over uncounted, with `on_ready`.

        Returns:
            Whether it waits now; ``False`` when something is there already or has ended.
        """
        backlog = self._subscriber.backlog
        # In this order: a signal handler or a finalizer may publish in between.
        backlog.waiting = True
        if len(backlog) or backlog.closed:
            backlog.waiting = False
        else:
            backlog.rest()
        return backlog.waiting

    def disarm(self) -> None:
        """Say that the wire does not wait any more."""
        self._subscriber.backlog.waiting = False

    def take(self, max_frames: int = 64, max_bytes: int = 65536) -> list[ChannelEvent]:
        """Take at once what waits, in order.

        Args:
            max_frames: the most frames to take.
            max_bytes: no further frame is taken once those taken have as many bytes;
                frames not encoded yet count nothing. The first always comes.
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
        """Return the envelopes of what was taken.

        What cannot be encoded is reported when the caller is done: a callback may end the very
        stream that it writes to.
        """
        return self._subscriber.channel._encode_for_wire(events)

    def put_back(self, events: Sequence[ChannelEvent]) -> None:
        """Let wait again what was taken last and could not be written.

        Args:
            events: the last ones of what `take` returned last, in their order.
        """
        subscriber = self._subscriber
        subscriber.backlog.put_back(events)
        subscriber.delivered -= sum(event.id is not None for event in events)

    @property
    def idle(self) -> bool:
        """It has had all there is, and nothing else is to be told to it."""
        backlog = self._subscriber.backlog
        return not (len(backlog) or backlog.closed or backlog.warned)

    @property
    def channel(self) -> Any:
        """Whose it is."""
        return self._subscriber.channel

    @property
    def caps(self) -> tuple[int, int]:
        """How many live frames may wait, and how many bytes of them."""
        backlog = self._subscriber.backlog
        return backlog.max_frames, backlog.max_bytes

    def set_caps(self, max_frames: int, max_bytes: int) -> None:
        """Let more wait: for a wire that many streams share."""
        self._subscriber.backlog.set_caps(max_frames, max_bytes)

    def share(self, streams: int) -> None:
        """Count streams that come to be written what this one takes, or leave.

        They count as subscribers of the channel.
        """
        self._subscriber.channel._share(self._subscriber, streams)

    def fork(
        self, unsent: list[ChannelEvent], max_frames: int, max_bytes: int
    ) -> ChannelSubscription:
        """Return a subscription that goes on from where this one stands, with other caps.

        It is attached whatever ``max_subscribers`` says: it is for a stream that has shared
        this one.

        Args:
            unsent: events that this one took last and that the new one has yet to get.
            max_frames: its live frames that may wait.
            max_bytes: their bytes.
        """
        return self._subscriber.channel._fork(self._subscriber, unsent, max_frames, max_bytes)

    def evict(self, reason: EvictionReason) -> None:
        """Cut the subscriber for a reason that only its wire knows.

        As with an overflow it is told by a ``client_evicted`` frame behind what waits, and
        the channel's diagnostics are. Without effect on one that has ended.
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
