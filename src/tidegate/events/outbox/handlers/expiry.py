"""What `unclaimed_ttl` does. It deletes only the events that no subscription has matched.

The jobs of an absent handler become dead letters. Its subscription keeps getting jobs, because a
removed handler looks like a stopped service.
"""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from tidegate.events.outbox.database import bind_fetch
from tidegate.events.outbox.handlers.missed import match_inherited
from tidegate.events.outbox.handlers.owners import NAME_MARK, list_successors, select_types
from tidegate.events.outbox.handlers.registry import LOCK
from tidegate.events.outbox.handlers.skipped import has_note, has_skipped_any
from tidegate.events.outbox.writer import EVENT_COLUMNS
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from datetime import datetime

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.handlers.owners import Handlers
    from tidegate.events.outbox.handlers.registry import Registry
    from tidegate.events.outbox.handlers.statements import HandlerRow
    from tidegate.events.sql.tables import Tables


_LOG: Final = logging.getLogger("tidegate.events")
_ERROR: Final = "No process ran its handler within unclaimed_ttl."


class Expiry:
    """Cleans up the jobs and subscriptions that no process attends to."""

    def __init__(
        self, database: OutboxDatabase, tables: Tables, registry: Registry, ttl: float
    ) -> None:
        self._database = database
        self._tables = tables
        self._job = tables.job
        self._registry = registry
        self._ttl = timedelta(seconds=ttl)

    @unit_of_work
    async def run(self) -> None:
        """Clean up once. Several processes may do that at the same time."""
        async with self._database.connect() as connection:
            now = (await connection.execute(sa.select(self._database.now()))).scalar_one()
        limit = now - self._ttl
        handlers = await self._registry.read_handlers()
        absent = [row for row in handlers.values() if row.seen_at < limit]
        for row in absent:
            if row.state == "replaced":  # its handler lives on in a successor
                await self._registry.end(row.id)
            elif row.target and row.seen_at < limit - self._ttl:
                await self._bury_abandoned(row, handlers, limit)
        await self._expire_unclaimed(handlers, limit)
        if any(row.state == "ended" for row in absent):
            await self._delete_ended(limit)

    async def _bury_abandoned(self, old: HandlerRow, handlers: Handlers, limit: datetime) -> None:
        job = self._job
        is_old = job.c.created_at < limit
        async with self._database.connect() as connection:
            types = await self._registry.list_types(connection, (job.c.handler == old.id) & is_old)
        # Requeueing a job that a successor has had would repeat it. It stays until a `forget`.
        is_inherited = match_inherited(job, list_successors(old, handlers), types)
        if types and (count := await self._bury(old.id, old.seen_at, is_old & ~is_inherited)):
            _LOG.error(
                "No process has run handler %s for twice unclaimed_ttl, so %d of its jobs are now "
                "dead letters. Start it and requeue them. If it was removed, run %s.",
                old.name,
                count,
                self._registry.format_forget(old.id),
            )

    async def _expire_unclaimed(self, handlers: Handlers, limit: datetime) -> None:
        job = self._job
        is_old = job.c.created_at < limit
        has_no_row = job.c.handler.not_in(sa.select(self._tables.handler.c.id))
        query = sa.select(*job.c["handler", "targets", "event_type"]).where(has_no_row, is_old)
        async with self._database.connect() as connection:
            found = (await connection.execute(query.distinct())).all()
        for owner, target in {(row.handler, row.targets) for row in found}:
            types = {row.event_type for row in found if row.handler == owner}
            subscriptions = [row for row in handlers.values() if row.target == target]
            wanted = {name for row in subscriptions for name in select_types(row, types)}
            # The note names a subscription that had ended, even if its row is gone by now.
            is_wanted = job.c.event_type.in_(wanted) | has_skipped_any(job)
            if count := await self._bury(owner, None, is_old & is_wanted):
                _LOG.error("%d events for handlers that have ended are now dead letters.", count)
            unwanted = job.c.handler == owner, job.c.event_type.in_(types), is_old, ~is_wanted
            if count := await self._registry.purge(*unwanted):
                _LOG.error("Deleted %d events that no handler claimed within unclaimed_ttl.", count)

    async def _bury(
        self, owner: str, seen_at: datetime | None, condition: sa.ColumnElement[bool]
    ) -> int:
        """Move jobs to the outbox as dead rows, until their owner returns. Return their number.

        ``seen_at`` is that of the owner's row. The owner of unclaimed jobs has none.
        """
        job = self._job
        own = job.c.handler == owner
        letter = {name: job.c[name] for name in (*EVENT_COLUMNS, "attempts")} | {
            "status": sa.literal("dead"),
            "delivered": sa.null() if seen_at is None else job.c.handler,
            "last_error": sa.literal(_ERROR),
            "created_at": self._database.now(),
        }
        total = 0
        last = 0
        while True:
            async with self._database.begin() as connection:
                row = (await self._registry.lock(bind_fetch(connection))).handlers.get(owner)
                has_returned = row is not None and row.seen_at != seen_at
                if has_returned or owner in await self._registry.running(connection):
                    return total
                rows = await self._registry.read_chunk(connection, own, job.c.id > last, condition)
                if not rows:
                    return total
                chosen = own & self._registry.has_id([row.id for row in rows])
                letters = sa.select(*letter.values()).where(chosen).order_by(job.c.id)
                insert = self._tables.outbox.insert().from_select(list(letter), letters)
                await connection.execute(insert)
                await connection.execute(job.delete().where(chosen))
            total += len(rows)
            last = rows[-1].id

    async def _delete_ended(self, limit: datetime) -> None:
        """Delete the subscriptions that ended before ``limit``, unless a row refers to them."""
        handler = self._tables.handler
        outbox = self._tables.outbox
        used = sa.union(
            sa.select(self._job.c.handler),
            sa.select(outbox.c.delivered).where(outbox.c.delivered.startswith("@")),
        )
        job = self._job
        lacks_note = job.c.last_error.is_(None) | ~has_note(job)
        is_unclaimed = job.c.handler.not_in(sa.select(handler.c.id))
        async with self._database.connect() as connection:
            # Only a subscription's row shows that such a job is wanted, so the job expires first.
            if await connection.scalar(sa.select(sa.exists().where(is_unclaimed, lacks_note))):
                return
        async with self._database.begin() as connection:
            handlers = (await self._registry.lock(bind_fetch(connection))).handlers.values()
            # Nobody renews a stopped subscription's mark, but its name must stay explicit.
            stopped = [row for row in handlers if row.state != "active" or row.seen_at < limit]
            marks = [row.id + NAME_MARK for row in stopped]
            unused = handler.c.id.not_in([LOCK.id, *marks, *await connection.scalars(used)])
            is_gone = (handler.c.state == "ended") & (handler.c.seen_at < limit)
            await connection.execute(handler.delete().where(is_gone, unused))
