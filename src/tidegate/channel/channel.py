"""`Channel`: one ordered, resumable stream of events in one process.

Every event ends in `_publish_now`, which gives it the next id, appends it to the ring, and offers
it to each subscriber's backlog. It gets there on one of three paths:

loop
    `publish` calls `_publish_in_order`, which first flushes the events that threads have handed
    over. The caller's own event follows before the call returns.
thread
    `publish_threadsafe` only queues the event in the `Handoff`, so it has no id yet. The loop takes
    that queue in batches: a slice per turn, or all of it in a flush. `_publish_handed_over` passes
    each event to `_publish_now`, through `publish` unless the thread has encoded its data. While
    the channel has no loop, the calling thread does this itself, under a lock.
re-entrant
    A signal handler, finalizer or serializer calls `publish` during another call or a batch. Its
    event waits in ``_deferred`` until the outer call, and then the threads' events, are done.

The ordering rule: once `publish` or `publish_threadsafe` has returned on an open channel, no later
publish or close overtakes its event. Only a deferred event can be passed: by a thread's event, or
by a call from ``on_diagnostic``, whose `close` drops it. Every subscriber sees the ids in order.

A channel passes through three states:

open
    It accepts events and subscribers.
closing
    `close` has set ``_closing``, so `closed` is true and new events are dropped. The events that it
    has accepted are still published, and then a session's final event (`_publish_reserved`). This
    state outlasts `close` only if they must wait, as when `close` itself is re-entrant.
closed
    `_finish_close` has set ``_closed``. Subscribers read what they have queued, and then stop.

`_offer` warns and evicts slow subscribers. Read ``handoff.py`` next for the threads' queue,
``replay.py`` for a resume, and ``lifecycle.py`` for what sessions use.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import sys
import time
import weakref
from asyncio import _get_running_loop
from collections import deque
from collections.abc import Mapping  # noqa: TC003 - tools evaluate the hints of `publish`
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from tidegate.channel.backlog import Backlog
from tidegate.channel.diagnostics import Diagnostics
from tidegate.channel.event import ChannelEvent, encode_mutable, stamped_meta
from tidegate.channel.frames import client_evicted, slow_client_warning
from tidegate.channel.handoff import Handoff
from tidegate.channel.names import escape_type, is_event_type
from tidegate.channel.options import checked_integer, checked_ring_size
from tidegate.channel.overrides import wrap_override
from tidegate.channel.replay import plan_replay
from tidegate.channel.ring import Ring
from tidegate.channel.statistics import ChannelStatistics
from tidegate.channel.subscription import ChannelSubscription, Subscriber
from tidegate.errors import SubscriberLimitExceeded

if TYPE_CHECKING:
    from collections.abc import Callable

    from msgspec import Raw

    from tidegate.channel.budget import MemoryBudget
    from tidegate.channel.diagnostics import DiagnosticCallback
    from tidegate.channel.frames import EvictionReason, Threshold


_log = logging.getLogger("tidegate.channel")

_MAX_KNOWN_TYPES: Final = 1024
_ABSENT: Final = object()


class Channel:
    """An ordered event stream with a bounded replay buffer and multiple subscribers.

    Event ids are consecutive, by default from 1. A subscriber that resumes with its last id gets
    the missed events, or ``state_resync_required`` if they are gone. A slow subscriber is warned,
    then evicted (``client_evicted``); it never blocks the publisher.

    Except for `publish_threadsafe`, use a channel from one event loop. Its methods never suspend.
    It owns no tasks and may outlive the loop.

    A subclass may override `publish`, which then also receives the events of `publish_threadsafe`,
    and `close`. Each instance wraps these overrides, so that waiting events of threads are
    published before an override starts, and never inside it.

    Args:
        name: used in logs and errors.
        ring_size: events kept for replay, 0 to 1,000,000.
        max_ring_bytes: bytes of events kept for replay; ``None`` for no bound. To measure the
            size, `publish` encodes each event.
        budget: a memory limit shared with other channels, usually `history_budget`. That is the
            process's memory budget, which sessions use too.
        max_subscribers: concurrent subscribers. Each open HTTP stream counts as one.
        max_queued: backlog limit per subscriber, in live frames.
        max_queued_bytes: backlog limit per subscriber, in bytes.
        replay_budget_bytes: maximum size of one replay.
        on_diagnostic: called with a `DiagnosticKind` and its data; by default these are logged to
            ``tidegate.channel``. It may publish, subscribe, abort or close. Its exceptions are
            logged and ignored.
        clock: returns the Unix time in seconds.
        epoch: identifies this channel's id sequence. The default is random, and is regenerated in a
            forked process.
        start_after: the last id of a channel that this channel replaces. The ids continue after it.
            The cursor 0 also means this position, and a cursor between the two gets a resync.
            A resync frame reports this id as ``startAfter``.

    Raises:
        TypeError: an option has the wrong type (a bool is not an integer).
        ValueError: an option is out of its range.
    """

    def __init__(
        self,
        name: str = "",
        *,
        ring_size: int = 8000,
        max_ring_bytes: int | None = None,
        budget: MemoryBudget | None = None,
        max_subscribers: int = 64,
        max_queued: int = 256,
        max_queued_bytes: int = 2 * 1024 * 1024,
        replay_budget_bytes: int = 8 * 1024 * 1024,
        on_diagnostic: DiagnosticCallback | None = None,
        clock: Callable[[], float] = time.time,
        epoch: str | None = None,
        start_after: int = 0,
    ) -> None:
        if not isinstance(name, str):
            raise TypeError(f"name must be a string, not {type(name).__name__}")
        if on_diagnostic is not None and not callable(on_diagnostic):
            raise TypeError("on_diagnostic must be callable")
        if max_ring_bytes is not None:
            checked_integer("max_ring_bytes", max_ring_bytes, 1)
        elif budget is not None:
            max_ring_bytes = sys.maxsize  # a ring measures events only if it has a limit
        # With 30 attributes or more, CPython reads them more slowly, which shows in `publish`.
        self._name = name
        ring_size = checked_ring_size(ring_size, stacklevel=2)
        self._max_subscribers = checked_integer("max_subscribers", max_subscribers, 1)
        self._max_queued = checked_integer("max_queued", max_queued, 1)
        self._max_queued_bytes = checked_integer("max_queued_bytes", max_queued_bytes, 1)
        self._replay_budget = checked_integer("replay_budget_bytes", replay_budget_bytes, 1)
        self._epoch_pid = os.getpid() if epoch is None else None
        if epoch is None:
            epoch = secrets.token_hex(8)
        elif not isinstance(epoch, str):
            raise TypeError(f"epoch must be a string, not {type(epoch).__name__}")
        elif not epoch:
            raise ValueError("epoch must not be empty")
        self._epoch = epoch
        self._clock = clock
        checked_integer("start_after", start_after, 0)
        self._ring = Ring(ring_size, max_ring_bytes, start_after)
        self._budget = budget
        self._subscribers: dict[Subscriber, object] = {}
        # Fan-out iterates over a snapshot, rebuilt only when the subscribers change.
        self._snapshot: tuple[Subscriber, ...] | None = ()
        self._diagnostics = Diagnostics(name, on_diagnostic)
        self._failed: list[Subscriber] = []  # may have missed an event, so they must be closed
        # Re-entrant calls from signal handlers, finalizers or custom serializers would see
        # inconsistent state, so they are deferred. So are calls during a batch of the handoff,
        # which would overtake the rest of that batch.
        self._busy = False
        self._deferred: deque[tuple[Any, ...]] = deque()
        self._known_types: set[object] = set()
        self._closing = False
        self._replays_when_closed = False
        self._closed = False
        # The subscribers of a closed channel, until they are aborted or garbage-collected.
        self._late_readers: set[Subscriber] = set()
        # A session sets these three through ``lifecycle.py``. The last two are cleared when used.
        self._on_close: Callable[[], None] | None = None
        self._on_drop: Callable[[], None] | None = None
        self._final_event: tuple[str, Any] | None = None
        self._evicted = 0
        self._warned = 0
        # Additional streams that share an existing subscriber.
        self._sharing = 0
        # All events share this weak reference, so they do not keep the channel alive.
        self._weak = weakref.ref(self)
        self._handoff = Handoff(self._publish_handed_over, self._finish_batch)
        for method in "publish", "close":
            if self._overrides(method):
                wrap_override(self, method, self._handoff, self._catch_up)
        self._bind_loop()

    # Properties and statistics.

    @property
    def name(self) -> str:
        """The name given at construction."""
        return self._name

    @property
    def epoch(self) -> str:
        """Identifies this channel's id sequence. Ids from another epoch are not comparable."""
        if self._epoch_pid is not None and self._epoch_pid != os.getpid():
            # After a fork, parent and child assign the same ids to different events.
            self._epoch = secrets.token_hex(8)
            self._epoch_pid = os.getpid()
        return self._epoch

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closing

    @property
    def start_after(self) -> int:
        """The id that precedes the channel's first event; 0 unless it replaces another channel."""
        return self._ring.start_after

    @property
    def last_event_id(self) -> int:
        """The id of the newest event; `start_after` before the first."""
        return self._ring.last

    @property
    def first_event_id(self) -> int:
        """The id of the oldest event that can be replayed; ``last_event_id + 1`` if none."""
        return self._ring.first

    @property
    def ring_size(self) -> int:
        """The maximum number of events retained for replay."""
        return self._ring.capacity

    @property
    def max_subscribers(self) -> int:
        """The maximum number of concurrent subscribers."""
        return self._max_subscribers

    def statistics(self) -> ChannelStatistics:
        """Return a snapshot of the counters."""
        return ChannelStatistics(
            subscribers=self._streams,
            ring_events=len(self._ring),
            ring_bytes=self._ring.bytes,
            last_event_id=self._ring.last,
            published=self._ring.last - self._ring.start_after,
            evicted=self._evicted,
            warned=self._warned,
        )

    def __repr__(self) -> str:
        state = "closed" if self.closed else f"{self._streams} subscribers"
        return f"<Channel {self._name!r} at {self._ring.last}, {state}>"

    # Publishing.

    def publish(
        self,
        type: str,  # noqa: A002 - the name of the field on the wire
        data: Any = None,
        *,
        meta: Mapping[str, Any] | None = None,
        originator_client_id: str | None = None,
    ) -> ChannelEvent | None:
        """Append an event and queue it for every subscriber. Never raises or waits.

        The event follows those that `publish_threadsafe` has accepted.

        Args:
            type: 1 to 128 characters from ``A-Z a-z 0-9 . _ : -``, and not ``open``, ``error`` or a
                reserved name. An invalid type triggers a diagnostic and is sent as
                ``event_unserializable``.
            data: any JSON-serializable value. HTTP clients receive it as it is now. In-process
                subscribers receive the object itself.
            meta: copied into the envelope's ``_meta``; ignored unless it is a mapping. A finite
                numeric ``serverTimestamp`` is preserved.
            originator_client_id: the client that caused the event.

        Returns:
            The event, or ``None`` if the channel is closed. A re-entrant call, for example from a
            signal handler or finalizer, also returns ``None``; its event is published when the
            outer call finishes.
        """
        try:
            handoff = self._handoff
            if handoff.thread and handoff.thread == get_ident() and not self._busy:
                # It is this event's turn, even if `close` has been called meanwhile.
                return self._publish_now(type, data, meta, originator_client_id)
            loop = handoff.loop
            if loop is not None and loop.is_running():
                return self._publish_in_order(type, data, meta, originator_client_id)
            # Until the channel has a loop, `publish_threadsafe` publishes in its own thread.
            with handoff.lock:
                if _get_running_loop() is not None:
                    self._bind_loop()
                return self._publish_in_order(type, data, meta, originator_client_id)
        except RecursionError:
            # The stack overflowed before any state changed.
            return None

    def publish_threadsafe(
        self,
        type: str,  # noqa: A002
        data: Any = None,
        *,
        meta: Mapping[str, Any] | None = None,
        originator_client_id: str | None = None,
    ) -> None:
        """Publish from any thread; the order of one thread's calls is kept; never raises.

        The event is handed to the event loop that uses the channel. While there is none, it goes
        straight into the ring. If over a million events are waiting for the loop, it is dropped
        and ``threadsafe_dropped`` is reported in the calling thread.

        Nothing that happens later overtakes the event. A `publish`, a `close`, a session's deletion
        and a shutdown all publish the waiting events first. While a thread is more than 8,192
        events ahead of the loop, each of its calls pauses for a millisecond.
        """
        if self._closing:
            self._report_drop()
            return
        # The thread may change the data before the loop gets to it. But so may an override of
        # `publish`, for example to redact it, and that change must reach the clients.
        is_overridden = "publish" in vars(self) or self._overrides("publish")
        encoded = None if is_overridden else encode_mutable(data)
        reason = self._handoff.put((type, data, meta, originator_client_id, encoded))
        if reason is not None:
            self._diagnostics.emit_from_thread(
                "threadsafe_dropped", {"type": escape_type(type), "reason": reason}
            )

    def _publish_handed_over(self, call: tuple[Any, ...]) -> None:
        if self._closed:  # the thread's call coincided with `close`
            self._report_drop()
            return
        event_type, data, meta, originator_client_id, encoded = call
        try:
            if encoded is None or self._busy:
                # Through the public method, which a subclass may override to redact or save events.
                self.publish(event_type, data, meta=meta, originator_client_id=originator_client_id)
            else:
                self._publish_now(event_type, data, meta, originator_client_id, encoded=encoded)
        except Exception:  # noqa: BLE001 - from such an override
            _log_failure("channel %r: an event could not be published", self._name)

    def _publish_reserved(self, type: str, data: Any = None) -> ChannelEvent | None:  # noqa: A002
        """Publish an event with a reserved type, such as ``session_closed``."""
        return self._publish_now(type, data, None, None, reserved=True)

    def _finish_batch(self) -> None:
        """Do what was postponed while the events of threads were published."""
        if not self._busy:
            self._diagnostics.flush()
            self._run_deferred()

    def _catch_up(self) -> bool:
        """Publish the events that threads have handed over. Return false if that must wait."""
        if self._busy or self._handoff.in_batch:
            return False
        return self._handoff.flush()

    def _overrides(self, method: str) -> bool:
        return getattr(type(self), method) is not getattr(Channel, method)

    def _report_drop(self) -> None:
        on_drop = self._on_drop
        self._on_drop = None  # first, because a log handler may publish
        if on_drop is not None:
            with contextlib.suppress(Exception):
                on_drop()

    def _publish_in_order(
        self,
        type: str,  # noqa: A002
        data: Any,
        meta: object,
        originator_client_id: str | None,
    ) -> ChannelEvent | None:
        if self._closing:
            self._report_drop()
            return None
        if self._busy or self._handoff.in_batch:
            self._deferred.append((type, data, meta, originator_client_id))
            return None
        if self._handoff.is_scheduled and not self._overrides("publish"):
            self._handoff.flush()
        event = self._publish_now(type, data, meta, originator_client_id)
        if self._deferred or self._closing:
            self._run_deferred()
        return event

    def _run_deferred(self) -> None:
        """Run the calls deferred by re-entrancy."""
        if self._deferred:
            self._catch_up()
        while True:
            try:
                call = self._deferred.popleft()
            except IndexError:
                # Checking first would race with a signal handler that also drains the queue.
                break
            self._publish_now(*call)
        if self._closing:
            self._finish_close()

    def _publish_now(
        self,
        type: str,  # noqa: A002
        data: Any,
        meta: object,
        originator_client_id: str | None,
        *,
        reserved: bool = False,
        encoded: Raw | None = None,
    ) -> ChannelEvent | None:
        self._busy = True
        done = False
        try:
            event = self._append(
                type, data, meta, originator_client_id, reserved=reserved, encoded=encoded
            )
            if event is not None:
                self._fan_out(event)
            done = True
        finally:
            self._busy = False
            if not done:
                # After a KeyboardInterrupt, for example, any subscriber may have missed the event.
                self._failed.extend(self._subscribers)
        if event is None:
            return None
        try:
            if self._failed:
                self._close_failed()
            if self._budget is not None:
                self._budget.update(self._ring)
            self._queue_report(event)
            if not self._handoff.in_batch:
                self._diagnostics.flush()
        except RecursionError:
            return event
        except Exception:  # noqa: BLE001 - out of memory
            _log_failure("channel %r: a diagnostic could not be reported", self._name)
        return event

    def _append(
        self,
        type: str,  # noqa: A002
        data: Any,
        meta: object,
        originator_client_id: str | None,
        *,
        reserved: bool,
        encoded: Raw | None,
    ) -> ChannelEvent | None:
        if self._closed:
            return None
        try:
            if self._failed:
                self._close_failed()
            if type.__class__ is not str and isinstance(type, str):
                # Use the plain value of a subclass such as StrEnum for encoding and comparison.
                type = str.__str__(type)  # noqa: A001
            event = ChannelEvent(
                self._ring.last + 1,
                type,
                data,
                stamped_meta(meta, self._now_ms()),
                originator_client_id,
                sound=reserved or self._is_valid_type(type),
                owner=self._weak,
            )
            event._freeze(encoded)  # noqa: SLF001 - between the event and its channel
            while self._snapshot is None:
                # Building the tuple can trigger garbage collection, which may remove a subscriber.
                with contextlib.suppress(RuntimeError):
                    self._snapshot = tuple(self._subscribers)
            self._ring.append(event)
        except RecursionError:
            # No event was published and no id consumed. Logging would overflow the stack too.
            return None
        except Exception:  # noqa: BLE001 - a custom dict or clock, out of memory
            _log_failure("channel %r: an event could not be published", self._name)
            return None
        return event

    def _fan_out(self, event: ChannelEvent) -> None:
        for subscriber in self._snapshot or ():
            try:
                self._offer(subscriber, event)
            except Exception:  # noqa: BLE001 - stack overflow or out of memory
                # Disconnect it before the next event to avoid a silent gap. Only record it here,
                # because another call could overflow the stack again.
                self._failed.append(subscriber)

    def _is_valid_type(self, type_: object) -> bool:
        if type_.__class__ is str and type_ in self._known_types:
            return True
        if not is_event_type(type_):
            return False
        # Bound the cache in case every event has a different type.
        if len(self._known_types) < _MAX_KNOWN_TYPES:
            self._known_types.add(type_)
        return True

    def _close_failed(self) -> None:
        while self._failed:
            subscriber = self._failed[-1]
            self._detach(subscriber)
            subscriber.close()
            self._failed.pop()

    def _queue_report(self, event: ChannelEvent) -> None:
        """Queue one diagnostic if the event is known to be unserializable."""
        if event.claim_report():
            failure = event._describe_failure()  # noqa: SLF001 - between the event and its channel
            self._diagnostics.add("event_unserializable", failure)

    def _report(self, event: ChannelEvent) -> None:
        """Report an unserializable event once, as soon as the channel's state is consistent."""
        self._queue_report(event)
        if not self._busy:
            self._diagnostics.flush()

    def _offer(self, subscriber: Subscriber, event: ChannelEvent) -> None:
        """Queue an event for a subscriber, and warn or evict it at its limits.

        The limits exist to remove consumers that read too slowly. But a consumer can only read
        when the event loop gives it a turn, and a publisher can queue thousands of events between
        two turns. Counting those events would evict a healthy consumer, so two kinds are exempt:

        - Any event for an HTTP stream whose socket has room. A slow client fills its socket, and
          its events count from then on.
        - An event from another thread, for an in-process consumer that keeps reading. A *burst* is
          the events that threads hand over until the loop has caught up with them. If the consumer
          is behind and not catching up when a burst starts, the burst's first event counts. A
          consumer that is slower than a steady thread therefore still reaches its limits.

        Both exemptions end when the consumer is further behind than the ring's length, plus the
        events from threads for which it has had no turn. The ring or the handoff would hold that
        many events anyway, so memory stays bounded.
        """
        backlog = subscriber.backlog
        waited = backlog.waiting
        if waited:
            subscriber.peak_exempt = 0
            is_exempt = False
        elif self._handoff.in_batch:
            is_exempt = self._can_take_burst(subscriber)
        elif subscriber.writable:
            beyond_ring = len(backlog) - len(self._ring)
            is_exempt = beyond_ring < 0 or self._handoff.excuses_lag(beyond_ring)
        else:
            is_exempt = False
        if is_exempt:
            # Queue it like a replayed event. Encoding now lets `take` limit a batch in bytes.
            event.to_json()
            backlog.force_push(event)
            return
        reason = backlog.push(event)
        if waited:
            subscriber.wake()
        if reason is not None:
            self._evict(subscriber, reason, event)
            return
        threshold = backlog.due_warning()
        if threshold is not None:
            self._warn(subscriber, threshold, event)

    def _can_take_burst(self, subscriber: Subscriber) -> bool:
        """Return whether a thread's event is exempt from a subscriber's limits."""
        handoff = self._handoff
        if not handoff.excuses_lag(subscriber.backlog.exempt_count - len(self._ring)):
            return False
        if subscriber.writable:
            return True
        is_reading = handoff.is_flushing or subscriber.keeps_reading(handoff.slices)
        # A steady thread sends many short bursts, often of one event. If all were exempt, a slow
        # reader would never reach its limits, so a burst counts as one event.
        if handoff.starts_burst and subscriber.has_lost_ground():
            return False
        return is_reading

    def _warn(self, subscriber: Subscriber, threshold: Threshold, event: ChannelEvent) -> None:
        backlog = subscriber.backlog
        assert event.id is not None  # noqa: S101 - only live events are offered
        frame = slow_client_warning(
            self._now_ms(),
            queue_size=backlog.live_count,
            queued_bytes=backlog.live_bytes,
            max_queued=backlog.max_frames,
            max_queued_bytes=backlog.max_bytes,
            last_event_id=event.id,
            threshold=threshold,
        )
        self._warned += 1
        subscriber.warned += 1
        subscriber.backlog.force_push(frame)
        self._diagnostics.add("slow_client_warning", frame.data)

    def _evict(
        self, subscriber: Subscriber, reason: EvictionReason, rejected: ChannelEvent | None
    ) -> None:
        backlog = subscriber.backlog
        first_dropped = backlog.first_id() if rejected is None else rejected.id
        frame = client_evicted(
            self._now_ms(),
            reason=reason,
            queue_size=backlog.live_count,
            queued_bytes=backlog.live_bytes,
            max_queued=backlog.max_frames,
            max_queued_bytes=backlog.max_bytes,
            event_bytes=(
                rejected.size if rejected is not None and reason == "queue_bytes_overflow" else None
            ),
            first_dropped_id=self._ring.last + 1 if first_dropped is None else first_dropped,
        )
        self._evicted += 1
        subscriber.evicted = True
        subscriber.backlog.force_push(frame)
        self._detach(subscriber)
        subscriber.close()
        self._diagnostics.add("client_evicted", frame.data)

    def _evict_for_wire(self, subscriber: Subscriber, reason: EvictionReason) -> None:
        if not subscriber.backlog.closed:
            self._evict(subscriber, reason, None)
            self._flush_soon()

    def _encode_for_wire(self, events: list[ChannelEvent]) -> list[bytes]:
        self._busy = True
        try:
            return [event.to_json() for event in events]
        finally:
            self._busy = False
            self._flush_soon()
            self._run_deferred()

    # Subscribing.

    def subscribe(
        self,
        *,
        last_event_id: int | None = None,
        epoch: str | None = None,
        max_queued: int | None = None,
    ) -> ChannelSubscription:
        """Attach a subscriber, which receives every event published after this call.

        Args:
            last_event_id: replay the events after this id, followed by ``replay_complete``. Use 0
                for all retained events, or ``None`` for live events only.
            epoch: the epoch of that id, if known.
            max_queued: overrides the channel's backlog limit for this subscriber.

        Returns:
            The subscription. If the channel is closed, it ends without live events.

        Raises:
            SubscriberLimitExceeded: there are ``max_subscribers`` already.
            TypeError: an argument has the wrong type (a bool is not an integer).
            ValueError: ``last_event_id`` is negative or ``max_queued`` below 1.
            RuntimeError: called by a signal handler or a finalizer that interrupted
                another call of this channel.
        """
        if last_event_id is not None:
            checked_integer("last_event_id", last_event_id, 0)
        if epoch is not None and not isinstance(epoch, str):
            raise TypeError(f"epoch must be a string, not {type(epoch).__name__}")
        if max_queued is None:
            max_queued = self._max_queued
        backlog = Backlog(checked_integer("max_queued", max_queued, 1), self._max_queued_bytes)
        subscriber = Subscriber(self, backlog)
        if self.closed:
            if self._replays_when_closed and last_event_id is not None:
                self._replay(subscriber, last_event_id, epoch)
            backlog.close()
            self._late_readers.add(subscriber)
            return ChannelSubscription(subscriber)
        if self._streams >= self._max_subscribers:
            raise SubscriberLimitExceeded(self._max_subscribers)
        self._bind_loop()
        if self._busy:
            raise RuntimeError("a channel cannot be subscribed to in the middle of another call")
        replayed: list[ChannelEvent] = []
        self._busy = True
        try:
            if last_event_id is not None:
                replayed = self._replay(subscriber, last_event_id, epoch)
            subscription = ChannelSubscription(subscriber)
            self._subscribers[subscriber] = None
            self._snapshot = None
        finally:
            self._busy = False
        # Do this last, because a callback may publish or close the channel.
        for frame in replayed:
            self._queue_report(frame)
        self._diagnostics.flush()
        self._run_deferred()
        return subscription

    def _replay(
        self, subscriber: Subscriber, last_event_id: int, epoch: str | None
    ) -> list[ChannelEvent]:
        replay = plan_replay(
            self._ring,
            ours=self.epoch,
            theirs=epoch,
            last_event_id=last_event_id,
            budget=self._replay_budget,
            now_ms=self._now_ms(),
        )
        for frame in replay.frames:
            subscriber.backlog.force_push(frame)
        subscriber.budget_exceeded = replay.budget_exceeded
        return replay.frames

    # Closing and detaching.

    def close(self, *, keep_history: bool = False) -> None:
        """Close the channel. Subscribers can still read their queued frames. Idempotent.

        The events that `publish_threadsafe` has accepted are published first.
        A re-entrant call sets `closed` immediately and completes when the outer call finishes.
        With `keep_history`, later subscribers still receive their replay.
        """
        self._replays_when_closed |= keep_history
        was_open = not self._closing
        self._closing = True
        if was_open and self._on_close is not None:
            self._on_close()
        if self._overrides("close") and self._handoff.will_run_calls():
            # Threads queued events after the override started. `_finish_batch` completes the close.
            return
        self._finish_close()

    def _finish_close(self) -> None:
        if self._closed or not self._catch_up():
            return
        if self._final_event is not None:
            event_type, data = self._final_event
            self._final_event = None
            self._publish_reserved(event_type, data)
        self._closed = True
        self._snapshot = ()
        while self._subscribers:
            subscriber, _ = self._subscribers.popitem()
            subscriber.sharing = 0
            self._late_readers.add(subscriber)
            subscriber.close()
        self._sharing = 0

    def _detach(self, subscriber: Subscriber) -> bool:
        """Remove a subscriber and return whether it was attached."""
        self._late_readers.discard(subscriber)
        attached = self._subscribers.pop(subscriber, _ABSENT) is not _ABSENT
        if attached:
            self._snapshot = None
            self._sharing -= subscriber.sharing
            subscriber.sharing = 0
        return attached

    @property
    def _streams(self) -> int:
        return len(self._subscribers) + self._sharing

    def _share(self, subscriber: Subscriber, streams: int) -> None:
        """Adjust the number of additional streams that share a subscriber."""
        if subscriber in self._subscribers:
            subscriber.sharing += streams
            self._sharing += streams

    def _fork(
        self, subscriber: Subscriber, unsent: list[ChannelEvent], max_queued: int, max_bytes: int
    ) -> ChannelSubscription:
        """Attach a new subscriber at the same position; see `ChannelSubscription.fork`."""
        fork = Subscriber(self, Backlog(max_queued, max_bytes))
        fork.has_socket = subscriber.has_socket
        handle = ChannelSubscription(fork)
        waiting = unsent + subscriber.backlog.events()
        attached = subscriber in self._subscribers
        self._busy = True
        try:
            if attached:
                self._subscribers[fork] = None
                self._snapshot = None
            for event in waiting:
                if event.id is None:
                    fork.backlog.force_push(event)
                else:
                    self._offer(fork, event)
        finally:
            self._busy = False
        if not attached:
            fork.evicted = subscriber.evicted
            fork.close()
        if self._closed:
            self._late_readers.add(fork)
        self._flush_soon()
        self._run_deferred()
        return handle

    def _flush_soon(self) -> None:
        """Defer diagnostics until after the fan-out pass, because a callback may close streams."""
        if not self._diagnostics.pending:
            return
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self._diagnostics.flush()
        else:
            loop.call_soon(self._diagnostics.flush)

    # Helpers.

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)

    def _bind_loop(self) -> None:
        loop = _get_running_loop()
        if loop is not None:
            self._handoff.bind(loop)
        if self._budget is not None:
            self._budget.track(self._ring)


def _log_failure(message: str, name: str) -> None:
    # Logging can also overflow the stack, and publish must not raise.
    with contextlib.suppress(Exception):
        _log.exception(message, name)
