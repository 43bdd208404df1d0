"""PostgreSQL specifics of the relay: the read floor and single-statement batches."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, REGCLASS

from tidegate.backends.postgres.schema import quote_name
from tidegate.backends.postgres.session import IDLE_LIMIT, INDEX_SCANS, Session
from tidegate.backends.sql.database import TIMEOUT
from tidegate.errors import BusStopped, DatabaseUnavailable
from tidegate.events.outbox.database import LONG_IDLE_LIMIT
from tidegate.events.outbox.handlers.batch import JobBatch
from tidegate.events.outbox.notifier import JOBS_CHANNEL
from tidegate.events.outbox.relay.journal import JournalWrite
from tidegate.events.outbox.relay.lease import LeaseLost
from tidegate.events.outbox.relay.store import SAMPLE_ROWS, OutboxStore
from tidegate.events.outbox.row import Row
from tidegate.events.outbox.writer import SLOTS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import Fetch
    from tidegate.events.outbox.relay.sender import Effect, Item


_ANNOUNCE_JOBS: Final = sa.select(sa.func.pg_notify(JOBS_CHANNEL, sa.bindparam("payload")))
_NEW_TRANSACTION_ID: Final = sa.text("SELECT pg_current_xact_id()::text::bigint")
# The floor for this statement's snapshot. A transaction that has ended lowers it in the very read
# that sees its rows, so they still precede the rows that were published after it.
_FLOOR: Final = sa.text(
    "least(CAST(:floor AS bigint), (SELECT min(passed.floor) "
    "FROM unnest(CAST(:open_ids AS bigint[]), CAST(:open_floors AS bigint[])) passed (id, floor) "
    "WHERE pg_visible_in_snapshot(passed.id::text::xid8, pg_current_snapshot())))"
)


class _Marker(NamedTuple):
    """A row id, and a transaction id that was assigned after it."""

    row_id: int
    transaction_id: int


class PostgresStore(OutboxStore):
    """Reads and completes a batch with one statement each, on a connection of its own."""

    active_poll = 0.025
    reads_ahead = True

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._sample = self._build_sample()
        self._storage = ""  # changes with a restart, a failover or a restored table
        # The completing statement, by whether it has a journal entry and a staged append.
        self._complete: dict[tuple[bool, bool], sa.Select[Any]] = {}
        self._session: Session | None = None
        self._kept = AsyncExitStack()  # ends the use of `_session`

    def rewind(self) -> None:
        """Also forget the open transactions."""
        super().rewind()
        # The open transactions that `_settled` has passed, each with an id below all of its rows.
        self._open: dict[int, int] = {}
        self._marker: _Marker | None = None  # its row id is settled by the next `_settle`

    async def record(
        self,
        items: Sequence[Item],
        effect: Effect | None = None,
        new_rows: Sequence[dict[str, Any]] = (),
    ) -> None:
        """Use prepared statements if the batch only completes rows."""
        done, changed = self._split(items)
        only_completes = done and not changed and not new_rows
        if only_completes and isinstance(effect, JournalWrite | None):
            await self._complete_rows(self._fetch, done, effect)
        elif only_completes and isinstance(effect, JobBatch) and not effect.unregistered:
            async with self._connect(atomic=True) as fetch:
                await self._complete_rows(fetch, done, None)
                await effect.insert_arrays(fetch)
        else:
            await super().record(items, effect, new_rows)

    async def announce(self, effect: Effect | None) -> None:
        """Notify the workers of any new jobs."""
        if isinstance(effect, JobBatch) and self._lease.notifies:
            # This follows the commit; see ``../notifier.py``. Workers also poll, so it may fail.
            with suppress(DatabaseUnavailable):
                await self._fetch(_ANNOUNCE_JOBS, payload=effect.added.encode())

    async def _complete_rows(
        self, fetch: Fetch, done: list[int], effect: JournalWrite | None
    ) -> None:
        """Move rows to the history with one fenced statement, or raise `LeaseLost`."""
        staged = effect.staged if effect else None
        kind = bool(effect), bool(staged)
        if kind not in self._complete:
            self._complete[kind] = self._build_completion(effect)
        statement = self._complete[kind]
        values: dict[str, Any] = {}
        if effect:
            values |= effect.values
        if staged:
            values |= staged.values
        ((result,),) = await fetch(statement, ids=done, lease=self.lease_id, **values)
        if result is None:
            raise LeaseLost
        if staged:
            staged.on_result(result)

    async def aclose(self) -> None:
        """Discard the batch connection; its settings must not reach other users of the pool."""
        self._session = None
        await self._kept.aclose()

    async def _before_commit(self, connection: AsyncConnection, effect: Effect | None) -> None:
        if isinstance(effect, JournalWrite) and (staged := effect.staged):
            limit = sa.func.set_config("idle_in_transaction_session_timeout", IDLE_LIMIT, sa.true())
            rows = await connection.execute(sa.select(limit, staged.function), staged.values)
            _limit, result = rows.one()
            staged.on_result(result)

    def _build_completion(self, journal: JournalWrite | None) -> sa.Select[Any]:
        """Select the result of the staged call, or true; null if no row was completed."""
        outbox = self._outbox
        relay = self._tables.relay
        steps = []
        fence = sa.select(relay.c.id).where(relay.c.id == sa.bindparam("lease"))
        allowed = fence.with_for_update(read=True, key_share=True).exists()
        if journal is not None:
            advanced = (
                journal.advance.where(allowed).returning(sa.true().label("ok")).cte("advanced")
            )
            allowed = sa.select(advanced).exists()
            steps.append(journal.insert(allowed).cte("journaled"))
        matches = outbox.c.id == sa.any_(sa.bindparam("ids", type_=ARRAY(sa.BigInteger)))
        delete = outbox.delete().where(matches, allowed)
        returned = list(outbox.c) if self._history else [outbox.c.id]
        done = delete.returning(*returned).cte("done")
        if self._history:
            steps.append(self._archive(done).cte("archived"))
        result = journal.staged.function if journal and journal.staged else sa.true()
        return sa.select(sa.case((sa.func.count() > 0, result))).select_from(done).add_cte(*steps)

    def _build_sample(self) -> sa.Select[*tuple[Any, ...]]:
        """Select the last id, the snapshot and the value of `_storage`."""
        ids = self._outbox.c.id
        func = sa.func
        table = f"{quote_name(self._outbox.schema)}." if self._outbox.schema else ""
        table += self._outbox.name
        # Only the sequence knows the ids of rows that other lanes have already deleted.
        sequence = func.pg_get_serial_sequence(table, "id")
        readable = func.has_sequence_privilege(sequence, "SELECT, USAGE")
        assigned = sa.case((readable, func.pg_sequence_last_value(sa.cast(sequence, REGCLASS))))
        seen = sa.bindparam("seen", type_=sa.BigInteger)
        stored = sa.select(ids).where(ids > seen).order_by(ids.desc()).limit(1).scalar_subquery()
        started = sa.extract("epoch", func.pg_postmaster_start_time())
        return sa.select(
            func.coalesce(assigned, stored, seen),
            sa.cast(func.pg_current_snapshot(), sa.Text),
            func.concat(started, "/", func.pg_relation_filenode(func.to_regclass(table))),
        )

    async def _settle(self) -> None:
        """Raise `_settled`, also past open transactions.

        Waiting for them would make every read scan all the rows that were deleted since the oldest
        began, because PostgreSQL keeps those until it ends.
        """
        ((last, snapshot, storage),) = await self._fetch(self._sample, seen=self._seen)
        moved = storage != self._storage
        self._storage = storage
        if self._seen and (moved or last < self._seen):
            self.rewind()  # ids may have restarted
            return
        self._seen = last
        _xmin, _xmax, in_progress = snapshot.split(":")
        running = {int(transaction) for transaction in in_progress.split(",") if transaction}
        for ended in self._open.keys() - running:
            self._floor = min(self._floor, self._open.pop(ended))  # its rows are visible now
        if (marker := self._marker) is not None:
            self._marker = None
            # A writer takes its transaction id before its row id. So the writers of ids up to the
            # marker are older than our own transaction, and listed because ours has ended.
            older = [transaction for transaction in running if transaction < marker.transaction_id]
            # A transaction that was passed earlier keeps its lower id.
            self._open = dict.fromkeys(older, self._settled) | self._open
            self._settled = marker.row_id
        if last - self._settled > SAMPLE_ROWS:
            ((transaction_id,),) = await self._fetch(_NEW_TRANSACTION_ID)
            self._marker = _Marker(last, transaction_id)

    def _sample_interval(self) -> float:
        return 1.0 if self._open else 5.0

    async def _rescan(self) -> None:
        """Look below the floor once. After a rewind, several reads would scan that range."""
        if self._floor:
            found = await self._fetch(self._pending, limit=1, **self._scope() | {"floor": 0})
            if found and Row(*found[0]).id <= self._floor:
                self.rewind()

    def _scope(self) -> dict[str, Any]:
        # NULL has the effect of an empty array here, and asyncpg encodes it much faster.
        ids = list(self._open) or None
        floors = list(self._open.values()) or None
        return super()._scope() | {"open_ids": ids, "open_floors": floors}

    async def _fetch(self, statement: Any, /, **values: Any) -> Any:
        async with self._connect() as fetch:
            return await fetch(statement, **values)

    @asynccontextmanager
    async def _connect(self, *, atomic: bool = False) -> AsyncIterator[Fetch]:
        """Use a dedicated connection, if the connection limit leaves one.

        With ``atomic``, the statements share a transaction.
        """
        if (shared := self._database.shared) is None:
            raise BusStopped
        settings = LONG_IDLE_LIMIT if atomic else {}
        try:
            async with asyncio.timeout(TIMEOUT):
                if self._session is None or not self._session.usable:
                    await self.aclose()
                    if not shared.can_keep_session:
                        settings = settings | INDEX_SCANS
                        async with shared.session() as session, session.transaction(settings):
                            yield self._database.bind_session(session)
                        return
                    self._session = await self._kept.enter_async_context(shared.keep_session())
                    await self._session.configure(INDEX_SCANS)
                async with self._session.transaction(settings) if atomic else nullcontext():
                    yield self._database.bind_session(self._session)
        except LeaseLost:
            await self.aclose()  # which ends the transaction
            raise
        except Exception as error:
            await self.aclose()
            raise self._database.translate(error) from error

    def _above_floor(self) -> sa.ColumnElement[bool]:
        # "pending" sorts after every other status. With `status = 'pending'` the planner could
        # walk the primary key instead, through all delayed and blocked rows.
        return sa.tuple_(*self._outbox.c["status", "id"]) > _pending_at(_FLOOR)

    def _up_to_last(self) -> sa.ColumnElement[bool]:
        last = sa.bindparam("last", type_=sa.BigInteger)
        return sa.tuple_(*self._outbox.c["status", "id"]) <= _pending_at(last)

    def _in_slots(self) -> sa.ColumnElement[bool]:
        slots = sa.bindparam("slots", type_=sa.LargeBinary)
        return sa.func.get_byte(slots, self._outbox.c.slot, type_=sa.Integer) == 1

    def _encode_slots(self, slots: frozenset[int]) -> object:
        return bytes(slot in slots for slot in range(SLOTS))  # asyncpg is slow to encode an array

    def _is_one_of(self, column: sa.ColumnElement[Any], name: str) -> sa.ColumnElement[bool]:
        # IS TRUE makes the planner hash the values instead of joining them.
        values = sa.cast(sa.bindparam(name), ARRAY(column.type))
        return column.in_(sa.select(sa.func.unnest(values))).is_(sa.true())


def _pending_at(row_id: Any) -> sa.Tuple:
    return sa.tuple_(sa.literal("pending"), row_id)
