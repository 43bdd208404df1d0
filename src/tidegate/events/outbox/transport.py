"""The outbox as a bus transport: stores events, and owns the relay's tasks."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import sqlalchemy as sa
from msgspec.structs import asdict

from tidegate._internal.health import Monitored, Problems
from tidegate._internal.tasks import Jobs, is_periodic, on_the_second
from tidegate.backends.sql.database import Database
from tidegate.backends.sql.sqlite_file import request_read_only
from tidegate.checkpoints import LogStore
from tidegate.config import load_config
from tidegate.errors import (
    BrokerUnavailable,
    BusStopped,
    ConfigError,
    InvalidConfig,
    SubscribeUnsupported,
)
from tidegate.events.consume.subscriptions import raise_refusal
from tidegate.events.outbox.admin import OutboxAdmin, OutboxDeadLetters, OutboxStatus
from tidegate.events.outbox.database import OutboxDatabase, bind_execute
from tidegate.events.outbox.handlers.expiry import Expiry
from tidegate.events.outbox.handlers.queue import HandlerQueue
from tidegate.events.outbox.handlers.registry import Registry
from tidegate.events.outbox.log import TARGET, Log, LogWriter, claim_cleanup
from tidegate.events.outbox.notifier import announce_write
from tidegate.events.outbox.relay.durations import lease_seconds, retry_policy
from tidegate.events.outbox.relay.log_reader import LogReader
from tidegate.events.outbox.relay.log_relays import RelayControl
from tidegate.events.outbox.sqlalchemy_writer import Writer
from tidegate.events.outbox.writer import build_row
from tidegate.events.sql.database import read_only_work, unit_of_work
from tidegate.events.sql.migrations import check_outbox_schema
from tidegate.events.sql.tables import Tables
from tidegate.events.transports.base import Capabilities, PreparesRelay
from tidegate.events.transports.memory import add_job_source
from tidegate.events.transports.relay_target import RelayTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.config.events import EventsConfig
    from tidegate.events.outbox.relay.relay import Relay
    from tidegate.events.transports.base import (
        BusContext,
        Deliver,
        Frame,
        SubscriptionSpec,
        TransportSubscription,
    )


_LOG: Final = logging.getLogger("tidegate.events")
_STATUS_INTERVAL: Final = 2.0
_UNWANTED_COUNT_RATE: Final = 100
"""The rows per second that the status query may count until `readings` is first called."""
_FEW_ROWS: Final = 1000
_QUICK_COUNT: Final = 0.1
"""After a count of `_FEW_ROWS` within these seconds, the next count joins the periodic checks."""
_FLUSH_POLL: Final = 1.0
_JOB_POLL: Final = 0.05
_RESTART_TIMEOUT: Final = 20.0
_HANDOVER_TIMEOUT: Final = 0.1
"""Allowed for returning jobs to other processes, even if handlers have used up the timeout."""
_COUNTERS: Final = (
    *("outbox_resent", "outbox_unrecoverable", "outbox_target_resets", "outbox_database_rewinds"),
)


class OutboxTransport(PreparesRelay, Monitored):
    """Stores events in the application's database; a relay forwards them after the commit.

    Args:
        url: the database URL.
        schema: the PostgreSQL schema of the tables.
        name: the name that routes use.
        settings: keys of ``[events.transports.outbox]``, such as ``batch_size=500``.

    Attributes:
        admin: lists, requeues, purges and replays rows.
        standalone: this process has no application code, and so no handlers.
    """

    capabilities = Capabilities(
        durable=True,
        transactional=True,
        ordered=True,
        at_least_once=True,
        publish_only=True,
        relays=True,
    )

    def __init__(
        self, url: str, *, schema: str | None = None, name: str = "outbox", **settings: Any
    ) -> None:
        try:
            overrides = {"events": {"transports": {"outbox": settings}}}
            config = load_config(environ={}, overrides=overrides).events.transports.outbox
        except ConfigError as error:
            raise InvalidConfig(str(error)) from None
        self.name = name
        self.sink = config.sink
        self.runs_relay = config.relay
        self._config = config
        self._location = url, schema  # for `EventBus.create_tables`
        self._database = database = OutboxDatabase(url, schema)
        self._tables = tables = Tables(sa.MetaData(schema=schema))
        self._writer = Writer(database, tables.outbox, notify=config.notify == "on")
        self._registry = Registry(database, tables, config.unclaimed_ttl)
        self._expiry = Expiry(database, tables, self._registry, config.unclaimed_ttl)
        self.admin = OutboxAdmin(database, tables, self._writer, self._registry)
        self.admin.on_queued = self._announce
        self.dead_letters = OutboxDeadLetters(self.admin)
        self.standalone = False
        self._on_refusal: Callable[[InvalidConfig], None] = raise_refusal
        self._context: BusContext | None = None  # set by `bind`
        self._running = False  # from `start` until `stop`
        self._queue: HandlerQueue | None = None  # while it runs, if `runs_relay` is on
        self._relay: Relay | None = None  # from `_register_relay` until `_stop_relay`
        self._log: Log | None = None  # see `use_log`
        self._reader: LogReader | None = None  # on SQLite, if the broker is the log's history file
        self._jobs = Jobs(_LOG)
        self._upkeep = Jobs(_LOG)  # pauses during sleep

        # What `readings` reports.
        self._counts: Counter[tuple[str, str]] = Counter()  # by metric name and target
        self._status: OutboxStatus | None = None  # `None` until counted, and after a failure
        self._status_at = 0.0  # when it is due again
        self._is_count_cheap = False  # the last count would not have held up other checks
        self._status_wanted = False  # `readings` has been called

    @classmethod
    def from_config(cls, config: EventsConfig) -> Self:
        """Create the outbox that the ``[events]`` section describes."""
        if config.database.url is None:
            raise InvalidConfig(
                "[events.transports.outbox] needs a database. Set url in [events.database]."
            )
        settings = asdict(config.transports.outbox)
        return cls(config.database.url, schema=config.database.schema, **settings)

    @property
    def retry_window(self) -> float:
        """The most seconds between the first and last attempt, outages excluded."""
        timeout = 0.0 if self._context is None else self._context.config.events.publish_timeout
        sends = self._config.max_retries * timeout
        return retry_policy(self._config).longest() + sends + lease_seconds(self._config)

    def limit_connections(self, limit: int) -> None:
        """Before `start`, set the most connections to a database server; at least 3."""
        self._database.max_connections = limit

    def use_log(self, log: Log) -> None:
        """Before `start`, on SQLite: write to the log, and run the relay only on demand."""
        self._log = log
        self._writer.log = LogWriter(log, self._config.completed_ttl)

    def _report_refusals_to(self, on_refusal: Callable[[InvalidConfig], None]) -> None:
        """Before `start`: if ``on_refusal`` returns, a start goes on without a refused handler."""
        self._on_refusal = on_refusal

    def bind(self, context: BusContext) -> None:
        """Attach the transport to its bus."""
        self._context = context
        if TARGET in context.transports:  # a gateway may need more than the bus's tables
            self._database.migration_advice = Database.migration_advice

    async def start(self) -> None:
        """Check that the database is reachable and has the tables."""
        # With a log, this process only reads the application's file. Any other bus writes. It may
        # be the file's only user, so that no other connection would recover the file after a crash.
        is_writer = self._log is None
        try:
            self._database.share()
            with nullcontext() if is_writer else request_read_only():
                await self._database.run(check_outbox_schema(self._database, self._tables))
        except BaseException:
            await self._database.close()
            raise
        self._running = True
        self._status = None
        self._status_at = 0.0
        # This may be another event loop.
        self._jobs = Jobs(_LOG)
        self._upkeep = Jobs(_LOG)
        if self.runs_relay and (context := self._context) is not None:
            parts = self._database, self._tables, self._writer, self._registry, context.router
            self._queue = queue = HandlerQueue(*parts, on_refusal=self._on_refusal)
            for name, transport in context.transports.items():
                if add_job_source(transport, self.name, queue):
                    queue.targets.add(name)

    async def prepare_relay(self) -> None:
        """Register the relay, unless `runs_relay` is off or the relay runs only on demand."""
        if self._queue is None or self._context is None:
            return
        await self._queue.check_names()
        self._reader = self._reader or self._create_reader(self._context)
        if not self._is_on_demand:
            await self._register_relay()

    async def _register_relay(self) -> None:
        # Writers never need it, nor do most applications on SQLite.
        from tidegate.events.outbox.relay.relay import Relay  # noqa: PLC0415

        if self._queue is None or self._context is None:
            return
        await self._queue.start()
        parts = self._database, self._tables, self._writer, self._context, self._config
        may_sleep = not (self.standalone or self._is_on_demand)
        self._relay = Relay(*parts, upkeep=self._upkeep, may_sleep=may_sleep)
        self._relay.add_lanes(self._counts, self._queue, self._reader)
        await self._relay.register()

    def start_relay(self) -> None:
        """Start the relay, unless `runs_relay` is off. Also works after `stop_relay`."""
        if self._queue is None:
            return
        pause = partial(on_the_second, _STATUS_INTERVAL)
        if self._reader is not None and self._is_on_demand:
            self._reader.start()
            self._reader.jobs.repeat("The outbox status query", self._refresh_status, pause)
            return
        if not self._queue.closed:
            self._start_relay()
        self._upkeep.resume()
        self._jobs.repeat("The outbox relay restart", self._restart, pause)
        self._upkeep.repeat("The outbox cleanup", self._clean_up, self._config.cleanup_interval)
        self._upkeep.repeat("The outbox status query", self._refresh_status, pause)

    async def catch_up(self) -> None:
        """On SQLite, wait until the logged events are in the history file, or a timeout."""
        if self._reader is not None:
            await self._reader.catch_up()

    async def stop_relay(self, timeout: float) -> None:  # noqa: ASYNC109
        """Finish the sends in flight and release the slots. Unsent rows stay in the table.

        Jobs that run, or whose outcome is not stored yet, keep the lease until `stop`.
        """
        jobs = self._jobs.cancel() + self._upkeep.cancel()
        if self._reader is not None:
            await self._reader.stop()
            jobs += self._jobs.cancel()  # it may have started the relay meanwhile
        if self._queue is not None:
            self._queue.close()
        if self._queue is not None and self._relay is not None and self._queue.holds_jobs:
            self._relay.outage.start(timeout)
            await self._relay.stop_lanes(timeout / 2)
        else:
            await self._stop_relay(timeout)
        if jobs:
            await asyncio.wait(jobs, timeout=timeout / 4)

    async def finish_jobs(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop the relay after the running jobs, or after a timeout. Publishing still works."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        await self.stop_relay(timeout)
        while self._queue is not None and self._queue.busy and clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_JOB_POLL)
        await self._stop_relay(max(0, deadline - clock()))

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop the relay and close all connections."""
        self._running = False
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        try:
            await self.stop_relay(timeout / 2)
            await self._stop_relay(max(0, deadline - clock()))
        finally:
            self._queue = self._reader = None
            await self._database.close()

    async def publish(self, frames: Sequence[Frame]) -> list[BaseException | None]:
        """Store frames in a transaction of their own."""
        if not self._running:
            raise BusStopped
        if frames:
            await self._insert(self._rows(frames))
            self._announce()
        return [None] * len(frames)

    async def publish_tx(self, tx: Any, frames: Sequence[Frame]) -> list[BaseException | None]:
        """Store frames in the caller's transaction. Works without `start`."""
        if frames:
            await self._writer.write(tx, self._rows(frames))
        return [None] * len(frames)

    async def subscribe(self, spec: SubscriptionSpec, deliver: Deliver) -> TransportSubscription:  # noqa: ARG002
        """Raise `SubscribeUnsupported`; handlers subscribe to the relay's targets."""
        raise SubscribeUnsupported(self.name)

    @read_only_work
    async def run_sync(self, check: Callable[[sa.Connection], None]) -> None:
        """Call a function that only reads, with a connection. Do nothing unless started.

        Raises:
            DatabaseUnavailable: connecting or a statement failed.
        """
        if not self._running:  # under `InterceptedBus`, no `stop` would close the pool
            return
        async with self._database.connect() as connection:
            await connection.run_sync(check)

    async def flush_backlog(self) -> None:
        """Wait until relays have sent the rows that are waiting now, and delete expired ones.

        The caller sets the timeout.
        """
        clock = asyncio.get_running_loop().time
        started = clock()
        while True:
            await asyncio.sleep(_FLUSH_POLL)  # first, so that due delayed rows are queued
            status = await self.admin.status()
            if status.oldest_seconds < clock() - started - _FLUSH_POLL / 2:
                break  # all rows that still wait were added after this call started
        await self._clean_up()
        if self._relay is not None:
            await self._relay.prune_journals()

    def find_problems(self) -> Problems:
        """Return the state of the database, the relay's lanes and the durable handlers."""
        relay = self._relay
        queue = self._queue
        reader = self._reader
        found = {**relay.find_problems(), **queue.find_problems()} if relay and queue else {}
        if reader is not None:
            name = f"relay to {TARGET}"
            found = {"database": None, **found, name: found.get(name) or reader.jobs.problem}
        return found

    def readings(self) -> dict[str, Any]:
        """Return the backlog and repair metrics, for ``gateway.metrics(outbox.readings)``."""
        if not self._status_wanted:
            self._status_wanted = True
            self._status_at = 0.0
        status = self._status
        relay = self._relay
        lanes = set() if relay is None else set(relay.lanes.copy())
        if self._reader is not None:
            lanes.add(TARGET)
        found: dict[str, Any] = {
            name: {(target,): self._counts[name, target] for target in sorted(lanes)}
            for name in _COUNTERS
        }
        found["outbox_up"] = 0 if status is None else 1
        if status is not None:
            found["outbox_backlog"] = status.backlog
            found["outbox_oldest_age_seconds"] = round(status.oldest_seconds)
            found["outbox_dead"] = status.dead
            found["outbox_unclaimed"] = status.unclaimed
        return found

    @unit_of_work
    async def _insert(self, rows: list[dict[str, Any]]) -> None:
        # Not `begin`, which on SQLite would wait for a transaction that the caller has open.
        async with self._database.connect() as connection, connection.begin():
            await connection.run_sync(self._writer.insert_rows, rows, {})
            if connection.sync_connection is not None:
                self._writer.notify_on_release(connection.sync_connection)

    def _rows(self, frames: Sequence[Frame]) -> list[dict[str, Any]]:
        rows = []
        for frame in frames:
            targets: Sequence[str] = ()
            if self._context is not None:
                targets = self._context.router.resolve(frame.envelope.type).relayed
            rows.append(build_row(frame, targets or [self.sink]))
        return rows

    def _announce(self) -> None:
        announce_write(self._database.name)

    @property
    def _is_on_demand(self) -> bool:
        """Whether the relay, which writes, runs only while ``tidegate_outbox`` has rows for it."""
        return self._log is not None and self._reader is not None

    def _create_reader(self, context: BusContext) -> LogReader | None:
        """Return a reader if this process can copy the log straight into its history file."""
        target: object = context.transports.get(TARGET)
        has_log = self._database.dialect == "sqlite"
        if not (has_log and isinstance(target, RelayTarget)):
            return None
        try:
            store = target.direct_store
        except BusStopped, BrokerUnavailable, RuntimeError:
            return None  # it has nothing to send, or its gateway starts later
        log = self._log or Log.beside(self._database.name)
        if not isinstance(store, LogStore) or store.path != Path(log.history).resolve():
            return None
        return LogReader(
            self._database,
            log,
            target,
            store,
            relay=RelayControl(self._set_running, self._wake_relay, self._wake_lanes),
            on_demand=[] if self._log is None else list(context.transports),
            counts=self._counts,
        )

    async def _set_running(self, running: bool) -> None:
        """Start or stop the relay that runs on demand."""
        if self._queue is None or running == (self._relay is not None):
            return
        if not running:
            self._queue.close()
            await self._jobs.cancel_tasks()
            await self._stop_relay(_RESTART_TIMEOUT)
            return
        self._queue.reopen()
        try:
            await self._register_relay()
        except Exception:
            await self._stop_relay(_RESTART_TIMEOUT)
            raise
        self._start_relay()

    async def _wake_relay(self) -> None:
        if self._relay is not None:
            await self._relay.wake()

    def _wake_lanes(self) -> None:
        if self._relay is not None:
            self._relay.wake_lanes()

    def _start_relay(self) -> None:
        if self._reader is not None:
            self._reader.start()
        if self._relay is not None and self._queue is not None:
            self._relay.start()
            poll = partial(self._queue.poll, self._relay.lease)
            self._jobs.repeat("The outbox handler queue", poll, partial(on_the_second, 1))

    async def _stop_relay(self, timeout: float) -> None:  # noqa: ASYNC109
        relay = self._relay
        self._relay = None
        if relay is None:
            return
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        minimum = 0.0
        relay.outage.start(timeout)
        try:
            await relay.stop_lanes(timeout / 2)
            if self._queue is not None and self._queue.started:
                minimum = _HANDOVER_TIMEOUT
                # A job runs again unless its outcome is stored, so that gets most of the time.
                await self._queue.stop(max(0.75 * (deadline - clock()), minimum), relay.outage)
        finally:
            share = min(timeout / 4, (deadline - clock()) / 2)  # the connections must close too
            await relay.close(max(share, minimum))

    async def _restart(self) -> None:
        """Replace a relay that was stopped or never prepared."""
        queue = self._queue
        if queue is None or queue.busy:
            return
        if self._relay is None or queue.closed:
            await self._stop_relay(_RESTART_TIMEOUT)
            queue.reopen()
            try:
                await self.prepare_relay()
            except Exception:
                queue.close()
                raise
            self._start_relay()

    async def _clean_up(self) -> None:
        await self.admin.purge(status="completed", older_than=self._config.completed_ttl)
        await self._expiry.run()
        if self._database.dialect == "sqlite" and not self._is_on_demand:
            await self._claim_cleanup()

    @unit_of_work
    async def _claim_cleanup(self) -> None:
        ttl = self._config.completed_ttl
        async with self._database.begin() as connection:
            await connection.run_sync(
                lambda sync_connection: claim_cleanup(bind_execute(sync_connection), ttl)
            )

    async def _refresh_status(self) -> None:
        """Count the rows for `readings`. Until its first call, a gateway's host counts once."""
        clock = asyncio.get_running_loop().time
        relay = self._relay
        hosts_gateway = self._is_on_demand or (relay is not None and relay.hosts_gateway)
        unwanted = not (self.standalone or self._status_wanted)
        started = clock()
        if started < self._status_at:
            return
        if unwanted and hosts_gateway and self._status is not None:
            return
        try:
            with is_periodic.set(self._is_count_cheap):
                status = self._status = await self.admin._count_rows()  # noqa: SLF001
        except Exception:
            self._status = None
            self._is_count_cheap = False
            raise
        seconds = clock() - started
        counted = status.backlog + status.delayed + status.dead + status.unclaimed
        self._is_count_cheap = counted <= _FEW_ROWS and seconds <= _QUICK_COUNT
        pause = 10 * seconds  # counting is not free
        if not (self.standalone or self._status_wanted):
            pause = max(pause, counted / _UNWANTED_COUNT_RATE)
        self._status_at = clock() + min(60, pause)
