"""The relay's statements on the outbox table.

Only ``pending`` rows are in the index range that the relay scans. A ``delayed`` row is appended to
the queue when it is due. A ``failed`` row waits for its retry, and later rows of its key are
``blocked`` until it is completed or ``dead``.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql import as_utc
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.transports.outbox.writer import EVENT_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.outbox.lease import Lease
    from tidegate.events.transports.outbox.writer import Writer

__all__ = ["CHUNK", "Row", "Store"]

CHUNK: Final = 1000
"""The most rows that one maintenance statement changes."""

_MAX_BATCH_BYTES: Final = 8 * 1024 * 1024


class Row(msgspec.Struct, gc=False):
    """An outbox row in a relay's batch."""

    id: int
    status: str
    event_key: bytes | None
    frame: bytes
    targets: str
    channels: str
    attempts: int
    delivered: str | None
    last_error: str | None
    key_failed: int
    """Non-zero if a row of this key is waiting for a retry."""


class Store:
    """Reads and updates the rows in a lease's slots. Writes raise `LeaseLost` after a takeover."""

    def __init__(
        self,
        database: BackgroundDatabase,
        tables: Tables,
        writer: Writer,
        lease: Lease,
        *,
        history: bool,
    ) -> None:
        self._database = database
        self._tables = tables
        self._writer = writer
        self._lease = lease
        self._history = history
        self._outbox = outbox = tables.outbox
        self._pending = self._select_pending()
        self._due = self._select(outbox.c.due_at <= database.now(), "due_at")

    def rewind(self) -> None:
        """Note that pending rows may have appeared before the ones already read."""

    async def aclose(self) -> None:
        """Release connections that are held between batches."""

    async def read_pending(self, limit: int) -> list[Row]:
        """Return the oldest pending rows."""
        return await self._read(self._pending, limit)

    async def read_due(self, limit: int) -> list[Row]:
        """Return the delayed and failed rows whose time has come."""
        return await self._read(self._due, limit)

    @unit_of_work
    async def complete(self, ids: list[int]) -> None:
        """Delete delivered rows, or move them to the history."""
        outbox = self._outbox
        async with self._lease.fenced() as connection:
            if self._history:
                await connection.execute(self._archive(outbox, outbox.c.id.in_(ids)))
            await connection.execute(self._writer.delete(outbox, ids))

    @unit_of_work
    async def enqueue_delayed(self, ids: list[int]) -> None:
        """Move due rows to the end of the queue."""
        outbox = self._outbox
        async with self._lease.fenced() as connection:
            await connection.execute(self._writer.copy(outbox, ids, outbox.c.due_at))
            await connection.execute(self._writer.delete(outbox, ids))

    @unit_of_work
    async def block(self, ids: list[int]) -> None:
        """Set rows aside until the failed row of their key is finished."""
        outbox = self._outbox
        update = outbox.update().values(status="blocked", blocked_key=outbox.c.event_key)
        async with self._lease.fenced() as connection:
            await connection.execute(update.where(outbox.c.id.in_(ids)))

    @unit_of_work
    async def unblock(self, keys: list[bytes]) -> None:
        """Return the blocked rows of some keys to the queue.

        Call it before finishing the failed rows, which block them again after a crash in between.
        """
        outbox = self._outbox
        blocked = sa.select(outbox.c.id).where(outbox.c.blocked_key.in_(keys)).limit(CHUNK)
        update = outbox.update().values(status="pending", blocked_key=None)
        while True:
            async with self._lease.fenced() as connection:
                ids = (await connection.scalars(blocked)).all()
                if ids:
                    self.rewind()
                    await connection.execute(update.where(outbox.c.id.in_(ids)))
            if len(ids) < CHUNK:
                return

    @unit_of_work
    async def save(
        self, rows: Sequence[tuple[Row, float]], new_rows: Sequence[dict[str, Any]] = ()
    ) -> None:
        """Store the state of rows, each with its retry delay, and add rows in one transaction."""
        outbox = self._outbox
        async with self._lease.fenced() as connection:
            now = as_utc((await connection.execute(sa.select(self._database.now()))).scalar_one())
            await connection.execute(
                outbox.update().where(outbox.c.id == sa.bindparam("row_id")),
                [
                    {
                        "row_id": row.id,
                        "status": row.status,
                        "attempts": row.attempts,
                        "delivered": row.delivered,
                        "last_error": row.last_error,
                        "failed_key": row.event_key if row.status == "failed" else None,
                        "due_at": now + timedelta(0, delay) if row.status == "failed" else None,
                    }
                    for row, delay in rows
                ],
            )
            if new_rows:
                await connection.execute(self._writer.insert, new_rows)

    @unit_of_work
    async def _read(self, query: sa.Select[*tuple[Any, ...]], limit: int) -> list[Row]:
        async with self._database.connect() as connection:
            rows = await connection.execute(query, {"limit": limit, "slots": self._lease.slots})
            return [Row(*row) for row in rows]

    def _select_pending(self) -> sa.Select[*tuple[Any, ...]]:
        return self._select(self._outbox.c.status == "pending", "status")

    def _owned(self) -> sa.ColumnElement[bool]:
        return self._outbox.c.slot.in_(sa.bindparam("slots", expanding=True))

    def _select(self, condition: sa.ColumnElement[bool], index: str) -> sa.Select[*tuple[Any, ...]]:
        """Build the query for one batch in index order, limited in rows and in bytes."""
        outbox, names = self._outbox, Row.__struct_fields__[:-1]
        first = (
            sa.select(*outbox.c[*names, "due_at"])
            .with_hint(outbox, f"FORCE INDEX (tidegate_outbox_{index})", "mysql")
            .where(condition, self._owned())
            .order_by(outbox.c[index], outbox.c.id)
            .limit(sa.bindparam("limit", type_=sa.Integer))
            .subquery()
        )
        size = sa.func.length(first.c.frame)
        before = sa.func.sum(size).over(order_by=(first.c[index], first.c.id)) - size
        batch = sa.select(first, before.label("bytes_before")).subquery()
        failed = sa.select(sa.func.count()).where(outbox.c.failed_key == batch.c.event_key)
        return (
            sa.select(*batch.c[names], failed.scalar_subquery())
            .where(batch.c.bytes_before < _MAX_BATCH_BYTES)
            .order_by(batch.c[index], batch.c.id)
        )

    def _archive(self, source: sa.FromClause, *conditions: sa.ColumnElement[bool]) -> sa.Insert:
        names = (*EVENT_COLUMNS, "created_at")
        rows = sa.select(*source.c[names], self._database.now()).where(*conditions)
        insert = self._tables.history.insert()
        return insert.from_select([*names, "completed_at"], rows.order_by(source.c.id))
