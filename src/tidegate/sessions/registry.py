"""Creates, looks up and expires the sessions of one process."""

from __future__ import annotations

import inspect
import logging
import threading
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from tidegate._internal.server_processes import refuse_several_workers
from tidegate._internal.tasks import Jobs
from tidegate.channel import Channel
from tidegate.channel.options import checked_integer
from tidegate.errors import InvalidSessionId, SessionLimitExceeded, SessionNotFound
from tidegate.sessions.run import Run, RunTasks, await_work, check_work
from tidegate.sessions.session import Loaded, Session, Snapshot, is_session_id
from tidegate.sessions.shutdown import SessionsDrain
from tidegate.stream.deliveries import Deliveries
from tidegate.stream.drain import add_fallback_drain, assign_drain
from tidegate.stream.workers import allow_streams

if TYPE_CHECKING:
    import builtins
    from collections.abc import Iterable

    from tidegate.metrics import Reading
    from tidegate.stream import Drain


SnapshotProvider = Callable[[str], "tuple[Any, int] | Awaitable[tuple[Any, int] | None] | None"]
"""Returns a session's full state and the id of the last event included in it."""

SessionDiagnosticCallback = Callable[[str, str, dict[str, Any]], None]
"""Takes a session's id, the kind of a diagnostic and its data."""

_log = logging.getLogger("tidegate.sessions")

_MAX_PAUSE: Final = 60.0
_PER_CLIENT_KINDS: Final = frozenset({"slow_client_warning", "client_evicted"})


