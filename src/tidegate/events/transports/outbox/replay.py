"""Queues delivered events again, each once per target and in their original order.

No id gives that order. The history numbers rows as they complete, which a slow target can reorder,
and rows that one target has accepted stay in the outbox while another needs them. Rows are
therefore sorted by the database's time of their insertion. Replays and requeues leave several
rows of one event, of which the first that went to a target gives its place for that target.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql import as_utc
from tidegate.errors import UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.transports.outbox.journal import Batch
from tidegate.events.transports.outbox.row import accepted_targets
from tidegate.events.transports.outbox.writer import EVENT_COLUMNS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from tidegate.backends.sql import Database
    from tidegate.events.sql.tables import Tables


_PAGE: Final = 100
"""Rows per query. They include their payloads."""

_CLOCK_SKEW: Final = timedelta(minutes=5)
"""How far a publisher's clock may be ahead of the database's."""


class _Delivery(NamedTuple):
    """A row without its payload. The fields are in the order of sorting."""

    created_at: datetime
    published_at: datetime  # orders the rows of one statement
    id: int
    completed: bool  # the row is in the history
    event_id: str
    event_type: str
    key: bytes | None
    targets: tuple[str, ...]  # those that have accepted it

    @property
    def event(self) -> tuple[str, str, datetime]:
        """What all rows of an event share. Applications can reuse an id."""
        return self.event_id, self.event_type, self.published_at


class Replay:
    """Call `select`, then `read_rows`. Holds a few hundred bytes per selected row."""

    def __init__(self, database: Database, tables: Tables, *, journaled: bool) -> None:
        self._database = database
        self._tables = tables
        self._journaled = journaled
        self._deliveries: list[_Delivery] = []
        # The targets that each selected event has yet to be queued for.
        self._wanted: dict[tuple[str, str, datetime], set[str]] = {}

    async def select(self, since: datetime, event_type: str | None, transport: str | None) -> None:
        """Find the events that were delivered since a time."""
        outbox, history = self._tables.outbox, self._tables.history

        def want(one: _Delivery, targets: Sequence[str]) -> None:
            if chosen := {name for name in targets if transport in (None, name)}:
                self._wanted.setdefault(one.event, set()).update(chosen)
                self._deliveries.append(one)

        sent: dict[str, set[int]] = {}
        # The outbox comes first, because rows move to the history meanwhile.
        async for one in self._scan(outbox, event_type, outbox.c.delivered.is_not(None)):
            if one.created_at >= since:
                want(one, one.targets)
                continue
            for name in set(one.targets) - sent.keys():
                sent[name] = await self._list_sent(name, since)
            want(one, [name for name in one.targets if one.id in sent[name]])
        async for one in self._scan(history, event_type, history.c.completed_at >= since):
            want(one, one.targets)
        # A selected row may be a copy from an earlier replay, whose original has its real place.
        start = min((one.published_at for one in self._deliveries), default=None)
        if start is not None:
            earlier = history.c.completed_at >= start - _CLOCK_SKEW, history.c.completed_at < since
            async for one in self._scan(history, event_type, *earlier):
                if one.event in self._wanted:
                    self._deliveries.append(one)

    async def read_rows(self) -> AsyncIterator[tuple[list[dict[str, Any]], int]]:
        """Yield pages of new outbox rows, each with the number of events that it finishes."""
        ordered = _sort(self._deliveries)
        for start in range(0, len(ordered), _PAGE):
            page = [one for one in ordered[start : start + _PAGE] if self._wanted[one.event]]
            found, rows, finished = await self._load(page), [], 0
            for one in page:
                wanted = self._wanted[one.event]
                # A row that was moved or purged since `select` leaves the turn to the next one.
                if one in found and (targets := [name for name in one.targets if name in wanted]):
                    wanted.difference_update(targets)
                    finished += not wanted
                    columns = {name: getattr(found[one], name) for name in EVENT_COLUMNS}
                    state = {"targets": " ".join(targets), "status": "pending", "due_at": None}
                    rows.append(columns | state)
            if rows:
                yield rows, finished

    async def _load(self, page: list[_Delivery]) -> dict[_Delivery, Any]:
        found: dict[_Delivery, Any] = {}
        outbox, history = self._tables.outbox, self._tables.history
        for table in outbox, history:
            if own := {one.id: one for one in page if one.completed == (table is history)}:
                rows = await self._fetch(sa.select(table).where(table.c.id.in_(own)))
                found |= {own[row.id]: row for row in rows}
        if moved := {one.event: one for one in page if not (one.completed or one in found)}:
            ids = [one.event_id for one in moved.values()]
            recent = history.c.completed_at >= min(one.created_at for one in moved.values())
            query = sa.select(history).where(recent, history.c.event_id.in_(ids))
            for row in await self._fetch(query):
                if one := moved.get(_describe(row, completed=True).event):
                    found[one] = row
        return found

    async def _scan(
        self, table: sa.Table, event_type: str | None, *conditions: sa.ColumnElement[bool]
    ) -> AsyncIterator[_Delivery]:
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

    async def _list_sent(self, target: str, since: datetime) -> set[int]:
        """Return the ids of the rows that the journal has for a target since a time."""
        journal, ids, after = self._tables.journal, set[int](), 0
        query = sa.select(journal).where(journal.c.target == target, journal.c.sent_at >= since)
        query = query.order_by(journal.c.batch).limit(_PAGE)
        while self._journaled and (rows := await self._fetch(query.where(journal.c.batch > after))):
            after = rows[-1].batch
            for row in rows:
                batch = msgspec.msgpack.decode(row.entries, type=Batch)
                ids.update(one.row for entries in batch.entries.values() for one in entries)
        return ids

    async def _fetch(self, query: sa.Select[*tuple[Any, ...]]) -> Sequence[Any]:
        async with self._database.connect() as connection:
            return (await connection.execute(query)).all()


def _describe(row: Any, *, completed: bool) -> _Delivery:
    created = as_utc(row.created_at)
    try:
        published = decode(row.frame, now=lambda: created).published_at
    except UnknownPayload:
        published = created
    targets = row.targets.split() if completed else accepted_targets(row.targets, row.delivered)
    return _Delivery(
        *(created, published, row.id, completed),
        *(row.event_id, row.event_type, row.event_key, tuple(targets)),
    )


def _sort(deliveries: list[_Delivery]) -> list[_Delivery]:
    """Sort by time. Within one statement, use the order of completion where it is reliable.

    One statement queues delayed rows by their due time, which their publish times do not show.
    Rows complete in order if they have one target, or the same targets and key.
    """
    ordered = sorted(deliveries, key=lambda one: one[:4])
    places = defaultdict(list)
    for place, one in enumerate(ordered):
        if one.completed and (len(one.targets) == 1 or one.key is not None):
            places[one.created_at, one.targets, len(one.targets) > 1 and one.key].append(place)
    for own in places.values():
        rows = sorted((ordered[place] for place in own), key=lambda one: one.id)
        for place, one in zip(own, rows, strict=True):
            ordered[place] = one
    return ordered
