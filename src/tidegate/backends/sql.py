"""Connections to PostgreSQL, MariaDB/MySQL and SQLite through SQLAlchemy's async engine."""

from __future__ import annotations

import asyncio
import importlib.util
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from tidegate.errors import DatabaseUnavailable, InvalidConfig, MissingExtra, SchemaMismatch

try:
    import sqlalchemy as sa
    from sqlalchemy.ext.asyncio import create_async_engine
except ImportError as error:
    raise MissingExtra("sqlalchemy", "sql") from error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

__all__ = ["DIALECTS", "TIMEOUT", "Database", "as_utc", "is_missing_table"]

DIALECTS: Final = {
    "postgres": "postgresql",
    "postgresql": "postgresql",
    "mariadb": "mysql",
    "mysql": "mysql",
    "sqlite": "sqlite",
}
"""The SQL dialect for each URL scheme."""

TIMEOUT: Final = 30.0
"""Seconds allowed for one unit of work, including the wait for a connection."""

_CONNECT_TIMEOUT: Final = 10
_CANCEL_TIMEOUT: Final = 1.0
_DRIVERS: Final = {
    "postgresql": ("asyncpg", "postgres"),
    "mysql": ("asyncmy", "mysql"),
    "sqlite": ("aiosqlite", "sqlite"),
}
# Client options of other drivers. asyncpg would send them to the server, which rejects them.
_FOREIGN_OPTIONS: Final = (
    *("channel_binding", "connect_timeout", "gssencmode", "pgbouncer", "prepare_threshold"),
    *("keepalives", "keepalives_count", "keepalives_idle", "keepalives_interval"),
    *("prepared_statement_cache_size", "ssl", "statement_cache_size"),
)