class SessionRegistry:
    """Owns sessions and their runs, independently of HTTP. See `Sessions` for the options."""

    def __init__(
        self,
        *,
        per_process: bool,
        max_sessions: int,
        idle_seconds: float | None,
        channel_options: dict[str, Any],
        on_diagnostic: SessionDiagnosticCallback | None,
        snapshot: SnapshotProvider | None,
        drain: Drain,
        owns_drain: bool,
        clock: Callable[[], float],
        new_id: Callable[[], str],
    ) -> None:
        checked_integer("max_sessions", max_sessions, 1)
        if idle_seconds is not None and idle_seconds <= 0:
            raise ValueError("idle_seconds must be positive, or None for never")
        self._per_process = per_process
        self.max_sessions = max_sessions
        self._idle_seconds = idle_seconds
        self._channel_options = channel_options
        # Validate the options before the first client arrives, and get the clamped ring size.
        sample = Channel(**self._channel_options)
        self._channel_options["ring_size"] = sample.ring_size
        self.ring_size = sample.ring_size
        self.max_subscribers = sample.max_subscribers
        self._on_diagnostic = on_diagnostic
        self._provider = snapshot
        self.drain = drain
        self._owns_drain = owns_drain
        self._clock = clock
        self._new_id = new_id
        self._sessions: dict[str, Session] = {}
        # The ids of the closed sessions among them, in the order in which they closed.
        self._closed_ids: OrderedDict[str, None] = OrderedDict()
        # Held while a closed session is replaced, so that `get` in a thread never finds neither.
        self._replacement_lock = threading.RLock()
        self._counts = SessionCounts()
        self._runs = RunTasks()
        self._stack: AsyncExitStack | None = None
        self._closed = False

    # -- lifecycle -----------------------------------------------------------------------

    @property
    def _is_running(self) -> bool:
        return self._stack is not None

    async def __aenter__(self) -> Self:
        if self._is_running:
            raise RuntimeError(
                "these Sessions are already running; exit them before entering again"
            )
        if not self._per_process:
            refuse_several_workers(
                "each session",
                "Run one worker, or use a Gateway with a shared broker. If each worker feeds its "
                "own clients, pass Sessions(per_process=True).",
            )
        self._closed = False
        async with AsyncExitStack() as stack:
            stack.callback(self._close)
            await stack.enter_async_context(self._runs)
            stack.callback(self._expect_drops)
            add_fallback_drain(self.drain)
            if self._owns_drain:
                await stack.enter_async_context(self.drain)
            else:
                stack.callback(self._log_cuts)
            if self._idle_seconds is not None:
                pause = min(self._idle_seconds / 4, _MAX_PAUSE)
                jobs = Jobs(_log)
                stack.push_async_callback(jobs.cancel_tasks)
                jobs.repeat("session expiry", self._expire, pause, wait_first=True)
            self._stack = stack.pop_all()
        return self

    async def _expire(self) -> None:
        self.sweep()

    async def __aexit__(self, *_: object) -> None:
        self._closed = True
        assert self._stack is not None  # noqa: S101 - set by __aenter__
        try:
            await self._stack.aclose()
        finally:
            self._stack = None

    def _log_cuts(self) -> None:
        for session in self._sessions.values():
            if any(not run.task.cancelling() for run in session.runs):
                _log.warning(
                    "the shutdown cut off %r, because Sessions(drain=) waits for no work. Remove "
                    "that option, or await the work before you leave 'async with sessions'.",
                    session.id,
                )

    def _expect_drops(self) -> None:
        for session in self._sessions.values():
            session.expect_drops()

    def _close(self) -> None:
        for session in self._sessions.values():
            session.end("shutdown")
            self._counts.ended(session)
        self._sessions.clear()
        self._closed_ids.clear()

    # -- sessions ------------------------------------------------------------------------

    def create(self, session_id: str | None = None) -> Session:
        """Create a session or return the existing one. The id is generated if omitted.

        Raises:
            InvalidSessionId: the id is malformed.
            SessionLimitExceeded: ``max_sessions`` has been reached, and none can make room.
            RuntimeError: the context manager has exited.
        """
        return self._get_or_create(session_id, start_after=0)

    def _get_or_create(self, session_id: str | None, *, start_after: int) -> Session:
        if self._closed:
            raise RuntimeError("Sessions is closed; create sessions inside 'async with sessions'")
        if session_id is None:
            session_id = self._new_id()
        if not is_session_id(session_id):
            raise InvalidSessionId(session_id)
        session = self._sessions.get(session_id)
        if session is None:
            if len(self._sessions) >= self.max_sessions:
                self.delete(self._choose_session_to_drop())
            report = partial(self._counts.report, self._on_diagnostic, session_id)
            channel = Channel(
                session_id, on_diagnostic=report, start_after=start_after, **self._channel_options
            )
            on_close = partial(self._note_closed, session_id)
            session = Session(
                session_id, channel, self._clock(), self._counts.deliveries, on_close=on_close
            )
            if self._per_process:
                allow_streams(channel)
            assign_drain(channel, self.drain)
            if isinstance(self.drain, SessionsDrain):
                self.drain.add_session(session)
            self._sessions[session_id] = session
        elif session.channel.closed:
            session.note_reuse()
        session.touch(self._clock())
        return session

    def _note_closed(self, session_id: str) -> None:
        self._closed_ids[session_id] = None

    def _choose_session_to_drop(self) -> str:
        """Return the id of the unused session that has been closed longest."""
        for session_id in self._closed_ids:
            if self._sessions[session_id].can_make_room():
                return session_id
        raise SessionLimitExceeded(self.max_sessions)

    def get(self, session_id: str) -> Session:
        """Return a session, or raise `SessionNotFound`. To avoid that, test ``id in sessions``."""
        try:
            with self._replacement_lock:
                return self._sessions[session_id]
        except KeyError:
            raise SessionNotFound(session_id) from None

    def __contains__(self, session_id: object) -> bool:
        return session_id in self._sessions

    def list(self) -> builtins.list[Session]:
        """Return all sessions, oldest first."""
        return list(self._sessions.values())

    def delete(self, session_id: str, *, reason: str = "deleted") -> None:
        """Delete a session and its history, and cancel its runs.

        Its clients receive ``session_closed`` with `reason`.

        Raises:
            SessionNotFound: the session does not exist.
        """
        session = self.get(session_id)
        session.expect_drops()
        self._remove(session, reason)

    def _remove(self, session: Session, reason: str) -> None:
        del self._sessions[session.id]
        session.end(reason)
        self._closed_ids.pop(session.id, None)
        self._counts.ended(session)
        for run in session.runs:
            run.cancel()

    def touch(self, session: Session) -> None:
        """Reset a session's idle time."""
        session.touch(self._clock())

    async def load(self, session: Session) -> Loaded:
        """Return the state and cursor from which a client continues after a resync.

        Raises:
            SnapshotConflict: the provider's snapshot is ahead of the session's channel.
            Exception: what the provider raised.
        """
        snapshot = None
        if self._provider is not None:
            computed = self._provider(session.id)
            if inspect.isawaitable(computed):
                computed = await computed
            if computed is not None:
                snapshot = Snapshot(*computed)
        return session.load_snapshot(snapshot)

    def evictions(self) -> dict[str, int]:
        """Return the number of slow-client evictions by reason."""
        return dict(self._counts.evictions)

    def readings(self) -> Mapping[str, Reading]:
        """Return metric samples for all sessions."""
        return self._counts.readings(self.list())

    # -- runs ----------------------------------------------------------------------------

    def start(self, session_id: str, source: AsyncIterator[Any], *, close: bool = False) -> Run:
        """Publish an async generator's items in a background task.

        A ``(type, data)`` pair, or a dict with ``type`` and optional ``data`` and ``meta``, becomes
        that event. Any other item becomes the data of a ``message`` event. If the generator raises,
        the error is logged and ``run_failed`` is published. The session is created if needed, and
        the generator is always closed.

        With `close`, the run's end publishes ``session_closed`` and closes the session's streams.
        If several such runs overlap, their events interleave. The session then closes when all of
        them have ended, and reports the reason of the run that started last.

        The history stays readable until the session expires, makes room at ``max_sessions``, or is
        replaced by another run. That run has a new epoch, and continues the event ids.

        Raises:
            InvalidSessionId: the id is malformed.
            SessionLimitExceeded: ``max_sessions`` has been reached, and none can make room.
            RuntimeError: called outside the context manager, or without an event loop.
            TypeError: `source` is not an async iterator.
        """
        self._runs.check_open()
        if not isinstance(source, AsyncIterator):
            raise TypeError(f"a run needs an async generator, not {type(source).__name__}")
        return self._start_run(self._open_for_run(session_id), source, close=close)

    def start_task(self, name: str, work: Callable[[Session], Awaitable[object]]) -> Run:
        """Await ``work(session)`` in a background task, for work that publishes by itself.

        The work calls ``session.publish``, also from a thread such as that of `asyncio.to_thread`.
        Otherwise this method behaves like `start` with ``close=True``. It replaces a closed
        session, reports a failure as ``run_failed``, ends with ``session_closed`` and keeps the
        history.

        Raises:
            InvalidSessionId: the name is malformed.
            SessionLimitExceeded: ``max_sessions`` has been reached, and none can make room.
            RuntimeError: called outside the context manager, or without an event loop.
            TypeError: `work` is not a function. A coroutine object is refused, because it could
                hold the session that is being replaced.
        """
        check_work(work)
        self._runs.check_open()
        session = self._open_for_run(name)
        session._accept_threads()  # noqa: SLF001
        return self._start_run(session, await_work(partial(work, session)), close=True)

    def _open_for_run(self, session_id: str) -> Session:
        """Return the open session with this id, creating it or replacing a closed session."""
        if session_id not in self._closed_ids:
            return self._get_or_create(session_id, start_after=0)
        with self._replacement_lock:
            # A cursor may lack the epoch. If the ids started again at 1, a cursor of the closed
            # session would skip the start of this run.
            replaced = self.get(session_id)
            self._remove(replaced, "deleted")
            return self._get_or_create(session_id, start_after=replaced.channel.last_event_id)

    def _start_run(self, session: Session, source: AsyncIterator[Any], *, close: bool) -> Run:
        run = self._runs.start(session.id, session.channel, source)
        session.add_run(run, close=close)
        if isinstance(self.drain, SessionsDrain):
            self.drain.add_run(run)
        run.task.add_done_callback(lambda _: self.touch(session))
        return run

    async def run(
        self, session_id: str, source: AsyncIterator[Any], *, close: bool = False
    ) -> None:
        """Call `start` and wait for the generator to finish.

        `Sessions` owns the task, so the run continues if the caller is cancelled or clients
        disconnect.

        Raises:
            Exception: any error from the generator or from `start`.
            RunCancelled: the session ended first.
        """
        await self.start(session_id, source, close=close).wait()

    # -- idle expiry ---------------------------------------------------------------------

    def sweep(self) -> int:
        """Delete the sessions that exceeded the idle timeout and return their number."""
        if self._idle_seconds is None:
            return 0
        now = self._clock()
        idle = [s.id for s in self._sessions.values() if s.idle_for(now) >= self._idle_seconds]
        for session_id in idle:
            _log.info("deleting idle session %s", session_id)
            self.delete(session_id, reason="idle")
        return len(idle)


