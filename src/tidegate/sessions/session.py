"""`Session`: a named channel, its runs and snapshot, and how long it has been idle."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass
from threading import get_ident
from typing import TYPE_CHECKING, Any

from tidegate.channel import lifecycle
from tidegate.channel.names import SESSION_CLOSED
from tidegate.errors import SnapshotConflict

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.channel import Channel, ChannelEvent
    from tidegate.sessions.run import Run
    from tidegate.stream.deliveries import Deliveries


_log = logging.getLogger("tidegate.sessions")

_SESSION_ID = re.compile(r"[A-Za-z0-9._~-]{1,128}", re.ASCII)


def is_session_id(value: object) -> bool:
    """Return whether `value` is a valid session id: 1 to 128 of ``A-Z a-z 0-9 . _ ~ -``.

    ``.`` and ``..`` are invalid because browsers remove them from URL paths.
    """
    if not isinstance(value, str) or value in {".", ".."}:
        return False
    return _SESSION_ID.fullmatch(value) is not None


class Session:
    """A named channel created by `Sessions`.

    Attributes:
        id: the session's name.
        channel: holds the events. Publish to it directly or through `publish`.
        snapshot: the most recently stored state, if any.
        runs: the active runs.
        deliveries: counters for events written to its streams.
    """

    def __init__(
        self,
        session_id: str,
        channel: Channel,
        now: float,
        deliveries: Deliveries | None = None,
        *,
        on_close: Callable[[], None] | None = None,
    ) -> None:
        self.id = session_id
        self.channel = channel
        self.deliveries = deliveries
        self.snapshot: Snapshot | None = None
        self.runs: set[Run] = set()
        lifecycle.call_on_close(channel, on_close)
        # The active runs with `close`. The last to end closes the session, so none is truncated.
        self._closing_runs: set[Run] = set()
        # The run with `close` that started last, even if it has ended. It gives the reason.
        self._deciding_run: Run | None = None
        self._was_closed_by_run = False
        # Until the first warning, or a deletion or a shutdown, whose drops are expected.
        self._warns_of_drops = True
        self._active_at = now
        self._seen_head = channel.last_event_id
        self._was_occupied = False
        self._has_warned = False  # about a snapshot from before the channel's start
        # The event loop's thread, once a task has started. `publish` hands over from any other.
        self._loop_thread: int | None = None

    def publish(self, type: str, data: Any = None, **options: Any) -> ChannelEvent | None:  # noqa: A002
        """Publish into the session's channel; see `tidegate.Channel.publish`.

        In a session of `Sessions.start_task`, any thread may call this. Outside the event loop's
        thread it then acts as `tidegate.Channel.publish_threadsafe`, and returns ``None``.
        """
        if self._loop_thread is not None and self._loop_thread != get_ident():
            self.channel.publish_threadsafe(type, data, **options)
            return None
        return self.channel.publish(type, data, **options)

    def _accept_threads(self) -> None:
        """Make `publish` safe in other threads. Call this in the event loop."""
        self._loop_thread = get_ident()

    def add_run(self, run: Run, *, close: bool) -> None:
        """Track a run until it ends. See `Sessions.start` for `close`."""
        self.runs.add(run)
        if close:
            self._closing_runs.add(run)
            self._deciding_run = run
        run.task.add_done_callback(lambda _: self._remove_run(run))

    def _remove_run(self, run: Run) -> None:
        self.runs.discard(run)
        self._closing_runs.discard(run)
        # The run's caller may read `last_event_id`, which must include its threads' events.
        lifecycle.catch_up(self.channel)
        deciding_run = self._deciding_run
        if deciding_run is None or self._closing_runs:
            return
        self._deciding_run = None
        if not self.channel.closed:
            self._was_closed_by_run = True
            lifecycle.call_on_drop(self.channel, self._warn_of_drop)
        self.end(_describe_outcome(deciding_run), keep_history=True)

    def end(self, reason: str, *, keep_history: bool = False) -> None:
        """Close the channel with ``session_closed``, after every event that it has accepted."""
        # @qwen-code/sdk ignores this event unless it has a sessionId.
        data = {"sessionId": self.id, "reason": reason}
        lifecycle.close_with(self.channel, SESSION_CLOSED, data, keep_history=keep_history)

    def expect_drops(self) -> None:
        """Stop warning about events that are published after the session has closed."""
        self._warns_of_drops = False

    def note_reuse(self) -> None:
        """Warn about the next event: the caller may take this closed session for a new one."""
        lifecycle.call_on_drop(self.channel, self._warn_of_drop)

    def _warn_of_drop(self) -> None:
        if not self._warns_of_drops:
            return
        self._warns_of_drops = False
        if self._was_closed_by_run:
            _log.warning(
                "session %s dropped an event, because a task or a run with close=True has closed "
                "it. Publish in the work of sessions.start_task(name, work), which replaces a "
                "closed session, or call start first and then publish to sessions.get(name).",
                self.id,
            )
        else:
            _log.warning(
                "session %s dropped an event, because create does not reopen a closed session. "
                "Use a new name, or sessions.start_task(name, work), which replaces the session.",
                self.id,
            )

    def can_make_room(self) -> bool:
        """Return whether this closed session has neither a run nor a reader."""
        return not self.runs and not lifecycle.has_late_readers(self.channel)

    def load_snapshot(self, computed: Snapshot | None) -> Loaded:
        """Apply `load` to a provider's snapshot, or else to the stored snapshot."""
        if computed is not None:
            self._warn_if_before_start(computed.last_event_id)
        return load(
            computed or self.snapshot,
            first=self.channel.first_event_id,
            head=self.channel.last_event_id,
            start_after=self.channel.start_after,
        )

    def put_snapshot(self, state: Any, last_event_id: int) -> None:
        """Store the full state up to `last_event_id`, for clients that missed events.

        `state` must be JSON-serializable and must not be modified afterwards. The id 0 means the
        session's start, also if it continues the ids of a closed session.

        Raises:
            SnapshotConflict: the id is ahead of the channel or behind the stored snapshot.
        """
        self._warn_if_before_start(last_event_id)
        start = self.channel.start_after
        if last_event_id == 0 and self.snapshot and self.snapshot.last_event_id == start:
            last_event_id = start  # the same position, so no conflict
        self.snapshot = accept_snapshot(
            self.snapshot, Snapshot(state, last_event_id), self.channel.last_event_id
        )

    def _warn_if_before_start(self, position: int) -> None:
        if 0 < position < self.channel.start_after and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "session %s: the snapshot at position %d is before the start of this run, whose "
                "ids continue after %d, so clients may apply events twice. Use the id of the "
                "snapshot's last event, such as session.channel.last_event_id, not a count.",
                self.id,
                position,
                self.channel.start_after,
            )

    def touch(self, now: float) -> None:
        """Reset the idle time."""
        self._active_at = now
        self._was_occupied = self._is_occupied()

    def idle_for(self, now: float) -> float:
        """Return a lower bound on the idle time in seconds.

        A session is active if it has a subscriber, a run, or a new event since the last call.
        """
        head = self.channel.last_event_id
        # A subscriber seen at the last check may have only just left.
        if self._was_occupied or self._is_occupied() or head != self._seen_head:
            self._seen_head = head
            self.touch(now)
        return now - self._active_at

    def _is_occupied(self) -> bool:
        return bool(self.runs) or self.channel.statistics().subscribers > 0

    def __repr__(self) -> str:
        return f"<Session {self.id} at {self.channel.last_event_id}>"


