"""Inspects and repairs an outbox. Every operation is safe while relays are running."""

from __future__ import annotations

from datetime import datetime  # noqa: TC003 - msgspec reads the annotations
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql import as_utc
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.sql.migrations import is_upgraded
from tidegate.events.transports.outbox.lease import has_claims
from tidegate.events.transports.outbox.store import CHUNK

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.outbox.writer import Writer

__all__ = ["OutboxAdmin", "OutboxRecord", "OutboxStatus", "RelayInfo"]

_WAITING: Final = ("pending", "failed", "blocked")


class RelayInfo(msgspec.Struct, frozen=True):
    """A running relay with the targets and handlers that it serves, and its most slots for one."""

    host: str
    pid: int
    slots: int
    targets: Sequence[str] = ()


class OutboxStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Row counts by status. ``backlog`` and ``oldest_seconds`` leave out delayed and dead rows."""

    pending: int = 0
    failed: int = 0
    blocked: int = 0
    delayed: int = 0
    dead: int = 0
    backlog: int = 0
    oldest_seconds: float = 0.0
    relays: Sequence[RelayInfo] = ()


class OutboxRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A row of the outbox or its history, without the payload."""

    id: int
    event_id: str
    type: str
    key: str | None
    status: str
    attempts: int
    targets: list[str]
    channels: list[str]
    last_error: str | None
    created_at: datetime
    due_at: datetime | None


