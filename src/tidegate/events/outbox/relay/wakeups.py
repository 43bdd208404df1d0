"""Tells a relay's lanes when to look for rows, so that they need not poll.

Three things do: a notification from the database, a write in this process while notifications do
not arrive, and a slow safety poll. The last finds rows that were inserted without a notification,
as by a trigger. The lane then polls by itself for a while.

On SQLite, a `SqliteWatcher` stands in for notifications.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.activity import MAX_SLEEP
from tidegate._internal.tasks import Jobs
from tidegate.backends.postgres.listener import NotifySubscription
from tidegate.backends.sql.sqlite_watcher import SqliteWatcher
from tidegate.events.outbox.log import FROM_LOG_ROW
from tidegate.events.outbox.notifier import (
    CLAIMS_CHANNEL,
    NOTIFY_CHANNEL,
    SINGLE_COMMIT,
    WAKE_UP,
    local_relays,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.relay.lane import Lane


_LOG: Final = logging.getLogger("tidegate.events")
_LISTENING_POLL: Final = 1.0
"""The seconds between safety polls while notifications arrive. They find rows that sent none."""

_ONLY_POLL: Final = 0.5
"""The same without notifications, when only a poll finds the rows of other processes."""

_WATCHED_POLL: Final = 5.0
"""The same while a watcher reports SQLite's commits, and no delayed row waits."""

_WATCH: Final = 0.07
_BACKLOG_REST: Final = 0.4
"""The watcher's pause while handlers work off a backlog. It would read after all their commits."""

_FALLBACK_TURN: Final = 15
"""Polls between the reads of fallback lanes, if nothing else would show a row of theirs."""

_SELECT_SUMMARY: Final = f"""
SELECT (SELECT max(id) FROM tidegate_outbox WHERE status = 'pending'),
    (SELECT max(id) FROM tidegate_outbox WHERE status = 'delayed'),
    (SELECT (SELECT max(id) FROM tidegate_outbox_history) {FROM_LOG_ROW}),
    (SELECT group_concat(relay || name || slots || role || destination) FROM tidegate_outbox_claim),
    (SELECT group_concat(revision) FROM tidegate_outbox_handler)
"""


class _Summary(NamedTuple):
    """The parts of a SQLite database whose changes give a relay work."""

    last_pending: int | None = None
    last_delayed: int | None = None
    last_in_log: int | None = None
    claims: str | None = None
    revisions: str | None = None  # a subscription's changes when it gets jobs


