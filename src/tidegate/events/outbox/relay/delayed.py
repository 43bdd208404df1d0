"""Moves delayed rows to the end of the queue when their time has come."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from tidegate.backends.sql.database import as_utc
from tidegate.events.outbox.relay.store import CHUNK
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.outbox.sqlalchemy_writer import Writer


_HORIZON: Final = 1.25
"""Longer than the pause between scans, so that each row's time is known in advance."""

_MIN_PAUSE: Final = 0.25


class DelayedRows:
    """One relay at a time holds the `claim` for this work."""

    def __init__(
        self, database: OutboxDatabase, outbox: sa.Table, writer: Writer, lease: Lease
    ) -> None:
        self.claim = lease.join("(delayed rows)", is_fallback=True)
        self._database = database
        self._outbox = outbox
        self._writer = writer
        self._lease = lease
        self._delayed = (
            sa.select(outbox.c.id)
            .with_hint(outbox, "FORCE INDEX (tidegate_outbox_due_at)", "mysql")
            .where(outbox.c.status + "" == "delayed")  # not by the index on status
            .order_by(outbox.c.due_at, outbox.c.id)
        )
        first = self._delayed.with_only_columns(outbox.c.due_at, database.now()).limit(1)
        self._first = first.where(outbox.c.due_at.is_not(None))
        self._first_soon = first.where(outbox.c.due_at <= database.now(_HORIZON))

    async def scan(self, on_queued: Callable[[], None]) -> None:
        """Queue rows on time, until none is due soon."""
        claim = self.claim
        while claim.slots:
            delay = await self._find_delay(self._first_soon)
            if delay == math.inf:
                return
            await asyncio.sleep(delay)
            while (slots := claim.slots) and self._lease.usable:
                claim.busy = slots.copy  # the lease keeps them until the move has ended
                try:
                    moved = await self._move_due(sorted(slots))
                finally:
                    claim.busy = tuple
                if moved:
                    on_queued()
                if moved < CHUNK:
                    break
            await asyncio.sleep(_MIN_PAUSE)

    async def find_wait(self) -> float:
        """Return the seconds until the next row is due; infinite if there is none."""
        return await self._find_delay(self._first)

    async def _find_delay(self, query: sa.Executable) -> float:
        for due, now in await self._database.fetch(query):
            return max(0.0, (as_utc(due) - as_utc(now)).total_seconds())
        return math.inf

    @unit_of_work
    async def _move_due(self, slots: list[int]) -> int:
        outbox = self._outbox
        lease_id = self._lease.id
        due = self._delayed.where(outbox.c.due_at <= self._database.now(), outbox.c.slot.in_(slots))
        async with self._database.connect() as connection:
            ids = (await connection.scalars(due.limit(CHUNK))).all()
        if ids:
            async with self._lease.fenced(lease_id) as connection:
                await connection.execute(self._writer.copy(outbox, ids, outbox.c.due_at))
                await connection.execute(self._writer.delete(outbox, ids))
                # Another relay may have the lane.
                if connection.sync_connection is not None:
                    self._writer.notify_on_release(connection.sync_connection)
        return len(ids)
