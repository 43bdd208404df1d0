"""Schedules I/O and timers for all detached streams of one event loop.

All sockets share one epoll set, which the loop watches as a single reader. Streams and groups with
pending output enter one work queue, at most once each. The queue runs in 1.5 ms slices and yields
to the loop between them. Streams that catch up from history have a second queue, and each queue
gets half of a slice if both have work. So a crowd that is behind starves no group. Heartbeats,
write timeouts and deadlines share one timing wheel and one timer.

The path of an event to a socket:

1. A feed that was armed receives the event, and calls its ``on_ready``. That only enqueues the
   feed's owner: a `Connection` with a private feed, or a `Group`.
2. In the next loop iteration, `_run` calls the owner's ``work``. It takes a batch of frames and
   writes it, so events that arrived together cost one write.
3. If the feed is empty, the owner arms it again. A connection then offers itself to `share`, which
   groups it with others that will receive the same bytes.

The modules ``connection`` and ``group`` describe the states of each.

Invariants:

- A work item is in a queue, or waits for `enqueue_at`'s timer, exactly while ``queued`` is set.
- A descriptor is in ``_records`` and in the epoll set from `add` until `closed`, which precedes
  closing it. So a reused descriptor number never reaches an old connection.
- Every open connection has an entry in the wheel, so none can miss its heartbeat or deadline.
- An exception disconnects only the streams of the item that raised it.
"""

from __future__ import annotations

import asyncio
import logging
import select
import time
from collections import deque
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, ref

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.stream.engine.catch_up import CatchUpQueue
from tidegate.stream.engine.connection import BLOCKED_EVENTS, EVENTS, Connection, SocketGroup
from tidegate.stream.engine.framing import framed
from tidegate.stream.engine.group import Group, Member, Work
from tidegate.stream.engine.paced import PacedConnection, PacedSocket
from tidegate.stream.engine.pressure import Pressure
from tidegate.stream.engine.wheel import Wheel
from tidegate.stream.engine.writes import COMPILED
from tidegate.stream.feed import find_lagging

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence

    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.detach import DetachedSocket
    from tidegate.stream.drain import Drain
    from tidegate.stream.feed import WireFeed
    from tidegate.stream.options import StreamOptions


_log = logging.getLogger("tidegate.stream")

_SLICE: Final = 0.0015
"""Seconds per time slice. A request waits for two or three slices. Longer slices have less
overhead, but fan-out was not measurably faster with 2 or 4 ms."""

_EVENTS_PER_POLL: Final = 64
"""Socket events handled per loop iteration, so that mass disconnects do not block it.
The kernel reports the rest again."""


class EngineStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of an engine's gauges and counters.

    Attributes:
        streams: open sockets, including lingering ones.
        grouped: streams that belong to a group.
        groups: number of groups.
        blocked: streams whose send buffer is full.
        sweeps: total fan-out passes.
        writes: total writes made by those passes.
    """

    streams: int
    grouped: int
    groups: int
    blocked: int
    sweeps: int
    writes: int


class Engine:
    """Owns the detached streams of one event loop. Not thread-safe.

    It holds an epoll descriptor and a timer only while it has streams.

    Args:
        now: monotonic clock that advances even while the loop is busy.
        clock: returns Unix time.

    Attributes:
        pressure: enforces the total backlog limit.
        sweeps: see `EngineStatistics`, as for ``writes``.
        guard: async generator that closes the engine when the loop shuts down.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        now: Callable[[], float] = monotonic,
        clock: Callable[[], float] = time.time,
    ) -> None:
        # Weak, so that the entry in _engines does not keep its loop alive.
        self._loop_ref = ref(loop)
        self.now = now
        self.clock = clock
        self.pressure: Pressure = Pressure(self)
        self.sweeps = 0
        self.writes = 0
        self._records: dict[int, Connection] = {}  # by descriptor
        self._blocked = 0  # how many of them are blocked
        # By hashed share key: the group, or the one caught-up stream that waits for a second.
        # `share` adds entries; `unshare` and `remove_group` delete them.
        self._shared: dict[int, Member | Group[Any]] = {}
        self._queue: deque[Work] = deque()
        self._catch_ups = CatchUpQueue()
        # `_run` is scheduled or running. Set by `_start`, cleared when both queues are empty.
        self._running = False
        # Opened for the first connection, and closed with the last.
        self._epoll: select.epoll | None = None
        self._wheel: Wheel[Connection] = Wheel()
        # The timer for the wheel's earliest bucket, and that bucket's time. See `_set_timer`.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._tasks: set[asyncio.Task[None]] = set()  # background tasks that no server awaits
        self.guard: AsyncGenerator[None] | None = None
        if not COMPILED:
            _log.debug(
                "the C extension is not compiled; using the Python fallback for socket writes"
            )

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop = self._loop_ref()
        assert loop is not None  # noqa: S101 - only called from the loop
        return loop

    def statistics(self) -> EngineStatistics:
        """Return the current counters."""
        groups = [group for group in self._shared.values() if isinstance(group, SocketGroup)]
        return EngineStatistics(
            streams=len(self._records),
            grouped=sum(group.live for group in groups),
            groups=len(groups),
            blocked=self._blocked,
            sweeps=self.sweeps,
            writes=self.writes,
        )

    def add(
        self,
        taken: DetachedSocket,
        feed: WireFeed | None,
        *,
        group: SocketGroup | None = None,
        first: Sequence[bytes],
        head: bytes = b"",
        options: StreamOptions,
        name: str = "",
        drain: Drain | None = None,
        slot: AdmissionSlot | None = None,
        max_age: float | None = None,
        with_token: bool = False,
        retry_ms: int = 3000,
        on_end: Callable[[], None] | None = None,
        beats_after_bursts: bool = False,
    ) -> Connection:
        """Take ownership of a socket and its feed, and start writing. Never raises.

        Args:
            taken: the detached socket.
            feed: the source of frames.
            group: replaces `feed`. Must come from `group_of` and still be idle.
            first: frames to write before the feed's.
            head: the response head, if not yet written.
            options: supplies ``heartbeat`` and ``write_timeout``.
            name: stream id for logging.
            drain: closes the stream at shutdown.
            slot: the admission slot, already acquired.
            max_age: seconds until the stream closes gracefully.
            with_token: report `max_age` to the client as expired credentials.
            retry_ms: reconnect delay sent at `max_age`.
            on_end: called once, after the last write or a disconnect.
            beats_after_bursts: see `tidegate.stream.bursts`.
        """
        now = self.now()
        create: Callable[..., Connection] = Connection
        if isinstance(taken, PacedSocket):
            create = partial(PacedConnection, taken.turn)
        connection = create(
            self,
            taken.fd,
            feed,
            chunked=taken.chunked,
            options=options,
            name=name,
            drain=drain,
            slot=slot,
            expires=None if max_age is None else now + max_age,
            with_token=with_token,
            retry_ms=retry_ms,
            on_end=on_end,
            beats_after_bursts=beats_after_bursts,
        )
        self._records[taken.fd] = connection
        try:
            self._epoll_set().register(taken.fd, EVENTS)
        except OSError as error:
            _log.warning("cannot register a stream with epoll: %s", error)
            connection.disconnect()
            return connection
        heartbeat = options.heartbeat
        self.at(connection, now + (heartbeat if max_age is None else min(heartbeat, max_age)))
        connection.note_burst()  # the opening frames
        try:
            if group is None:
                connection.begin(head, first)
            else:
                group.join(connection)
                frames = [framed(frame, chunked=taken.chunked) for frame in first]
                group.write_to(connection, head + b"".join(frames))
        except Exception:  # noqa: BLE001 - isolate the failure to this stream
            _log.exception("a stream failed")
            connection.disconnect()
        return connection

    # -- work queue ----------------------------------------------------------------------

    def enqueue(self, work: Work) -> None:
        """Schedule work for an upcoming loop iteration, unless it is already queued."""
        if not work.queued:
            work.queued = True
            self._queue.append(work)
            if not self._running:
                self._start()

    def wake(self, connection: Connection, *, keeps_turn: bool = False) -> None:
        """Like `enqueue`, but a stream that is behind waits among those of its channel."""
        if connection.queued:
            return
        connection.queued = True
        channel = find_lagging(connection.feed)
        if channel is None:
            self._queue.append(connection)
        else:
            self._catch_ups.add(connection, channel, keeps_turn=keeps_turn)
        if not self._running:
            self._start()

    def enqueue_after_catch_ups(self, work: Work) -> bool:
        """Give work that is not queued its turn after each channel with streams that are behind.

        Returns:
            False if there is no such channel. The work is not queued then.
        """
        if not self._catch_ups:
            return False
        work.queued = True
        self._catch_ups.add(work, id(work), keeps_turn=False)  # as a channel of its own
        return True

    def _start(self) -> None:
        self._running = True
        self._loop.call_soon(self._run)

    def enqueue_at(self, work: Work, due: float) -> None:
        """Schedule work for a time a few milliseconds ahead."""
        if not work.queued:
            work.queued = True
            self._loop.call_later(max(0.0, due - self.now()), self._enqueue_due, work)

    def _enqueue_due(self, work: Work) -> None:
        work.queued = False
        self.enqueue(work)

    def _run(self) -> None:
        queue = self._queue
        catch_ups = self._catch_ups
        end = self.now() + _SLICE
        until = end - _SLICE / 2 if catch_ups else end
        while queue:
            self._give_turn(queue.popleft(), until)
            if self.now() >= until:
                break
        while catch_ups:
            self._give_turn(catch_ups.pop(), end)
            if self.now() >= end:
                break
        if queue or catch_ups:
            self._loop.call_soon(self._run)
        else:
            self._running = False

    def _give_turn(self, work: Work, until: float) -> None:
        work.queued = False
        try:
            if work.work(until):
                return
        except Exception:  # noqa: BLE001 - isolate the failure to this item
            _log.exception("a stream failed")
            work.disconnect()
            return
        if isinstance(work, Connection):
            self.wake(work, keeps_turn=True)
        else:
            self.enqueue(work)

    # -- groups ----------------------------------------------------------------------------

    def group_of(self, own: Hashable, *, chunked: bool) -> SocketGroup | None:
        """Return the group for a `WireFeed.share_key` and body encoding, if its feed is idle."""
        found = self._shared.get(hash((own, chunked)))
        if not isinstance(found, SocketGroup) or found.chunked is not chunked or found.own != own:
            return None
        return found if found.feed.idle else None

    def share(self, connection: Member) -> None:
        """Group a caught-up stream with others that have the same share key.

        The group is created when a second such stream arrives.
        """
        feed = connection.feed
        if feed is None or (connection.key and self._shared.get(connection.key) is connection):
            return
        own = feed.share_key()
        if own is None:
            return
        # Store only the hash: most ungrouped streams stay so, and a full key costs 120 bytes each.
        key = hash((own, connection.chunked))
        other = self._shared.get(key)
        if other is None:
            connection.key = key
            self._shared[key] = connection
        elif other.chunked is not connection.chunked:
            # Hash collision: leave the stream ungrouped.
            return
        elif isinstance(other, Group):
            if other.own == own:
                self._join(connection, other)
        elif other is not connection and other.feed is not None and not other.full:
            if other.feed.share_key() != own:
                # The other stream has pending output and will call share() afterwards. That can
                # take long, so the next stream is offered this one instead.
                other.key = None
                connection.key = key
                self._shared[key] = connection
                return
            group = other.new_group(key, own, other.feed)
            other.feed = None
            other.key = None
            self._shared[key] = group
            group.join(other)
            self._join(connection, group)
            # The previous reader may have left the feed unarmed.
            self.enqueue(group)

    def _join(self, connection: Member, group: Group[Any]) -> None:
        feed = connection.feed
        assert feed is not None  # noqa: S101 - checked by share()
        if not group.feed.idle:
            # A failure loses the members' frames, and none of this stream's.
            with _disconnect_on_error(group):
                group.read_ahead()
            if group.over:
                return
            if not group.feed.idle:
                group.wait(connection)
                return
        connection.feed = None
        feed.on_ready = None
        # Abort before joining, or subscriber limits would count the stream twice.
        feed.abort()
        group.join(connection)

    def unshare(self, connection: Member) -> None:
        """Withdraw a stream from grouping because it is no longer caught up."""
        key = connection.key
        connection.key = None
        if key is None:
            return
        found = self._shared.get(key)
        if found is connection:
            del self._shared[key]
        elif isinstance(found, Group):
            found.wait_no_longer(connection)

    def remove_group(self, group: Group[Any]) -> None:
        """Unregister a group that is empty or whose feed has ended."""
        if self._shared.get(group.key) is group:
            del self._shared[group.key]

    def end_all(self, connections: list[Any], group: Group[Any]) -> None:
        """Close all streams of a group, in time slices."""
        self.enqueue(_EndBatch(connections, group))

    # -- sockets -------------------------------------------------------------------------

    def _epoll_set(self) -> select.epoll:
        if self._epoll is None:
            self._epoll = select.epoll()
            self._loop.add_reader(self._epoll.fileno(), self._on_events)
        return self._epoll

    def _on_events(self) -> None:
        if self._epoll is None:
            return
        for fd, events in self._epoll.poll(0, _EVENTS_PER_POLL):
            connection = self._records.get(fd)
            if connection is not None:
                with _disconnect_on_error(connection):
                    _handle_socket_events(connection, events)

    def blocked(self, connection: Connection) -> None:
        """Start polling a full socket for writability."""
        self._blocked += 1
        self.pressure.add(connection)
        self.unshare(connection)
        self._modify(connection.fd, BLOCKED_EVENTS)

    def unblocked(self, connection: Connection) -> None:
        """Stop polling a socket for writability."""
        self._blocked -= 1
        self.pressure.discard(connection)
        self._modify(connection.fd, EVENTS)

    def _modify(self, fd: int, events: int) -> None:
        if self._epoll is not None:
            self._epoll.modify(fd, events)

    def closed(self, connection: Connection, fd: int) -> None:
        """Unregister a connection whose descriptor is about to be closed."""
        self._records.pop(fd, None)
        if connection.blocked is not None:
            self._blocked -= 1
            self.pressure.discard(connection)
        epoll = self._epoll
        if epoll is None:
            return
        try:
            # Closing is not enough: epoll reports events while any duplicate descriptor exists.
            epoll.unregister(fd)
        except OSError:
            _log.debug("descriptor %d was not registered with epoll", fd)
        if not self._records:
            self._epoll = None
            self._loop.remove_reader(epoll.fileno())
            epoll.close()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            self._wheel = Wheel()

    # -- timers --------------------------------------------------------------------------

    def at(self, connection: Connection, due: float) -> None:
        """Schedule a connection's next tick, unless an earlier one is pending."""
        if connection.due and connection.due <= due:
            return
        connection.due = due
        self._wheel.add(connection, due)
        self._set_timer()

    def _set_timer(self) -> None:
        due = self._wheel.next_due
        if due is None or (self._timer is not None and self._timer_due <= due):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(max(0.0, due - self.now()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        due = self._wheel.take(self.now())
        if due:
            self.enqueue(_TimerBatch(self, due))
        self._set_timer()

    def ticked(self, connection: Connection, now: float) -> None:
        """Run a connection's due timers and schedule its next tick."""
        if connection.fd < 0 or now < connection.due:
            # Stale entry: the connection was closed or rescheduled.
            return
        connection.due = 0.0
        later = connection.tick(now)
        if later is not None and connection.fd >= 0:
            self.at(connection, later)

    def run_at_end(
        self, work: Callable[[], Awaitable[None]], tasks: set[asyncio.Task[None]] | None = None
    ) -> None:
        """Run a response's background task and log any failure.

        The task is added to `tasks`, which the server awaits at shutdown.
        """

        async def run() -> None:
            try:
                # An eager task would otherwise run in the middle of a fan-out pass or a close.
                await asyncio.sleep(0)
                await work()
            except Exception:  # noqa: BLE001 - no caller to propagate to
                _log.exception("a stream's background task failed")

        kept = self._tasks if tasks is None else tasks
        task = self._loop.create_task(run())
        kept.add(task)
        task.add_done_callback(kept.discard)

    def close(self) -> None:
        """Disconnect all streams, for a loop that stops without draining.

        Lingering connections are closed normally, so clients can still read what the kernel holds.
        """
        self.guard = None
        self.pressure.close()
        for connection in list(self._records.values()):
            if connection.ending is not None and connection.ending.lingers:
                connection.close()
            else:
                connection.disconnect()


def _handle_socket_events(connection: Connection, events: int) -> None:
    """Dispatch a connection's epoll events."""
    if events & select.EPOLLOUT:
        connection.writable()
    if connection.fd >= 0 and events & ~select.EPOLLOUT:
        if events & (select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR):
            connection.gone()
        else:
            connection.readable()


_engines: WeakKeyDictionary[asyncio.AbstractEventLoop, Engine] = WeakKeyDictionary()


def engine_of_loop() -> Engine:
    """Return the running loop's engine, creating it on first use."""
    loop = asyncio.get_running_loop()
    engine = _engines.get(loop)
    if engine is None:
        engine = _engines[loop] = Engine(loop)
        engine.guard = _closed_with_loop(ref(engine))
        with suppress(StopIteration):
            # Starting the generator registers it with `loop.shutdown_asyncgens`.
            engine.guard.__anext__().send(None)
    return engine


async def _closed_with_loop(engine: Callable[[], Engine | None]) -> AsyncGenerator[None]:
    """Close the engine at loop shutdown, since the server does not track detached sockets."""
    try:
        yield
    finally:
        still = engine()
        if still is not None:
            still.close()


class _TimerBatch:
    """Runs the due timers of many connections, in time slices."""

    def __init__(self, engine: Engine, due: list[Connection]) -> None:
        self.queued = False
        self._engine = engine
        self._due = due
        self._at = 0

    def work(self, until: float) -> bool:
        """Run timers until the slice ends. Return whether all are done."""
        engine = self._engine
        due = self._due
        while self._at < len(due):
            now = engine.now()
            if now >= until and self._at:
                return False
            for connection in due[self._at : self._at + 16]:
                with _disconnect_on_error(connection):
                    engine.ticked(connection, now)
            self._at += 16
        return True

    def disconnect(self) -> None:
        """Do nothing: failures are handled per connection."""


class _EndBatch:
    """Closes the members of an ended group, in time slices."""

    def __init__(self, connections: list[Member], group: Group[Any]) -> None:
        self.queued = False
        self._records = connections
        self._group = group

    def work(self, until: float) -> bool:
        """Close members until the slice ends. Return whether all are done."""
        while self._records:
            connection = self._records.pop()
            if connection.group is self._group:
                connection.group = None
                with _disconnect_on_error(connection):
                    connection.end()
                if self._group.engine.now() >= until:
                    return not self._records
        return True

    def disconnect(self) -> None:
        """Do nothing: failures are handled per connection."""


@contextmanager
def _disconnect_on_error(work: Work) -> Iterator[None]:
    """Log an exception and disconnect only the affected streams."""
    try:
        yield
    except Exception:  # noqa: BLE001 - isolate the failure to these streams
        _log.exception("a stream failed")
        work.disconnect()