class OutboxAdmin:
    """Available as ``OutboxTransport.admin``. Bulk changes run in chunks of 1,000 rows.

    An empty ``ids`` selects no rows.
    """

    def __init__(self, database: BackgroundDatabase, tables: Tables, writer: Writer) -> None:
        self._database = database
        self._tables = tables
        self._writer = writer

    @unit_of_work
    async def is_upgraded(self) -> bool:
        """Return false if the database needs ``tidegate db upgrade``."""
        return await is_upgraded(self._database, self._tables)

    @unit_of_work
    async def status(self) -> OutboxStatus:
        """Count the rows and list the relays."""
        outbox = self._tables.outbox
        now = self._database.now()
        counts = sa.select(outbox.c.status, sa.func.count(), sa.func.min(outbox.c.id))
        async with self._database.connect() as connection:
            groups = (await connection.execute(counts.group_by(outbox.c.status))).all()
            heads = [first for status, _, first in groups if status in _WAITING]
            times = sa.select(sa.func.min(outbox.c.created_at), now).where(outbox.c.id.in_(heads))
            oldest, current = (await connection.execute(times)).one()
            return OutboxStatus(
                **{status: count for status, count, _ in groups},
                backlog=sum(count for status, count, _ in groups if status in _WAITING),
                oldest_seconds=(current - (oldest or current)).total_seconds(),
                relays=await self._list_relays(connection),
            )

    @unit_of_work
    async def records(
        self,
        status: str | None = None,
        *,
        ids: Sequence[int] | None = None,
        event_type: str | None = None,
        after: int = 0,
        limit: int = 50,
    ) -> list[OutboxRecord]:
        """List rows in id order. The status ``completed`` lists the history."""
        table, conditions = self._filter(status, ids, event_type)
        query = sa.select(*(column for column in table.c if column.name != "frame"))
        query = query.where(table.c.id > after, *conditions).order_by(table.c.id).limit(limit)
        async with self._database.connect() as connection:
            rows = (await connection.execute(query)).mappings().all()
        return [
            OutboxRecord(
                id=row["id"],
                event_id=row["event_id"],
                type=row["event_type"],
                key=row["event_key"] and row["event_key"].decode(errors="replace"),
                status=row.get("status", "completed"),
                attempts=row.get("attempts", 0),
                targets=row["targets"].split(),
                channels=row["channels"].split(),
                last_error=row.get("last_error"),
                created_at=as_utc(row["created_at"]),
                due_at=row.get("due_at") and as_utc(row["due_at"]),
            )
            for row in rows
        ]

    @unit_of_work
    async def frame(self, row_id: int) -> bytes | None:
        """Return the stored CloudEvents JSON of an outbox row, or ``None`` if it does not exist."""
        outbox = self._tables.outbox
        async with self._database.connect() as connection:
            frame = await connection.scalar(sa.select(outbox.c.frame).where(outbox.c.id == row_id))
        return None if frame is None else bytes(frame)

    async def requeue(
        self,
        ids: Sequence[int] | None = None,
        *,
        status: Literal["dead", "failed"] = "dead",
        event_type: str | None = None,
    ) -> int:
        """Append dead rows to the queue, or retry failed rows now. Return their number.

        Without ``ids`` this applies to all such rows. Targets that accepted an event are skipped.
        """
        outbox, conditions = self._filter(status, ids, event_type)

        def statements(chunk: Sequence[int]) -> list[sa.Executable]:
            chosen = outbox.c.id.in_(chunk)
            if status == "failed":
                return [outbox.update().where(chosen).values(due_at=self._database.now())]
            copy = self._writer.copy(outbox, chunk, delivered=outbox.c.delivered)
            return [copy, self._writer.delete(outbox, chunk)]

        return await self._in_chunks(outbox, conditions, statements)

    async def purge(
        self,
        ids: Sequence[int] | None = None,
        *,
        status: Literal["dead", "delayed", "completed"] = "dead",
        event_type: str | None = None,
        older_than: float = 0.0,
    ) -> int:
        """Delete rows and return their number. Without ``ids`` this applies to all such rows."""
        if status not in ("dead", "delayed", "completed"):
            raise ValueError(f"Cannot purge {status!r} rows. Use dead, delayed or completed.")
        table, conditions = self._filter(status, ids, event_type)
        if older_than:
            time = table.c.completed_at if status == "completed" else table.c.created_at
            conditions.append(time < self._database.now(-older_than))
        return await self._in_chunks(
            table, conditions, lambda chunk: [self._writer.delete(table, chunk)]
        )

    async def replay(
        self, since: datetime, *, event_type: str | None = None, transport: str | None = None
    ) -> int:
        """Queue the events delivered since a time again, and return their number.

        With ``transport``, only the events that went to it are queued, and only for it.
        """
        history, conditions = self._filter("completed", None, event_type)
        conditions.append(history.c.completed_at >= as_utc(since))
        values = {}
        if transport is not None:
            padded = " " + history.c.targets + " "
            conditions.append(padded.contains(f" {transport} ", autoescape=True))
            values["targets"] = sa.literal(transport)
        return await self._in_chunks(
            history, conditions, lambda chunk: [self._writer.copy(history, chunk, **values)]
        )

    async def _list_relays(self, connection: AsyncConnection) -> list[RelayInfo]:
        relay, slot, claim = self._tables.relay, self._tables.slot, self._tables.claim
        slots = sa.select(sa.func.count()).where(slot.c.owner == relay.c.id).scalar_subquery()
        query = sa.select(relay, slots.label("slots")).where(
            relay.c.expires_at > self._database.now()
        )
        rows = (await connection.execute(query)).all()
        held: dict[str, dict[str, int]] = {row.id: {} for row in rows if has_claims(row.id)}
        if held:
            active = claim.c.relay.in_(held), claim.c.role == "member", claim.c.slots != ""
            for one in await connection.execute(sa.select(claim).where(*active)):
                held[one.relay][one.name] = len(one.slots.split())
        return [
            RelayInfo(row.host, row.pid, row.slots)
            if (own := held.get(row.id)) is None
            else RelayInfo(row.host, row.pid, max(own.values(), default=0), sorted(own))
            for row in rows
        ]

    def _filter(
        self, status: str | None, ids: Sequence[int] | None, event_type: str | None
    ) -> tuple[sa.Table, list[Any]]:
        table = self._tables.history if status == "completed" else self._tables.outbox
        conditions: list[Any] = [] if ids is None else [table.c.id.in_(ids)]
        if status not in (None, "completed"):
            conditions.append(table.c.status == status)
        if event_type is not None:
            conditions.append(table.c.event_type == event_type)
        return table, conditions

    @unit_of_work
    async def _in_chunks(
        self,
        table: sa.Table,
        conditions: list[Any],
        statements: Callable[[Sequence[int]], list[sa.Executable]],
    ) -> int:
        # Rows that come to match meanwhile are left out, or a replay would feed itself.
        # "+ 0" makes the database use the conditions' index instead of walking the primary key.
        bounds = sa.select(sa.func.min(table.c.id + 0), sa.func.max(table.c.id + 0))
        async with self._database.connect() as connection:
            first, last = (await connection.execute(bounds.where(*conditions))).one()
        query = sa.select(table.c.id).where(*conditions).order_by(table.c.id).limit(CHUNK)
        total = 0
        while first is not None and first <= last:
            async with self._database.begin() as connection:
                rest = query.where(table.c.id.between(first, last)).with_for_update()
                chunk = (await connection.scalars(rest)).all()
                if not chunk:
                    break
                for statement in statements(chunk):
                    await connection.execute(statement)
            first = chunk[-1] + 1
            total += len(chunk)
        return total
