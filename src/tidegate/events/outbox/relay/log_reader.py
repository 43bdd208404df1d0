"""Copies logged rows (``../log.py``) to the history file, without writing the database.

Every process that is awake repeats one step whenever the database has changed:

1. Load the position from the history file. This comes first, or the progress of another process
   would look like a restore.
2. Open the database, read a `_Page` with one statement, and close it.
3. Check that the position fits the database, and that the following ids have no hole. Otherwise the
   database was restored or unread rows were pruned. The history starts again, so clients resync.
4. Append the events with the new position, if the stored one is still that of step 1.

So there is no leader, and any process may die at any time.

A new history file, as on a host that has restored the database, skips rows that are over an hour
old. It has no client that could resume from them.

``tidegate_outbox`` can have rows for the same channels, as from a writer of release 0.2.0. The
reader waits for older ones, and makes this release's relay hold back newer ones (`keep_older`). A
relay of 0.2.0 does not wait. If it has overtaken a logged row, a gap takes that row's place.

The history file can also lack rows that a relay has sent, because they went to another broker or
the file was restored. If that relay has a checkpoint here, it runs and repairs the history. If not,
the channels get a gap.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

import asyncio
import logging
import math
import sqlite3
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from tidegate._internal.activity import Sleeper
from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import Jobs, on_the_second, wait_for_event
from tidegate.backends.sql.database import TIMEOUT
from tidegate.backends.sql.sqlite_process import is_busy
from tidegate.backends.sql.sqlite_watcher import SqliteWatcher
from tidegate.checkpoints import LOG_SOURCE, Append, build_log_checkpoint
from tidegate.errors import Permanent, TransportUnavailable, UnknownNamespace, UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.outbox.log import (
    FROM_LOG_ROW,
    IS_LOGGED,
    SELECT_END,
    TARGET,
    Position,
)
from tidegate.events.outbox.notifier import local_relays
from tidegate.events.outbox.relay.partitions import CheckpointValue
from tidegate.events.transports.base import Frame
from tidegate.events.transports.relay_target import Entry

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Awaitable, Callable, Sequence

    from tidegate.checkpoints import Checkpoint, LogStore
    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.log import Log
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.relay_target import RelayTarget


_LOG: Final = logging.getLogger("tidegate.events")
_PAGE_ROWS: Final = 500
_PAGE_BYTES: Final = 2 * 1024 * 1024
_POLL_SECONDS: Final = 0.1
_BUSY_SECONDS: Final = 0.05
_IDLE_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 0.5
_STALL_SECONDS: Final = 5.0
_CATCH_UP_SECONDS: Final = 20.0
_BURST_ROWS_PER_SECOND: Final = 100
_REST_SECONDS: Final = 0.4
"""The pause between reads in a burst of commits. Each read costs as much CPU as many events."""

_LINGER_SECONDS: Final = 2.0
"""A relay that was started on demand runs for this long after the last row that needed it."""

_OLD_ROW_SECONDS: Final = 3600.0

_LEAD_SECONDS: Final = 1.0
"""It starts this long before a delayed row is due."""


def _needs(target: str) -> str:
    """Return the SQL form of `row.needs`."""
    return (
        f"instr(' ' || targets || ' ', ' ' || {target} || ' ') "
        f"AND NOT instr(' ' || coalesce(delivered, '') || ' ', ' ' || {target} || ' ')"
    )


_PENDING: Final = f"FROM tidegate_outbox WHERE status = 'pending' AND {_needs(repr(TARGET))}"
_START: Final = f"coalesce(:row, (SELECT batch {FROM_LOG_ROW}))"
# One statement, and so one snapshot and one brief read lock. Its columns are those of `_Page`.
_SELECT_PAGE: Final = f"""
SELECT (SELECT destination {FROM_LOG_ROW}), start, last,
    (SELECT event_id FROM tidegate_outbox_history WHERE id = start),
    (SELECT event_id FROM tidegate_outbox_history WHERE id = last),
    (SELECT created_at {_PENDING} ORDER BY id LIMIT 1),
    EXISTS (SELECT 1 FROM tidegate_outbox CROSS JOIN json_each(:targets)
        WHERE status IN ('pending', 'failed', 'blocked') AND {_needs("value")}),
    (SELECT (julianday(min(due_at)) - julianday('now')) * 86400 FROM tidegate_outbox
        WHERE due_at IS NOT NULL AND status = 'delayed'),
    (SELECT json_group_array(json_array(id, event_id, created_at, channels,
            CASE WHEN {IS_LOGGED} THEN hex(frame) END,
            instr(' ' || targets || ' ', ' {TARGET} ')))
        FROM tidegate_outbox_history WHERE id > start AND id <= (
            SELECT max(id) FROM (
                SELECT id, sum(size) OVER (ORDER BY id) - size AS bytes_before FROM (
                    SELECT id, length(frame) AS size FROM tidegate_outbox_history
                    WHERE id > {_START} ORDER BY id LIMIT {_PAGE_ROWS}))
            WHERE bytes_before < {_PAGE_BYTES})),
    (SELECT json_group_array(json_array(channels, newest, created_at)) FROM (
        SELECT channels, max(id) AS newest, created_at FROM tidegate_outbox_history
        WHERE id > max({_START}, :scanned) AND NOT {IS_LOGGED}
        AND instr(' ' || targets || ' ', ' {TARGET} ') GROUP BY channels)),
    CASE WHEN EXISTS (SELECT 1 FROM tidegate_outbox_target JOIN json_each(:batches) ON key = source
            WHERE name = '{TARGET}' AND value > batch)
        THEN (SELECT json_group_array(json_array(channels, newest, created_at)) FROM (
            SELECT channels, max(id) AS newest, created_at {_PENDING} GROUP BY channels))
        ELSE '[]' END,
    (SELECT json_group_array(json_array(destination, slots <> ''))
        FROM tidegate_outbox_claim JOIN tidegate_outbox_relay ON id = relay
        WHERE name = '{TARGET}' AND expires_at > strftime('%Y-%m-%d %H:%M:%f', 'now')),
    (SELECT json_array(source, destination, batch) FROM tidegate_outbox_target
        WHERE name = '{TARGET}')
