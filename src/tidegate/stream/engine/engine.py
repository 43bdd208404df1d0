"""The socket engine: every detached stream of one event loop, without a task for any of them.

All sockets stand in one epoll set, whose own descriptor is the loop's single reader. Whoever has
something to write (a stream with a feed of its own, a group) stands once in one queue; the queue
is worked off in slices of 1.5 ms, between which the loop does everything else. Heartbeats, write
time-outs and deadlines stand in one wheel behind one timer.
"""

from __future__ import annotations

import asyncio
import logging
import select
import time
from collections import deque
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, ref

import msgspec

from tidegate.stream.engine.connection import BLOCKED_EVENTS, EVENTS, Connection, SocketGroup
from tidegate.stream.engine.framing import framed
from tidegate.stream.engine.group import Group, Member, Work
from tidegate.stream.engine.phases import Timeouts
from tidegate.stream.engine.pressure import Pressure
from tidegate.stream.engine.wheel import Wheel
from tidegate.stream.engine.writes import COMPILED

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence

    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.detach import DetachedSocket
    from tidegate.stream.drain import Drain
    from tidegate.stream.feed import WireFeed

__all__ = ["Engine", "EngineStatistics", "engine_of_loop"]

_log = logging.getLogger("tidegate.stream")

_SLICE: Final = 0.0015
"""Seconds. A request waits for two or three of them. Longer ones spare some work around each, but
no sweep was measurably faster with 2 or 4 ms."""

_EVENTS_PER_POLL: Final = 64
"""Sockets looked at in one turn of the loop; a client that has gone costs up to 35 µs. The kernel
tells the rest again."""


class EngineStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """What an engine has at one moment, and has done so far.

    Attributes:
        streams: open sockets, those included whose clients have still to read the end.
        grouped: of them, streams that are written to together with others.
        groups: how many groups there are.
        blocked: streams whose socket is full.
        sweeps: sweeps over a group, since the engine was made.
        writes: writes of those sweeps.
    """

    streams: int
    grouped: int
    groups: int
    blocked: int
    sweeps: int
    writes: int


