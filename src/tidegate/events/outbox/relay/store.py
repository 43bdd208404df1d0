"""One lane's statements on the outbox table.

Only ``pending`` rows are in the index range that a lane scans. That range also holds the backlog of
other targets and, on PostgreSQL, deleted rows. So each read starts at a floor. Ids can commit out
of order, and the floor passes an id only when no open transaction can hold a lower one.
PostgreSQL's floor also passes open transactions, and drops again when they end.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa

from tidegate._internal.clock import monotonic
from tidegate.backends.sql.database import as_utc
from tidegate.events.outbox.row import (
    MIXED,
    Row,
    State,
    escape_error,
    has_status,
    mixed_key,
    needs,
)
from tidegate.events.outbox.writer import EVENT_COLUMNS
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.outbox.relay.sender import Effect, Item
    from tidegate.events.outbox.sqlalchemy_writer import Writer
    from tidegate.events.sql.tables import Tables


CHUNK: Final = 1000
"""The most rows that one maintenance statement changes."""

MAX_BATCH_BYTES: Final = 8 * 1024 * 1024
SAMPLE_ROWS: Final = 1000
"""The floor is worth raising once it is this many ids behind."""

_RESCAN_INTERVAL: Final = 30.0
_RESCAN_SHARE: Final = 0.01
"""The most of the lane's time that rescans may take."""

_LOOKAHEAD_IDS: Final = 200_000
_INSERT_SECONDS: Final = 5.0
"""The longest that MySQL is assumed to take from assigning an id to writing the row."""

_REST_FACTOR: Final = 9
"""On SQLite, small batches hold the application's only write lock for a tenth of the time."""

_MAX_REST: Final = 0.5


class _Candidate(NamedTuple):
    """An id that becomes settled once the inserts of lower ids have had time to show."""

    row_id: int
    seen_at: float  # monotonic


