"""PostgreSQL specifics of the relay: the read floor, single-statement batches and LISTEN."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from tidegate.backends.sql import TIMEOUT
from tidegate.events.transports.outbox.lease import LeaseLost
from tidegate.events.transports.outbox.store import Row, Store
from tidegate.events.transports.outbox.writer import NOTIFY_CHANNEL

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tidegate.backends.sql import Database

__all__ = ["Listener", "PostgresStore"]

_SAMPLE_ROWS: Final = 1000
"""The floor is worth raising once reads start this many ids before their first row."""
_SAMPLE_INTERVAL: Final = 0.05
_RESCAN_INTERVAL: Final = 30.0
# A queue's statistics are always stale, so leave the planner no choice but the ordered index scan.
_BEGIN_READ: Final = (
    "BEGIN READ ONLY; SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; "
    "SET LOCAL enable_sort = off; SET LOCAL jit = off; "
    "SET LOCAL max_parallel_workers_per_gather = 0"
)


class PostgresStore(Store):
    """Starts each read at a floor, because deleted rows stay in the index until they are vacuumed.

    Ids can commit out of order, so the floor passes an id only when every transaction that could
    hold a lower one has ended. Those are older than a transaction id that we get after seeing it.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        outbox, relay = self._outbox, self._tables.relay
        fence = (
            sa.select(relay.c.id)
            .where(relay.c.id == sa.bindparam("lease"))
            .with_for_update(read=True, key_share=True)
        )
        # The subquery hides the batch size, which would make a small table's full scan look cheap.
        ids = sa.select(sa.bindparam("ids", type_=ARRAY(sa.BigInteger))).scalar_subquery()
        matches = outbox.c.id == sa.any_(sa.cast(ids, ARRAY(sa.BigInteger)))
        delete = outbox.delete().where(matches, fence.exists())
        self._complete = (
            self._archive(delete.returning(outbox).cte("done")) if self._history else delete
        )
        self._compiled: dict[sa.ClauseElement, Any] = {}
        self._sampled_at = 0.0
        self.rewind()

    def rewind(self) -> None:
        """Start the next read at the beginning of the index."""
        self._floor = 0  # no pending row of our slots has an id up to this one
        self._settled = 0  # no open transaction holds an id up to this one
        self._seen = 0
        self._candidate: tuple[int, int] | None = None  # a seen id and a later transaction id
        self._rewound_at = time.monotonic()

    async def read_pending(self, limit: int) -> list[Row]:
        """Return the oldest pending rows, and raise the floor."""
        now = time.monotonic()
        if now > self._rewound_at + _RESCAN_INTERVAL:
            self.rewind()  # ids restart after a restore, which a connection pooler can hide
        if self._seen - self._settled > _SAMPLE_ROWS and now > self._sampled_at + _SAMPLE_INTERVAL:
            self._sampled_at = now
            await self._settle()
        rows = await self._read(self._pending, limit)
        self._floor = min(self._settled, rows[0].id - 1) if rows else self._settled
        if rows:
            self._seen = max(self._seen, rows[-1].id)
        return rows

    async def complete(self, ids: list[int]) -> None:
        """Finish a batch in one fenced statement."""
        async with self._driver() as driver:
            status = await driver.execute(
                *self._bind(self._complete, ids=ids, lease=self._lease.id)
            )
        if status.endswith(" 0"):
            raise LeaseLost

    async def _settle(self) -> None:
        query = "SELECT pg_current_xact_id()::text, pg_snapshot_xmin(pg_current_snapshot())::text"
        async with self._driver() as driver:
            own, oldest = map(int, await driver.fetchrow(query))
        if self._candidate is not None and oldest > self._candidate[1]:
            self._settled, self._candidate = self._candidate[0], None
        if self._candidate is None:
            self._candidate = self._seen, own

    async def _read(self, query: sa.Select[*tuple[Any, ...]], limit: int) -> list[Row]:
        arguments = self._bind(query, limit=limit, slots=self._lease.slots, floor=self._floor)
        async with self._driver() as driver:
            await driver.execute(_BEGIN_READ)
            rows = await driver.fetch(*arguments)
            await driver.execute("COMMIT")
        return [Row(*row) for row in rows]

    def _bind(self, statement: sa.ClauseElement, **values: Any) -> list[Any]:
        """Return a statement's SQL followed by its arguments."""
        if statement not in self._compiled:
            self._compiled[statement] = statement.compile(dialect=self._database.engine.dialect)
        compiled = self._compiled[statement]
        values = compiled.params | values
        return [compiled.string, *(values[name] for name in compiled.positiontup)]

    @asynccontextmanager
    async def _driver(self) -> AsyncIterator[Any]:
        """Borrow a bare asyncpg connection, which saves SQLAlchemy's cost per batch."""
        async with self._database.connect() as connection:
            driver: Any = (await connection.get_raw_connection()).driver_connection
            try:
                yield driver
            except BaseException as error:
                driver.terminate()  # it may be broken, or inside a transaction
                await connection.invalidate()
                if isinstance(error, Exception):
                    raise sa.exc.DBAPIError(None, None, error) from error
                raise

    def _select_pending(self) -> sa.Select[*tuple[Any, ...]]:
        # "pending" sorts after every other status. With `status = 'pending'` the planner could
        # walk the primary key instead, through all delayed and blocked rows.
        start = sa.tuple_(sa.literal("pending"), sa.bindparam("floor", type_=sa.BigInteger))
        return self._select(sa.tuple_(*self._outbox.c["status", "id"]) > start, "status")

    def _owned(self) -> sa.ColumnElement[bool]:
        slots = sa.bindparam("slots", type_=ARRAY(sa.SmallInteger))
        return sa.func.array_position(slots, self._outbox.c.slot).is_not(None)


class Listener:
    """Calls ``wake`` when a transaction that inserted outbox rows commits.

    Attributes:
        active: whether notifications arrive; otherwise the relay polls more often.
    """

    def __init__(self, database: Database, wake: Callable[[], None]) -> None:
        self.active = False
        self._database = database
        self._wake = wake
        self._behind_pooler = False

    async def run(self) -> None:
        """Listen until the connection fails."""
        if self._behind_pooler:
            return
        async with self._database.engine.connect() as connection:
            driver: Any = (await connection.get_raw_connection()).driver_connection
            try:
                async with asyncio.timeout(TIMEOUT):
                    # A pooler reports a made-up pid, and would notify its other clients instead.
                    if await driver.fetchval("SELECT pg_backend_pid()") != driver.get_server_pid():
                        self._behind_pooler = True
                        return
                    await driver.add_listener(NOTIFY_CHANNEL, lambda *_: self._wake())
                self.active = True
                while True:
                    await asyncio.sleep(2)
                    await driver.execute("SELECT 1", timeout=TIMEOUT)
            finally:
                self.active = False
                driver.terminate()
                await connection.invalidate()
