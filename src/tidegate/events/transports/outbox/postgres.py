"""PostgreSQL specifics of the relay: the read floor, single-statement batches and LISTEN."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from tidegate.backends.postgres_pooler import is_pooled, load_array_types
from tidegate.backends.sql import TIMEOUT
from tidegate.backends.sql_pool import get_watch
from tidegate.events.transports.outbox.journal import JournalWrite
from tidegate.events.transports.outbox.lease import LeaseLost
from tidegate.events.transports.outbox.notifier import NOTIFY_CHANNEL
from tidegate.events.transports.outbox.store import SAMPLE_ROWS, Store

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.backends.sql import Database
    from tidegate.backends.sql_watchdog import Watch
    from tidegate.events.transports.outbox.sender import Effect, Item


_TRANSACTION_IDS: Final = sa.text(
    "SELECT pg_current_xact_id()::text, pg_snapshot_xmin(pg_current_snapshot())::text"
)
# A queue's statistics are always stale, so leave the planner no choice but the ordered index scan.
_SETTINGS: Final = (
    *("enable_seqscan = off", "enable_bitmapscan = off", "enable_sort = off", "jit = off"),
    *("max_parallel_workers_per_gather = 0", "plan_cache_mode = force_generic_plan"),
    "default_transaction_isolation = 'read committed'",
)
# Until it commits, a staged append holds up every publisher, even if this process is frozen.
_IDLE_LIMIT: Final = "3s"
_BEGIN: Final = "; SET LOCAL ".join(
    (
        "BEGIN ISOLATION LEVEL READ COMMITTED",
        f"idle_in_transaction_session_timeout = '{_IDLE_LIMIT}'",
        *_SETTINGS,
    )
)


class PostgresStore(Store):
    """Reads and completes a batch with one statement each, on a connection of its own."""

    active_poll = 0.025

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        ids, floor = self._outbox.c.id, sa.bindparam("floor", type_=sa.BigInteger)
        self._last_id = sa.select(ids).where(ids > floor).order_by(ids.desc()).limit(1)
        self._complete: dict[tuple[bool, bool], sa.Select[Any]] = {}
        self._connection: AsyncConnection | None = None
        self._driver: Any = None
        self._watch: Watch
        self._prepared: dict[sa.ClauseElement, Any] | None = None  # None behind a pooler
        self._compiled: dict[sa.ClauseElement, Any] = {}

    async def record(
        self,
        items: Sequence[Item],
        effect: Effect | None = None,
        new_rows: Sequence[dict[str, Any]] = (),
    ) -> None:
        """Use one fenced statement if the batch only completes rows."""
        done, changed = self._split(items)
        if changed or new_rows or not done or not isinstance(effect, JournalWrite | None):
            await super().record(items, effect, new_rows)
            return
        staged = effect.staged if effect else None
        if (kind := (bool(effect), bool(staged))) not in self._complete:
            self._complete[kind] = self._build_completion(effect)
        statement = self._complete[kind]
        values = (effect.values if effect else {}) | (staged.values if staged else {})
        if not (await self._fetch(statement, ids=done, lease=self.lease_id, **values))[0][0]:
            raise LeaseLost

    async def aclose(self) -> None:
        """Discard the batch connection; its settings must not reach other users of the pool."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await _discard(connection)

    async def _before_commit(self, connection: AsyncConnection, effect: Effect | None) -> None:
        if isinstance(effect, JournalWrite) and (staged := effect.staged):
            limit = sa.func.set_config(
                "idle_in_transaction_session_timeout", _IDLE_LIMIT, sa.true()
            )
            await connection.execute(sa.select(limit, staged.function.is_(None)), staged.values)

    def _build_completion(self, journal: JournalWrite | None) -> sa.Select[Any]:
        outbox, relay, steps = self._outbox, self._tables.relay, []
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
        done = delete.returning(*outbox.c if self._history else [outbox.c.id]).cte("done")
        if self._history:
            steps.append(self._archive(done).cte("archived"))
        count: sa.ColumnElement[int] = sa.func.count()
        if journal is not None and journal.staged:
            count = sa.case((count == 0, 0), (journal.staged.function.is_not(None), count))
        return sa.select(count).select_from(done).add_cte(*steps)

    async def _settle(self) -> None:
        """Writers of ids below a seen one are older than a transaction id that we get later."""
        for (last,) in await self._fetch(self._last_id, floor=self._seen):
            self._seen = last
        if self._seen - self._settled <= SAMPLE_ROWS:
            return
        own, oldest = map(int, (await self._fetch(_TRANSACTION_IDS))[0])
        if self._candidate is not None and oldest > self._candidate[1]:
            self._settled, self._candidate = self._candidate[0], None
        if self._candidate is None:
            self._candidate = self._seen, own

    async def _fetch(self, statement: sa.ClauseElement, **values: Any) -> Any:
        """Run a statement on a dedicated asyncpg connection, in one round trip where possible."""
        if statement not in self._compiled:
            self._compiled[statement] = statement.compile(dialect=self._database.engine.dialect)
        compiled = self._compiled[statement]
        values = compiled.params | values
        arguments = [values[name] for name in compiled.positiontup]
        try:
            async with asyncio.timeout(TIMEOUT):
                if self._connection is None or self._watch.outdated or self._driver.is_closed():
                    await self._connect()
                with self._watch:
                    return await self._run(statement, compiled.string, arguments)
        except Exception as error:
            await self.aclose()
            raise self._database.translate(error) from error

    async def _run(self, statement: sa.ClauseElement, sql: str, arguments: list[Any]) -> Any:
        if self._prepared is None:
            await self._driver.execute(_BEGIN)
            rows = await self._driver.fetch(sql, *arguments)
            await self._driver.execute("COMMIT")
            return rows
        if statement not in self._prepared:
            name = f"tidegate_{len(self._prepared)}"
            self._prepared[statement] = await self._driver.prepare(sql, name=name)
        return await self._prepared[statement].fetch(*arguments)

    async def _connect(self) -> None:
        await self.aclose()
        self._connection = await self._database.engine.connect()
        self._driver, self._watch = await _unwrap(self._connection)
        with self._watch:
            self._prepared = None if await is_pooled(self._driver) else {}
            if self._prepared is None:
                await load_array_types(self._driver)
            else:
                await self._driver.execute("; ".join(f"SET {setting}" for setting in _SETTINGS))

    def _above_floor(self) -> sa.ColumnElement[bool]:
        # "pending" sorts after every other status. With `status = 'pending'` the planner could
        # walk the primary key instead, through all delayed and blocked rows.
        return sa.tuple_(*self._outbox.c["status", "id"]) > _pending_at("floor")

    def _up_to_last(self) -> sa.ColumnElement[bool]:
        return sa.tuple_(*self._outbox.c["status", "id"]) <= _pending_at("last")

    def _in_slots(self) -> sa.ColumnElement[bool]:
        slots = sa.bindparam("slots", type_=ARRAY(sa.SmallInteger))
        return sa.func.array_position(slots, self._outbox.c.slot).is_not(None)

    def _is_one_of(self, column: sa.ColumnElement[Any], name: str) -> sa.ColumnElement[bool]:
        # IS TRUE makes the planner hash the values instead of joining them.
        values = sa.cast(sa.bindparam(name), ARRAY(column.type))
        return column.in_(sa.select(sa.func.unnest(values))).is_(sa.true())


