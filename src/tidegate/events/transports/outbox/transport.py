"""The outbox as a bus transport: stores events, and owns the relay's tasks."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Any, Final, Self

import sqlalchemy as sa
from msgspec.structs import asdict

from tidegate.config import load_config
from tidegate.errors import (
    BusStopped,
    ConfigError,
    DatabaseUnavailable,
    InvalidConfig,
    SchemaMismatch,
    SubscribeUnsupported,
)
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.sql.migrations import check_schema
from tidegate.events.sql.tables import Tables
from tidegate.events.transports.base import Capabilities
from tidegate.events.transports.outbox.admin import OutboxAdmin, OutboxStatus
from tidegate.events.transports.outbox.dead_letters import OutboxDeadLetters
from tidegate.events.transports.outbox.lease import Lease
from tidegate.events.transports.outbox.postgres import Listener, PostgresStore
from tidegate.events.transports.outbox.relay import Relay, retry_policy
from tidegate.events.transports.outbox.store import Store
from tidegate.events.transports.outbox.writer import Writer, build_row

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from tidegate.config.events import EventsConfig
    from tidegate.events.transports.base import (
        BusContext,
        Deliver,
        Frame,
        SubscriptionSpec,
        TransportSubscription,
    )

__all__ = ["OutboxTransport"]

_LOG: Final = logging.getLogger("tidegate.events")
_STATUS_INTERVAL: Final = 2.0


class OutboxTransport:
    """Stores events in the application's database; a relay forwards them after the commit.

    Args:
        url: the database URL.
        schema: the PostgreSQL schema of the tables.
        name: the name that routes use.
        settings: keys of ``[events.transports.outbox]``, such as ``batch_size=500``.

    Attributes:
        admin: lists, requeues, purges and replays rows.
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
        self._database = database = BackgroundDatabase(url, schema)
        self._tables = tables = Tables(sa.MetaData(schema=schema))
        self._writer = Writer(database, tables.outbox, notify=config.notify == "on")
        self.admin = OutboxAdmin(database, tables, self._writer)
        self.dead_letters = OutboxDeadLetters(self.admin)
        seconds = max(config.min_lease, config.relay_interval * config.lease_multiplier)
        self._lease = Lease(database, tables, seconds)
        self._context: BusContext | None = None
        self._running = False
        self._relay: tuple[Relay, asyncio.Task[None]] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._status: OutboxStatus | None = None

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
        return retry_policy(self._config).longest() + sends + self._lease.seconds

    def bind(self, context: BusContext) -> None:
        """Attach the transport to its bus."""
        self._context = context

    async def start(self) -> None:
        """Check that the database is reachable and has the tables."""
        try:
            await self._database.run(check_schema(self._database))
        except BaseException:
            await self._database.close()
            raise
        self._running = True

    def start_relay(self) -> None:
        """Start the relay, unless `runs_relay` is off."""
        if not self.runs_relay or self._context is None:
            return
        config, database, lease = self._config, self._database, self._lease
        postgres = database.dialect == "postgresql"
        store = (PostgresStore if postgres else Store)(
            database, self._tables, self._writer, lease, history=config.completed_ttl > 0
        )
        relay = Relay(store, lease, self._context, config)
        self._relay = relay, asyncio.create_task(relay.run(), name="tidegate outbox relay")
        self._repeat("lease renewal", lease.renew, min(lease.seconds / 4, 5.0))
        self._repeat("cleanup", self._clean_up, config.cleanup_interval)
        self._repeat("status query", self._refresh_status, _STATUS_INTERVAL)
        if postgres and config.notify == "on":
            listener = Listener(database, relay.wake)
            relay.notified = lambda: listener.active
            self._repeat("LISTEN connection", listener.run, 1.0)

    async def stop_relay(self, timeout: float) -> None:  # noqa: ASYNC109
        """Finish the sends in flight and release the slots. Unsent rows stay in the table."""
        if self._relay is None:
            return
        (relay, task), self._relay = self._relay, None
        tasks, self._tasks = [task, *self._tasks], []
        relay.stop()
        try:
            await asyncio.wait([task], timeout=timeout / 2)
        finally:
            for one in tasks:
                one.cancel()
        # If the release fails, the lease expires.
        with contextlib.suppress(TimeoutError, DatabaseUnavailable, SchemaMismatch):
            async with asyncio.timeout(timeout / 4):
                await asyncio.wait(tasks)
                await self._lease.release()

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop the relay and close all connections."""
        self._running = False
        try:
            await self.stop_relay(timeout)
        finally:
            await self._database.close()

    async def publish(self, frames: Sequence[Frame]) -> list[BaseException | None]:
        """Store frames in a transaction of their own."""
        if not self._running:
            raise BusStopped
        if frames:
            await self._insert(self._rows(frames))
            self._wake()
        return [None] * len(frames)

    async def publish_tx(self, tx: Any, frames: Sequence[Frame]) -> list[BaseException | None]:
        """Store frames in the caller's transaction. Works without `start`."""
        if frames:
            await self._writer.write(tx, self._rows(frames))
            self._wake()
        return [None] * len(frames)

    async def subscribe(self, spec: SubscriptionSpec, deliver: Deliver) -> TransportSubscription:  # noqa: ARG002
        """Raise `SubscribeUnsupported`; handlers subscribe to the relay's targets."""
        raise SubscribeUnsupported(self.name)

    def readings(self) -> dict[str, int]:
        """Return the backlog metrics, for ``gateway.metrics(outbox.readings)``."""
        status = self._status
        if status is None:
            return {"outbox_up": 0}
        return {
            "outbox_up": 1,
            "outbox_backlog": status.backlog,
            "outbox_oldest_age_seconds": round(status.oldest_seconds),
            "outbox_dead": status.dead,
        }

    @unit_of_work
    async def _insert(self, rows: list[dict[str, Any]]) -> None:
        async with self._database.begin() as connection:
            await connection.execute(self._writer.insert, rows)

    def _rows(self, frames: Sequence[Frame]) -> list[dict[str, Any]]:
        rows = []
        for frame in frames:
            route = self._context and self._context.router.way(frame.envelope.type)
            rows.append(build_row(frame, (route and route.relayed) or [self.sink]))
        return rows

    def _wake(self) -> None:
        running = self._relay
        if running is not None and not running[0].notified():
            with contextlib.suppress(RuntimeError):  # the loop closed while this thread published
                running[1].get_loop().call_soon_threadsafe(running[0].wake)

    def _repeat(self, what: str, job: Callable[[], Awaitable[None]], interval: float) -> None:
        async def repeat() -> None:
            failing = False
            while task in self._tasks:  # a driver can turn a cancellation into another error
                try:
                    await job()
                    failing = False
                except Exception as error:  # noqa: BLE001 - tried again after the interval
                    if not failing:
                        _LOG.warning("The outbox %s failed: %s", what, error)
                    failing = True
                if task in self._tasks:
                    await asyncio.sleep(interval)

        task = asyncio.create_task(repeat(), name=f"tidegate outbox {what}")
        self._tasks.append(task)

    async def _clean_up(self) -> None:
        await self.admin.purge(status="completed", older_than=self._config.completed_ttl)

    async def _refresh_status(self) -> None:
        clock = asyncio.get_running_loop().time
        started = clock()
        try:
            self._status = await self.admin.status()
        except Exception:
            self._status = None
            raise
        await asyncio.sleep(min(60, 30 * (clock() - started)))  # counting a backlog is not free