def _describe_outcome(run: Run) -> str:
    if run.task.cancelled():
        return "cancelled"
    return "completed" if run.error is None else "failed"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The full state of a session as of one event."""

    state: Any
    """A JSON-serializable value, or ``None`` if no state was provided."""
    last_event_id: int
    """The last event included in the state, or 0 for none."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """The state and cursor from which a client continues after a resync."""

    state: Any
    """The state that replaces the client's own."""
    last_event_id: int
    """The cursor with which to reopen the stream."""
    complete: bool
    """Whether the stream continues from the state without a gap."""


NOTHING = Snapshot(None, 0)


def accept_snapshot(stored: Snapshot | None, offered: Snapshot, head: int) -> Snapshot:
    """Return `offered` if it may replace `stored`. `head` is the channel's last event id.

    Raises:
        SnapshotConflict: it is ahead of the channel or behind the stored snapshot.
    """
    low = 0 if stored is None else stored.last_event_id
    if not low <= offered.last_event_id <= head:
        raise SnapshotConflict(offered.last_event_id, low, head)
    return offered


def load(snapshot: Snapshot | None, *, first: int, head: int, start_after: int = 0) -> Loaded:
    """Determine where a client resumes after loading a snapshot.

    `first` is the oldest replayable id (``head + 1`` if there is none), and `head` is the latest
    id. If events after the snapshot have left the ring, the client resumes at the ring's start with
    ``complete=False``, since another resync would not help. The position 0 means `start_after`.

    Raises:
        SnapshotConflict: the snapshot is ahead of the channel, so resuming would cause another
            resync.
    """
    snapshot = snapshot or NOTHING
    position = snapshot.last_event_id
    if position == 0:
        position = start_after
    if not 0 <= position <= head:
        raise SnapshotConflict(position, 0, head)
    if first > position + 1:
        return Loaded(snapshot.state, first - 1, complete=False)
    return Loaded(snapshot.state, position, complete=True)
