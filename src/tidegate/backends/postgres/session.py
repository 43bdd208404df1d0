"""Runs single statements on a pool's asyncpg connection, in one round trip where possible.

SQLAlchemy would add a ``BEGIN`` and a ``COMMIT``. Without them, a frozen process holds no lock.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy.util import greenlet_spawn

from tidegate.backends.sql.pool import get_pooled_watch

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from sqlalchemy.pool import PoolProxiedConnection

    from tidegate.backends.sql.database import Database


IDLE_LIMIT: Final = "3s"
"""For a transaction that has to be explicit. Until it ends, an append holds up every publisher."""

INDEX_SCANS: Final = {
    **dict.fromkeys(("enable_seqscan", "enable_bitmapscan", "enable_sort", "jit"), "off"),
    "max_parallel_workers_per_gather": "0",
    "plan_cache_mode": "force_generic_plan",
}
"""A queue's statistics are always stale, so these leave the planner no choice but the index."""

_KEY: Final = "tidegate.session"
_MAX_PREPARED: Final = 100
_STALE_PLAN: Final = "0A000"
_BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED; "
    f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_LIMIT}'"
)


class Session:
    """What is known about a pooled connection. End each `borrow` with `release` or `discard`.

    Attributes:
        driver: the asyncpg connection.
        watch: must enclose each request.
        direct: whether the connection is known to keep its server session, which named statements
            and session settings need. Behind a proxy, only `probe_notifications` can show that.
    """

    def __init__(self, pooled: PoolProxiedConnection) -> None:
        self.driver: Any = pooled.driver_connection
        self.watch = get_pooled_watch(pooled)
        self.direct = False
        self._pooled: PoolProxiedConnection | None = pooled  # while it is borrowed
        self._begin = ""  # opens each statement's transaction, if autocommit will not do
        self._in_transaction = False  # set by `transaction`, and cleared only by its commit
        self._prepared: dict[str, Any] = {}
        # For their names. If `prepare` fails in its type lookup, the server has taken the name.
        self._numbers = itertools.count()

    @staticmethod
    async def borrow(database: Database) -> Session:
        """Take a connection from a database's pool."""
        pooled = await database.engine.raw_connection()
        session: Session | None = pooled.info.get(_KEY)
        if session is None:
            session = pooled.info[_KEY] = Session(pooled)
            try:
                await session._inspect()
            except BaseException as error:
                await session.discard(error)
                raise
        session._pooled = pooled
        return session

    @property
    def usable(self) -> bool:
        """Whether the connection is open, and newer than the last fault."""
        return not (self.watch.outdated or self.driver.is_closed())

    async def configure(self, settings: dict[str, str]) -> None:
        """Apply settings to all later statements. In a shared pool, `discard` must follow."""
        if self.direct:
            settings = settings | {"default_transaction_isolation": "read committed"}
        statement = _build_settings(settings, local=not self.direct)
        self._begin = "" if self.direct else f"{_BEGIN}; {statement}"
        if self.direct:
            with self.watch:
                await self.driver.execute(statement)

    @asynccontextmanager
    async def transaction(self, settings: dict[str, str]) -> AsyncIterator[None]:
        """Run calls of `fetch` in one transaction. After any error, `discard` the session."""
        self._in_transaction = True
        begin = self._begin or _BEGIN
        with self.watch:
            await self.driver.execute(f"{begin}; {_build_settings(settings, local=True)}")
        yield
        with self.watch:
            await self.driver.execute("COMMIT")
        self._in_transaction = False

    async def fetch(self, sql: str, arguments: Sequence[object], *, reuse: bool = False) -> Any:
        """Return a statement's rows.

        With ``reuse`` the plan is kept, so it must not depend on the size of a table.
        """
        driver = self.driver
        prepared = self._prepared
        begin = "" if self._in_transaction else self._begin
        with self.watch:
            if begin:
                await driver.execute(begin)
            if reuse and self.direct and sql not in prepared and len(prepared) < _MAX_PREPARED:
                prepared[sql] = await driver.prepare(sql, name=f"tidegate_{next(self._numbers)}")
            if sql in prepared:
                rows = await prepared[sql].fetch(*arguments)
            else:
                rows = await driver.fetch(sql, *arguments)
            if begin:
                await driver.execute("COMMIT")
        return rows

    def survives(self, error: BaseException) -> bool:
        """Return whether the session is as good after a failed `fetch` as before it."""
        if self._begin or self._in_transaction:
            return False
        refused = getattr(error, "severity_en", None) == "ERROR"
        return refused and getattr(error, "sqlstate", None) != _STALE_PLAN

    async def release(self) -> None:
        """Return the connection to its pool."""
        pooled = self._pooled
        self._pooled = None
        if pooled is not None:
            await greenlet_spawn(pooled.close)

    async def discard(self, error: BaseException | None = None) -> None:
        """Close the connection without waiting.

        If ``error`` interrupted a statement, the server's session is ended too, with its locks.
        """
        pooled = self._pooled
        self._pooled = None
        if pooled is not None:
            self.driver.terminate()  # before asyncpg connects to cancel a statement
            interrupted = isinstance(error, TimeoutError | asyncio.CancelledError)
            await greenlet_spawn(pooled.invalidate, error if interrupted else None)

    async def _inspect(self) -> None:
        driver = self.driver
        with self.watch:
            pid, isolation = await driver.fetchrow(
                "SELECT pg_backend_pid(), current_setting('transaction_isolation')"
            )
            self.direct = pid == driver.get_server_pid()  # a pooler makes up its own
            self._begin = "" if isolation == "read committed" else _BEGIN
            if not self.direct:
                # asyncpg turns off JIT for the session while it looks up array types. A pooler
                # would pass that setting on to the application, and run the lookup in another
                # session, where compiling it takes seconds. So look them up in a transaction.
                await driver.execute("BEGIN")
                await driver.fetch(
                    "SELECT NULL::bytea[], NULL::int2[], NULL::int4[], NULL::int8[], NULL::float8[]"
                )
                await driver.execute("ROLLBACK")


def _build_settings(settings: dict[str, str], *, local: bool) -> str:
    return "SELECT " + ", ".join(f"set_config('{k}', '{v}', {local})" for k, v in settings.items())