class Listener:
    """Calls ``wake`` when a transaction that inserted outbox rows commits.

    Attributes:
        active: whether notifications arrive; otherwise only polling finds new rows.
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
            driver, watch = await _unwrap(connection)
            try:
                async with asyncio.timeout(TIMEOUT):
                    with watch:
                        if await is_pooled(driver):  # it would notify its other clients instead
                            self._behind_pooler = True
                            return
                        await driver.add_listener(NOTIFY_CHANNEL, lambda *_: self._wake())
                self.active = True
                while not watch.outdated:
                    with watch:
                        await driver.execute("SELECT 1", timeout=TIMEOUT)
                    await asyncio.sleep(2)
            except Exception as error:
                raise self._database.translate(error) from error
            finally:
                self.active = False
                await _discard(connection)


def _pending_at(parameter: str) -> sa.Tuple:
    return sa.tuple_(sa.literal("pending"), sa.bindparam(parameter, type_=sa.BigInteger))


async def _unwrap(connection: AsyncConnection) -> tuple[Any, Watch]:
    """Return the asyncpg connection, and the watch that must enclose each of its requests."""
    pooled = await connection.get_raw_connection()
    return pooled.driver_connection, cast("Watch", get_watch(connection))


async def _discard(connection: AsyncConnection) -> None:
    driver: Any = (await connection.get_raw_connection()).driver_connection
    driver.terminate()
    try:
        await connection.invalidate()
    finally:  # in SQLAlchemy 2.0, a cancelled invalidation keeps it checked out
        await connection.close()
