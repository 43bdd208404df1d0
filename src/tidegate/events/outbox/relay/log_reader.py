"""Copies logged rows (``../log.py``) to the history file, without writing the database.

Every process that is awake repeats one step whenever the database has changed:

1. Load the position from the history file. This comes first, or the progress of another process
   would look like a restore.
2. Open the database, read a `Page` with one statement, and close it.
3. Check that the position fits the database, and that the following ids have no hole. Otherwise the
   database was restored or unread rows were pruned. The history starts again, so clients resync.
4. Append the events with the new position, if the stored one is still that of step 1.

So there is no leader, and any process may die at any time.

A new history file, as on a host that has restored the database, skips rows that are over an hour
old. It has no client that could resume from them.

``tidegate_outbox`` can have rows for the same channels, as from a writer with routes. The reader
waits for older ones, and makes the relay in its process hold back newer ones (`keep_older`). A
relay that reaches the history file over HTTP has no reader, and does not wait. If it has overtaken
a logged row, a gap takes that row's place.

The history file can also lack rows that a relay has sent, because they went to another broker or
the file was restored. If that relay has a checkpoint here, it runs and repairs the history. If not,
the channels get a gap.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import math
import sqlite3
from datetime import UTC, datetime
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tidegate._internal.activity import Sleeper
from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import Jobs, on_the_second, wait_for_event
from tidegate.backends.sql.database import TIMEOUT
from tidegate.backends.sql.sqlite_process import is_busy, is_journal_pending
from tidegate.backends.sql.sqlite_watcher import SqliteWatcher
from tidegate.checkpoints import Append, build_log_checkpoint
from tidegate.errors import Permanent, TransportUnavailable, UnknownNamespace, UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.outbox.log import TARGET, Position
from tidegate.events.outbox.notifier import local_relays
from tidegate.events.outbox.relay.log_page import SELECT_LAST_OLD, SELECT_NEWER, read_page
from tidegate.events.outbox.relay.log_relays import Overtakers, RelayDemand
from tidegate.events.transports.base import Frame
from tidegate.events.transports.relay_target import Entry

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Sequence

    from tidegate.checkpoints import Checkpoint, LogStore
    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.log import Log
    from tidegate.events.outbox.relay.log_page import LogRow, Page
    from tidegate.events.outbox.relay.log_relays import RelayControl
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.relay_target import RelayTarget


_LOG: Final = logging.getLogger("tidegate.events")
_POLL_SECONDS: Final = 0.1
_BUSY_SECONDS: Final = 0.05
_IDLE_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 0.5
_STALL_SECONDS: Final = 5.0
_CATCH_UP_SECONDS: Final = 20.0
_JOURNAL_SECONDS: Final = 10.0
"""A journal that is pending for this long is logged. Reads go on until it has been recovered."""

_BURST_ROWS_PER_SECOND: Final = 100
_REST_SECONDS: Final = 0.4
"""The pause between reads in a burst of commits. Each read costs as much CPU as many events."""

_OLD_ROW_SECONDS: Final = 3600.0


class _State(enum.Enum):
    """What the last step has found."""

    UNKNOWN = enum.auto()  # no step has finished since a start, a wakeup or a new history
    BEHIND = enum.auto()  # rows wait, for this reader or for a relay
    CAUGHT_UP = enum.auto()


class _Refusal(NamedTuple):
    """An event that a gap replaces, because it cannot be stored."""

    event_id: str
    channel: str
    error: BaseException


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
        self._counts = counts

        # When the next step reads the database.
        self._watcher: SqliteWatcher | None = None  # from `start` until `stop`
        self._stepped = asyncio.Event()  # set and replaced after each step that read the database
        self._changed = True  # the next step has to read the database
        self._busy_since = math.inf  # monotonic; while the database is locked
        self._read_at = 0.0  # monotonic; of the last read
        self._read_end = 0  # the log's end at that time
        self._was_burst = False  # whether rows came quickly before that read

        # How far the log has been delivered.
        self._checkpoint: Checkpoint | None = None  # as the last step left it
        self._position: Position | None = None  # the last one seen, in case the file is deleted
        self._state = _State.UNKNOWN
        self._oldest = ""  # while `BEHIND`, the time of the oldest row that waits

        # What relays do.
        self._demand = RelayDemand(relay, target, on_demand)
        self._overtakers = Overtakers()
        self._destination = ""  # the last one of the relays for which this process has run its own
        self._contested = False  # a relay for another broker would take over during a sleep

    def start(self) -> None:
        """Start reading, unless it has started."""
        if self._watcher is not None:
            return
        self._loop = asyncio.get_running_loop()
        self.jobs = Jobs(_LOG)
        self._state = _State.UNKNOWN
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
        watcher = self._watcher
        self._watcher = None
        self._demand.reset()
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
        started = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S.%f}"
        now = monotonic()
        deadline = now + _CATCH_UP_SECONDS
        stalled_at = now + _STALL_SECONDS  # it moves whenever a step makes progress
        oldest = ""
        self._start_over()
        while await wait_for_event(self._stepped, min(deadline, stalled_at) - monotonic()):
            if self.jobs.problem or self._state is _State.CAUGHT_UP:
                return
            if self._state is _State.UNKNOWN:
                continue
            if self._oldest > started:
                return  # only rows from after this call are left
            if self._oldest != oldest:
                oldest = self._oldest
                stalled_at = monotonic() + _STALL_SECONDS

    async def keep_older(self, rows: list[Row]) -> list[Row]:
        """Return the pending rows that precede the first unread row of the log."""
        if not rows:
            return rows
        position = Position.parse((await self._store.read_all_checkpoints()).get(self._source))
        row = None if position is None else position.row
        found = await self._database.fetch(
            SELECT_NEWER, first=rows[0].id, last=rows[-1].id, row=row
        )
        if newer := {row_id for (row_id,) in found}:
            self._read_soon()
        return list(takewhile(lambda row: row.id not in newer, rows))

    async def plan_sleep(self) -> float:
        """Sleep only when nothing waits, and until the next delayed row is due."""
        if self._is_working or self._contested or self.jobs.problem:
            return 0.0
        return max(0.0, self._demand.due_at - monotonic())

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

    @property
    def _is_working(self) -> bool:
        return self._state is not _State.CAUGHT_UP or self._demand.has_started_relay

    def _note_oldest(self, created_at: str | None) -> None:
        """Record the time of the oldest row that waits, or ``None`` if none does."""
        self._state = _State.CAUGHT_UP if created_at is None else _State.BEHIND
        self._oldest = created_at or ""

    def _read_soon(self) -> None:
        self._changed = True
        self._trigger()

    def _start_over(self) -> None:
        self._state = _State.UNKNOWN
        self._read_soon()

    def _report_write(self) -> None:
        """Wake a sleeping process. Any thread calls it."""
        activity = self._target.gateway_activity
        if activity is not None and not (activity.awake or self._loop.is_closed()):
            self._loop.call_soon_threadsafe(activity.touch)

    def _pause(self) -> float:
        if self._changed:  # the database was locked
            return _BUSY_SECONDS
        if self._is_working:
            return _RETRY_SECONDS
        until_due = self._demand.due_at - monotonic()
        return max(_POLL_SECONDS, min(on_the_second(_IDLE_SECONDS), until_due))

    async def _step(self) -> None:
        is_due = self._changed or self._is_working or monotonic() >= self._demand.due_at
        self._changed = False
        try:
            values = await self._store.read_all_checkpoints()
            # The history file may have been deleted or restored, so compare even without a change.
            if is_due or build_log_checkpoint(values, self._source) != self._checkpoint:
                await self._process(values)
        except sqlite3.Error as error:
            self._changed = True
            self._busy_since = min(self._busy_since, monotonic())
            timeout = _JOURNAL_SECONDS if is_journal_pending(error) else TIMEOUT
            if not is_busy(error) or monotonic() > self._busy_since + timeout:
                raise self._database.translate(error) from error
        except BaseException:
            self._changed = True
            raise
        finally:
            self._stepped.set()
            self._stepped = asyncio.Event()

    async def _process(self, values: dict[str, str]) -> None:
        """Read a page and deliver it. ``values`` has the history file's checkpoints, by source."""
        self._checkpoint = expected = build_log_checkpoint(values, self._source)
        position = self._position = Position.parse(expected.value) or self._position
        page = await self._read_page(position, values)
        self._rest_in_burst(page)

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
            self._state = _State.UNKNOWN  # the relay resends them first
        else:
            self._note_oldest(await self._deliver(page, expected))
        needs_repair = lacks_batches or was_elsewhere
        await self._demand.update(page, is_needed=bool(page.has_unsent) or needs_repair)
        self._destination = journal.destination
        if page.oldest_pending is not None:
            self._relay.wake_lanes()

    async def _yield_to_other_broker(self, page: Page) -> None:
        """Deliver nothing while a relay for another broker has the claim.

        This process's relay makes the gateway stand by, or evicts the other if that has died.
        """
        relay_was_running = self._demand.has_started_relay or not self._demand.targets
        await self._demand.update(page, is_needed=True)
        if relay_was_running:
            self._state = _State.CAUGHT_UP  # the other relay is alive, so nothing waits for us
        else:
            self._start_over()  # read again, now that the relay has had its turn

    def _rest_in_burst(self, page: Page) -> None:
        """Leave the CPU to a writer that has been fast for two reads. Single commits never wait."""
        now = monotonic()
        seconds = max(now - self._read_at, _POLL_SECONDS)
        is_burst = page.end - self._read_end > _BURST_ROWS_PER_SECOND * seconds
        if is_burst and self._was_burst and self._watcher is not None:
            self._watcher.rest(_REST_SECONDS)
        self._read_at = now
        self._read_end = page.end
        self._was_burst = is_burst

    async def _read_page(self, position: Position | None, values: dict[str, str]) -> Page:
        assert self._watcher is not None  # noqa: S101 - `stop` cancels the step first
        page = await read_page(
            self._watcher,
            after=None if position is None else position.row,
            scanned=self._overtakers.scanned,
            targets=self._demand.targets,
            checkpoints=values,
        )
        self._busy_since = math.inf
        return page

    async def _skip_old_rows(self, page: Page, expected: Checkpoint) -> bool:
        """Start a new history after the rows that are older than both it and an hour, if any."""
        assert self._watcher is not None  # noqa: S101 - `stop` cancels the step first
        has_relayed_here = page.stored_batch is not None
        if page.database_id is None or not page.rows or has_relayed_here:
            return False
        age = await self._store.measure_age()
        if age == math.inf:
            return False
        seconds = max(age, _OLD_ROW_SECONDS)
        values = {"start": page.start, "age": f"-{seconds:.3f} seconds"}
        row, event_id = await self._watcher.read(SELECT_LAST_OLD, values)
        if row is None:
            return False
        # Not only a new position: should a client have a cursor after all, it has to resync.
        value = Position.at(page.database_id, row, event_id).encode()
        self._overtakers = Overtakers()
        if await self._store.restart_history(self._source, expected, value):
            _LOG.info("The new history of %s skips its old events.", self._database)
        return True

    async def _check(self, page: Page, position: Position | None, expected: Checkpoint) -> bool:
        """Return whether the page continues the history. If not, start the history again."""
        start = page.start
        rows = page.rows
        database_id = page.database_id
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
        self._overtakers = Overtakers()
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

    async def _deliver(self, page: Page, expected: Checkpoint) -> str | None:
        """Append the rows that no pending row precedes, and return the time of the next."""
        pending = page.oldest_pending

        def is_ready(row: LogRow) -> bool:
            # A relay has already sent a row without a frame, so that row need not wait.
            return row.frame is None or pending is None or row.created_at < pending

        self._overtakers.add(page)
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
        self._overtakers.clear()  # this is the log's end
        return pending if self._demand.targets else None

    def _build_entries(self, rows: list[LogRow], page: Page) -> list[Entry]:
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
                if (newer := self._overtakers.find(row, channel, page)) is not None:
                    # The key makes it one gap for all rows that it has overtaken.
                    entries.append(Entry(None, channel, f"overtaken-{newer.created_at}"))
                else:
                    entries.append(Entry(frame, channel, f"gap-{row.id}-{row.created_at}"))
        return entries

    def _decode(self, row: LogRow, frame: str) -> Frame | None:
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
            # An unfinished append changes only the checkpoint's suffix. Unless the target refused
            # an entry of this append, that suffix is taken for another process's.
            if has_moved or (found != expected and all(map(_is_outage, errors))):
                return False
            # The other entries may have been stored. Their idempotency keys drop the repeats.
            if not (refused := _replace_refused(entries, errors)):
                raise next(filter(None, errors))
            refusals += refused
            expected = found
        for refusal in refusals:
            self._report_refusal(*refusal)
        self._checkpoint = msgspec.structs.replace(expected, value=value)
        return True

    def _report_refusal(self, event_id: str, channel: str, error: BaseException) -> None:
        self._counts["outbox_unrecoverable", TARGET] += 1
        _LOG.error(
            "The event %s cannot be delivered to %s, so the channel's clients resync: %s",
            event_id,
            channel,
            error,
        )


def _is_outage(error: BaseException | None) -> bool:
    return isinstance(error, TransportUnavailable)


def _replace_refused(
    entries: list[Entry], errors: Sequence[BaseException | None]
) -> list[_Refusal]:
    """Put gaps in place of events that cannot be stored, and return those events."""
    refused = []
    failed = set()  # channels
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