FROM (SELECT {_START} AS start, ({SELECT_END}) AS last)"""
# It scans backwards, and so reads only recent rows. A relay archives in the order of completion.
_SELECT_LAST_OLD: Final = f"""
SELECT id, event_id FROM (SELECT 1) LEFT JOIN (
    SELECT id, event_id FROM tidegate_outbox_history
    WHERE id > :start AND CASE WHEN {IS_LOGGED} THEN created_at ELSE completed_at END < :cutoff
    ORDER BY id DESC LIMIT 1)"""
_SELECT_NEWER: Final = sa.text(f"""
SELECT id FROM tidegate_outbox WHERE id BETWEEN :first AND :last AND created_at > (
    SELECT created_at FROM tidegate_outbox_history WHERE id > {_START} AND {IS_LOGGED}
    ORDER BY id LIMIT 1)""")


class _LogRow(NamedTuple):
    id: int
    event_id: str
    created_at: str
    channels: str
    frame: str | None  # in hexadecimal; `None` for a row that a relay has archived
    is_for_target: int


class _Relayed(NamedTuple):
    """The newest row that a relay has sent to some channels."""

    channels: str
    id: int
    created_at: str


class _Claim(NamedTuple):
    destination: str
    has_slots: int


class _Journal(NamedTuple):
    """What the database remembers of the relays to the gateway."""

    source: str = ""  # of their checkpoint
    destination: str = ""
    batch: int = 0


class _Page(NamedTuple):
    database_id: str | None  # `None` until the first row is logged
    start: int | None  # the position's row, or else the floor
    end: int
    start_event_id: str | None
    end_event_id: str | None
    oldest_pending: str | None  # the time of the first outbox row that the gateway needs
    has_unsent: int  # outbox rows that this process could relay
    due_in: float | None  # seconds until the next delayed row
    rows: list[_LogRow]  # those after `start`
    archived: list[_Relayed]  # by their ids in the log
    in_flight: list[_Relayed]  # a relay has sent a batch of pending rows, and not yet recorded it
    claims: list[_Claim]
    journal: _Journal
    # The relays' last batch in the history file; `None` if they have no checkpoint there.
    stored_batch: int | None


class _Refusal(NamedTuple):
    """An event that a gap replaces, because it cannot be stored."""

    event_id: str
    channel: str
    error: BaseException


class RelayControl(NamedTuple):
    """What the reader needs of the relay, which sends the rows of ``tidegate_outbox``."""

    set_running: Callable[[bool], Awaitable[None]]  # starts or stops one that runs on demand
    wake: Callable[[], Awaitable[None]]  # after a sleep
    wake_lanes: Callable[[], None]


class LogReader(Sleeper):
    """Delivers a log from `start` until `stop`. It can be started again.

    Args:
        database: the outbox's.
        log: that database's log.
        target: the transport ``live``.
        store: its broker, which is the log's history file.
        relay: the relay in this process.
        on_demand: the targets for which to start the relay; empty if it always runs.
        counts: by metric name and target.

    Attributes:
        jobs: they pause during sleep.
    """

    def __init__(
        self,
        database: OutboxDatabase,
        log: Log,
        target: RelayTarget,
        store: LogStore,
        *,
        relay: RelayControl,
        on_demand: Sequence[str],
        counts: Counter[tuple[str, str]],
    ) -> None:
        self.jobs = Jobs(_LOG)
        self._database = database
        self._source = log.source
        self._target = target
        self._store = store
        self._relay = relay
        self._on_demand = on_demand
        self._counts = counts

        # When the next step reads the database.
        self._watcher: SqliteWatcher | None = None  # from `start` until `stop`
        self._stepped = asyncio.Event()  # set and replaced after each step that read the database
        self._changed = True  # the next step has to read the database
        self._busy_since = math.inf  # monotonic; while the database is locked
        self._last_read = 0.0, 0  # its monotonic time, and the log's end
        self._was_burst = False  # whether rows came quickly before that read

        # How far the log has been delivered.
        self._checkpoint: Checkpoint | None = None  # as the last step left it
        self._position: Position | None = None  # the last one seen, in case the file is deleted
        self._has_log = True  # false while the database is known to have no logged row
        # The time of the oldest row that has yet to be delivered. It is empty if that is unknown,
        # and `None` if no row waits.
        self._oldest: str | None = ""

        # What relays do.
        self._destination = ""  # the last one of the relays for which this process has run its own
        self._due_at = math.inf  # monotonic; of the next delayed row
        self._needed_at: float | None = None  # likewise; while the relay runs on demand
        self._contested = False  # a relay for another broker would take over during a sleep
        # By channel, the newest archived row up to the id `_scanned`. Cleared at the log's end.
        self._archived: dict[str, _Relayed] = {}
        self._scanned = 0

    def start(self) -> None:
        """Start reading, unless it has started."""
        if self._watcher is not None:
            return
        self._loop, self.jobs, self._oldest = asyncio.get_running_loop(), Jobs(_LOG), ""
        self._watcher = SqliteWatcher(
            self._database.name, self._read_soon, _POLL_SECONDS, polls_itself=False, isolates=True
        )
        self._trigger = self.jobs.repeat(
            "Reading new events from the database", self._step, self._pause, retry=_RETRY_SECONDS
        )
        self._store.pollers.append(self._watcher.poll)
        if (activity := self._target.gateway_activity) is not None:
            activity.relays.insert(0, self)
            local_relays[self._report_write] = self._database.name

    async def stop(self) -> None:
        """Stop reading. The caller stops the relay."""
        watcher, self._watcher, self._needed_at = self._watcher, None, None
        if watcher is None:
            return
        self._store.pollers.remove(watcher.poll)
        if (activity := self._target.gateway_activity) is not None:
            activity.relays.remove(self)
            del local_relays[self._report_write]
        try:
            await self.jobs.cancel_tasks()
        finally:
            await watcher.stop()

    async def catch_up(self) -> None:
        """Wait for the rows that are committed now, so that a new stream does not get them.

        After a failure or a timeout, streams wait for their events as in any outage.
        """
        started = _format_time(0)
        now = monotonic()
        deadline = now + _CATCH_UP_SECONDS
        stalled_at = now + _STALL_SECONDS  # it moves whenever a step makes progress
        oldest = ""
        self._start_over()
        while await wait_for_event(self._stepped, min(deadline, stalled_at) - monotonic()):
            if self.jobs.problem or self._oldest is None or self._oldest > started:
                return
            if self._oldest != oldest:
                oldest, stalled_at = self._oldest, monotonic() + _STALL_SECONDS

    async def keep_older(self, rows: list[Row]) -> list[Row]:
        """Return the pending rows that precede the first unread row of the log."""
        if not (rows and self._has_log):
            return rows
        position = Position.parse((await self._store.read_all_checkpoints()).get(self._source))
        row = None if position is None else position.row
        found = await self._database.fetch(
            _SELECT_NEWER, first=rows[0].id, last=rows[-1].id, row=row
        )
        if newer := {row_id for (row_id,) in found}:
            self._read_soon()
        return list(takewhile(lambda row: row.id not in newer, rows))

    async def plan_sleep(self) -> float:
        """Sleep only when nothing waits, and until the next delayed row is due."""
        is_working = self._oldest is not None or self._needed_at is not None
        if is_working or self._contested or self.jobs.problem:
            return 0.0
        return max(0.0, self._due_at - monotonic())

    async def sleep(self) -> None:
        """See `Sleeper.sleep`."""
        await self.jobs.pause()
        if self._watcher is not None:
            self._watcher.set_paused(paused=True)

    async def wake(self) -> None:
        """Catch up, together with the relay: each may have to wait for the other's rows."""
        if self._watcher is not None:
            self._watcher.set_paused(paused=False)
            self.jobs.resume()
            await asyncio.gather(self.catch_up(), self._relay.wake())

    def _read_soon(self) -> None:
        self._changed = True
        self._trigger()

    def _start_over(self) -> None:
        self._oldest = ""
        self._read_soon()

    def _report_write(self) -> None:
        """Wake a sleeping process. Any thread calls it."""
        activity = self._target.gateway_activity
        if activity is not None and not (activity.awake or self._loop.is_closed()):
            self._loop.call_soon_threadsafe(activity.touch)

    def _pause(self) -> float:
        if self._changed:  # the database was locked
            return _BUSY_SECONDS
        if self._needed_at is not None or self._oldest is not None:
            return _RETRY_SECONDS
        return max(_POLL_SECONDS, min(on_the_second(_IDLE_SECONDS), self._due_at - monotonic()))

    async def _step(self) -> None:
        is_waiting = self._needed_at is not None or self._oldest is not None
        is_due = self._changed or is_waiting or monotonic() >= self._due_at
        self._changed = False
        try:
            values = await self._store.read_all_checkpoints()
            # The history file may have been deleted or restored, so compare even without a change.
            if is_due or build_log_checkpoint(values, self._source) != self._checkpoint:
                await self._process(values)
        except sqlite3.Error as error:
            self._changed, self._busy_since = True, min(self._busy_since, monotonic())
            if not is_busy(error) or monotonic() > self._busy_since + TIMEOUT:
                raise self._database.translate(error) from error
        except BaseException:
            self._changed = True
            raise
        finally:
            stepped, self._stepped = self._stepped, asyncio.Event()
            stepped.set()

    async def _process(self, values: dict[str, str]) -> None:
        """Read a page and deliver it. ``values`` has the history file's checkpoints, by source."""
        self._checkpoint = expected = build_log_checkpoint(values, self._source)
        position = self._position = Position.parse(expected.value) or self._position
        page = await self._read_page(position, values)
        self._rest_in_burst(page)
        self._has_log = page.database_id is not None

        # The history file stores its own id under the empty source.
        foreign = [claim for claim in page.claims if claim.destination not in ("", values[""])]
        self._contested = bool(foreign)
        if any(claim.has_slots for claim in foreign):
            await self._yield_to_other_broker(page)
            return

        # A relay with a checkpoint in this file can repair it, if it lacks the relay's last batches
        # or the relay has sent to another broker since.
        journal = page.journal
        lacks_batches = was_elsewhere = False
        if page.stored_batch is not None:
            lacks_batches = page.stored_batch < journal.batch
            was_elsewhere = journal.destination not in (values[""], self._destination)

        has_skipped = position is None and await self._skip_old_rows(page, expected)
        if has_skipped or not await self._check(page, position, expected):
            self._start_over()
        elif lacks_batches:
            self._oldest = ""  # the relay resends them first
        else:
            self._oldest = await self._deliver(page, expected)
        needs_repair = lacks_batches or was_elsewhere
        await self._update_relay(page, is_needed=bool(page.has_unsent) or needs_repair)
        self._destination = journal.destination
        if page.oldest_pending is not None:
            self._relay.wake_lanes()

    async def _yield_to_other_broker(self, page: _Page) -> None:
        """Deliver nothing while a relay for another broker has the claim.

        This process's relay makes the gateway stand by, or evicts the other if that has died.
        """
        relay_was_running = self._needed_at is not None or not self._on_demand
        await self._update_relay(page, is_needed=True)
        if relay_was_running:
            self._oldest = None  # the other relay is alive, so there is nothing to wait for
        else:
            self._start_over()  # read again, now that the relay has had its turn

    def _rest_in_burst(self, page: _Page) -> None:
        """Leave the CPU to a writer that has been fast for two reads. Single commits never wait."""
        now, (read_at, end) = monotonic(), self._last_read
        is_burst = page.end - end > _BURST_ROWS_PER_SECOND * max(now - read_at, _POLL_SECONDS)
        if is_burst and self._was_burst and self._watcher is not None:
            self._watcher.rest(_REST_SECONDS)
        self._last_read, self._was_burst = (now, page.end), is_burst

    async def _read_page(self, position: Position | None, values: dict[str, str]) -> _Page:
        assert self._watcher is not None  # noqa: S101 - `stop` cancels the step first
        batches = _parse_relay_batches(values)
        parameters: dict[str, Any] = {
            "row": None if position is None else position.row,
            "scanned": self._scanned,
            "targets": msgspec.json.encode(self._on_demand).decode(),
            "batches": msgspec.json.encode(batches).decode(),
        }
        *plain, rows, archived, in_flight, claims, journal = await self._watcher.read(
            _SELECT_PAGE, parameters
        )
        self._busy_since = math.inf
        journal = msgspec.json.decode(journal or "[]", type=_Journal)
        return _Page._make(
            [
                *plain,
                sorted(msgspec.json.decode(rows, type=list[_LogRow])),
                msgspec.json.decode(archived, type=list[_Relayed]),
                msgspec.json.decode(in_flight, type=list[_Relayed]),
                msgspec.json.decode(claims, type=list[_Claim]),
                journal,
                batches.get(journal.source),
            ]
        )

    async def _skip_old_rows(self, page: _Page, expected: Checkpoint) -> bool:
        """Start a new history after the rows that are older than both it and an hour, if any."""
        assert self._watcher is not None  # noqa: S101 - `stop` cancels the step first
        has_relayed_here = page.stored_batch is not None
        if page.database_id is None or not page.rows or has_relayed_here:
            return False
        if page.rows[0].created_at >= _format_time(_OLD_ROW_SECONDS):
            return False
        age = await self._store.measure_age()
        if age == math.inf:
            return False
        cutoff = _format_time(max(age, _OLD_ROW_SECONDS))
        row, event_id = await self._watcher.read(
            _SELECT_LAST_OLD, {"start": page.start, "cutoff": cutoff}
        )
        if row is None:
            return False
        # Not only a new position: should a client have a cursor after all, it has to resync.
        value = Position.at(page.database_id, row, event_id).encode()
        self._archived = {}
        self._scanned = 0
        if await self._store.restart_history(self._source, expected, value):
            _LOG.info("The new history of %s skips events before %s UTC.", self._database, cutoff)
        return True

    async def _check(self, page: _Page, position: Position | None, expected: Checkpoint) -> bool:
        """Return whether the page continues the history. If not, start the history again."""
        start, rows, database_id = page.start, page.rows, page.database_id
        if start is None:
            return True  # nothing has been logged, or read
        # Without a hole, the ids after `start` are consecutive, and no rows means no further ids.
        last_id = rows[-1].id if rows else page.end
        has_hole = last_id != start + len(rows)
        is_restored = position is not None and not position.fits(
            database_id, page.end, page.start_event_id
        )
        if not (has_hole or is_restored):
            return True
        self._position = None
        if position is not None and not Position.parse(expected.value):
            return False  # it was only remembered, so try again without it
        if database_id is None:
            value = ""  # this database has no log yet
        elif position is None and rows and rows[0].id > start + 1:
            # A new history file starts with the oldest row that was not pruned.
            value = Position.at(database_id, rows[0].id - 1, None).encode()
        else:
            # Clients resync, so the new history starts after the rows that exist now.
            value = Position.at(database_id, page.end, page.end_event_id).encode()
        self._archived, self._scanned = {}, 0
        if await self._store.restart_history(self._source, expected, value):
            self._report_restart(position, is_restored=is_restored)
        return False

    def _report_restart(self, position: Position | None, *, is_restored: bool) -> None:
        if is_restored:
            self._counts["outbox_database_rewinds", TARGET] += 1
            _LOG.warning(
                "The database %s was restored or replaced, so its history starts again.",
                self._database,
            )
        elif position is not None:  # otherwise the history file is probably new
            self._counts["outbox_target_resets", TARGET] += 1
            _LOG.warning(
                "Events were deleted from %s before they were read, so its history starts again "
                "and clients resync. They had expired, or a relay sent them to another broker.",
                self._database,
            )

    async def _deliver(self, page: _Page, expected: Checkpoint) -> str | None:
        """Append the rows that no pending row precedes, and return the next `_oldest`."""
        pending = page.oldest_pending

        def is_ready(row: _LogRow) -> bool:
            return row.frame is None or pending is None or row.created_at < pending

        self._note_archived(page)
        rows = list(takewhile(is_ready, page.rows))
        must_store = bool(rows) or not expected.value  # the first position is stored without rows
        if page.database_id is not None and page.start is not None and must_store:
            if rows:
                position = Position.at(page.database_id, rows[-1].id, rows[-1].event_id)
            else:
                position = Position.at(page.database_id, page.start, page.start_event_id)
            if not await self._append(self._build_entries(rows, page), expected, position.encode()):
                self._read_soon()  # from the position that the other process has stored
                return page.rows[0].created_at
            self._position = position

        if len(rows) < len(page.rows):
            return pending  # the other rows wait until the relay has sent that one
        if rows and rows[-1].id < page.end:
            self._read_soon()  # the page was full
            return min(rows[-1].created_at, pending or rows[-1].created_at)
        self._archived = {}  # this is the log's end
        return pending if self._on_demand else None

    def _note_archived(self, page: _Page) -> None:
        """Keep what this page's statement has found, so that the next one scans only newer rows."""
        self._scanned = page.end
        for relayed in sorted(page.archived, key=lambda relayed: relayed.id):
            self._archived |= dict.fromkeys(relayed.channels.split(), relayed)

    def _build_entries(self, rows: list[_LogRow], page: _Page) -> list[Entry]:
        """Return an event or a gap for each row and channel that this history lacks."""
        entries = []
        for row in rows:
            if row.frame is None:
                if row.is_for_target and page.stored_batch is None:  # it went to another broker
                    key = f"elsewhere-{page.start}"
                    entries += [Entry(None, channel, key) for channel in row.channels.split()]
                continue
            frame = self._decode(row, row.frame)
            for channel in row.channels.split():
                if (newer := self._find_overtaker(row, channel, page)) is not None:
                    # The key makes it one gap for all rows that it has overtaken.
                    entries.append(Entry(None, channel, f"overtaken-{newer.created_at}"))
                else:
                    entries.append(Entry(frame, channel, f"gap-{row.event_id}"))
        return entries

    def _find_overtaker(self, row: _LogRow, channel: str, page: _Page) -> _Relayed | None:
        """Return a newer row that a relay has already sent to the channel."""
        candidates = [relayed for relayed in page.in_flight if channel in relayed.channels.split()]
        if (archived := self._archived.get(channel)) is not None and archived.id > row.id:
            candidates.append(archived)
        return next(
            (relayed for relayed in candidates if relayed.created_at > row.created_at), None
        )

    def _decode(self, row: _LogRow, frame: str) -> Frame | None:
        try:
            envelope = decode(bytes.fromhex(frame))
        except UnknownPayload as error:
            self._report_refusal(row.event_id, row.channels, error)
            return None
        return Frame(envelope, bytes(envelope.payload), tuple(row.channels.split()))

    async def _append(self, entries: list[Entry], expected: Checkpoint, value: str) -> bool:
        """Store entries with a position, and return false if another process was faster."""
        refusals: list[_Refusal] = []
        while True:
            (errors,) = await self._target.append(
                self._source, [Append(entries, 0, expected, value)]
            )
            if not any(errors):
                break
            # Errors mean that another process was faster, or that the target refused entries.
            found = build_log_checkpoint(await self._store.read_all_checkpoints(), self._source)
            has_moved = (found.store, found.completed) != (expected.store, expected.completed)
            if has_moved or (found != expected and all(map(_is_outage, errors))):
                return False
            # The other entries may have been stored. Their idempotency keys drop the repeats.
            if not (refused := _replace_refused(entries, errors)):
                raise next(filter(None, errors))
            refusals, expected = refusals + refused, found
        for refusal in refusals:
            self._report_refusal(*refusal)
        self._checkpoint = msgspec.structs.replace(expected, value=value)
        return True

    def _report_refusal(self, event_id: str, channel: str, error: BaseException) -> None:
        self._counts["outbox_unrecoverable", TARGET] += 1
        _LOG.error(
            "The event %s cannot be delivered to %s, so the channel's clients resync: %s",
            *(event_id, channel, error),
        )

    async def _update_relay(self, page: _Page, *, is_needed: bool) -> None:
        """Run the relay only while ``tidegate_outbox`` needs it, because it writes."""
        if not self._on_demand:
            return
        now = monotonic()
        self._due_at = math.inf if page.due_in is None else now + page.due_in - _LEAD_SECONDS
        if is_needed or self._due_at <= now:
            self._needed_at = now
            await self._relay.set_running(True)
        elif self._needed_at is not None and now > self._needed_at + _LINGER_SECONDS:
            await self._relay.set_running(False)
            self._needed_at = None
            self._target.stand_by(None)