class Engine:
    """The detached streams of one event loop.

    It holds a descriptor and a timer only while it has streams. All of it belongs to the loop.

    Args:
        loop: which.
        now: a time in seconds that only grows, also while the loop is busy.
        clock: the time in seconds since 1970.

    Attributes:
        pressure: sees that not too much waits for all streams together.
        sweeps: see `EngineStatistics`; ``writes`` likewise.
        guard: what ends with the loop, and closes the engine.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        now: Callable[[], float] = time.monotonic,
        clock: Callable[[], float] = time.time,
    ) -> None:
        # Weak, since the loop's entry in the table of engines must not keep it alive.
        self._loop_ref = ref(loop)
        self.now = now
        self.clock = clock
        self.pressure = Pressure(self)
        self.sweeps = 0
        self.writes = 0
        self._records: dict[int, Connection] = {}
        self._blocked = 0
        self._shared: dict[int, Member | Group[Any]] = {}
        self._queue: deque[Work] = deque()
        self._running = False
        self._epoll: select.epoll | None = None
        self._wheel: Wheel[Connection] = Wheel()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._tasks: set[asyncio.Task[None]] = set()
        self.guard: AsyncGenerator[None, None] | None = None
        if not COMPILED:
            _log.debug("streams are written to in Python: the part in C has not been compiled")

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop = self._loop_ref()
        assert loop is not None  # noqa: S101 - it is what calls
        return loop

    def statistics(self) -> EngineStatistics:
        """Return the counters at this moment."""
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
        heartbeat: float,
        write_timeout: float,
        name: str = "",
        drain: Drain | None = None,
        place: AdmissionSlot | None = None,
        max_age: float | None = None,
        with_token: bool = False,
        retry_ms: int = 3000,
        on_end: Callable[[], None] | None = None,
    ) -> Connection:
        """Take over a socket behind whose head a feed is to be written.

        The engine owns both from here on, whatever happens; it never raises.

        Args:
            taken: the socket.
            feed: what to write.
            group: instead of a feed: one of `group_of`, whose feed has had all there is since.
            first: the frames that go out before it.
            head: the response's, if it has yet to be written.
            heartbeat: seconds of silence after which a comment is written.
            write_timeout: seconds that one write may be blocked.
            name: for the log.
            drain: what ends it when the process is to stop.
            place: its place among the streams of a server, which has been taken.
            max_age: seconds after which it ends in good order.
            with_token: its client's credentials are then over: it is told so.
            retry_ms: what the client is then told to wait.
            on_end: called once when all has been written or the connection is gone.
        """
        now = self.now()
        connection = Connection(
            self,
            taken.fd,
            feed,
            chunked=taken.chunked,
            timeouts=_shared_timeouts(heartbeat, write_timeout),
            name=name,
            drain=drain,
            place=place,
            expires=None if max_age is None else now + max_age,
            with_token=with_token,
            retry_ms=retry_ms,
            on_end=on_end,
        )
        self._records[taken.fd] = connection
        try:
            self._epoll_set().register(taken.fd, EVENTS)
        except OSError as error:
            _log.warning("a stream could not be watched: %s", error)
            connection.cut()
            return connection
        self.at(connection, now + (heartbeat if max_age is None else min(heartbeat, max_age)))
        try:
            if group is None:
                connection.begin(head, first)
                self.enqueue(connection)
            else:
                group.join(connection)
                frames = [framed(frame, chunked=taken.chunked) for frame in first]
                group.write_to(connection, head + b"".join(frames))
        except Exception:  # noqa: BLE001 - as in the queue
            _log.exception("a stream failed")
            connection.cut()
        return connection

    # -- the queue -------------------------------------------------------------------------

    def enqueue(self, work: Work) -> None:
        """Let something be done in one of the next turns of the loop; cheap."""
        if not work.queued:
            work.queued = True
            self._queue.append(work)
            if not self._running:
                self._running = True
                self._loop.call_soon(self._run)

    def enqueue_at(self, work: Work, due: float) -> None:
        """Let something be done at a time that is some milliseconds away."""
        if not work.queued:
            work.queued = True
            self._loop.call_later(max(0.0, due - self.now()), self._enqueue_due, work)

    def _enqueue_due(self, work: Work) -> None:
        work.queued = False
        self.enqueue(work)

    def _run(self) -> None:
        queue = self._queue
        until = self.now() + _SLICE
        while queue:
            work = queue.popleft()
            work.queued = False
            try:
                done = work.work(until)
            except Exception:  # noqa: BLE001 - one stream's trouble must not end the others
                _log.exception("a stream failed")
                work.cut()
                done = True
            if not done and not work.queued:
                work.queued = True
                queue.append(work)
            if self.now() >= until:
                break
        if queue:
            self._loop.call_soon(self._run)
        else:
            self._running = False

    # -- groups ----------------------------------------------------------------------------

    def group_of(self, own: Hashable, *, chunked: bool) -> SocketGroup | None:
        """Return the group of those who want something, if its feed has had all there is.

        Args:
            own: see `WireFeed.share_key`.
            chunked: how frames stand in the body.
        """
        found = self._shared.get(hash((own, chunked)))
        if not isinstance(found, SocketGroup) or found.chunked is not chunked or found.own != own:
            return None
        return found if found.feed.idle else None

    def share(self, connection: Member) -> None:
        """Let a stream that has all there is get what comes together with its like.

        The first of its kind stays alone; with the second one they become a group.
        """
        feed = connection.feed
        if feed is None:
            return
        own = feed.share_key()
        if own is None:
            return
        # A number: most who are alone stay so, and what they want would take 120 bytes of each.
        key = hash((own, connection.chunked))
        other = self._shared.get(key)
        if other is None:
            connection.key = key
            self._shared[key] = connection
        elif other.chunked is not connection.chunked:
            # Another one of the same number: each stays alone.
            return
        elif isinstance(other, Group):
            if other.own == own:
                self._join(connection, other)
        elif other is not connection and other.feed is not None and not other.full:
            if other.feed.share_key() != own:
                # It has something to write first, and will ask then.
                return
            group = other.new_group(key, own, other.feed)
            other.feed = None
            other.key = None
            self._shared[key] = group
            group.join(other)
            self._join(connection, group)
            # The feed may be between two looks of who read it before, and wait for nothing.
            self.enqueue(group)

    def _join(self, connection: Member, group: Group[Any]) -> None:
        feed = connection.feed
        assert feed is not None  # noqa: S101 - it shares it
        if not group.feed.idle:
            group.wait(connection)
            return
        connection.feed = None
        feed.on_ready = None
        # First: what holds a limit counts them both otherwise.
        feed.abort()
        group.join(connection)

    def unshare(self, connection: Member) -> None:
        """A stream has no longer all there is."""
        key, connection.key = connection.key, None
        if key is None:
            return
        found = self._shared.get(key)
        if found is connection:
            del self._shared[key]
        elif isinstance(found, Group):
            found.wait_no_longer(connection)

    def remove_group(self, group: Group[Any]) -> None:
        """A group has no records, or no feed, any more."""
        if self._shared.get(group.key) is group:
            del self._shared[group.key]

    def end_all(self, connections: list[Any], group: Group[Any]) -> None:
        """End all streams of a group, a slice at a time."""
        self.enqueue(_EndBatch(connections, group))

    # -- the sockets -----------------------------------------------------------------------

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
        """Watch for room in a record's socket."""
        self._blocked += 1
        self.pressure.add(connection)
        self.unshare(connection)
        self._modify(connection.fd, BLOCKED_EVENTS)

    def unblocked(self, connection: Connection) -> None:
        """There is room again."""
        self._blocked -= 1
        self.pressure.discard(connection)
        self._modify(connection.fd, EVENTS)

    def _modify(self, fd: int, events: int) -> None:
        if self._epoll is not None:
            self._epoll.modify(fd, events)

    def closed(self, connection: Connection, fd: int) -> None:
        """Forget a record; its descriptor is about to be closed."""
        self._records.pop(fd, None)
        if connection.blocked is not None:
            self._blocked -= 1
            self.pressure.discard(connection)
        epoll = self._epoll
        if epoll is None:
            return
        try:
            # Not left to the close: as long as a copy of the descriptor lived elsewhere, its
            # events would still come.
            epoll.unregister(fd)
        except OSError:
            _log.debug("descriptor %d was not watched", fd)
        if not self._records:
            self._epoll = None
            self._loop.remove_reader(epoll.fileno())
            epoll.close()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            self._wheel = Wheel()

    # -- the wheel -------------------------------------------------------------------------

    def at(self, connection: Connection, due: float) -> None:
        """Look at a record at some time, or earlier if that was asked for before."""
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
        """Do what is due of one record, and put it back."""
        if connection.fd < 0 or now < connection.due:
            # It is over, or was put in for another time.
            return
        connection.due = 0.0
        later = connection.tick(now)
        if later is not None and connection.fd >= 0:
            self.at(connection, later)

    def run_at_end(
        self, work: Callable[[], Awaitable[None]], tasks: set[asyncio.Task[None]] | None = None
    ) -> None:
        """Run what a route wanted done after its stream; a failure is logged.

        Args:
            work: what to do.
            tasks: those of the server, which waits for them when it stops.
        """

        async def run() -> None:
            try:
                # Not in the middle of a sweep or a farewell, where tasks start eagerly.
                await asyncio.sleep(0)
                await work()
            except Exception:  # noqa: BLE001 - nobody else is left to see it
                _log.exception("what was to be done after a stream failed")

        kept = self._tasks if tasks is None else tasks
        task = self._loop.create_task(run())
        kept.add(task)
        task.add_done_callback(kept.discard)

    def close(self) -> None:
        """Cut all streams; for a loop that ends without having drained them.

        Who has only to read the end still can: the kernel has it.
        """
        self.guard = None
        self.pressure.close()
        for connection in list(self._records.values()):
            if connection.ending is not None and connection.ending.lingers:
                connection.close()
            else:
                connection.cut()


