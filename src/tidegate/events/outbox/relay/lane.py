"""A lane: forwards committed outbox rows to one target, whatever happens to the others.

Each step ends in one of four states, which decides when the next one starts:

- ``busy``: more rows may be waiting. Continue at once.
- ``drained``: there were rows, and the batch had room for more. Wait for a wake-up or a poll.
  On SQLite, rest instead: a transaction per row would compete with the application's writes.
- ``idle``: there were none, or this relay may not send. Wait in the same way.
- ``stalled``: the target or the database failed. Pause for up to two seconds.

On PostgreSQL the next batch is read during the send. Recording cannot overlap the next send,
because the target must stay within one batch of the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from msgspec.structs import replace

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import wait_for_event
from tidegate.errors import DatabaseUnavailable, Permanent, TidegateError, UnknownPayload
from tidegate.events.dlq import dead_letter, format_error, is_dead_letter, scrub
from tidegate.events.outbox.notifier import QUIET_SECONDS
from tidegate.events.outbox.relay.durations import retry_policy
from tidegate.events.outbox.relay.holds import Holds
from tidegate.events.outbox.relay.lease import LeaseLost
from tidegate.events.outbox.relay.lookahead import Lookahead
from tidegate.events.outbox.relay.partitions import MAX_FINGERPRINTS
from tidegate.events.outbox.relay.sender import (
    UNAVAILABLE,
    Item,
    NotSent,
    decode_row,
    order_keys,
)
from tidegate.events.outbox.relay.sizing import (
    BASE_ROWS,
    MAX_APPEND_ROWS,
    BatchSizer,
    is_full,
)
from tidegate.events.outbox.writer import build_row
from tidegate.events.transports.base import Frame

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Sequence

    from tidegate.config.events import OutboxTransportConfig
    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.outbox.relay.sender import Results, Sender
    from tidegate.events.outbox.relay.store import OutboxStore
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.base import BusContext

    _Outcome = Literal["busy", "drained", "idle", "stalled"]


__all__ = ["BASE_ROWS", "MAX_APPEND_ROWS", "Lane"]

_LOG: Final = logging.getLogger("tidegate.events")
_MIN_POLL: Final = 0.005
"""The first delay between quick polls. It doubles while they find nothing."""

_ACTIVE_SECONDS: Final = 10.0
"""How long a lane polls quickly after a row that came without a notification."""

_WATCHED_POLL: Final = 2.0
"""The longest delay between quick polls if SQLite's watcher reports new rows anyway."""

_NOTIFICATION_LAG: Final = 0.1
"""A poll can find a row this long before its notification arrives."""

_RETRY_POLL: Final = 0.1
"""The seconds between reads while a lane waits for a retry or for its lease."""

_FLOOR_POLL: Final = 1.0
_READ_COST_FACTOR: Final = 20
"""An unhurried poll also waits this many times the duration of the last step."""

_SLOW_POLL: Final = 15.0
"""An idle lane still reads this often, which lets its store notice a restored table."""

_NEVER: Final = 3600.0
_MAX_PAUSE: Final = 2.0
"""The longest pause between attempts while the target is unavailable."""

_STUCK_SECONDS: Final = 60.0
_LONG_OUTAGE: Final = 10.0
"""After this many seconds, other rows and other relays get a turn."""


class _Read(NamedTuple):
    """Pending rows, and the limit with which they were read."""

    rows: list[Row]
    limit: int


class _Failure(NamedTuple):
    """A row that gets no further attempt."""

    item: Item
    frame: Frame | None  # `None` if the row is unreadable
    error: BaseException


class _Selection(NamedTuple):
    """What to do with a batch. Rows that appear in no list stay as they are, and are read again."""

    items: list[Item]  # to send
    frames: list[Frame]  # their events, in the same order
    blocked: list[Item]  # to set aside behind a failed row
    dead: list[_Failure]  # at most one, and only if there is nothing to send


