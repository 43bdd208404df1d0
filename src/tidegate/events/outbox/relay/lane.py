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
from tidegate.errors import Permanent, TidegateError, UnknownPayload
from tidegate.events.dlq import dead_letter, format_error, is_dead_letter, scrub
from tidegate.events.outbox.notifier import QUIET_SECONDS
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
from tidegate.events.retry import Retry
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

    _Failure = tuple[Item, Frame | None, BaseException]


__all__ = ["BASE_ROWS", "MAX_APPEND_ROWS", "Lane", "retry_policy"]

_LOG: Final = logging.getLogger("tidegate.events")
_MIN_POLL: Final = 0.005
_ACTIVE_SECONDS: Final = 10.0
"""How long a lane polls quickly after a row that came without a notification."""

_NOTIFICATION_LAG: Final = 0.1
"""A poll can find a row this long before its notification arrives."""

_RETRY_POLL: Final = 0.1
_FLOOR_POLL: Final = 1.0
_SLOW_POLL: Final = 15.0
"""An idle lane still reads this often, which lets its store notice a restored table."""

_NEVER: Final = 3600.0
_MAX_PAUSE: Final = 2.0
_STUCK_SECONDS: Final = 60.0
_LONG_OUTAGE: Final = 10.0
"""After this many seconds, other rows and other relays get a turn."""


def retry_policy(config: OutboxTransportConfig) -> Retry:
    """Return the relay's backoff: 2, 4, 8 ... seconds with jitter, up to one hour."""
    return Retry(attempts=config.max_retries, base=2.0, on=BaseException)


