"""PostgreSQL specifics of the relay: the read floor, single-statement batches and LISTEN."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from tidegate.backends.sql import TIMEOUT
from tidegate.events.transports.outbox.lease import LeaseLost
from tidegate.events.transports.outbox.store import Row, Store
from tidegate.events.transports.outbox.writer import NOTIFY_CHANNEL

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.backends.sql import Database

__all__ = ["Listener", "PostgresStore"]

_SAMPLE_ROWS: Final = 1000
"""The floor is worth raising once reads start this many ids before their first row."""
_SAMPLE_INTERVAL: Final = 0.05
_RESCAN_INTERVAL: Final = 30.0
_TRANSACTION_IDS: Final = sa.text(
    "SELECT pg_current_xact_id()::text, pg_snapshot_xmin(pg_current_snapshot())::text"
)
# A queue's statistics are always stale, so leave the planner no choice but the ordered index scan.
_SETTINGS: Final = (
    *("enable_seqscan = off", "enable_bitmapscan = off", "enable_sort = off", "jit = off"),
    *("max_parallel_workers_per_gather = 0", "plan_cache_mode = force_generic_plan"),
    f"idle_in_transaction_session_timeout = '{TIMEOUT:.0f}s'",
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
        matches = outbox.c.id == sa.any_(sa.bindparam("ids", type_=ARRAY(sa.BigInteger)))
        delete = outbox.delete().where(matches, fence.exists())
        done = delete.returning(*outbox.c if self._history else [outbox.c.id]).cte("done")
        self._complete = sa.select(sa.func.count()).select_from(done)
        if self._history:
            self._complete = self._complete.add_cte(self._archive(done).cte("archived"))
        self._connection: AsyncConnection | None = None
        self._driver: Any = None
        self._prepared: dict[sa.ClauseElement, Any] | None = None  # None behind a pooler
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
        if not (await self._fetch(self._complete, ids=ids, lease=self._lease.id))[0][0]:
            raise LeaseLost

    async def aclose(self) -> None:
        """Discard the batch connection; its settings must not reach other users of the pool."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await _discard(connection)

    async def _settle(self) -> None:
        own, oldest = map(int, (await self._fetch(_TRANSACTION_IDS))[0])
        if self._candidate is not None and oldest > self._candidate[1]:
            self._settled, self._candidate = self._candidate[0], None
        if self._candidate is None:
            self._candidate = self._seen, own

    async def _read(self, query: sa.Select[*tuple[Any, ...]], limit: int) -> list[Row]:
        rows = await self._fetch(query, limit=limit, slots=self._lease.slots, floor=self._floor)
        return [Row(*row) for row in rows]

    async def _fetch(self, statement: sa.ClauseElement, **values: Any) -> Any:
        """Run a statement on a dedicated asyncpg connection, in one round trip where possible."""
        if statement not in self._compiled:
            self._compiled[statement] = statement.compile(dialect=self._database.engine.dialect)
        compiled = self._compiled[statement]
        values = compiled.params | values
        arguments = [values[name] for name in compiled.positiontup]
        try:
            async with asyncio.timeout(TIMEOUT):
                if self._connection is None:
                    await self._connect()
                if self._prepared is None:
                    await self._driver.execute("; SET LOCAL ".join(("BEGIN", *_SETTINGS)))
                    rows = await self._driver.fetch(compiled.string, *arguments)
                    await self._driver.execute("COMMIT")
                    return rows
                if statement not in self._prepared:
                    name = f"tidegate_{len(self._prepared)}"
                    self._prepared[statement] = await self._driver.prepare(
                        compiled.string, name=name
                    )
                return await self._prepared[statement].fetch(*arguments)
        except Exception as error:
            await self.aclose()
            raise self._database.translate(error) from error

    async def _connect(self) -> None:
        self._connection = await self._database.engine.connect()
        pooled: Any = await self._connection.get_raw_connection()
        self._driver = pooled.driver_connection
        self._prepared = None if await _is_pooled(self._driver) else {}
        if self._prepared is not None:
            await self._driver.execute("; ".join(f"SET {setting}" for setting in _SETTINGS))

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
                    if await _is_pooled(driver):  # it would notify its other clients instead
                        self._behind_pooler = True
                        return
                    await driver.add_listener(NOTIFY_CHANNEL, lambda *_: self._wake())
                self.active = True
                while True:
                    await asyncio.sleep(2)
                    await driver.execute("SELECT 1", timeout=TIMEOUT)
            finally:
                self.active = False
                await _discard(connection)


async def _is_pooled(driver: Any) -> bool:
    """Detect a pooler such as PgBouncer by the made-up backend pid that it reports."""
    return bool(await driver.fetchval("SELECT pg_backend_pid()") != driver.get_server_pid())


async def _discard(connection: AsyncConnection) -> None:
    driver: Any = (await connection.get_raw_connection()).driver_connection
    driver.terminate()
    await connection.invalidate()
    await connection.close()