class _PendingResult(NamedTuple):
    """What came of a batch of pending rows."""

    made_progress: bool
    must_read_again: bool


class _QuickPolls:
    """Frequent reads for `_ACTIVE_SECONDS`, while rows arrive without notifications."""

    def __init__(self) -> None:
        self._delay = _MIN_POLL  # before the next poll; it doubles while they find nothing
        self._until = 0.0
        self._previous_until = 0.0  # before the last `start`, so that it can be undone

    def start(self) -> None:
        """Start or prolong the polls, from the shortest delay."""
        self._delay = _MIN_POLL
        self._previous_until = self._until
        self._until = monotonic() + _ACTIVE_SECONDS

    def note_notification(self, now: float) -> None:
        """Undo a recent `start`: its rows did have a notification, and the poll was only faster."""
        started = self._until - _ACTIVE_SECONDS
        if now < started + _NOTIFICATION_LAG:
            self._until = self._previous_until

    def is_active(self, now: float) -> bool:
        """Return whether the polls are still due."""
        return now < self._until

    def take_delay(self, longest: float) -> float:
        """Return the seconds until the next poll, and double them for the poll after it."""
        delay = min(self._delay, longest)
        self._delay = delay * 2
        return delay


class Lane:
    """One task that alternates between reading a batch, sending it and recording the results.

    Attributes:
        problem: why the lane makes no progress; ``None`` while it does.
        is_fallback: no route of this process leads to the target, so other relays take precedence.
        busy_at: the monotonic time of the last step that had rows.
        caught_up: set once the lane has run out of rows, or failed, since its slots last changed.
    """

    def __init__(
        self,
        store: OutboxStore,
        sender: Sender,
        *,
        lease: Lease,
        claim: Claim,
        context: BusContext,
        config: OutboxTransportConfig,
        max_rows: int,
        is_notified: Callable[[], bool],
        is_watched: bool,
    ) -> None:
        self.problem: str | None = None
        self.is_fallback = claim.is_fallback
        self.busy_at = -math.inf
        self.caught_up = asyncio.Event()

        # Collaborators and settings.
        self._store = store
        self._sender = sender
        self._lease = lease
        self._claim = claim
        self._context = context
        self._config = config
        self._retry = retry_policy(config)
        self._is_notified = is_notified  # whether the database's notifications arrive
        self._is_watched = is_watched  # whether SQLite's watcher calls `wake` for each new row

        # When the next step starts.
        self._wakeup = asyncio.Event()
        self._stop = asyncio.Event()
        self._quick_polls = _QuickPolls()
        self._announced = False  # the next step's rows are expected, so they start no quick polls
        self._reread_at = 0.0  # a read has to start after this time; see `QUIET_SECONDS`

        # What the next step reads.
        self._sizer = BatchSizer(config.batch_size, max_rows, context.config.events.publish_timeout)
        self._lookahead = Lookahead(store)
        self._holds: Holds  # created by `_adopt_claim`, before the first read
        self._next: _Read | None = None  # rows that were read ahead, for the next step only
        self._left_rows = False  # the last batch has rows that must be read again
        # After a takeover from a relay that crashed: how many more rows may have caused the crash.
        self._crash_candidates = 0

        # Whether the lane may send.
        # Set by new slots, a failed write or an unexpected error. It stops sends until the next
        # step has reset the store, the sender and the holds.
        self._outdated = True
        self._assigned_at = 0.0  # when the slots last changed
        self._working: frozenset[int] = frozenset()  # the running step's slots; not to be released

        # What `find_problem` and the log report.
        self._failing_since = 0.0  # when `problem` was last set after being `None`
        self._step_started = math.inf  # infinite between steps
        self._unrecorded = False  # the last write failed, so a successful send is no recovery

        claim.busy = lambda: self._working
        claim.changed = self._reassigned
        sender.may_send = self._may_send

    def find_problem(self) -> str | None:
        """Return `problem`, or report a batch that neither ends nor fails."""
        if (seconds := monotonic() - self._step_started) > _STUCK_SECONDS:
            return self.problem or f"A batch has been stuck for {seconds:.0f} s. Check for locks."
        return self.problem

    @property
    def has_slots(self) -> bool:
        """Whether this relay does the target's work, or a share of it."""
        return bool(self._claim.slots)

    @property
    def floor(self) -> int:
        """See `OutboxStore.floor`."""
        return self._store.floor

    def wake(self, *, again: bool = False) -> None:
        """Read the rows of a commit; with ``again``, also those that follow it unannounced."""
        if self.has_slots and not self.is_fallback:
            now = monotonic()
            self._quick_polls.note_notification(now)
            if again:
                self._reread_at = now + QUIET_SECONDS
            self._announced = True
            self._wakeup.set()

    def expect_rows(self) -> None:
        """Poll quickly for a while, because a commit without a notification is on its way."""
        if not self.is_fallback:
            self._quick_polls.start()
            self._wakeup.set()

    def expect_notifications(self) -> None:
        """Undo `expect_rows`, because this process has started to listen."""
        self._quick_polls = _QuickPolls()

    def poll(self) -> None:
        """Read once."""
        self._wakeup.set()

    async def probe(self) -> int | None:
        """Make the lane read if it may have rows. Return `OutboxStore.find_first`."""
        first = None
        with self._poll_after_error():
            if (first := await self._store.find_first()) is not None and not self.is_fallback:
                self.poll()
        return first

    async def check_target(self) -> None:
        """Make the lane repair its target if that has lost events."""
        with self._poll_after_error():
            if self.has_slots and not self.is_fallback and not await self._sender.is_intact():
                self.poll()

    @contextlib.contextmanager
    def _poll_after_error(self) -> Iterator[None]:
        try:
            yield
        except TidegateError, TimeoutError:  # the lane then meets the error, and reports it
            self.poll()

    def stop(self) -> None:
        """Make `run` return after recording the sends in flight."""
        self._stop.set()
        self._wakeup.set()

    async def run(self) -> None:
        """Relay rows until `stop`. Rows stay in the table while anything is unavailable."""
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self.caught_up.set)
            stack.push_async_callback(self._store.aclose)
            while not self._stop.is_set():
                self._wakeup.clear()
                announced = self._announced
                self._announced = False
                started = monotonic()
                outcome = await self._try_step(started)
                self._note_outcome(outcome, started, announced=announced)
                await self._pause(outcome, started)

    async def _try_step(self, started: float) -> _Outcome:
        """Run `_step` with its slots reserved. Any error makes the outcome ``stalled``."""
        outcome: _Outcome = "stalled"
        self._working = self._claim.slots
        self._step_started = started
        try:
            outcome = await self._step()
        except LeaseLost:
            self._outdated = True
        except Exception as error:  # noqa: BLE001 - the lane outlives every failure
            if not isinstance(error, UNAVAILABLE):
                self._outdated = True  # the step may have left the cached state half changed
            self._report_outage(error)
        self._working = frozenset()
        self._step_started = math.inf
        return outcome

    def _note_outcome(self, outcome: _Outcome, started: float, *, announced: bool) -> None:
        """Update the state after a step. ``announced`` says that its rows were expected."""
        # A step that started before the slots changed has not read the new slots.
        if outcome != "busy" and self._assigned_at <= started:
            self.caught_up.set()
        if outcome in ("busy", "drained"):
            self.busy_at = started
            was_expected = announced or self._announced  # the second was set during the step
            if not was_expected or not self._is_notified():
                self._quick_polls.start()  # further rows may come without a notification too
        if outcome in ("busy", "stalled"):
            self._announced = True  # the next step continues with the same backlog

    async def _pause(self, outcome: _Outcome, started: float) -> None:
        """Wait until the next step is due; see the module's list of states."""
        if outcome == "stalled":
            pause = min(_MAX_PAUSE, 0.1 + self._outage_seconds() / 2)
            await wait_for_event(self._stop, pause)
        elif outcome == "drained" and self._store.rest:
            await wait_for_event(self._stop, self._store.rest)
        elif outcome != "busy":
            await self._wait_for_rows(started)

    async def _wait_for_rows(self, last_read: float) -> None:
        now = monotonic()
        seconds = self._idle_seconds(now, now - last_read)
        if last_read < self._reread_at:
            # The notifier was silent for a moment, and the last read started before that ended.
            self._announced = True
            seconds = min(seconds, self._reread_at - now)
        if seconds == _NEVER:
            await self._store.aclose()  # a lane that expects no rows keeps no connection
        await wait_for_event(self._wakeup, seconds)

    def _idle_seconds(self, now: float, step_seconds: float) -> float:
        """Return how long to wait if nothing wakes the lane, given the last step's duration."""
        if not self.has_slots:
            return _NEVER
        unhurried = _FLOOR_POLL + _READ_COST_FACTOR * step_seconds
        # No notification comes when the lease is usable again, or when a retry is due.
        must_poll = self._outdated or not self._lease.usable or self._holds.waiting
        if self._quick_polls.is_active(now) and not self.is_fallback:
            can_slow_down = self._is_watched and not must_poll
            longest = _WATCHED_POLL if can_slow_down else self._store.active_poll
            delay = self._quick_polls.take_delay(longest)
        elif must_poll:
            delay = unhurried if self.is_fallback else _RETRY_POLL
        elif self._store.lagging:
            delay = unhurried  # only reads raise the store's floor
        elif self.is_fallback:
            return _NEVER  # `Wakeups.poll` watches for its rows
        else:
            return _SLOW_POLL
        return min(delay, self._config.relay_interval) * random.uniform(0.8, 1)  # noqa: S311

    def _reassigned(self) -> None:
        self._outdated = True
        self._assigned_at = monotonic()
        self._announced = True
        self.caught_up.clear()
        self._wakeup.set()

    def _may_send(self) -> bool:
        return self._lease.usable and not self._outdated and not self._stop.is_set()

    async def _step(self) -> _Outcome:
        """Process a batch of retries and one of pending rows."""
        ahead = None if self._outdated else self._next
        self._next = None
        limit = self._sizer.take_limit()
        if not self._adopt_claim():
            return "idle"
        await self._sender.verify()

        # After a crash, retries go singly and batches do not grow, to isolate the row at fault.
        retry_limit = 1 if self._crash_candidates else self._sizer.retry_limit
        due = await self._holds.take_due(retry_limit)
        retries_progressed = await self._process(due, retrying=True)

        if self._crash_candidates:
            limit = self._sizer.pending_limit
        pending = ahead or await self._read_pending(limit)
        if not due and not pending.rows:
            await self._note_empty()
        result = await self._send_pending(pending, limit)

        if not result.made_progress and not retries_progressed:
            return "stalled" if pending.rows else "idle"
        # Rows that were read ahead predate this step, and so say nothing of recent commits.
        if result.must_read_again or due or ahead:
            return "busy"
        if not self._is_notified() and not self._store.rest:
            return "busy"  # only another read can show whether rows came during this step
        if not self._holds.waiting:
            await self._sender.drained()
        return "drained"

    def _adopt_claim(self) -> bool:
        """Drop the state that new slots or a failure have outdated. Return whether to send."""
        store = self._store
        claim = self._claim
        if not claim.slots:
            self.problem = None
            return False
        if self._outdated:
            self._outdated = False
            store.assign(claim.slots, self._lease.id)
            self._sender.reset(store.lease_id)
            self._holds = Holds(store, by_channel=self._sender.has_channels)
        if claim.after_crash:
            claim.after_crash = False
            self._crash_candidates = self._sizer.max_rows
            self._lookahead.suspend()  # so that a row that kills relays is among the candidates
        return self._may_send()

    async def _read_pending(self, limit: int) -> _Read:
        if self._holds.full:
            return _Read([], limit)  # there is no room to remember further blocked rows
        return _Read(await self._store.read_pending(limit), limit)

    async def _note_empty(self) -> None:
        self._crash_candidates = 0
        if not self._holds.waiting:
            await self._sender.drained()
            self._report_recovery()

    async def _send_pending(self, pending: _Read, next_limit: int) -> _PendingResult:
        """Send pending rows, and then those that may overtake a backlog."""
        rows, limit = pending
        started = monotonic()
        has_backlog = is_full(rows, limit)
        # A retry can release blocked rows, which have to precede any that were read ahead.
        is_steady = not self._crash_candidates and not self._holds.waiting
        read_ahead = next_limit if has_backlog and self._store.reads_ahead and is_steady else 0
        made_progress = await self._process(rows, retrying=False, read_ahead=read_ahead)
        if not self._left_rows:
            self._sizer.grow(rows, monotonic() - started)
        must_read_again = bool(
            has_backlog or self._left_rows or self._crash_candidates or self.problem
        )
        # Nothing overtakes a batch that has stalled, because the target is then unavailable.
        may_overtake = self._sender.has_channels and (made_progress or not rows)
        if may_overtake and (overtaking := await self._lookahead.read(rows, limit)):
            self._next = None  # it may have the same rows
            await self._process(overtaking, retrying=False, overtaking=True)
        return _PendingResult(made_progress, must_read_again)

    async def _process(
        self, rows: list[Row], *, retrying: bool, overtaking: bool = False, read_ahead: int = 0
    ) -> bool:
        """Send rows and record the results; return whether the lane made progress.

        During the send, up to ``read_ahead`` further rows are read. They become `_next` if all of
        ``rows`` complete.
        """
        if not rows or not self._may_send():
            return False
        items, frames, blocked, dead = self._select(rows, retrying=retrying)
        made_progress = bool(blocked or dead)
        changed = list(blocked)  # the items whose state has to be stored
        following: list[Row] = []
        if items:
            counted_in_advance = self._crash_candidates > 0
            if counted_in_advance and self._must_send_singly(items):
                count = 1
            else:
                count = await self._sender.count_fitting(items, frames)
            if count < len(items):
                items = items[:count]
                frames = frames[:count]
                read_ahead = 0  # the next step has to read the rest again
            if counted_in_advance:
                await self._count_attempts_in_advance(items)
            started = monotonic()
            results, following = await self._send(items, frames, read_ahead)
            seconds = monotonic() - started
            # Overtaking rows follow a batch that made progress, so their failure is their own.
            available = overtaking or self._observe(results, seconds, retrying=retrying)
            if available:
                made_progress = True
            dead = self._apply(items, frames, results, available=available)
            if counted_in_advance:
                changed += items  # this relay survived, so store their true attempts again
            else:
                changed += [item for item in items if _has_new_state(item)]
        await self._record(changed)

        completed = [item for item in changed if item.status == "completed"]
        self._left_rows = len(completed) < len(rows)
        if following and not self._left_rows:
            self._next = _Read(following, read_ahead)
        if dead:
            await self._give_up(dead)
        return made_progress

    def _select(self, rows: list[Row], *, retrying: bool) -> _Selection:
        """Decide what to do with each row, in order, up to the first that cannot be sent."""
        selection = _Selection(items=[], frames=[], blocked=[], dead=[])
        entries = 0
        for row in rows:
            # A checkpoint has to list a grown batch's entry for each channel.
            entries += row.channels.count(" ") + 1
            if entries > MAX_FINGERPRINTS and len(selection.items) >= self._sizer.base_rows:
                break
            item = Item.load(row, self._store.target)
            if not retrying and self._holds.blocks(row):
                item.status = "blocked"
                selection.blocked.append(item)
                continue
            try:
                frame = decode_row(row)
            except UnknownPayload as unreadable:
                failure = _Failure(item, None, unreadable)
            else:
                if item.attempts < self._config.max_retries:
                    selection.items.append(item)
                    selection.frames.append(frame)
                    continue
                failure = _Failure(item, frame, Permanent(row.last_error or "no attempts are left"))
            # Its gap has to follow the events before it. So if there are any, it is read again.
            if not selection.items:
                selection.dead.append(failure)
            break
        return selection

    async def _send(
        self, items: list[Item], frames: list[Frame], read_ahead: int
    ) -> tuple[Results, list[Row]]:
        """Return the results and the rows read ahead. A failed read must not lose the results."""
        if not read_ahead:
            return await self._sender.send(items, frames), []
        reading = self._store.read_pending(read_ahead, [item.row.id for item in items])
        sending = self._sender.send(items, frames)
        rows, results = await asyncio.gather(reading, sending, return_exceptions=True)
        if isinstance(results, BaseException):
            raise results
        if isinstance(rows, BaseException):
            return results, []  # the next step reads them itself
        return results, rows

    def _must_send_singly(self, items: list[Item]) -> bool:
        """Return whether rows that may have crashed the last relay must be sent one at a time.

        A crash costs every row of its batch an attempt. So rows share a batch only on their first
        attempt, and only if they have another. The row at fault then ends up dead alone.
        """
        return self._config.max_retries == 1 or any(item.attempts for item in items)

    async def _count_attempts_in_advance(self, items: list[Item]) -> None:
        """Count the attempts before the send, because one of these rows may crash the relay."""
        # Single rows are slow, so they use up the candidates after `base_rows` sends.
        used = max(len(items), self._sizer.max_rows // self._sizer.base_rows)
        self._crash_candidates = max(0, self._crash_candidates - used)
        note = "The relay stopped while it was sending this event."
        await self._record([replace(item, attempts=item.attempts + 1, note=note) for item in items])

    def _observe(self, results: Results, seconds: float, *, retrying: bool) -> bool:
        """Adapt the batch size, and return whether the target is at least partly available."""
        first = results[0]
        if first is None or not all(isinstance(result, UNAVAILABLE) for result in results):
            # The target accepted or rejected an event, so it is reachable.
            self._sizer.recover(seconds, retrying=retrying)
            if not self._unrecorded:  # otherwise the database is failing, not the target
                self._report_recovery()
            return True
        if self._sender.partly_available:
            return True
        self._sizer.shrink(retrying=retrying)
        if not isinstance(first, NotSent):
            self._report_outage(first)
        return False

    def _apply(
        self, items: list[Item], frames: list[Frame], results: Results, *, available: bool
    ) -> list[_Failure]:
        """Set the state of each item, and return those that have failed for the last time."""
        dead: list[_Failure] = []
        held: set[Hashable] = set()  # the keys and channels that have had a failure in this batch
        for item, frame, error in zip(items, frames, results, strict=True):
            if error is None:
                item.status = "completed"
                continue
            keys = order_keys(item.row, by_channel=self._sender.has_channels)
            follows_failure = not held.isdisjoint(keys) or isinstance(error, NotSent)
            held.update(keys)
            if follows_failure:
                continue  # an earlier row is at fault, so this one keeps its state and attempts
            item.note = _describe(error)
            if isinstance(error, UNAVAILABLE):
                # During a short outage the queue stays as it is. Otherwise the row steps aside,
                # so that rows for other shards can pass.
                if available or self._holds.waiting or self._outage_seconds() > _LONG_OUTAGE:
                    self._defer(item, min(_LONG_OUTAGE, 0.5 + self._outage_seconds() / 4))
                continue
            delay = self._retry.delay(error, item.attempts + 1, random.random())  # noqa: S311
            if delay is None:
                dead.append(_Failure(item, frame, error))
            else:
                item.attempts += 1
                self._defer(item, delay)
        return dead

    def _defer(self, item: Item, delay: float) -> None:
        item.status = "failed"
        item.delay = delay
        self._holds.add_failed(item.row)

    async def _give_up(self, failures: list[_Failure]) -> None:
        """Mark rows dead. A row keeps holding back its channels until their gaps are stored."""
        items = [failure.item for failure in failures]
        letters: list[dict[str, object]] = []
        gap_errors = await self._sender.mark_gaps(items)
        for (item, frame, error), gap_error in zip(failures, gap_errors, strict=True):
            item.note = _describe(error)
            if gap_error is not None and not isinstance(gap_error, Permanent):
                self._defer(item, _MAX_PAUSE)  # without its gap, the loss would be silent
            elif frame is not None and is_dead_letter(frame.envelope):
                item.status = "completed"  # the dead row that it reports is still there
            else:
                item.status = "dead"
                if item.attempts < self._config.max_retries:
                    item.attempts += 1  # the one that has just failed
                if frame is not None:
                    letters += self._dead_letters(item, frame, error)
                if gap_error is not None:
                    _LOG.error("Clients get no resync for dead row %d: %s", item.row.id, gap_error)
        await self._record(items, letters)
        for item, frame, error in failures:
            if item.status != "dead":
                continue
            if frame is None:
                _LOG.error(
                    "Outbox row %d is unreadable and was marked dead: %s", item.row.id, error
                )
            else:
                self._context.report(error, frame)

    def _dead_letters(
        self, item: Item, frame: Frame, error: BaseException
    ) -> list[dict[str, object]]:
        """Return the row that notifies subscribers of ``tidegate-dlq.TYPE``, if any can exist."""
        target = self._context.router.resolve(frame.envelope.type).subscribe
        now = datetime.now(UTC)
        letter = dead_letter(frame.envelope, error, attempts=item.attempts, group=None, now=now)
        if letter is None or target is None:
            return []
        return [build_row(Frame(letter, frame.body), [target]) | {"event_key": None}]

    async def _record(self, items: list[Item], rows: Sequence[dict[str, object]] = ()) -> None:
        """Store the states of items, new rows and the sender's effect in one transaction."""
        effect = self._sender.take_effect()
        if items or effect is not None:
            try:
                await self._store.record(items, effect, rows)
            except BaseException:
                self._outdated = self._unrecorded = True
                raise
            self._unrecorded = False
            self._sender.recorded()  # first, so that this process's handlers need not wait
            await self._store.announce(effect)

    def _outage_seconds(self) -> float:
        return 0.0 if self.problem is None else monotonic() - self._failing_since

    def _report_outage(self, error: BaseException) -> None:
        now = monotonic()
        problem = _describe(error)
        if self.problem is None:
            self._failing_since = now
        if problem != self.problem:
            trace = None if isinstance(error, (TidegateError, *UNAVAILABLE)) else error
            awaited = self._store.target
            if isinstance(error, DatabaseUnavailable):
                awaited = "the database"
            elif awaited == "memory":  # the transport's name would read as a lack of RAM
                awaited = "the handlers"
            _LOG.warning("Outbox rows are waiting for %s: %s", awaited, problem, exc_info=trace)
        self.problem = problem
        if now - max(self._failing_since, self._assigned_at) > _LONG_OUTAGE:
            self._claim.resigned_until = now + _MAX_PAUSE  # another relay may reach the target

    def _report_recovery(self) -> None:
        if self.problem is not None:
            self.problem = None
            _LOG.info("The transport %s accepts outbox rows again.", self._store.target)


def _has_new_state(item: Item) -> bool:
    """Return whether a send has left anything to store: a status, an error or accepted channels."""
    return item.status != "pending" or bool(item.note) or bool(item.accepted)


def _describe(error: BaseException) -> str:
    return scrub(format_error(error)).replace("\0", " ")