class OutboxStore:
    """Reads and updates a target's rows. Writes raise `LeaseLost` after a takeover.

    Attributes:
        lease_id: the registration under which its slots are held.
        active_poll: the most seconds between reads while there have been rows lately.
        reads_ahead: whether reading the next batch during a send saves time.
        rest: the seconds to let rows collect after a small batch. It is zero except on SQLite.
        select_ready: on SQLite, cuts pending rows off where a row of the log has to go first.
    """

    active_poll = 0.1
    reads_ahead = False

    def __init__(
        self,
        database: OutboxDatabase,
        tables: Tables,
        writer: Writer,
        lease: Lease,
        *,
        target: str,
        history: bool,
    ) -> None:
        self.target = target
        self._slots = self._encode_slots(frozenset())
        self.lease_id = ""
        self.rest = 0.0
        self.select_ready: Callable[[list[Row]], Awaitable[list[Row]]] | None = None
        self._database = database
        self._tables = tables
        self._writer = writer
        self._lease = lease
        self._history = history
        self._outbox = outbox = tables.outbox
        self._metadata = outbox.c[Row.__struct_fields__[:-1]]  # all columns but the frame

        # The statements are built once. `_scope` has the parameters that they share.
        self._own = self._in_slots() & needs(outbox, target)
        self._own_pending = self._own & has_status(outbox, target, "pending")
        pending = self._above_floor() & self._own_pending
        self._pending = self._select_batch(pending, "tidegate_outbox_status")
        others = ~self._is_one_of(outbox.c.id, "sending")
        self._following = self._select_batch(pending & others, "tidegate_outbox_status")
        pending &= self._up_to_last()
        skipped = self._is_one_of(outbox.c.channels, "channels")
        self._past = self._select_batch(pending & ~skipped, "tidegate_outbox_status")
        self._skipped_keys = (
            sa.select(outbox.c.event_key)
            .with_hint(outbox, "FORCE INDEX (tidegate_outbox_status)", "mysql")
            .where(pending, skipped, self._is_one_of(outbox.c.event_key, "keys"))
            .distinct()
        )
        self._first = (
            sa.select(outbox.c.id)
            .with_hint(outbox, "FORCE INDEX (tidegate_outbox_status)", "mysql")
            .where(self._above_floor())
            .order_by(outbox.c.status, outbox.c.id)
            .limit(1)
        )
        self._failed = self._select_aside("failed")
        self._aside = self._select_aside("failed", "blocked")
        self.rewind()

    @property
    def floor(self) -> int:
        """Unless the store is `lagging`, every row still to be read has a higher id."""
        return self._floor

    @property
    def lagging(self) -> bool:
        """Whether the floor may move without a new row, so that reads have to continue."""
        return self._seen - self._settled > SAMPLE_ROWS

    def assign(self, slots: frozenset[int], lease_id: str) -> None:
        """Set the slots to read, and `rewind`."""
        self._slots = self._encode_slots(slots)
        self.lease_id = lease_id
        self.rewind()

    def rewind(self) -> None:
        """Start the next read at the beginning of the index."""
        self._floor = 0  # no pending row of ours has an id up to this one
        self._settled = 0  # no open transaction holds an id up to this one
        self._seen = 0  # the highest id that is known to have been assigned
        self._candidate: _Candidate | None = None  # only MySQL needs one
        self._sampled_at = -math.inf  # when `_settle` last ran
        self._rescan_at = monotonic() + _RESCAN_INTERVAL

    async def aclose(self) -> None:
        """Release connections that are held between batches."""

    async def find_first(self) -> int | None:
        """Return the id of the first pending row above the floor, for any target or slot.

        Unlike `read_pending`, this never scans another target's backlog.
        """
        rows = await self._database.fetch(self._first, **self._scope())
        return rows[0][0] if rows else None

    async def read_pending(self, limit: int, sending: Sequence[int] = ()) -> list[Row]:
        """Return the oldest pending rows, and raise the floor.

        It skips the ids in ``sending``, in ascending order. Starting after the last of them instead
        would let later rows overtake a lower id that has committed meanwhile.
        """
        now = monotonic()
        if now > self._rescan_at:
            await self._rescan()
            self._rescan_at = now + max(_RESCAN_INTERVAL, (monotonic() - now) / _RESCAN_SHARE)
        sample_interval = 0.05 if self.lagging else self._sample_interval()
        if now > self._sampled_at + sample_interval:
            self._sampled_at = now
            await self._settle()
        query = self._following if sending else self._pending
        found = await self._fetch(query, limit=limit, sending=sending, **self._scope())
        rows = [Row(*row) for row in found]
        # The floor may pass neither a pending row nor an id that has yet to commit.
        self._floor = min(self._settled, rows[0].id - 1) if rows else self._settled
        if sending:  # those rows stay pending if their send fails
            self._floor = min(self._floor, sending[0] - 1)
        if rows:
            self._seen = max(self._seen, rows[-1].id)
        return rows if self.select_ready is None else await self.select_ready(rows)

    async def read_past(
        self, channels: list[str], position: int, limit: int
    ) -> tuple[list[Row], list[bytes]]:
        """Return the oldest pending rows of other channels, and the keys that skipped rows share.

        The search ends `_LOOKAHEAD_IDS` after ``position``.
        """
        values = self._scope() | {"channels": channels}
        found = await self._fetch(self._past, limit=limit, last=position + _LOOKAHEAD_IDS, **values)
        rows = [Row(*row) for row in found]
        if self.select_ready is not None:
            rows = await self.select_ready(rows)
        if not (keys := list({row.event_key for row in rows} - {None})):
            return rows, []
        found = await self._fetch(self._skipped_keys, keys=keys, last=rows[-1].id, **values)
        return rows, [key for (key,) in found]

    async def read_failed(self, ids: list[int]) -> list[Row]:
        """Return as many of some failed rows as fit in a batch."""
        failed = self._own & has_status(self._outbox, self.target, "failed")
        query = self._select_batch(self._outbox.c.id.in_(ids) & failed, "PRIMARY")
        return [Row(*row) for row in await self._query(query, limit=len(ids), slots=self._slots)]

    async def read_aside(self, after: int, *, blocked: bool) -> tuple[list[Row], float]:
        """Return a page of failed (and blocked) rows without payloads, and the database's time."""
        query = self._aside if blocked else self._failed
        found = await self._query(query, after=after, key=mixed_key(after), slots=self._slots)
        if not found:
            return [], 0.0
        now = as_utc(found[0][0]).timestamp()  # each row starts with it
        return [Row(*columns) for _now, *columns in found], now

    @unit_of_work
    async def record(
        self,
        items: Sequence[Item],
        effect: Effect | None = None,
        new_rows: Sequence[dict[str, Any]] = (),
    ) -> None:
        """Store the states of items, complete the rows that no target needs, and add rows."""
        outbox = self._outbox
        done, changed = self._split(items)
        started = monotonic()
        async with self._lease.fenced(self.lease_id) as connection:
            if effect is not None:
                await effect(connection)
            if changed:
                done += await self._update(connection, changed)
            if done:
                if self._history:
                    await connection.execute(self._archive(outbox, outbox.c.id.in_(done)))
                await connection.execute(self._writer.delete(outbox, done))
            if new_rows:
                await connection.execute(self._writer.insert, new_rows)
            await self._before_commit(connection, effect)
        if self._database.dialect == "sqlite":
            self.rest = min(_REST_FACTOR * (monotonic() - started), _MAX_REST)

    async def announce(self, effect: Effect | None) -> None:
        """Tell other processes about a recorded effect, if the database can."""

    async def _before_commit(self, connection: AsyncConnection, effect: Effect | None) -> None:
        """Run the part of an effect that has to come last."""

    def _split(self, items: Sequence[Item]) -> tuple[list[int], dict[int, Item]]:
        """Return the ids of rows that only this target needed and has completed, and the rest."""
        done = []
        changed = {}
        for item in items:
            row = item.row
            if item.status == "completed" and (row.targets == self.target or len(row.states()) < 2):
                done.append(row.id)
            else:
                changed[row.id] = item
        return done, changed

    async def _update(self, connection: AsyncConnection, items: dict[int, Item]) -> list[int]:
        """Merge states with those that other lanes have stored; return the rows to complete."""
        outbox = self._outbox
        done = []
        locked = (
            sa.select(self._database.now(), *self._metadata)
            .with_hint(outbox, "FORCE INDEX (PRIMARY)", "mysql")
            .where(outbox.c.id.in_(items))
            .order_by(outbox.c.id)
            .with_for_update()
        )
        groups = defaultdict(list)  # row ids, by their new columns as pairs of name and value
        for now, *columns in await connection.execute(locked):
            row = Row(*columns)
            item = items[row.id]
            due = as_utc(now).timestamp() + item.delay if item.status == "failed" else 0.0
            values = row.changed(self.target, State(item.status, item.attempts, due), item.accepted)
            if values is None:
                done.append(row.id)
            else:
                error = escape_error(item.note) if item.note else row.last_error
                groups[*values.items(), ("last_error", error)].append(row.id)
            if item.status == "pending":  # a released row may be below the floor
                self._floor = min(self._floor, row.id - 1)
        # Many rows with equal values share a statement. The others share one `executemany`.
        single = []
        for group, ids in groups.items():
            if len(ids) > 10:
                await connection.execute(outbox.update().where(outbox.c.id.in_(ids)), dict(group))
            else:
                single += [dict(group, row_id=row_id) for row_id in ids]
        if single:
            update = outbox.update().where(outbox.c.id == sa.bindparam("row_id"))
            await connection.execute(update, single)
        return done

    def _scope(self) -> dict[str, Any]:
        """Return the parameters of `_in_slots` and `_above_floor`."""
        return {"slots": self._slots, "floor": self._floor}

    def _sample_interval(self) -> float:
        """Return the seconds between calls of `_settle` while the floor is not far behind."""
        return 1.0

    async def _rescan(self) -> None:
        """Find rows below the floor: ids restart after a restore, which a pooler can hide."""
        self.rewind()

    @unit_of_work
    async def _settle(self) -> None:
        """Raise `_settled`."""
        outbox = self._outbox
        candidate = self._candidate
        if candidate is not None and monotonic() < candidate.seen_at + _INSERT_SECONDS:
            return
        async with self._database.connect() as connection:
            if candidate is not None:
                # This read also sees uncommitted rows, which must stay above the floor.
                await connection.execution_options(isolation_level="READ UNCOMMITTED")
                query = sa.select(outbox.c.id).where(outbox.c.id > self._settled, self._own_pending)
                query = query.with_hint(outbox, "FORCE INDEX (PRIMARY)").order_by("id").limit(1)
                first = await connection.scalar(query, {"slots": self._slots})
                if first is None:
                    self._settled = candidate.row_id
                else:
                    self._settled = min(candidate.row_id, first - 1)
            last = await connection.scalar(sa.select(sa.func.max(outbox.c.id))) or 0
        self._seen = last
        self._candidate = None
        if last - self._settled > SAMPLE_ROWS:
            if self._database.dialect == "sqlite":  # it has one writer at a time
                self._settled = last
            else:
                self._candidate = _Candidate(last, monotonic())

    @unit_of_work
    async def _query(self, statement: Any, /, **values: Any) -> Any:
        async with self._database.connect() as connection:
            return (await connection.execute(statement, values)).all()

    _fetch = _query  # for statements that run with every batch

    def _above_floor(self) -> sa.ColumnElement[bool]:
        is_pending = self._outbox.c.status == "pending"
        if self._database.dialect == "sqlite":
            # After ANALYZE, a build with STAT4 would scan the delayed rows instead of the index.
            is_pending = sa.func.unlikely(is_pending)
        return is_pending & (self._outbox.c.id > sa.bindparam("floor"))

    def _up_to_last(self) -> sa.ColumnElement[bool]:
        return self._outbox.c.id <= sa.bindparam("last")

    def _in_slots(self) -> sa.ColumnElement[bool]:
        return self._is_one_of(self._outbox.c.slot, "slots")

    def _encode_slots(self, slots: frozenset[int]) -> object:
        """Return the parameter of `_in_slots`."""
        return sorted(slots)

    def _is_one_of(self, column: sa.ColumnElement[Any], name: str) -> sa.ColumnElement[bool]:
        return column.in_(sa.bindparam(name, expanding=True))

    def _select_batch(
        self, condition: sa.ColumnElement[bool], index: str
    ) -> sa.Select[*tuple[Any, ...]]:
        """Build the query for one batch in index order, limited in rows and in bytes."""
        outbox = self._outbox
        names = Row.__struct_fields__
        order = ("id",) if index == "PRIMARY" else ("status", "id")
        first = (
            sa.select(*outbox.c[names])
            .with_hint(outbox, f"FORCE INDEX ({index})", "mysql")
            .where(condition)
            .order_by(*outbox.c[order])
            .limit(sa.bindparam("limit", type_=sa.Integer))
            .subquery()
        )
        size = sa.func.length(first.c.frame)
        before = sa.func.sum(size).over(order_by=tuple(first.c[order])) - size
        batch = sa.select(first, before.label("bytes_before")).subquery()
        return (
            sa.select(*batch.c[names])
            .where(batch.c.bytes_before < MAX_BATCH_BYTES)
            .order_by(*batch.c[order])
        )

    def _select_aside(self, *statuses: str) -> sa.Select[*tuple[Any, ...]]:
        r"""Build the query for a page of this target's rows with one of ``statuses``, by id.

        The ``status`` column holds for all of a row's targets, unless their states differ. Such a
        mixed row has the states in ``delivered``, and `mixed_key` as its ``blocked_key``. One
        ``WHERE`` with ``OR`` would scan the backlog, so each index range gets a branch. For
        ``failed`` and ``blocked``, with OWN for "in our slots, and the target needs it"::

            SELECT now(), * FROM (
                (SELECT ... WHERE OWN AND status = 'failed' AND id > :after
                    AND coalesce(blocked_key, '') < '\xff' ORDER BY id LIMIT 1000)
                UNION ALL
                (SELECT ... WHERE OWN AND status = 'blocked' AND id > :after
                    AND coalesce(blocked_key, '') < '\xff' ORDER BY id LIMIT 1000)
                UNION ALL
                (SELECT ... WHERE OWN AND blocked_key > :key  -- mixed_key(:after)
                    AND <the target's own status is 'failed' or 'blocked'>
                    ORDER BY blocked_key LIMIT 1000)
            ) ORDER BY id LIMIT 1000
        """
        outbox = self._outbox
        rows = sa.select(*self._metadata).where(self._own).limit(CHUNK)
        uniform = rows.where(
            sa.func.coalesce(outbox.c.blocked_key, b"") < MIXED, outbox.c.id > sa.bindparam("after")
        )
        mixed = rows.where(
            outbox.c.blocked_key > sa.bindparam("key"),
            sa.or_(*(has_status(outbox, self.target, status) for status in statuses)),
        )
        ranges = [
            uniform.where(outbox.c.status == status).order_by(outbox.c.id) for status in statuses
        ]
        ranges.append(mixed.order_by(outbox.c.blocked_key))
        merged = sa.union_all(*(sa.select(branch.subquery()) for branch in ranges)).subquery()
        return sa.select(self._database.now(), merged).order_by(merged.c.id).limit(CHUNK)

    def _archive(self, source: sa.FromClause, *conditions: sa.ColumnElement[bool]) -> sa.Insert:
        names = (*EVENT_COLUMNS, "created_at")
        rows = sa.select(*source.c[names], self._database.now()).where(*conditions)
        insert = self._tables.history.insert()
        return insert.from_select([*names, "completed_at"], rows.order_by(source.c.id))