class SessionCounts:
    """Cumulative counters for all sessions, including deleted ones.

    Attributes:
        deliveries: events written to session streams.
        evictions: slow-client evictions by reason.
    """

    def __init__(self) -> None:
        self.deliveries = Deliveries()
        self._warnings = 0
        self.evictions: dict[str, int] = {}
        self._published = 0

    def report(
        self,
        callback: Callable[[str, str, dict[str, Any]], None] | None,
        session_id: str,
        kind: str,
        data: dict[str, Any],
    ) -> None:
        """Count a channel diagnostic and pass it to `callback`, or log it if there is none.

        `kind` is a `tidegate.channel.diagnostics.DiagnosticKind`.
        """
        if kind == "slow_client_warning":
            self._warnings += 1
        elif kind == "client_evicted":
            reason = data["reason"]
            self.evictions[reason] = self.evictions.get(reason, 0) + 1
        if callback is None:
            level = logging.DEBUG if kind in _PER_CLIENT_KINDS else logging.WARNING
            _log.log(level, "session %s: %s %r", session_id, kind, data)
        else:
            callback(session_id, kind, data)

    def ended(self, session: Session) -> None:
        """Retain the publish count of a deleted session."""
        self._published += session.channel.statistics().published

    def readings(self, sessions: Iterable[Session]) -> Mapping[str, Reading]:
        """Return metric samples, given the current sessions."""
        channels = [session.channel.statistics() for session in sessions]
        return {
            "streams": sum(channel.subscribers for channel in channels),
            "publications": self._published + sum(channel.published for channel in channels),
            "deliveries": self.deliveries.events,
            "slow_warnings": self._warnings,
            "evictions": {(reason,): times for reason, times in list(self.evictions.items())},
        }
