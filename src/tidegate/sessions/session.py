"""`Session`: a named channel, its snapshot, and how long it has been idle."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tidegate.errors import SnapshotConflict

if TYPE_CHECKING:
    from tidegate.channel import Channel, ChannelEvent
    from tidegate.sessions.run import Run
    from tidegate.stream.deliveries import Deliveries

__all__ = ["Loaded", "Session", "Snapshot", "accept_snapshot", "is_session_id", "load"]

_SESSION_ID = re.compile(r"[A-Za-z0-9._~-]{1,128}", re.ASCII)


def is_session_id(value: object) -> bool:
    """Tell whether ``value`` is a session id: 1 to 128 of ``A-Z a-z 0-9 . _ ~ -``.

    Not ``.`` or ``..``: browsers take them out of a path, and could never reach it.
    """
    if not isinstance(value, str) or value in {".", ".."}:
        return False
    return _SESSION_ID.fullmatch(value) is not None


class Session:
    """One session; made by `Sessions`.

    Attributes:
        id: its name.
        channel: its events; publish here, or by `publish`.
        snapshot: the state that was stored last, if any.
        runs: the generators that feed it now.
        deliveries: where its streams count what they are written.
    """

    def __init__(
        self, session_id: str, channel: Channel, now: float, deliveries: Deliveries | None = None
    ) -> None:
        self.id = session_id
        self.channel = channel
        self.deliveries = deliveries
        self.snapshot: Snapshot | None = None
        self.runs: set[Run] = set()
        self._active_at = now
        self._seen_head = channel.last_event_id
        self._was_occupied = False

    def publish(self, type: str, data: Any = None, **options: Any) -> ChannelEvent | None:  # noqa: A002
        """Publish into the session's channel; see `tidegate.Channel.publish`."""
        return self.channel.publish(type, data, **options)

    def put_snapshot(self, state: Any, last_event_id: int) -> None:
        """Store the full state as of an event, for clients that have lost some.

        Args:
            state: anything that JSON can express; must not be changed afterwards.
            last_event_id: the last event that it takes account of.

        Raises:
            SnapshotConflict: that is ahead of the channel or behind the stored snapshot.
        """
        self.snapshot = accept_snapshot(
            self.snapshot, Snapshot(state, last_event_id), self.channel.last_event_id
        )

    def touch(self, now: float) -> None:
        """Note that the session is in use."""
        self._active_at = now
        self._was_occupied = self._is_occupied()

    def idle_for(self, now: float) -> float:
        """Return for how many seconds, at least, nobody has used the session.

        In use is a session with a subscriber, with a live run, or with an event published
        since the last call.
        """
        head = self.channel.last_event_id
        # Who was there when this was last looked at may have left just now.
        if self._was_occupied or self._is_occupied() or head != self._seen_head:
            self._seen_head = head
            self.touch(now)
        return now - self._active_at

    def _is_occupied(self) -> bool:
        return bool(self.runs) or self.channel.statistics().subscribers > 0

    def __repr__(self) -> str:
        return f"<Session {self.id} at {self.channel.last_event_id}>"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The full state of a session as of one event."""

    state: Any
    """What JSON can express; ``None`` where nobody gave any."""
    last_event_id: int
    """The last event that the state takes account of; 0: none."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """What a client builds on after a resync."""

    state: Any
    """The state to take over."""
    last_event_id: int
    """The cursor with which to reopen the stream."""
    complete: bool
    """Whether no event is missing between the state and the stream from there."""


NOTHING = Snapshot(None, 0)


def accept_snapshot(stored: Snapshot | None, offered: Snapshot, head: int) -> Snapshot:
    """Decide whether a snapshot may take the place of the stored one.

    Args:
        stored: the one in force.
        offered: the new one.
        head: the channel's last event id.

    Raises:
        SnapshotConflict: it is ahead of the channel or behind the one in force.
    """
    low = 0 if stored is None else stored.last_event_id
    if not low <= offered.last_event_id <= head:
        raise SnapshotConflict(offered.last_event_id, low, head)
    return offered


def load(snapshot: Snapshot | None, *, first: int, head: int) -> Loaded:
    """Decide from where a client goes on after it took over a snapshot.

    If events between the snapshot and the ring are gone, the client goes on at the ring
    all the same, told that its state is incomplete: another resync would change nothing.

    Args:
        snapshot: the one in force.
        first: the first event id that can be replayed; ``head + 1`` if none.
        head: the channel's last event id.

    Raises:
        SnapshotConflict: the snapshot is ahead of the channel, so that reopening there
            would end in the next resync.
    """
    snapshot = snapshot or NOTHING
    position = snapshot.last_event_id
    if not 0 <= position <= head:
        raise SnapshotConflict(position, 0, head)
    if first > position + 1:
        return Loaded(snapshot.state, first - 1, complete=False)
    return Loaded(snapshot.state, position, complete=True)
