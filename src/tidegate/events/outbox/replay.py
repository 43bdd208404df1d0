"""Queues delivered events again, each once per target and in their original order.

Replays and requeues leave several rows of one event, of which the first that went to a target gives
its place for that target.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql.database import as_utc
from tidegate.errors import UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.outbox.relay.journal import Batch
from tidegate.events.outbox.replay_plan import ReplayRow
from tidegate.events.outbox.row import REQUEUED, accepted_targets
from tidegate.events.outbox.writer import EVENT_COLUMNS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from tidegate.backends.sql.database import Database
    from tidegate.events.outbox.replay_plan import Plan
    from tidegate.events.sql.tables import Tables


_PAGE: Final = 100
"""Rows per query. They include their payloads."""

_CLOCK_SKEW: Final = timedelta(minutes=5)
"""How far a publisher's clock may be ahead of the database's."""

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class ReplaySelector:
    """Finds the stored events that a `Plan` replays. Call `select`, then `read_rows`."""

    def __init__(self, database: Database, tables: Tables, plan: Plan) -> None:
        self._database = database
        self._tables = tables
        self._plan = plan

    async def select(self, since: datetime, event_type: str | None, transport: str | None) -> None:
        """Find the events that were delivered since a time."""
        outbox = self._tables.outbox
        history = self._tables.history
        plan = self._plan
        start = since  # the earliest publish time of a selected event

        def want(row: ReplayRow, targets: Sequence[str]) -> None:
            nonlocal start
            if chosen := [name for name in targets if transport in (None, name)]:
                plan.add(row, chosen)
                start = min(start, row.published_at)

        loaded: set[str] = set()  # the targets whose journals the plan has
        # The outbox comes first, because rows move to the history meanwhile.
        async for row in self._scan(outbox, event_type, outbox.c.delivered.is_not(None)):
            if row.created_at >= since:
                want(row, row.targets)
                continue
            # An older row counts only for the targets whose journal shows a send since then.
            for name in set(row.targets) - loaded:
                await self._load_sent(name, since)
                loaded.add(name)
            want(row, [name for name in row.targets if plan.was_sent(name, row.id)])
        async for row in self._scan(history, event_type, history.c.completed_at >= since):
            want(row, row.targets)
        # A selected row may be a copy from an earlier replay, whose original has its real place.
        start = max(start, _EPOCH) - _CLOCK_SKEW
        earlier = history.c.completed_at >= start, history.c.completed_at < since
        async for row in self._scan(history, event_type, *earlier):
            if plan.is_wanted(row):
                plan.add(row)

    async def read_rows(self) -> AsyncIterator[tuple[list[dict[str, Any]], int]]:
        """Yield pages of new outbox rows, each with the number of events that it finishes."""
        plan = self._plan
        ordered = plan.read()
        while page := list(islice(ordered, _PAGE)):
            found = await self._load([planned for planned in page if plan.is_wanted(planned)])
            rows = []
            finished = 0
            for planned in page:
                # A row that was moved or purged since `select` leaves the turn to the next one.
                if planned in found and (targets := plan.take_targets(planned)):
                    if not plan.is_wanted(planned):
                        finished += 1
                    columns = {name: getattr(found[planned], name) for name in EVENT_COLUMNS}
                    state = {"targets": " ".join(targets), "status": "pending", "due_at": None}
                    rows.append(columns | state)
            if rows:
                yield rows, finished

    async def _load(self, page: list[ReplayRow]) -> dict[ReplayRow, Any]:
        """Return the stored row, with its payload, for each planned row that still exists."""
        outbox = self._tables.outbox
        history = self._tables.history
        unfinished = [planned for planned in page if not planned.completed]
        completed = [planned for planned in page if planned.completed]
        found: dict[ReplayRow, Any] = {}
        for table, planned_rows in (outbox, unfinished), (history, completed):
            if by_id := {planned.id: planned for planned in planned_rows}:
                rows = await self._fetch(sa.select(table).where(table.c.id.in_(by_id)))
                found |= {by_id[row.id]: row for row in rows}

        # A row that has left the outbox since `select` may be in the history, under another id.
        if moved := {planned.event: planned for planned in unfinished if planned not in found}:
            ids = [planned.event_id for planned in moved.values()]
            oldest = min(planned.created_at for planned in moved.values())
            recent = history.c.completed_at >= oldest
            query = sa.select(history).where(recent, history.c.event_id.in_(ids))
            for row in await self._fetch(query):
                if planned := moved.get(_describe(row, completed=True).event):
                    found[planned] = row
        return found

    async def _scan(
        self, table: sa.Table, event_type: str | None, *conditions: sa.ColumnElement[bool]
    ) -> AsyncIterator[ReplayRow]:
        if event_type is not None:
            conditions += (table.c.event_type == event_type,)
        # "+ 0" makes the database use the conditions' index instead of walking the primary key.
        bounds = sa.select(sa.func.min(table.c.id + 0), sa.func.max(table.c.id + 0))
        ((first, last),) = await self._fetch(bounds.where(*conditions))
        query = sa.select(table).where(*conditions).order_by(table.c.id).limit(_PAGE)
        while first and (rows := await self._fetch(query.where(table.c.id.between(first, last)))):
            first = rows[-1].id + 1
            for row in rows:
                yield _describe(row, completed=table is self._tables.history)

    async def _load_sent(self, target: str, since: datetime) -> None:
        """Give the plan the ids of the rows that the journal has for a target since a time."""
        journal = self._tables.journal
        after = 0
        query = sa.select(journal).where(journal.c.target == target, journal.c.sent_at >= since)
        query = query.order_by(journal.c.batch).limit(_PAGE)
        while rows := await self._fetch(query.where(journal.c.batch > after)):
            after = rows[-1].batch
            for row in rows:
                batch = msgspec.msgpack.decode(row.entries, type=Batch)
                ids = (entry.row for entries in batch.entries.values() for entry in entries)
                self._plan.add_sent(target, ids)

    async def _fetch(self, query: sa.Select[*tuple[Any, ...]]) -> Sequence[Any]:
        async with self._database.connect() as connection:
            return (await connection.execute(query)).all()


def _describe(row: Any, *, completed: bool) -> ReplayRow:
    created = as_utc(row.created_at)
    try:
        published = decode(row.frame, now=lambda: created).published_at
    except UnknownPayload:
        published = created
    targets = row.targets.split() if completed else accepted_targets(row.targets, row.delivered)
    return ReplayRow(
        created_at=created,
        published_at=published,
        id=row.id,
        completed=completed,
        requeued=completed and row.targets.endswith(REQUEUED),
        event_id=row.event_id,
        event_type=row.event_type,
        key=row.event_key,
        channels=row.channels,
        targets=tuple(targets),
    )