class _Read(NamedTuple):
    """Pending rows, and the limit with which they were read."""

    rows: list[Row]
    limit: int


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
    ) -> None:
        self.problem: str | None = None
        self.is_fallback = claim.is_fallback
        self.busy_at = -math.inf
        self.caught_up = asyncio.Event()
        self._is_notified = is_notified
        self._store = store
        self._sender = sender
        self._lease = lease
        self._claim = claim
        self._context = context
        self._config = config
        self._retry = retry_policy(config)
        self._lookahead = Lookahead(store)
        self._wakeup = asyncio.Event()
        self._stop = asyncio.Event()
        self._poll = _MIN_POLL  # the next quick poll's delay, which doubles while it finds nothing
        self._quick_until = 0.0  # rows came without a notification, so poll quickly until then
        self._quick_before = 0.0  # `_quick_until` before the last poll that found rows
        self._announced = False  # the next step's rows are expected, so they start no quick polls
        self._reread_at = 0.0  # a read has to start after this time; see `QUIET_SECONDS`
        self._left_rows = False  # the last batch has rows that must be read again
        self._sizer = BatchSizer(config.batch_size, max_rows, context.config.events.publish_timeout)
        self._next: _Read | None = None  # rows that were read ahead, for the next step only
        self._crash_candidates = (
            0  # after a crash, how many more rows may be the one that caused it
        )
        self._failing_since = 0.0  # when `problem` was last set after being `None`
        self._assigned_at = 0.0  # when the slots last changed
        self._step_started = math.inf  # infinite between steps
        # Set by new slots, a failed write or an unexpected error. It stops sends until the next
        # step has reset the store, the sender and the holds.
        self._outdated = True
        self._unrecorded = False  # the last write failed, so a successful send is no recovery
        self._working: frozenset[int] = frozenset()  # the running step's slots; not to be released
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
            if now < self._quick_until - _ACTIVE_SECONDS + _NOTIFICATION_LAG:
                self._quick_until = self._quick_before  # that poll was only faster
            if again:
                self._reread_at = now + QUIET_SECONDS
            self._announced = True
            self._wakeup.set()

    def expect_rows(self) -> None:
        """Poll quickly for a while, because a commit without a notification is on its way."""
        if not self.is_fallback:
            self._poll_quickly()
            self._wakeup.set()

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
        except (TidegateError, TimeoutError):  # the lane then meets the error, and reports it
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
                announced, self._announced = self._announced, False
                started, outcome = monotonic(), "stalled"
                self._working, self._step_started = self._claim.slots, started
                try:
                    outcome = await self._step()
                except LeaseLost:
                    self._outdated = True
                except Exception as error:  # noqa: BLE001 - the lane outlives every failure
                    self._outdated |= not isinstance(error, UNAVAILABLE)
                    self._report_outage(error)
                self._working, self._step_started = frozenset(), math.inf
                if outcome != "busy" and self._assigned_at <= started:
                    self.caught_up.set()
                if outcome in ("busy", "drained"):
                    self.busy_at = started
                    if not (announced or self._announced) or not self._is_notified():
                        self._poll_quickly()
                if outcome in ("busy", "stalled"):
                    self._announced = True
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
            self._announced, seconds = True, min(seconds, self._reread_at - now)
        if seconds == _NEVER:
            await self._store.aclose()
        await wait_for_event(self._wakeup, seconds)

    def _idle_seconds(self, now: float, cost: float) -> float:
        """Return how long to wait if nothing wakes the lane."""
        if not self.has_slots:
            return _NEVER
        if now < self._quick_until and not self.is_fallback:
            delay, self._poll = self._poll, min(self._poll * 2, self._store.active_poll)
        elif self._outdated or not self._lease.usable or self._holds.waiting:
            delay = _FLOOR_POLL + 20 * cost if self.is_fallback else _RETRY_POLL
        elif self._store.lagging:
            delay = _FLOOR_POLL + 20 * cost
        else:
            return _NEVER if self.is_fallback else _SLOW_POLL
        return min(delay, self._config.relay_interval) * random.uniform(0.8, 1)  # noqa: S311

    def _poll_quickly(self) -> None:
        self._poll, self._quick_before = _MIN_POLL, self._quick_until
        self._quick_until = monotonic() + _ACTIVE_SECONDS

    def _reassigned(self) -> None:
        self._outdated, self._assigned_at = True, monotonic()
        self._announced = True
        self.caught_up.clear()
        self._wakeup.set()

    def _may_send(self) -> bool:
        return self._lease.usable and not self._outdated and not self._stop.is_set()

    async def _step(self) -> Literal["busy", "drained", "idle", "stalled"]:
        """Process a batch of retries and one of pending rows."""
        ahead, self._next = None if self._outdated else self._next, None
        limit = self._sizer.take_limit()
        if not self._adopt_claim():
            return "idle"
        await self._sender.verify()
        due = await self._holds.take_due(1 if self._crash_candidates else self._sizer.limits[True])
        retried = await self._process(due, retrying=True)
        if self._crash_candidates:
            limit = self._sizer.limits[False]
        pending = ahead or await self._read_pending(limit)
        if not due and not pending.rows:
            self._note_empty()
        progress, more = await self._send_pending(pending, limit)
        if not progress and not retried:
            return "stalled" if pending.rows else "idle"
        # Rows that were read ahead predate this step, and so say nothing of recent commits.
        if more or due or ahead or not (self._is_notified() or self._store.rest):
            return "busy"
        if not self._holds.waiting:
            self._sender.drained()
        return "drained"

    def _adopt_claim(self) -> bool:
        """Drop the state that new slots or a failure have outdated. Return whether to send."""
        store, claim = self._store, self._claim
        if not claim.slots:
            self.problem = None
            return False
        if self._outdated:
            self._outdated = False
            store.assign(claim.slots, self._lease.id)
            self._sender.reset(store.lease_id)
            by_channel = self._sender.has_channels and self._lease.orders_channels(claim)
            self._holds = Holds(store, by_channel=by_channel)
        if claim.after_crash:
            claim.after_crash, self._crash_candidates = False, self._sizer.max_rows
            self._lookahead.suspend()  # so that a row that kills relays is among the suspects
        return self._may_send()

    async def _read_pending(self, limit: int) -> _Read:
        return _Read([] if self._holds.full else await self._store.read_pending(limit), limit)

    def _note_empty(self) -> None:
        self._crash_candidates = 0
        if not self._holds.waiting:
            self._sender.drained()
            self._report_recovery()

    async def _send_pending(self, pending: _Read, next_limit: int) -> tuple[bool, bool]:
        """Send pending rows, and then those that may overtake a backlog.

        Return whether the lane made progress, and whether it has to read again.
        """
        rows, limit = pending
        started, full = monotonic(), is_full(rows, limit)
        # A retry can release blocked rows, which have to precede any that were read ahead.
        steady = (
            full and self._store.reads_ahead and not (self._crash_candidates or self._holds.waiting)
        )
        progress = await self._process(rows, retrying=False, read_ahead=next_limit * steady)
        if not self._left_rows:
            self._sizer.grow(rows, monotonic() - started)
        more = bool(full or self._left_rows or self._crash_candidates or self.problem)
        may_overtake = self._sender.has_channels and (progress or not rows)
        if may_overtake and (overtaking := await self._lookahead.read(rows, limit)):
            self._next = None  # it may have the same rows
            await self._process(overtaking, retrying=False, overtaking=True)
        return progress, more

    async def _process(
        self, rows: list[Row], *, retrying: bool, overtaking: bool = False, read_ahead: int = 0
    ) -> bool:
        """Send rows and record the results; return whether the lane made progress.

        During the send, up to ``read_ahead`` further rows are read. They become `_next` if all of
        ``rows`` complete.
        """
        if not rows or not self._may_send():
            return False
        changed, frames = [], []
        items: list[Item] = []
        dead: list[_Failure] = []
        following: list[Row] = []
        room = MAX_FINGERPRINTS  # a checkpoint has to list a grown batch's entry for each channel
        for row in rows:
            room -= row.channels.count(" ") + 1
            if room < 0 and len(items) >= self._sizer.base_rows:
                break
            item, frame = Item.load(row, self._store.target), None
            if not retrying and self._holds.blocks(row):
                item.status = "blocked"
                changed.append(item)
                continue
            try:
                frame = decode_row(row)
                if item.attempts < self._config.max_retries:
                    items.append(item)
                    frames.append(frame)
                    continue
                error: BaseException = Permanent(row.last_error or "no attempts are left")
            except UnknownPayload as unreadable:
                error = unreadable
            if not items:  # otherwise it is read again, so that its gap follows those events
                dead.append((item, frame, error))
            break
        progress = bool(changed or dead)
        if items:
            if counted := self._crash_candidates > 0:
                await self._count_suspects(items, frames)
            started = monotonic()
            results, following = await self._send(items, frames, read_ahead)
            seconds = monotonic() - started
            # Overtaking rows follow a batch that made progress, so their failure is their own.
            available = overtaking or self._observe(results, seconds, retrying=retrying)
            progress |= available
            dead = self._apply(items, frames, results, available=available)
            changed += [
                i for i in items if i.status != "pending" or i.note or i.accepted or counted
            ]
        await self._record(changed)
        self._left_rows = [item.status for item in changed].count("completed") < len(rows)
        if following and not self._left_rows:
            self._next = _Read(following, read_ahead)
        if dead:
            await self._give_up(dead)
        return progress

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
        return results, [] if isinstance(rows, BaseException) else rows

    async def _count_suspects(self, items: list[Item], frames: list[Frame]) -> None:
        """Count the attempts beforehand, because one of these rows may have killed the last relay.

        Only first attempts that are not also last ones share a batch; otherwise this cuts the lists
        to one row. So another crash isolates the row, and its neighbours do not end up dead.
        """
        if self._config.max_retries == 1 or any(item.attempts for item in items):
            del items[1:], frames[1:]
        # Single rows are slow, so they use up the suspects after `base_rows` sends.
        used = max(len(items), self._sizer.max_rows // self._sizer.base_rows)
        self._crash_candidates = max(0, self._crash_candidates - used)
        note = "The relay stopped while it was sending this event."
        await self._record([replace(item, attempts=item.attempts + 1, note=note) for item in items])

    def _observe(self, results: Results, seconds: float, *, retrying: bool) -> bool:
        """Adapt the batch size, and return whether the target is at least partly available."""
        first = results[0]
        if first is None or not all(isinstance(result, UNAVAILABLE) for result in results):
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
        held: set[Hashable] = set()
        for item, frame, error in zip(items, frames, results, strict=True):
            if error is None:
                item.status = "completed"
                continue
            keys = order_keys(item.row, by_channel=self._sender.has_channels)
            first = held.isdisjoint(keys) and not isinstance(error, NotSent)
            held.update(keys)
            if not first:
                continue
            item.note = _describe(error)
            if isinstance(error, UNAVAILABLE):
                # During a short outage the queue stays as it is. Otherwise the row steps aside,
                # so that rows for other shards can pass.
                if available or self._holds.waiting or self._outage_seconds() > _LONG_OUTAGE:
                    self._defer(item, min(_LONG_OUTAGE, 0.5 + self._outage_seconds() / 4))
            elif (delay := self._retry.delay(error, item.attempts + 1, random.random())) is None:  # noqa: S311
                dead.append((item, frame, error))
            else:
                item.attempts += 1
                self._defer(item, delay)
        return dead

    def _defer(self, item: Item, delay: float) -> None:
        item.status, item.delay = "failed", delay
        self._holds.add_failed(item.row)

    async def _give_up(self, failures: list[_Failure]) -> None:
        """Mark rows dead. A row keeps holding back its channels until their gaps are stored."""
        items, letters = [item for item, _, _ in failures], []
        results = await self._sender.mark_gaps(items)
        for (item, frame, error), problem in zip(failures, results, strict=True):
            item.note = _describe(error)
            if problem is not None and not isinstance(problem, Permanent):
                self._defer(item, _MAX_PAUSE)
            elif frame is not None and is_dead_letter(frame.envelope):
                item.status = "completed"  # the dead row that it reports is still there
            else:
                item.status = "dead"
                item.attempts += item.attempts < self._config.max_retries
                letters += [] if frame is None else self._dead_letters(item, frame, error)
                if problem is not None:
                    _LOG.error("Clients get no resync for dead row %d: %s", item.row.id, problem)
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
        effect = self._sender.take_effect()
        if items or effect is not None:
            try:
                await self._store.record(items, effect, rows)
            except BaseException:
                self._outdated = self._unrecorded = True
                raise
            self._unrecorded = False
            self._sender.recorded()

    def _outage_seconds(self) -> float:
        return 0.0 if self.problem is None else monotonic() - self._failing_since

    def _report_outage(self, error: BaseException) -> None:
        now, problem = monotonic(), _describe(error)
        if self.problem is None:
            self._failing_since = now
        if problem != self.problem:
            trace = None if isinstance(error, (TidegateError, *UNAVAILABLE)) else error
            target = self._store.target
            _LOG.warning("Outbox rows are waiting for %s: %s", target, problem, exc_info=trace)
        self.problem = problem
        if now - max(self._failing_since, self._assigned_at) > _LONG_OUTAGE:
            self._claim.resigned_until = now + _MAX_PAUSE

    def _report_recovery(self) -> None:
        if self.problem is not None:
            self.problem = None
            _LOG.info("%s accepts outbox rows again.", self._store.target)


def _describe(error: BaseException) -> str:
    return scrub(format_error(error)).replace("\0", " ")