def _handle_socket_events(connection: Connection, events: int) -> None:
    """Do what the state of its socket asks for."""
    if events & select.EPOLLOUT:
        connection.writable()
    if connection.fd >= 0 and events & ~select.EPOLLOUT:
        if events & (select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR):
            connection.gone()
        else:
            connection.readable()


@lru_cache(maxsize=64)
def _shared_timeouts(heartbeat: float, write_timeout: float) -> Timeouts:
    return Timeouts(heartbeat, write_timeout)


_engines: WeakKeyDictionary[asyncio.AbstractEventLoop, Engine] = WeakKeyDictionary()


def engine_of_loop() -> Engine:
    """Return the engine of the running event loop; it is made when it is first asked for."""
    loop = asyncio.get_running_loop()
    engine = _engines.get(loop)
    if engine is None:
        engine = _engines[loop] = Engine(loop)
        engine.guard = _closed_with_loop(ref(engine))
        with suppress(StopIteration):
            # Begun, it is among those that `loop.shutdown_asyncgens` ends.
            engine.guard.__anext__().send(None)
    return engine


async def _closed_with_loop(engine: Callable[[], Engine | None]) -> AsyncGenerator[None, None]:
    """Cut what is left when the loop ends: nobody else knows of detached sockets."""
    try:
        yield
    finally:
        still = engine()
        if still is not None:
            still.close()


class _TimerBatch:
    """Records that are due, to be looked at a slice at a time."""

    def __init__(self, engine: Engine, due: list[Connection]) -> None:
        self.queued = False
        self._engine = engine
        self._due = due
        self._at = 0

    def work(self, until: float) -> bool:
        """Look at some of them; tell whether those were the last."""
        engine, due = self._engine, self._due
        while self._at < len(due):
            now = engine.now()
            if now >= until and self._at:
                return False
            for connection in due[self._at : self._at + 16]:
                with _disconnect_on_error(connection):
                    engine.ticked(connection, now)
            self._at += 16
        return True

    def cut(self) -> None:
        """Do nothing: records fail one by one."""


class _EndBatch:
    """Records whose feed is over, to be ended a slice at a time."""

    def __init__(self, connections: list[Member], group: Group[Any]) -> None:
        self.queued = False
        self._records = connections
        self._group = group

    def work(self, until: float) -> bool:
        """End some of them; tell whether those were the last."""
        while self._records:
            connection = self._records.pop()
            if connection.group is self._group:
                connection.group = None
                with _disconnect_on_error(connection):
                    connection.end()
                if self._group.engine.now() >= until:
                    return not self._records
        return True

    def cut(self) -> None:
        """Do nothing: records fail one by one."""


@contextmanager
def _disconnect_on_error(connection: Member) -> Iterator[None]:
    """Let one stream's trouble be that of no other."""
    try:
        yield
    except Exception:  # noqa: BLE001 - whatever it is
        _log.exception("a stream failed")
        connection.cut()
