"""Connects the subscriptions of a process's memory transports to their jobs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import cached_property
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.health import Health, Problems
from tidegate._internal.tasks import is_periodic, on_the_second, wait_for_event
from tidegate._internal.throttle import Throttle
from tidegate.backends.postgres.listener import NotifySubscription
from tidegate.errors import DatabaseUnavailable, InvalidConfig
from tidegate.events.consume.dispatch import finish
from tidegate.events.consume.handler_subscription import stable_name
from tidegate.events.model.envelope import DLQ_PREFIX
from tidegate.events.model.patterns import Pattern
from tidegate.events.outbox.handlers.batch import JobBatch, NewJobs
from tidegate.events.outbox.handlers.jobs import JobStore
from tidegate.events.outbox.handlers.owners import Identity, find_owners
from tidegate.events.outbox.handlers.shared_jobs import SharedJobs
from tidegate.events.outbox.handlers.worker import Worker
from tidegate.events.outbox.notifier import JOBS_CHANNEL

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.backends.sql.outage import OutageWatch
    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.handlers.registry import Registry
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.outbox.row import Row
    from tidegate.events.outbox.sqlalchemy_writer import Writer
    from tidegate.events.publish.router import Router
    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.base import Deliver, Frame, SubscriptionSpec


_LOG: Final = logging.getLogger("tidegate.events")
_POLL: Final = 0.1
"""The seconds between queries for new jobs, if a relay may add them without a notification."""

_LISTENING_POLL: Final = 1.0
"""The same while all relays notify. It limits the delay after a lost notification."""

_MAINTENANCE_INTERVAL: Final = 2.0
"""How often a process checks its registrations, and looks for the jobs of stopped versions."""

_WARNING_INTERVAL: Final = 60.0

_LONG_WAIT: Final = 600.0
"""A deploy has usually stopped the old release after this many seconds."""

_LATE_ADVICE: Final = " If this bus subscribes that handler later, subscribe it first."

_MYSQL_NAME_BYTES: Final = 65_535
"""The size of a ``TEXT`` column in MySQL, which would truncate a longer name."""


class HandlerQueue:
    """Lives from one start of the outbox to its stop.

    On PostgreSQL, relays announce the jobs that they add. One query also polls for all
    subscriptions: slowly while every relay's announcements arrive, and otherwise quickly.

    A subscription that no route feeds from an outbox stays out of the database, unless this
    process relays a row for it after all.

    Attributes:
        targets: the names of the transports whose subscriptions are added.
        is_watched: on SQLite, the relay's watcher calls `wake` when a revision changes.
    """

    def __init__(
        self,
        database: OutboxDatabase,
        tables: Tables,
        writer: Writer,
        registry: Registry,
        router: Router,
        *,
        on_refusal: Callable[[InvalidConfig], None],
    ) -> None:
        self.targets: set[str] = set()
        self.is_watched = False
        self.closed = False  # from `close` until `reopen`
        self._storage = database, tables, writer  # what each `JobStore` needs
        self._dialect = database.dialect
        self._router = router
        self._on_refusal = on_refusal  # raises, unless a start may go on without the handler
        self._registry = registry
        registry.local = {}
        self._polling = False  # `start` has been called
        self._listener = None if database.shared is None else database.shared.listener
        self._announcements = NotifySubscription(JOBS_CHANNEL, self._on_announcement, self.wake)

        # A subscription passes through these: unrouted, unregistered, running, ended.
        self._workers: dict[Identity, Worker] = {}  # all that have not been unsubscribed
        self._unrouted: set[Identity] = set()  # they get no outbox rows so far
        self._unregistered: set[Identity] = set()  # `_maintain` has yet to store them
        self._refused: dict[Identity, str] = {}  # they get no further; with the reason
        self._running: dict[Identity, tuple[Worker, asyncio.Task[None]]] = {}
        self._identities: dict[str, Identity] = {}  # those of `_running`, by id
        self._waiting: dict[Identity, float] = {}  # for an older version; with the time to warn
        self._is_wait_brief = False  # see `Waiting`
        self._lease_id = ""  # under which `_waiting` was determined
        self._ended: set[Identity] = set()  # unsubscribed; `poll` has yet to store that

        self._isolation = asyncio.Semaphore()  # shared by all workers; see `Worker`
        self._wakeup = asyncio.Event()
        self._maintain_at = 0.0  # when `_maintain` is due again
        self._warnings = Throttle(_WARNING_INTERVAL)  # about unclaimed events

    def add(self, target: str, spec: SubscriptionSpec, deliver: Deliver) -> Worker:
        """Add a subscription. Raises `ValueError` if the database cannot store its name."""
        identity = self._choose_identity(target, spec)
        size = len(identity.name.encode())
        if self._dialect == "mysql" and size > _MYSQL_NAME_BYTES:
            raise ValueError(
                f"A handler's name has {size:,} bytes, but MySQL stores at most "
                f'{_MYSQL_NAME_BYTES:,}. Use a short name, such as "send_receipt".'
            )

        def remove() -> None:
            del self._workers[identity]
            self._registry.local.pop(identity, None)
            self._refused.pop(identity, None)
            self._unregistered.discard(identity)
            if identity in self._unrouted:
                self._unrouted.remove(identity)
            else:
                self._ended.add(identity)
                self.wake()

        store = JobStore(*self._storage, self._shared_jobs, identity)
        worker = Worker(spec, deliver, store, self._isolation, remove)
        self._workers[identity] = worker
        self._registry.local[identity] = stable_name(spec.default_name) if spec.is_named else ""
        self._unrouted.add(identity)
        if any(target in route.relayed for route in self._router.find_routes(spec.pattern)):
            self._activate(identity)
        return worker

    async def check_names(self) -> None:
        """Report the handlers that would be refused, before any is registered."""
        if new := self._unregistered.copy():
            with contextlib.suppress(DatabaseUnavailable):
                if refusals := await self._registry.find_refusals(new):
                    self._on_refusal(InvalidConfig("\n".join(sorted(refusals.values()))))
                    self._unregistered.difference_update(refusals)
                    self._refused |= refusals

    async def start(self) -> None:
        """Register the subscriptions together, so that none of them misses an event."""
        self._polling = True
        if reasons := await self._register_new(self._unregistered.copy()):
            self._on_refusal(InvalidConfig(reasons))

    async def register(self) -> None:
        """Make all relays add jobs for the subscription that was just added."""
        if self._polling:
            new = self._unregistered & {next(reversed(self._workers))}
            if reason := await self._register_new(new):
                raise InvalidConfig(reason + _LATE_ADVICE)

    def expect(self, target: str, frames: Sequence[Frame]) -> None:
        """Activate the unrouted subscriptions that match events which are about to become jobs.

        Call it in the bus's event loop.
        """
        types = {frame.envelope.type for frame in frames}
        for identity in list(self._unrouted):
            if identity.target == target and any(map(Pattern(identity.pattern).matches, types)):
                self._activate(identity)

    async def count_jobs(self, target: str, events: Sequence[tuple[Row, Frame]]) -> list[int]:
        """Return how many jobs each event would become now. An unclaimed event becomes one."""
        handlers = await self._registry.read_handlers()
        return [max(1, len(owners)) for owners in find_owners(handlers, target, events)]

    def create_batch(self, target: str, events: Sequence[tuple[Row, Frame]]) -> JobBatch:
        """Return what adds the jobs of some rows. Pass it to `note_commit` afterwards."""
        return JobBatch(self._registry, target, events, self._unregistered)

    def note_commit(self, batch: JobBatch) -> None:
        """Wake this process's workers for a batch's jobs, and report its unclaimed events."""
        self._wake_owners(batch.added)
        # Subscribing to dead letters is optional, so an unclaimed letter needs no warning.
        types = {name for name in batch.unclaimed if not name.startswith(DLQ_PREFIX)}
        if types and self._warnings.allow():
            _LOG.warning(
                "No handler is registered for %s on %s. The events are kept for unclaimed_ttl; "
                "see `tidegate outbox list --status unclaimed`. A bus with relay=False runs no "
                "handlers for them.",
                ", ".join(sorted(types)),
                batch.target,
            )

    def wake(self) -> None:
        """Look for new jobs now."""
        self._wakeup.set()

    async def poll(self, lease: Lease) -> None:
        """Start workers and notify them of jobs until `close`. Call it again after an error."""
        can_wait = False  # the read is only a safety poll
        while not self.closed:
            self._wakeup.clear()
            await self._remove_ended(lease)
            has_routed = len(self._workers) > len(self._unrouted)
            if has_routed and lease.usable:
                if lease.id != self._lease_id:  # a takeover may have begun while it looked stopped
                    self._lease_id = lease.id
                    self._maintain_at = 0.0
                self._notify(lease, await self._read_revisions(can_wait=can_wait))
            pause = self._choose_pause(lease) if has_routed else _MAINTENANCE_INTERVAL
            was_woken = await wait_for_event(self._wakeup, pause)
            can_wait = not was_woken and pause != _POLL

    def close(self) -> None:
        """Start no more jobs."""
        self.closed = True
        self.wake()
        if self._listener is not None:
            self._listener.unsubscribe(self._announcements)
        for worker in self._workers.values():
            worker.close()

    def reopen(self) -> None:
        """Undo `close`, once no job is running."""
        self.closed = False
        for worker in self._workers.values():
            worker.reopen()

    def find_problems(self) -> Problems:
        """Return the state of the handlers that run jobs."""
        handlers = (worker.health.find_problems for worker, _ in self._running.copy().values())
        return Health(*handlers).find_problems()

    @property
    def started(self) -> bool:
        """Whether any subscription has begun to take jobs."""
        return bool(self._running)

    @property
    def busy(self) -> bool:
        """Whether a handler is running a job."""
        return any(worker.dispatcher.size for worker, _ in self._running.values())

    @property
    def holds_jobs(self) -> bool:
        """Whether a job is running, or has an outcome that is not stored yet."""
        return self.busy or any(worker.list_busy_slots() for worker, _ in self._running.values())

    @property
    def has_backlog(self) -> bool:
        """Whether every running handler has jobs that wait for a free call."""
        dispatchers = [worker.dispatcher for worker, _ in self._running.values()]
        return bool(dispatchers) and all(dispatcher.runnable for dispatcher in dispatchers)

    async def stop(self, timeout: float, outage: OutageWatch) -> None:  # noqa: ASYNC109
        """Cancel running handlers, and store the outcomes within ``timeout`` or until an outage."""
        self.close()
        running = list(self._running.values())
        self._running = {}
        self._identities = {}
        try:
            await finish([worker.dispatcher for worker, _ in running], 0)
            await outage.wait([task for _, task in running], timeout)
        finally:
            for worker, task in running:
                task.cancel()
                worker.leave()

    @cached_property
    def _shared_jobs(self) -> SharedJobs:
        database, _tables, _writer = self._storage
        return SharedJobs(database, self._registry.statements)

    async def _read_revisions(self, *, can_wait: bool) -> dict[str, str]:
        """Call `_maintain` first if it has work. Reads that can wait join the periodic checks."""
        registry = self._registry
        if not self._unregistered:
            with is_periodic.set(can_wait):
                if monotonic() < self._maintain_at:
                    return await registry.revisions()
                handlers = await registry.read_handlers()
            if not self._waiting and registry.is_settled(self._local(), handlers):
                self._maintain_at = monotonic() + _MAINTENANCE_INTERVAL
                return {row.id: row.revision for row in handlers.values()}
        await self._maintain()
        return await registry.revisions()

    def _choose_pause(self, lease: Lease) -> float:
        if self._is_wait_brief:
            return _POLL
        is_listening = self._listener is not None and self._listener.serves(self._announcements)
        # No notification comes when the lease is usable again.
        if is_listening and lease.all_announce_jobs and lease.usable:
            return on_the_second(_LISTENING_POLL)
        if self.is_watched and lease.usable:
            return _MAINTENANCE_INTERVAL
        return _POLL

    def _on_announcement(self, payload: str) -> None:
        added = NewJobs.decode(payload)
        if not added.owners or added.table_id == self._registry.table_id:
            self._wake_owners(added)

    def _wake_owners(self, added: NewJobs) -> None:
        if not added.owners:
            self.wake()
        for owner in added.owners:
            identity = self._identities.get(owner)
            if identity is not None:
                worker, _task = self._running[identity]
                worker.announce(added.revision)

    def _choose_identity(self, target: str, spec: SubscriptionSpec) -> Identity:
        """Return an unused identity. Repeats of a subscription are named ``NAME#2`` and so on."""
        name = stable_name(spec.name)
        identity = Identity(target, name, spec.group, spec.pattern)
        number = 1
        while identity in self._workers:
            number += 1
            identity = identity._replace(name=f"{name}#{number}")
        return identity

    def _local(self) -> list[Identity]:
        """Return this process's subscriptions that get jobs."""
        left_out = self._unrouted | self._refused.keys()
        return [identity for identity in self._workers if identity not in left_out]

    async def _register_new(self, new: set[Identity]) -> str:
        """Return the reasons if any of these are refused. `poll` makes up for an outage."""
        if new:
            with contextlib.suppress(DatabaseUnavailable):
                await self._register_local()
        return "\n".join(sorted(self._refused[identity] for identity in new & self._refused.keys()))

    async def _register_local(self) -> None:
        """Renew the registrations. A refused subscription must not hold up the others."""
        workers = self._workers.copy()
        refusals = await self._registry.register(self._local())
        for identity, reason in refusals.items():
            # A handler that has been subscribed again meanwhile gets a decision of its own.
            if identity in self._unregistered and self._workers[identity] is workers[identity]:
                self._unregistered.remove(identity)
                self._refused[identity] = reason
                _LOG.error("A durable handler was refused, and does not run. %s", reason)

    def _activate(self, identity: Identity) -> None:
        self._unrouted.remove(identity)
        self._unregistered.add(identity)
        self._ended.discard(identity)
        self.wake()

    async def _maintain(self) -> None:
        """Renew the registrations, and collect jobs that are unclaimed or another version's."""
        new = self._unregistered.copy()
        await self._register_local()
        is_start = bool(new or self._waiting)
        waiting = await self._registry.take_over(self._local(), is_start=is_start)
        self._note_waiting(waiting.identities)
        self._is_wait_brief = waiting.is_brief
        if new:
            await self._register_local()  # those added meanwhile adopt too
            await self._registry.adopt({identity.target for identity in new})
        self._unregistered -= new
        self._maintain_at = 0.0 if waiting.is_brief else monotonic() + _MAINTENANCE_INTERVAL

    def _note_waiting(self, waiting: set[Identity]) -> None:
        now = monotonic()
        self._waiting = {
            identity: self._waiting.get(identity, now + _LONG_WAIT) for identity in waiting
        }
        for identity in waiting:
            if now >= self._waiting[identity]:
                self._waiting[identity] = now + _LONG_WAIT
                _LOG.warning(
                    "Handler %s on %s waits for the processes that run its earlier pattern. Stop "
                    "them. If they have another handler, give this one its own name=.",
                    identity.name,
                    identity.pattern,
                )

    def _notify(self, lease: Lease, revisions: dict[str, str]) -> None:
        """Start the workers of registered subscriptions, and give each worker its revision."""
        if self._listener is not None and lease.notifies and not self.closed:
            self._listener.subscribe(self._announcements)
        for identity in self._local():
            worker = self._workers[identity]
            is_ready = not self.closed and identity not in self._unregistered
            if is_ready and identity not in self._running:
                worker.join(lease, identity.id)
                task = asyncio.create_task(worker.run(), name=f"tidegate jobs of {identity.name}")
                task.add_done_callback(lambda _: self.wake())  # for `_remove_ended`
                self._running[identity] = worker, task
                self._identities[identity.id] = identity
            # Without a revision it reads no jobs. It has joined, so nobody takes its jobs over.
            must_wait = identity in self._waiting or lease.id != self._lease_id
            worker.notify(None if must_wait else revisions.get(identity.id))

    async def _remove_ended(self, lease: Lease) -> None:
        for identity, (worker, task) in list(self._running.items()):
            if task.done():
                del self._running[identity]
                del self._identities[identity.id]
                worker.leave()
        for identity in list(self._ended):
            await self._registry.end(identity.id, lease.id)
            self._ended.discard(identity)
