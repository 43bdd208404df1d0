"""Runs the jobs of one subscription.

Unlike a `Consumer`, it returns a key that waits for a retry to the database, so that any number of
failing keys leaves room for the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from contextvars import copy_context
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.errors import (
    BusStopped,
    EventBusError,
    Permanent,
    TidegateError,
    UnknownPayload,
)
from tidegate.events.codec import decode
from tidegate.events.consume.attempts import delay_undecodable, judge_failure
from tidegate.events.consume.dispatch import Dispatcher
from tidegate.events.consume.handler_health import HandlerHealth
from tidegate.events.consume.job_receipt import JobReceipt
from tidegate.events.consume.retry import OUTBOX_RETRY, Retry
from tidegate.events.dlq import dead_letter, describe_error
from tidegate.events.transports.base import Frame

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tidegate.events.outbox.handlers.jobs import JobStore
    from tidegate.events.outbox.handlers.row import Job
    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.transports.base import Deliver, SubscriptionSpec


_LOG: Final = logging.getLogger("tidegate.events")
_ONCE: Final = Retry(attempts=1)
_WINDOW: Final = 128
"""The jobs that are read ahead, besides one per concurrent call."""
_WINDOW_BYTES: Final = 4 * 1024 * 1024
_MAX_CRASHES: Final = 3
_PAUSE: Final = 0.5
_DELETE_DELAY: Final = 0.25
"""How long a job may stay in the table once the inbox has recorded it, and would skip a repeat."""
_WARNING_INTERVAL: Final = 30.0
_SUCCESSES_AFTER_FAILURE: Final = 8
"""A worker that has failed a job gets more than its share only after this many in a row."""


class _Ownership(NamedTuple):
    """The slots whose jobs a worker may start, and the registration under which it holds them."""

    lease_id: str
    slots: frozenset[int]


class _Usage(NamedTuple):
    """How much of the window the held jobs take."""

    size: int  # in bytes
    sequences: set[bytes | int]  # see `_get_sequence`; each can keep one concurrent call busy


class Worker:
    """One task alternates between storing outcomes and reading; a dispatcher calls the handler.

    Args:
        spec: the subscription.
        deliver: its handler.
        store: its jobs.
        isolation: lets one job that may have killed a process run at a time.
        remove: called when it is unsubscribed.
    """

    def __init__(
        self,
        spec: SubscriptionSpec,
        deliver: Deliver,
        store: JobStore,
        isolation: asyncio.Semaphore,
        remove: Callable[[], None],
    ) -> None:
        self._context = copy_context()  # handlers inherit the context of their subscription
        self.health = HandlerHealth(spec.name, spec.timeout or 0.0)
        self._spec = spec
        self._deliver = deliver
        self._store = store
        self._remove = remove
        self._unsubscribed = False
        self._warn_undecodable_at = 0.0

        # This process's share of the subscription.
        self._joined: tuple[Lease, Claim] | None = None  # from `join` until `leave`
        self._owned = _Ownership("", frozenset())  # replaced by `_check_slots` at each change
        self._successes_due = 1  # until it may hold more than an equal share

        # Limits on calls, which jobs share with directly published events.
        self._calls = asyncio.Semaphore(spec.concurrency)
        self._keys: dict[str, asyncio.Event] = {}  # the keys in use; set when one is free again

        # The window: the jobs in memory.
        self._held: dict[int, Job] = {}  # by job id, until their outcome is stored
        self._dispatched: dict[int, Job] = {}  # those in the dispatcher, by id() of the frame
        self._finished: list[Job] = []  # those that `_save` has yet to store
        self._delete_timer: asyncio.TimerHandle | None = None  # from `_note_recorded` to `_save`

        # Finding the job that has killed a process.
        self._isolation = isolation
        self._crash_candidates = 0  # after a crash, how many more jobs may have caused it
        self._counted: set[int] = set()  # jobs whose call is stored as a crash in advance
        self._suspects: set[int] = set()  # jobs in `_attempt_after_crash`; each occupies a call

        # When to read again.
        self._wakeup = asyncio.Event()
        self._revision: str | None = None  # changes when the subscription gets jobs
        # The table has nothing runnable outside these keys; None if that is unknown.
        self._unread: set[bytes] | None = None
        self._rescans = 0  # counts the calls of `_rescan`, so that a read can notice one
        self._retry_at = math.inf  # when more jobs may be runnable, as when a retry is due

        self.reopen()

    def join(self, lease: Lease, name: str) -> None:
        """Start sharing the slots with the other processes that have this subscription."""
        claim = lease.join(name)
        self._joined = lease, claim
        claim.busy = self.list_busy_slots
        claim.changed = self._check_slots
        claim.suspects_jobs = lambda: self._crash_candidates > 0
        claim.is_proven = lambda: self._successes_due == 0

    def leave(self) -> None:
        """Leave the slots to other processes."""
        if self._joined is not None:
            (lease, claim) = self._joined
            self._joined = None
            lease.leave(claim)

    def list_busy_slots(self) -> set[int]:
        """Return the slots whose jobs another process must not take yet."""
        return {job.slot for job in self._held.copy().values() if self._started(job)}

    def unsubscribe(self) -> None:
        """End the subscription. Its jobs stay in the database. Idempotent."""
        if not self._unsubscribed:
            self._unsubscribed = True
            self.close()
            self._remove()

    def notify(self, revision: str | None) -> None:
        """Read again if the subscription's revision or its slots have changed."""
        self._check_slots()
        if revision != self._revision:
            self._revision = revision
            self._rescan()

    def announce(self, revision: str) -> None:
        """Like `notify`, but a worker that waits for a takeover keeps waiting."""
        self._check_slots()
        if self._revision is not None:
            self.notify(revision)

    def close(self) -> None:
        """Start no more jobs. `run` returns when the running ones are recorded."""
        if self._joined is not None:
            _lease, claim = self._joined
            claim.leaving = True
        self.dispatcher.close(BusStopped())
        self._wakeup.set()

    def reopen(self) -> None:
        """Undo `close`, once no job is running."""
        self.dispatcher: Dispatcher = self._context.run(
            Dispatcher,
            self._spec.name,
            self._process,
            concurrency=self._spec.concurrency,
            retry=_ONCE,
            on_failure=lambda _error, frame, _attempts: self._finish(frame),
        )

    async def deliver(self, frame: Frame, attempt: int = 1) -> None:
        """Call the handler for a directly published event, within the limits shared with jobs."""
        try:
            async with self._turn(frame.envelope.key):
                if self._unsubscribed:
                    name = self._spec.name
                    raise EventBusError(f"handler {name} was unsubscribed before delivery")
                self._note_load()
                await self._deliver(frame, attempt)
        finally:
            self._note_load()

    async def run(self) -> None:
        """Run jobs until `close`."""
        task = asyncio.current_task()
        while task and not task.cancelling():  # a driver can turn a cancellation into an error
            self._wakeup.clear()
            try:
                await self._save()
                if self.dispatcher.closed and not self._held:
                    return
                if await self._read():
                    continue
            except Exception as error:  # noqa: BLE001 - the outcomes are kept for the next try
                self.health.warn(error)
                await asyncio.sleep(_PAUSE)
                continue
            self._note_load()  # only here, because an empty window may just be waiting for a read
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(self._retry_at - monotonic(), 60)):
                    await self._wakeup.wait()

    def _note_load(self) -> None:
        """Tell the claim whether another job could start now."""
        if self._joined is None:
            return
        lease, claim = self._joined
        sequences = {
            _get_sequence(job)
            for job in self._held.values()
            if job.state in ("queued", "running") or job.id in self._suspects
        }
        has_free_call = len(sequences) < self._spec.concurrency and not self._calls.locked()
        if claim.note_load(has_free_call=has_free_call):
            lease.changed()

    def _note_failure(self) -> None:
        """Give up the slots beyond an equal share, because the fault may be this process's."""
        self._successes_due = _SUCCESSES_AFTER_FAILURE
        if self._joined is None:
            return
        lease, claim = self._joined
        if claim.drop_extra_slots():
            lease.changed()

    def _started(self, job: Job) -> bool:
        """Return whether a job is running, or has an outcome or a crash count to store."""
        return job.state not in ("queued", "returned") or job.id in self._counted

    def _rescan(self) -> None:
        """Make the next `_read` query the table, which may have new runnable jobs."""
        self._unread = None
        self._rescans += 1
        self._wakeup.set()

    def _check_slots(self) -> None:
        """Follow the claim. After any change, another process may have run the queued jobs."""
        if self._joined is None:
            return
        lease, claim = self._joined
        # Without a usable lease, another process may have taken over the slots.
        slots = claim.slots if lease.usable else frozenset()
        if claim.after_crash:
            claim.after_crash = False
            self._crash_candidates = 2 * (_WINDOW + self._spec.concurrency)
        owned = _Ownership(lease.id, slots)
        if owned.lease_id != self._owned.lease_id:
            self._revision = None  # it has looked stopped, so another version may have its queue
        if owned != self._owned:
            self._owned = owned
            for job in self._held.values():
                if job.state == "queued":
                    job.state = "returned"
            self._store.rewind()
            self._rescan()

    async def _save(self) -> None:
        """Store the outcomes of finished jobs, and remove those jobs from the window."""
        jobs = self._finished.copy()  # more can finish during the write
        if self._delete_timer is not None:
            self._delete_timer.cancel()
            self._delete_timer = None
        if changed := [job for job in jobs if self._started(job)]:
            await self._store.save(changed)
        del self._finished[: len(jobs)]
        for job in jobs:
            del self._held[job.id]
            self._counted.discard(job.id)
            if _stays_in_table(job) or (job.is_retry and job.key is not None):
                self._rescan()

    def _paused_keys(self) -> set[bytes]:
        """Return the keys whose next job must be read again before any later one."""
        return {job.key for job in self._held.values() if job.key and _stays_in_table(job)}

    async def _read(self) -> bool:
        """Add jobs to the window if there is room. Return whether more may be readable now."""
        if monotonic() >= self._retry_at:
            self._retry_at = math.inf
            self._unread = None
        if self.dispatcher.closed or not self._owned.slots or self._revision is None:
            return False

        usage = _Usage(
            size=sum(job.size for job in self._held.values()),
            sequences={_get_sequence(job) for job in self._held.values()},
        )
        skipped_keys = self._plan_read(usage)
        if skipped_keys is None:
            return False

        owned_before = self._owned
        rescans_before = self._rescans
        found, retry_delay = await self._store.scan(
            owned_before.slots, list(self._held), skipped_keys, _WINDOW
        )
        self._retry_at = monotonic() + retry_delay
        chosen = self._choose_jobs(found, usage)
        events = await self._store.load(chosen) if chosen else {}
        # By identity: slots that were lost and regained meanwhile also outdate what was read.
        if self._owned is not owned_before or self.dispatcher.closed:
            return True

        paused_keys = self._paused_keys()  # again, because a job may have failed meanwhile
        for job in chosen:
            if job.id in events and job.key not in paused_keys:
                self._submit(job, events[job.id])

        took_everything = len(found) < _WINDOW and len(chosen) == len(found)
        if took_everything and self._rescans == rescans_before:
            self._unread = skipped_keys
            # The backlog is read, so jobs that arrive from now on did not cause an earlier crash.
            self._crash_candidates = min(self._crash_candidates, len(self._held))
        return True

    def _plan_read(self, usage: _Usage) -> set[bytes] | None:
        """Return the keys that the next query skips, or ``None`` if no query is needed."""
        skipped_keys = self._paused_keys()
        running = min(len(usage.sequences), self._spec.concurrency)
        is_half_full = len(self._held) - running > _WINDOW // 2 or usage.size > _WINDOW_BYTES // 2
        if is_half_full:
            if len(usage.sequences) >= self._spec.concurrency:
                return None  # every concurrent call has work
            # Slow keys fill the window. Look past them, for work for the idle calls.
            skipped_keys |= {job.key for job in self._held.values() if job.key}
        if self._unread is not None and self._unread <= skipped_keys:
            return None  # it would find nothing
        return skipped_keys

    def _choose_jobs(self, found: list[Job], usage: _Usage) -> list[Job]:
        """Return the jobs that fit into the window, and beyond it one for each idle call."""
        chosen: list[Job] = []
        sequences = set(usage.sequences)
        total_bytes = usage.size
        for job in found:
            sequence = _get_sequence(job)
            waiting = len(self._held) + len(chosen) - min(len(sequences), self._spec.concurrency)
            has_room = waiting < _WINDOW and total_bytes < _WINDOW_BYTES
            feeds_idle_call = sequence not in sequences and len(sequences) < self._spec.concurrency
            if has_room or feeds_idle_call:
                chosen.append(job)
                sequences.add(sequence)
                total_bytes += job.size
        return chosen

    def _submit(self, job: Job, event: bytes) -> None:
        self._held[job.id] = job
        try:
            envelope = decode(event)
        except UnknownPayload as error:
            _LOG.error("Job %d is unreadable and was marked dead: %s", job.id, error)
            job.state = "dead"
            job.error = describe_error(error)
            self._finished.append(job)
            return
        frame = Frame(envelope, bytes(envelope.payload), receipt=JobReceipt())
        self._dispatched[id(frame)] = job
        self.dispatcher.put(frame)

    def _finish(self, frame: Frame) -> None:
        """Pass a job from the dispatcher to `_save`, whether or not it has run."""
        job = self._dispatched.pop(id(frame), None)
        if job is None:
            return  # a handler that ignored its cancellation has ended after all
        if job.state in ("queued", "running"):
            job.state = "returned"
        if job.key and _stays_in_table(job):
            # It has to run before the later jobs of its key, so they return to the table too.
            for later in self._held.values():
                if later.key == job.key and later.state == "queued":
                    later.state = "returned"
        if (recorded := _get_recorded(frame)) is None:
            self._finished.append(job)
            self._wakeup.set()
        else:  # until the inbox has stored the completion, a crash has to find the job
            recorded.add_done_callback(lambda _: self._note_recorded(job))
            self.dispatcher.count_until(recorded)  # or a shutdown would cause a repeat

    def _note_recorded(self, job: Job) -> None:
        """Pass a job that the inbox has recorded to `_save`. A backlog's are deleted together."""
        self._finished.append(job)
        if not self._can_wait(job):
            self._wakeup.set()
        elif self._delete_timer is None:
            loop = asyncio.get_running_loop()
            self._delete_timer = loop.call_later(_DELETE_DELAY, self._wakeup.set)

    def _can_wait(self, job: Job) -> bool:
        """Return whether no other job would start sooner if this one left the window now."""
        if job.state != "done" or job.is_retry or len(self._finished) >= _WINDOW // 2:
            return False
        if self.dispatcher.runnable >= self._spec.concurrency:
            return True
        waiting = (other for other in self._held.values() if other.state == "queued")
        return job.key is not None and any(other.key == job.key for other in waiting)

    @contextlib.asynccontextmanager
    async def _turn(self, key: str | None) -> AsyncIterator[None]:
        """Wait until no other call has this key, and then for a free call."""
        if key is not None:
            while key in self._keys:
                await self._keys[key].wait()
            self._keys[key] = asyncio.Event()
        try:
            async with self._calls:
                yield
        finally:
            if key is not None:
                self._keys.pop(key).set()

    async def _process(self, frame: Frame, _call: int) -> None:
        job = self._dispatched[id(frame)]
        await asyncio.sleep(0)  # handlers that never suspend would starve the lease and `run`
        if not self._may_start(job):
            pass  # `_finish` returns it to the table
        elif job.crashes >= _MAX_CRASHES:
            job.attempts += job.crashes
            self._give_up(job, frame, Permanent("The process died during the last attempts."))
        elif job.crashes or self._crash_candidates:
            self._crash_candidates = max(0, self._crash_candidates - 1)
            self._suspects.add(job.id)
            try:
                await self._attempt_after_crash(job, frame)
            finally:
                self._suspects.remove(job.id)
        else:
            await self._attempt(job, frame)
        self._finish(frame)

    def _may_start(self, job: Job) -> bool:
        self._check_slots()
        return job.state == "queued" and not self.dispatcher.closed

    async def _attempt_after_crash(self, job: Job, frame: Frame) -> None:
        """Record the call before and after, so that the next crash counts against its cause."""
        # Jobs that have been running during a crash take turns, or they would share the blame.
        isolation = self._isolation if job.crashes else contextlib.nullcontext()
        async with isolation:
            if not self._may_start(job):
                return  # its slot has moved during the wait, and the count is the new owner's
            self._counted.add(job.id)
            try:
                await self._store.set_crashes(job, job.crashes + 1)
                await self._attempt(job, frame)
                if (recorded := _get_recorded(frame)) is not None:
                    await asyncio.shield(recorded)
                await self._store.save([job])
            except TidegateError as error:
                self.health.warn(error)

    async def _attempt(self, job: Job, frame: Frame) -> None:
        lease_id = self._owned.lease_id
        try:
            async with self._turn(frame.envelope.key):
                if self._may_start(job):
                    job.state = "running"
                    self.health.start_call(job.id, frame.envelope)
                    await self._deliver(frame, job.attempts + 1)
                    job.state = "done"
                    self._successes_due = max(0, self._successes_due - 1)
        except KeyboardInterrupt, SystemExit, GeneratorExit:
            raise
        except BaseException as error:
            task = asyncio.current_task()
            if self.dispatcher.closed and task is not None and task.cancelling():
                raise  # interrupted by shutdown
            self._fail(job, frame, error)
        finally:
            if (started := self.health.end_call(job.id)) is not None:
                self._warn_if_lease_expired(frame, lease_id, monotonic() - started)

    def _warn_if_lease_expired(self, frame: Frame, lease_id: str, seconds: float) -> None:
        """Report a call that outlasted the lease under which it started."""
        if self._joined is None:
            return
        lease, _claim = self._joined
        was_renewed = lease.usable and lease.id == lease_id
        if seconds > lease.seconds and not was_renewed:
            _LOG.warning(
                "Handler %s ran for %.0f s while the relay could not renew its lease (%g s), so "
                "another process may also run %s %s. If an async handler blocks the event loop, "
                "make it a plain function, which runs in a thread.",
                self._spec.name,
                seconds,
                lease.seconds,
                frame.envelope.type,
                frame.envelope.id,
            )

    def _fail(self, job: Job, frame: Frame, error: BaseException) -> None:
        """Schedule a retry of a job whose handler has raised, or mark it dead."""
        self._note_failure()
        retry = self._spec.retry or OUTBOX_RETRY
        error, counts, delay = judge_failure(retry, error, job.attempts + 1)
        # A handler's own exceptions arrive as `HandlerCrashed`, so this one is from decoding.
        if delay is None and isinstance(error, UnknownPayload):
            delay = delay_undecodable(retry, error, job.attempts + 1)
        if counts:
            job.attempts = job.attempts + 1
            job.crashes = 0
        else:
            # The error says nothing about the event, so it costs no attempt.
            self.health.warn(error)
            delay = _PAUSE
        if delay is not None:
            job.state = "failed"
            job.delay = delay
            job.error = describe_error(error)
            if isinstance(error, UnknownPayload):
                self._warn_undecodable(frame, job.error)
            elif counts:
                self._spec.will_retry(error, frame, job.attempts, delay)
            return
        self._give_up(job, frame, error)

    def _warn_undecodable(self, frame: Frame, problem: str) -> None:
        if monotonic() >= self._warn_undecodable_at:
            self._warn_undecodable_at = monotonic() + _WARNING_INTERVAL
            _LOG.warning(
                "Handler %s cannot decode event %s, and retries it in this process. If another "
                "release can decode it, stop this process before the attempts are used up. %s",
                self._spec.name,
                frame.envelope.id,
                problem,
            )

    def _give_up(self, job: Job, frame: Frame, error: BaseException) -> None:
        group = self._spec.group
        now = datetime.now(UTC)
        letter = dead_letter(frame.envelope, error, attempts=job.attempts, group=group, now=now)
        job.state = "dead"
        job.error = describe_error(error)
        job.notice = None if letter is None else Frame(letter, frame.body)
        self._spec.gave_up(error, frame)


def _get_recorded(frame: Frame) -> asyncio.Future[None] | None:
    """Return the inbox's write of a call's completion, if the handler uses the inbox."""
    return None if frame.receipt is None else frame.receipt.recorded


def _get_sequence(job: Job) -> bytes | int:
    """Return what a job shares with those that cannot run beside it: its key, if it has one."""
    return job.key or job.id


def _stays_in_table(job: Job) -> bool:
    """Return whether a job has ended without a final outcome, and has to be read again."""
    return job.state in ("failed", "returned")