class Database:
    """A database URL and a connection pool that is created on first use.

    Args:
        url: a database URL with any driver or none; the async driver is chosen here.
        schema: the PostgreSQL schema of Tidegate's tables; by default the search path decides.
        engine_options: passed to ``create_async_engine``.

    Attributes:
        dialect: ``postgresql``, ``mysql`` or ``sqlite``.
        name: the database name, or the absolute path of a SQLite file.

    Raises:
        InvalidConfig: the URL is malformed or names an unsupported database.
    """

    def __init__(self, url: str, schema: str | None = None, **engine_options: Any) -> None:
        try:
            self.url = sa.make_url(url)
            self.dialect = DIALECTS[self.url.get_backend_name()]
        except (sa.exc.ArgumentError, KeyError, ValueError):
            raise InvalidConfig(
                "The database URL is not valid. Use postgresql://USER:PASSWORD@HOST/NAME, "
                "mysql://USER:PASSWORD@HOST/NAME or sqlite:///PATH."
            ) from None
        if "@" in (self.url.host or ""):
            raise InvalidConfig("The database password contains '@'. Write it as %40 in the URL.")
        if schema is not None and self.dialect != "postgresql":
            raise InvalidConfig("events.database.schema applies to PostgreSQL only. Remove it.")
        self.schema = schema
        self.name = self.url.database or ""
        if self.dialect == "sqlite":
            if "uri" in self.url.query:
                self.name = unquote(self.name.removeprefix("file:"))
            if self.name in ("", ":memory:") or self.url.query.get("mode") == "memory":
                raise InvalidConfig(
                    "An in-memory SQLite database cannot be shared between connections. "
                    "Use a file: sqlite:///PATH."
                )
            self.name = str(Path(self.name).resolve())
        self._options = engine_options
        self._engine: AsyncEngine | None = None

    def __str__(self) -> str:
        if self.dialect == "sqlite":
            return self.name
        return self.url.set(query={}).render_as_string(hide_password=True)

    @property
    def engine(self) -> AsyncEngine:
        """The connection pool. Raises `MissingExtra` if the driver is not installed."""
        if self._engine is None:
            self._engine = self._create_engine()
        return self._engine

    async def close(self) -> None:
        """Close the pool. The next use creates a new one."""
        engine, self._engine = self._engine, None
        if engine is not None:
            if self.dialect == "postgresql":  # asyncpg would wait for the server, with no timeout
                sa.event.listen(engine.pool, "close", lambda connection, _: self._abort(connection))
            await engine.dispose()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[AsyncConnection]:
        """Borrow a connection for at most `TIMEOUT` seconds.

        Raises:
            SchemaMismatch: a table is missing.
            DatabaseUnavailable: connecting or a statement failed.
        """
        engine, watchdog = self.engine, None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT
        try:
            async with asyncio.timeout_at(deadline), engine.connect() as connection:
                # SQLAlchemy shields its final rollback from cancellation, and so from the timeout.
                raw = (await connection.get_raw_connection()).dbapi_connection
                watchdog = loop.call_at(deadline + _CANCEL_TIMEOUT, self._abort, raw)
                yield connection
        except Exception as error:
            if watchdog is not None and not isinstance(error, sa.exc.DBAPIError | OSError):
                raise
            raise self.translate(error) from error
        finally:
            if watchdog is not None:
                watchdog.cancel()

    def translate(self, error: Exception) -> SchemaMismatch | DatabaseUnavailable:
        """Return the Tidegate error for a driver's error."""
        if is_missing_table(error):
            return self.missing_tables()
        cause = getattr(error, "orig", error)
        reason = str(cause).partition("\n")[0] or type(cause).__name__
        return DatabaseUnavailable(f"Cannot use the database {self}: {reason}")

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[AsyncConnection]:
        """Like `connect`, in a write transaction that commits on success."""
        async with self.connect() as connection, connection.begin():
            if self.dialect == "sqlite":
                # Upgrading a read lock later would fail at once instead of waiting.
                await connection.exec_driver_sql("BEGIN IMMEDIATE")
            yield connection

    def now(self, offset: float = 0.0) -> sa.ColumnElement[datetime]:
        """Return an expression for the database's UTC time plus ``offset`` seconds."""
        time = sa.DateTime(timezone=True)
        if self.dialect == "postgresql":
            now = sa.func.statement_timestamp(type_=time)
            return now + timedelta(seconds=offset) if offset else now
        if self.dialect == "mysql":
            return sa.func.timestampadd(
                sa.text("MICROSECOND"), round(offset * 1e6), sa.text("UTC_TIMESTAMP(6)"), type_=time
            )
        return sa.func.strftime("%Y-%m-%d %H:%M:%f000", "now", f"{offset:.3f} seconds", type_=time)

    def missing_tables(self) -> SchemaMismatch:
        """Return the error for a database without Tidegate's tables."""
        return SchemaMismatch(
            f"Tidegate's tables are missing in {self}. Create them with `tidegate db upgrade`."
        )

    def _abort(self, connection: Any) -> None:
        """Close a DBAPI connection's socket without waiting for the server."""
        if self.dialect == "postgresql":
            connection.driver_connection.terminate()
        elif self.dialect == "mysql":
            connection.driver_connection.close()

    def _create_engine(self) -> AsyncEngine:
        driver, extra = _DRIVERS[self.dialect]
        if importlib.util.find_spec(driver) is None:
            raise MissingExtra(driver, extra)
        url = self.url.set(drivername=f"{self.dialect}+{driver}")
        options: dict[str, Any] = {"hide_parameters": True}
        if self.dialect == "sqlite":
            url = url.set(database=self.name, query={})
            options["connect_args"] = {"timeout": _CONNECT_TIMEOUT}
        elif self.dialect == "mysql":
            options["isolation_level"] = "READ COMMITTED"
            options["pool_recycle"] = TIMEOUT
            options["connect_args"] = {
                "connect_timeout": _CONNECT_TIMEOUT,
                # Releases the locks of a frozen process.
                "init_command": f"SET SESSION wait_timeout = {2 * TIMEOUT:.0f}",
            }
        else:
            dsn = url.set(drivername="postgresql").difference_update_query(_FOREIGN_OPTIONS)
            if ssl := url.query.get("ssl"):
                mode = {"true": "require", "false": "disable"}.get(str(ssl).lower(), str(ssl))
                dsn = dsn.update_query_dict({"sslmode": mode})
            url = sa.URL.create(url.drivername, database=url.database)
            options["isolation_level"] = "READ COMMITTED"
            options["connect_args"] = {
                "dsn": dsn.render_as_string(hide_password=False),
                "timeout": _CONNECT_TIMEOUT,
                # Unnamed statements work through PgBouncer, and no plan made for an empty queue
                # is reused for a full one.
                "statement_cache_size": 0,
                "prepared_statement_cache_size": 0,
                "prepared_statement_name_func": lambda: "",
            }
        return create_async_engine(url, **options | self._options)


def as_utc(time: datetime) -> datetime:
    """Return a stored time in UTC. MySQL and SQLite return it without a zone."""
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)


def is_missing_table(error: BaseException) -> bool:
    """Return whether an error of any driver reports a missing Tidegate table."""
    cause = getattr(error, "orig", None) or error.__cause__ or error
    state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
    missing = state == "42P01" or cause.args[:1] == (1146,) or "no such table" in str(cause)
    return missing and "tidegate_" in str(cause)