def _format_time(seconds_ago: float) -> str:
    """Return a time that can be compared with those of the rows."""
    return f"{datetime.now(UTC) - timedelta(seconds=seconds_ago):%Y-%m-%d %H:%M:%S.%f}"


def _parse_relay_batches(values: dict[str, str]) -> dict[str, int]:
    """Return the last batch of each relay checkpoint in a history file, by source."""
    batches = {}
    for source, value in values.items():
        if not source or source.startswith(LOG_SOURCE):
            continue  # the file's id, or a log's position
        completed = value.partition("~")[0]
        if completed.partition(":")[0].isdecimal():
            batches[source] = CheckpointValue.parse(completed).batch
    return batches


def _is_outage(error: BaseException | None) -> bool:
    return isinstance(error, TransportUnavailable)


def _replace_refused(
    entries: list[Entry], errors: Sequence[BaseException | None]
) -> list[_Refusal]:
    """Put gaps in place of events that cannot be stored, and return those events."""
    refused, failed = [], set()
    for index, (entry, error) in enumerate(zip(entries, errors, strict=True)):
        if error is None or entry.frame is None:
            continue
        # Later entries of a channel only repeat its first error.
        is_own = isinstance(error, Permanent) and entry.channel not in failed
        failed.add(entry.channel)
        if is_own or isinstance(error, UnknownNamespace):
            refused.append(_Refusal(entry.frame.envelope.id, entry.channel, error))
            entries[index] = Entry(None, entry.channel, entry.gap_id)
    return refused
