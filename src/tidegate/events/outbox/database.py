"""The outbox's database, which shares its PostgreSQL connections while the transport runs."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Final, Protocol

from tidegate._internal.tasks import is_periodic
from tidegate.backends.postgres.session import INDEX_SCANS, Session
from tidegate.backends.sql import database as sql
from tidegate.events.outbox.log import find_progress
from tidegate.events.sql.database import BackgroundDatabase

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence
    from contextlib import AbstractAsyncContextManager

    import sqlalchemy as sa
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

    from tidegate.backends.postgres.shared import SharedPostgres
    from tidegate.errors import DatabaseUnavailable, SchemaMismatch
    from tidegate.events.outbox.log import Execute, Progress


LONG_IDLE_LIMIT: Final = {"idle_in_transaction_session_timeout": f"{sql.TIMEOUT:.0f}s"}
"""For transactions beside handlers, which may block the event loop for longer than `IDLE_LIMIT`."""


class Fetch(Protocol):
    """Runs statements on one connection. The caller reuses the statement objects."""

    async def __call__(self, statement: sa.Executable, /, **values: Any) -> Sequence[Any]:
        """Return the statement's rows, if any, as tuples."""


class OutboxDatabase(BackgroundDatabase):
    """Has a pool of its own, except on PostgreSQL from `share` until `close`."""

    shared: SharedPostgres | None = None

    def __init__(self, url: str, schema: str | None) -> None:
        super().__init__(url, schema)
        self._compiled: dict[sa.Executable, Any] = {}

    @property
    def engine(self) -> AsyncEngine:
        """See `Database.engine`."""
        return super().engine if self.shared is None else self.shared.engine

    def share(self) -> None:
        """Use the event loop's shared connections, if this is PostgreSQL."""
        if self.dialect == "postgresql" and self.shared is None:
            from tidegate.backends.postgres.shared import SharedPostgres  # noqa: PLC0415

            self.shared = SharedPostgres.acquire(self, self)

    def set_awake(self, *, awake: bool) -> None:
        """See `SharedPostgres.set_awake`."""
        if self.shared is not None:
            self.shared.set_awake(self, awake=awake)

    def report_outage(self) -> None:
        """Tell a broker on the same connections that the server is down. It stops after the bus."""
        if self.shared is not None:
            for callback in self.shared.on_outage:
                callback()

    async def close(self) -> None:
        """Also stop sharing."""
        shared = self.shared
        self.shared = None
        self._compiled.clear()
        try:
            if shared is not None:
                await shared.release(self)
        finally:
            await super().close()

    def take_turn(self) -> AbstractAsyncContextManager[None]:
        """See `Database.take_turn`."""
        return super().take_turn() if self.shared is None else self.shared.take_turn()

    def translate(self, error: Exception) -> SchemaMismatch | DatabaseUnavailable:
        """See `Database.translate`."""
        if self.shared is not None:
            self.shared.translate(error)  # which replaces the connections to a read-only server
        return super().translate(error)

    @contextmanager
    def translate_sqlite_errors(self) -> Iterator[None]:
        """Apply `translate` to the errors of a connection that SQLAlchemy does not manage."""
        try:
            yield
        except sqlite3.Error as error:
            raise self.translate(error) from error

    async def find_progress(self, connection: AsyncConnection) -> Progress:
        """On SQLite, return how far the log has been delivered; see `log.find_progress`."""
        with self.translate_sqlite_errors():
            return await connection.run_sync(
                lambda sync_connection: find_progress(bind_execute(sync_connection), self.name)
            )

    def compile(self, statement: Any, values: dict[str, Any]) -> tuple[str, list[object]]:
        """Return the SQL and arguments for asyncpg. The caller reuses the statement object."""
        if statement not in self._compiled:
            compiled = statement.compile(dialect=self.engine.dialect)
            self._compiled[statement] = compiled.string, compiled.positiontup, compiled.params
        text, names, defaults = self._compiled[statement]
        values = defaults | values
        return text, [values[name] for name in names]

    async def fetch(
        self, statement: sa.Executable, *, urgent: bool = False, **values: Any
    ) -> Sequence[Any]:
        """Return the rows, as tuples, of an idempotent statement that needs no transaction.

        In a periodic job on PostgreSQL, it is sent together with the process's other checks.
        An ``urgent`` one does not queue behind the other users of the shared connections.

        Raises:
            SchemaMismatch: a table is missing.
            DatabaseUnavailable: connecting or the statement failed.
        """
        if (shared := self.shared) is None:
            return await self.run(self._select(statement, values))
        text, arguments = self.compile(statement, values)
        if is_periodic.get():
            rows: list[Any] | None = await shared.listener.fetch(text, arguments, combine=True)
            if rows is not None:
                return rows
        try:
            async with asyncio.timeout(sql.TIMEOUT):
                if urgent:
                    return list(await shared.fetch_urgently(text, arguments))
                async with shared.session() as session:
                    return list(await session.fetch(text, arguments))
        except Exception as error:
            raise self.translate(error) from error

    async def fetch_on_listener(
        self, statement: sa.Executable, **values: Any
    ) -> Sequence[Any] | None:
        """Run a short read on the listening connection. Return ``None`` if that is unavailable."""
        if self.shared is None:
            return None
        text, arguments = self.compile(statement, values)
        rows: list[Any] | None = await self.shared.listener.fetch(
            text, arguments, combine=False, low_priority=True
        )
        return rows

    @asynccontextmanager
    async def read_by_index(self) -> AsyncIterator[Fetch]:
        """Like `connect`, for reads whose plans must not depend on PostgreSQL's statistics."""
        if (shared := self.shared) is None:
            async with self.connect() as connection:
                yield bind_fetch(connection)
            return
        try:
            async with (
                asyncio.timeout(sql.TIMEOUT),
                shared.session() as session,
                session.transaction(INDEX_SCANS | LONG_IDLE_LIMIT),
            ):
                yield self.bind_session(session)
        except Exception as error:
            raise self.translate(error) from error

    def bind_session(self, session: Session) -> Fetch:
        """Return the `Fetch` of a session under `INDEX_SCANS`. It keeps the statements' plans."""

        async def fetch(statement: sa.Executable, /, **values: Any) -> Any:
            return await session.fetch(*self.compile(statement, values), reuse=True)

        return fetch

    async def _select(self, statement: sa.Executable, values: dict[str, Any]) -> Sequence[Any]:
        async with self.connect() as connection:
            return (await connection.execute(statement, values)).all()


def bind_fetch(connection: AsyncConnection) -> Fetch:
    """Return the `Fetch` of a SQLAlchemy connection."""

    async def fetch(statement: sa.Executable, /, **values: Any) -> Sequence[Any]:
        result = await connection.execute(statement, values)
        return result.all() if result.returns_rows else []

    return fetch


def bind_execute(connection: sa.Connection) -> Execute:
    """Return a function that runs SQL with positional parameters, and returns any rows."""

    def execute(query: str, values: Sequence[Any]) -> Sequence[Any]:
        result = connection.exec_driver_sql(query, tuple(values))
        return result.all() if result.returns_rows else []

    return execute