class Wakeups:
    """Call `start` and `stop` once each, and `poll` every `interval`.

    Args:
        database: the outbox's.
        lanes: a view of the relay's lanes.

    Attributes:
        on_write: called when rows may have been added.
        on_claims: called when another relay has changed its claims or stopped.
        on_delayed: called when the watcher has seen a new delayed row.
        on_log: called when it has seen a new row in the log.
        on_jobs: called when it has seen new jobs for durable handlers.
        may_rest: returns whether the watcher may pause, because jobs are waiting anyway.
        may_sleep: returns whether the process is unused, and so has to hear of rows in any case.
        asleep: report every local write, because the connection may have been lost unnoticed.
    """

    def __init__(self, database: OutboxDatabase, lanes: Collection[Lane]) -> None:
        self.on_write: Callable[[], None] = lambda: None
        self.on_claims: Callable[[], None] = lambda: None
        self.on_delayed: Callable[[], None] = lambda: None
        self.on_log: Callable[[], None] = lambda: None
        self.on_jobs: Callable[[], None] = lambda: None
        self.may_rest: Callable[[], bool] = lambda: False
        self.may_sleep: Callable[[], bool] = lambda: False
        self.asleep = False
        self._database = database
        self._lanes = lanes
        self._loop = asyncio.get_running_loop()
        self._listener = None if database.shared is None else database.shared.listener
        self._rows = NotifySubscription(NOTIFY_CHANNEL, self._on_rows, lambda: None)
        self._claims = NotifySubscription(CLAIMS_CHANNEL, self._on_claims, self._on_lost)
        self._hears_rows = False  # from a connection's first notification of rows until its loss
        self._write_reported = False  # `_on_local_write` is scheduled
        self._watcher: SqliteWatcher | None = None
        self._summary = _Summary()  # as last read
        self._jobs = Jobs(_LOG)
        self._polls = 0  # how many have probed a lane
        self._last_poll: tuple[int | None, int] = None, 0  # the first pending id, and the floor
        self._repeats = 0  # how many polls in a row have found the same

    def start(self, *, notify: bool) -> None:
        """Start receiving local writes and, with ``notify``, the database's notifications."""
        local_relays[self._report_write] = self._database.name
        if not notify:
            self._listener = None
        if self._listener is not None:
            self._listener.subscribe(self._claims)
        self.update()

    def watch_file(self) -> None:
        """Before `start`, on SQLite: also notice the commits of other processes promptly."""
        read_soon = self._jobs.repeat("The outbox watcher", self._read_summary, MAX_SLEEP)
        self._watcher = SqliteWatcher(self._database.name, read_soon, _WATCH, polls_itself=True)

    def update(self) -> None:
        """Listen for rows only if they matter here: each notification costs every listener CPU."""
        relaying = any(lane.has_slots and not lane.is_fallback for lane in self._lanes)
        if self._watcher is not None:
            self._watcher.set_paused(paused=self.asleep)
        if self._listener is None:
            return
        if self.may_sleep() or relaying:
            self._listener.subscribe(self._rows)
        else:
            self._listener.unsubscribe(self._rows)

    async def stop(self) -> None:
        """Undo `start`. Idempotent. The caller sets the timeout."""
        local_relays.pop(self._report_write, None)
        listener = self._listener
        self._listener = None
        if listener is not None:
            listener.unsubscribe(self._rows)
            listener.unsubscribe(self._claims)
        watcher = self._watcher
        self._watcher = None
        if watcher is not None:
            try:
                await self._jobs.cancel_tasks()
            finally:
                await watcher.stop()

    def is_listening(self) -> bool:
        """Return whether notifications arrive. Thread-safe."""
        listener = self._listener
        return listener is not None and listener.serves(self._claims)

    def would_wake(self) -> bool:
        """Return whether a notification of rows would reach this process, if any can."""
        self.update()
        return (
            self._listener is None or not self.is_listening() or self._listener.serves(self._rows)
        )

    def interval(self) -> float:
        """Return the seconds between safety polls."""
        if self._watcher is not None:  # a delayed row becomes due without a commit
            return _LISTENING_POLL if self._summary.last_delayed else _WATCHED_POLL
        return _LISTENING_POLL if self.is_listening() else _ONLY_POLL

    def wake_lanes(self, *, again: bool = False) -> None:
        """Make the lanes read; see `Lane.wake`."""
        for lane in self._lanes:
            lane.wake(again=again)

    async def poll(self) -> None:
        """Make the lanes read if they may have rows."""
        working = [lane for lane in self._lanes if lane.has_slots]
        routed = [lane for lane in working if not lane.is_fallback]
        fallbacks = [lane for lane in working if lane.is_fallback]
        # Fallback lanes rarely have rows, so they probe only if no other lane does.
        probing = routed or fallbacks[:1]
        if not probing:
            return
        found = await asyncio.gather(*(lane.probe() for lane in probing))
        first = min((row_id for row_id in found if row_id is not None), default=None)
        floor = min(lane.floor for lane in probing)
        if self._note_poll(first, floor, only_fallbacks=not routed):
            for lane in fallbacks:
                lane.poll()

    def _note_poll(self, first: int | None, floor: int, *, only_fallbacks: bool) -> bool:
        """Remember a poll's first pending id and floor. Return whether the fallback lanes read."""
        last_first, last_floor = self._last_poll
        self._last_poll = first, floor
        if first == last_first and floor == last_floor:
            self._repeats += 1
        else:
            self._repeats = 0
        self._polls += 1

        # A fallback lane's row either stays the first pending one, or is passed by the floor of
        # the other lanes. Without other lanes, the fallbacks also read at regular intervals.
        first_stays = first is not None and self._repeats % _FALLBACK_TURN == 1
        floor_moved = floor != last_floor
        is_overdue = only_fallbacks and self._polls % _FALLBACK_TURN == 0
        return first_stays or floor_moved or is_overdue

    def _on_rows(self, payload: str) -> None:
        if not self._hears_rows:
            self._hears_rows = True
            for lane in self._lanes:
                lane.expect_notifications()
        self.on_write()
        self.wake_lanes(again=payload != SINGLE_COMMIT)

    def _on_claims(self, payload: str) -> None:
        self.on_claims()
        if payload == WAKE_UP:
            # A relay has stopped and may have left rows, or one for another broker has started.
            self.on_write()

    async def _read_summary(self) -> None:
        """Ignore errors. The relay's slower polls report them, and find whatever this misses."""
        if self._watcher is not None:
            if self.may_rest():
                self._watcher.rest(_BACKLOG_REST)
            with contextlib.suppress(sqlite3.Error):
                new = _Summary(*await self._watcher.read(_SELECT_SUMMARY, {}))
                old = self._summary
                self._summary = new
                self._on_commit(old, new)

    def _on_commit(self, old: _Summary, new: _Summary) -> None:
        if new.last_pending not in (None, old.last_pending):
            self.wake_lanes()
        if new.last_delayed not in (None, old.last_delayed):
            self.on_delayed()
        if new.last_in_log != old.last_in_log:
            self.on_log()
        if new.claims != old.claims:
            self.on_claims()
        if new.revisions != old.revisions:
            self.on_jobs()

    def _on_lost(self) -> None:
        self._hears_rows = False
        self.wake_lanes()  # which makes them notice a restart, and start polling

    def _report_write(self) -> None:
        if not self._write_reported and (self.asleep or not self.is_listening()):
            self._write_reported = True
            with contextlib.suppress(RuntimeError):  # the loop closed while this thread published
                self._loop.call_soon_threadsafe(self._on_local_write)

    def _on_local_write(self) -> None:
        self._write_reported = False
        self.on_write()
        if not self.is_listening():
            for lane in self._lanes:
                lane.expect_rows()
