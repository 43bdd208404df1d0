"""The inbox of a running bus: its connections, lease renewal and cleanup."""

from __future__ import annotations

import asyncio
import logging
import threading
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate._internal.tasks import Jobs
from tidegate.backends.sql.database import Database
from tidegate.backends.sql.outage import OutageWatch
from tidegate.events.inbox.lease import LeaseInbox, WaitingInbox
from tidegate.events.inbox.store import InboxStore
from tidegate.events.inbox.transactional import TransactionalInbox
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.sql.migrations import check_schema

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from tidegate.config.events import EventsConfig
    from tidegate.events.consume.threads import DaemonThreads


_LOG: Final = logging.getLogger("tidegate.events")
_FLUSH_TIMEOUT: Final = 2.0
_MAX_CONNECTIONS: Final = 10


class _InboxDatabase(BackgroundDatabase):
    """Makes the groups take turns, because one batch of events can wake them all.

    They would use up a server's connections, or time out while they compete for SQLite's lock.
    """

    def __init__(self, url: str, schema: str | None) -> None:
        super().__init__(url, schema, max_overflow=-1)
        self._turns = asyncio.Semaphore(1 if self.dialect == "sqlite" else _MAX_CONNECTIONS)

    def take_turn(self) -> AbstractAsyncContextManager[None]:
        """See `Database.take_turn`."""
        return self._turns


class Inbox:
    """Shared by all subscriptions, from the first one that needs it until the bus stops."""

    def __init__(
        self,
        url: str,
        config: EventsConfig,
        session_factory: Callable[[], Any] | None,
        threads: DaemonThreads,
    ) -> None:
        self._config = config.inbox
        self._database = _InboxDatabase(url, config.database.schema)
        self._renewal_database = Database(url, config.database.schema, poolclass=sa.NullPool)
        self._store = InboxStore(self._database, config.inbox.processing_lease)
        self.transactional = TransactionalInbox(
            url, config.database.schema, session_factory, config.inbox.lock_timeout, threads
        )
        self._leases: dict[str, LeaseInbox] = {}
        self._writers: list[asyncio.Task[None]] = []
        self._jobs = Jobs(_LOG)
        # The first cleanup is early, for processes that never live as long as the interval.
        self._cleanup_delay = min(60.0, self._config.cleanup_interval)
        self._stopped = threading.Event()
        self._outage = OutageWatch(self._database, self._end_waits)

    async def start(self) -> None:
        """Check the table and start the cleanup. Idempotent."""
        if not self._jobs.running:
            await self._check_table()
        if not self._jobs.running:
            self._jobs.repeat(
                "inbox cleanup", self._clean_up, lambda: self._cleanup_delay, wait_first=True
            )

    def lease(self, group: str) -> LeaseInbox:
        """Return the middleware that deduplicates for a group."""
        if not self._leases:
            # A thread, so that leases are renewed while a handler blocks the event loop.
            threading.Thread(target=self._keep_leases, name="tidegate-inbox", daemon=True).start()
        if group not in self._leases:
            inbox = self._leases[group] = LeaseInbox(self._database, self._store, group)
            self._writers.append(asyncio.create_task(inbox.run(), name="tidegate inbox writer"))
        return self._leases[group]

    def waiting_lease(self, group: str) -> WaitingInbox:
        """Like `lease`, for a transport that cannot postpone an event which is in progress."""
        return WaitingInbox(self.lease(group))

    def prepare_stop(self, timeout: float) -> None:
        """From now until `stop`, do not wait for a database that is down."""
        if self._leases:
            self._outage.start(timeout)

    async def stop(self) -> None:
        """Write what is outstanding and disconnect. Leases that cannot be released expire."""
        self._stopped.set()
        for inbox in self._leases.values():
            inbox.close()
        try:
            await self._outage.wait(self._writers, _FLUSH_TIMEOUT)
        finally:
            tasks = [writer for writer in self._writers if writer.cancel()] + self._jobs.cancel()
            try:
                await self._outage.wait(tasks, _FLUSH_TIMEOUT)
            finally:
                await self._outage.stop()
            await asyncio.gather(self.transactional.close(), self._database.close())

    def _end_waits(self) -> None:
        for inbox in self._leases.values():
            inbox.end_waits()

    @unit_of_work
    async def _check_table(self) -> None:
        await check_schema(self._database)
        async with self._database.connect() as connection:
            await connection.execute(self._store.table.select().limit(0))

    def _keep_leases(self) -> None:
        while not self._stopped.wait(self._store.renewal_interval):
            for inbox in self._leases.copy().values():
                if ids := inbox.leased():
                    asyncio.run(self._renew(inbox, ids))

    async def _renew(self, inbox: LeaseInbox, ids: set[str]) -> None:
        try:
            async with self._renewal_database.connect() as connection:
                await connection.execution_options(isolation_level="AUTOCOMMIT")
                await connection.run_sync(self._store.renew, inbox.group, inbox.lock, ids)
        except Exception as error:  # noqa: BLE001 - the thread outlives every failure
            _LOG.warning("The inbox could not renew its leases. %s", error)

    async def _clean_up(self) -> None:
        self._cleanup_delay = self._config.cleanup_interval
        if await self._delete_old_rows():  # more may be left
            self._cleanup_delay = 0.01

    @unit_of_work
    async def _delete_old_rows(self) -> bool:
        async with self._database.begin() as connection:
            return await connection.run_sync(self._store.clean_up, self._config.retention)
