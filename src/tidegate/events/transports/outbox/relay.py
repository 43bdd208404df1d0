"""The relay: a lease, one lane per target, and their periodic jobs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from msgspec.structs import replace

from tidegate.errors import DatabaseUnavailable, SchemaMismatch, TidegateError
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.transports.memory import MemoryTransport
from tidegate.events.transports.outbox.journal import Journal
from tidegate.events.transports.outbox.lane import Lane
from tidegate.events.transports.outbox.lease import Lease, LeaseLost
from tidegate.events.transports.outbox.periodic import PeriodicJobs
from tidegate.events.transports.outbox.postgres import Listener, PostgresStore
from tidegate.events.transports.outbox.sender import QueueSender, Sender
from tidegate.events.transports.outbox.staging import StagingAppender
from tidegate.events.transports.outbox.store import CHUNK, Store
from tidegate.events.transports.relay_target import RelayTarget

if TYPE_CHECKING:
    from collections import Counter

    from tidegate.config.events import OutboxTransportConfig
    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.base import BusContext
    from tidegate.events.transports.outbox.claims import Claim
    from tidegate.events.transports.outbox.handlers.queue import HandlerQueue
    from tidegate.events.transports.outbox.writer import Writer


_LOG: Final = logging.getLogger("tidegate.events")
_REBALANCE_INTERVAL: Final = 0.5
_DUE_INTERVAL: Final = 0.25
_IDENTIFY_INTERVAL: Final = 1.0
_MAX_APPEND_ROWS: Final = 1000
_JOURNAL_MARGIN: Final = 3600.0
_STANDBY: Final = (
    "Another gateway receives this outbox's events, and it does not share this gateway's broker. "
    "This one refuses streams until the other stops. To run both, give them the same broker, "
    'as in broker="redis://..." or --broker redis://...'
)


def lease_seconds(config: OutboxTransportConfig) -> float:
    """Return how long a silent relay keeps its slots."""
    return max(config.min_lease, config.relay_interval * config.lease_multiplier)


class Relay:
    """Call `add_lanes`, `register`, `start`, `stop_lanes` and `close`, each once and in that order.

    Attributes:
        upgraded: whether the database has the tables for claims and the journal.
        lanes: by target.
    """

    def __init__(
        self,
        database: BackgroundDatabase,
        tables: Tables,
        writer: Writer,
        context: BusContext,
        config: OutboxTransportConfig,
        *,
        upgraded: bool,
    ) -> None:
        self.upgraded = upgraded
        self.lease = Lease(database, tables, lease_seconds(config), upgraded=upgraded)
        self.lanes: dict[str, Lane] = {}
        self._database = database
        self._tables = tables
        self._writer = writer
        self._context = context
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._jobs = PeriodicJobs()
        self._lane_jobs = PeriodicJobs()
        self._listener = Listener(database, self.wake)
        self._tasks: list[asyncio.Task[None]] = []
        self._claims: list[Claim] = []
        self._journals: list[tuple[Journal, RelayTarget]] = []
        self._gateways: dict[Claim, RelayTarget] = {}
        self._standby: set[Claim] = set()

    def add_lanes(self, counts: Counter[tuple[str, str]], queue: HandlerQueue | None) -> None:
        """Create a lane for each transport. ``queue`` takes the rows for in-process handlers.

        A transport that no route names gets rows only while no other relay has a route for it.
        """
        context, config = self._context, self._config
        routed = {name for route in context.router.ways for name in route.relayed}
        history = config.completed_ttl > 0
        store_type = PostgresStore if self._database.dialect == "postgresql" else Store
        for name, transport in context.transports.items():
            local = isinstance(transport, MemoryTransport)
            spare = name not in routed and (local or bool(routed))
            queued = queue is not None and name in queue.targets
            idle = isinstance(transport, MemoryTransport) and not transport.dispatchers
            if transport.capabilities.relays or (spare and idle and not queued):
                continue
            exclusive = isinstance(transport, RelayTarget) or queued
            claim = self.lease.join(name, exclusive=exclusive, spare=spare, outbox=True)
            sender, limit = Sender(name, context), config.batch_size
            if queue is not None and queued:
                sender = QueueSender(name, context, queue)
            elif isinstance(transport, RelayTarget) and not _bypasses_publish(transport):
                journal, limit = None, min(limit, _MAX_APPEND_ROWS)
                if self.upgraded:
                    journal = Journal(self._database, self._tables, self.lease, name)
                    self._journals.append((journal, transport))
                    if transport.has_channels and not spare:
                        self._gateways[claim] = transport
                sender = StagingAppender(
                    self._database,
                    claim,
                    context,
                    transport,
                    journal,
                    history=history,
                    counts=counts,
                )
            store = store_type(
                self._database, self._tables, self._writer, self.lease, target=name, history=history
            )
            own = replace(config, batch_size=limit)
            lane = Lane(store, sender, lease=self.lease, claim=claim, context=context, config=own)
            self.lanes[name] = lane
            self._claims.append(claim)
        self._claims.append(self.lease.join("(delayed rows)", spare=True, outbox=True))

    async def register(self) -> None:
        """Take the first claims, so that a gateway which has to stand by never appears ready."""
        for claim in self._gateways:
            await self._identify(claim)
        with contextlib.suppress(DatabaseUnavailable):  # the periodic job repeats and reports it
            await self._rebalance()

    def start(self) -> None:
        """Start the tasks."""
        lease, jobs = self.lease, self._lane_jobs
        self._jobs.repeat("lease renewal", lease.renew, min(lease.seconds / 5, 5.0))
        self._jobs.repeat("rebalance", self._rebalance, min(_REBALANCE_INTERVAL, lease.seconds / 3))
        for name, lane in self.lanes.items():
            self._tasks.append(asyncio.create_task(lane.run(), name=f"tidegate relay to {name}"))
        jobs.repeat(
            "scan for delayed rows", partial(self._queue_due, self._claims[-1]), _DUE_INTERVAL
        )
        jobs.repeat("journal cleanup", self._prune_journals, self._config.cleanup_interval)
        for claim in self._gateways:
            jobs.repeat("gateway check", partial(self._identify, claim), _IDENTIFY_INTERVAL)
        if self._database.dialect == "postgresql" and self._config.notify == "on":
            jobs.repeat("LISTEN connection", self._listener.run, 1.0)

    def find_problems(self) -> dict[str, str | None]:
        """Return the state of each lane, and of the database as the lease's writes show it."""
        found = {"database": self._jobs.problem}
        for name, lane in self.lanes.copy().items():
            problem = lane.find_problem()
            if not lane.spare or (problem and not found["database"]):
                found[f"relay to {name}"] = problem
        return found

    def wake(self) -> None:
        """Make the lanes look for new rows."""
        for lane in self.lanes.values():
            lane.wake()

    def note_insert(self) -> None:
        """Wake the lanes from any thread, unless the database will."""
        if not self._listener.active:
            with contextlib.suppress(RuntimeError):  # the loop closed while this thread published
                self._loop.call_soon_threadsafe(self.wake)

    async def stop_lanes(self, timeout: float) -> None:  # noqa: ASYNC109
        """Finish the sends in flight. Unsent rows stay in the table for another relay."""
        tasks, self._tasks = self._tasks, []
        for lane in self.lanes.values():
            lane.stop()
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=0.75 * timeout)
        finally:
            tasks = [task for task in tasks if task.cancel()] + self._lane_jobs.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=timeout / 4)
        while self._claims:
            self.lease.leave(self._claims.pop())

    async def close(self, timeout: float) -> None:  # noqa: ASYNC109
        """Release the lease. If that fails, it expires."""
        tasks = self._jobs.cancel()
        with contextlib.suppress(TimeoutError, DatabaseUnavailable, SchemaMismatch):
            async with asyncio.timeout(timeout):
                if tasks:
                    await asyncio.wait(tasks)
                await self.lease.release()

    async def _rebalance(self) -> None:
        with contextlib.suppress(LeaseLost):  # the next call registers again
            await self.lease.rebalance()
        for claim, transport in self._gateways.items():
            if claim.rival and claim not in self._standby:
                # A shared broker gets a new id when it is emptied.
                if await self._identify(claim) and claim.is_foreign(claim.rival):
                    self._standby.add(claim)
                    _LOG.error("%s", _STANDBY)
                    transport.stand_by(_STANDBY)
            elif not claim.rival:
                if claim in self._standby:
                    self._standby.remove(claim)
                    _LOG.info("This gateway now receives the outbox's events.")
                transport.stand_by(None)

    async def _identify(self, claim: Claim) -> bool:
        try:
            async with asyncio.timeout(self._context.config.events.publish_timeout):
                destination = await self._gateways[claim].identify()
        except (TidegateError, TimeoutError):  # the lane reports outages
            return False
        if destination and destination != claim.destination:
            claim.destinations.append(destination)
        return True

    async def _queue_due(self, claim: Claim) -> None:
        while (slots := claim.slots) and self.lease.usable:
            claim.busy = slots.copy
            try:
                if not await self._move_due(sorted(slots)):
                    return
            finally:
                claim.busy = tuple
            self.wake()

    @unit_of_work
    async def _move_due(self, slots: list[int]) -> bool:
        """Move delayed rows whose time has come to the end of the queue."""
        outbox = self._tables.outbox
        due = (
            sa.select(outbox.c.id)
            .with_hint(outbox, "FORCE INDEX (tidegate_outbox_due_at)", "mysql")
            .where(outbox.c.due_at <= self._database.now(), outbox.c.slot.in_(slots))
            .where(outbox.c.status + "" == "delayed")  # not by the index on status
            .order_by(outbox.c.due_at, outbox.c.id)
            .limit(CHUNK)
        )
        lease_id = self.lease.id
        async with self._database.connect() as connection:
            ids = (await connection.scalars(due)).all()
        if ids:
            async with self.lease.fenced(lease_id) as connection:
                await connection.execute(self._writer.copy(outbox, ids, outbox.c.due_at))
                await connection.execute(self._writer.delete(outbox, ids))
        return bool(ids)

    async def _prune_journals(self) -> None:
        for journal, transport in self._journals:
            seconds = max(self._config.completed_ttl, transport.cursor_lifetime)
            await journal.prune(seconds + _JOURNAL_MARGIN)


def _bypasses_publish(transport: RelayTarget) -> bool:
    """Return whether ``append`` would skip a subclass's own ``publish``, and warn if so."""
    for cls in type(transport).__mro__:
        if "append" in vars(cls) and issubclass(cls, RelayTarget) and "publish" in vars(cls):
            break
        if "publish" in vars(cls) and not transport.has_channels:  # `live` checks this itself
            _LOG.warning("%s overrides publish, so the relay cannot repair it.", cls.__name__)
            return True
    return False
