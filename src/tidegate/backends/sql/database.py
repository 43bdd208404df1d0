"""Connections to PostgreSQL, MariaDB/MySQL and SQLite through SQLAlchemy's async engine.

One policy covers all of Tidegate's SQL connections: those that were closed while idle, have gone
silent or lead to a read-only server are replaced. `pool` and `watchdog` implement it.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import sys
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from tidegate._internal.extras import require_modules
from tidegate.backends.sql.missing_tables import EventTablesMissing, is_missing_table
from tidegate.backends.sql.reused_ids import SEQUENCE_ADVICE, is_reused_id
from tidegate.errors import (
    ConfigError,
    DatabaseUnavailable,
    InvalidConfig,
    MissingExtra,
    SchemaMismatch,
)

try:
    import sqlalchemy as sa
    from sqlalchemy.dialects import postgresql
    from sqlalchemy.ext.asyncio import create_async_engine
except ImportError:
    require_modules("sql", "sqlalchemy", "greenlet")
    raise

from tidegate.backends.sql.autocommit import detect_autocommit
from tidegate.backends.sql.drivers import (
    CONNECT_TIMEOUT,
    MySqlConnector,
    PostgresConnector,
    parse_url,
)
from tidegate.backends.sql.pool import is_read_only, watch_connection, watch_engine
from tidegate.backends.sql.pool_listeners import guard_listeners
from tidegate.backends.sql.sqlite_application import search_application
from tidegate.backends.sql.sqlite_file import follow_file, open_with_library
from tidegate.backends.sql.sqlite_gate import GatedWriter
from tidegate.backends.sql.sqlite_library import find_library, use_connection
from tidegate.backends.sql.watchdog import PROBE_TIMEOUT, SILENT, Watchdog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from contextlib import AbstractAsyncContextManager

    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine


DIALECTS: Final = {
    "postgres": "postgresql",
    "postgresql": "postgresql",
    **dict.fromkeys(("postgis", "pgsql", "psql", "timescale", "timescalegis"), "postgresql"),
    "mysqlgis": "mysql",
    "mysql2": "mysql",
    "mariadb": "mysql",
    "mysql": "mysql",
    "sqlite": "sqlite",
}
"""The SQL dialect for each URL scheme."""

IN_MEMORY: Final = ":memory:"

TIMEOUT: Final = 30.0
"""Seconds allowed for one unit of work, including the wait for a connection."""

_LOG: Final = logging.getLogger("tidegate.events")
_CANCEL_TIMEOUT: Final = 1.0
# A server that is full, or that rejects a rotated password, still serves the open connections.
_LOGIN_REFUSALS: Final = ("53300", "28000", "28P01")
_MYSQL_LOGIN_REFUSALS: Final = ((1040,), (1045,), (1203,), (1226,))
_DRIVERS: Final = {
    "postgresql": ("asyncpg", "postgres"),
    "mysql": ("asyncmy", "mysql"),
    "sqlite": ("aiosqlite", "sqlite"),
}
_SYNC_DRIVERS: Final = {
    "postgresql": {"psycopg": "psycopg", "psycopg2": "psycopg2"},
    "mysql": {"pymysql": "pymysql", "MySQLdb": "mysqldb"},
    "sqlite": {"sqlite3": "pysqlite"},
}


class Database:
    """A database URL and a connection pool that is created on first use.

    Args:
        url: a database URL with any driver or none; the async driver is chosen here.
        schema: the PostgreSQL schema of Tidegate's tables; by default the search path decides.
        allow_memory: accept in-memory SQLite, for a caller that never connects, such as a `Writer`.
        idle_timeout: seconds after which MySQL ends an idle session; twice `TIMEOUT` by default.
        engine_options: passed to ``create_async_engine``.

    Attributes:
        dialect: ``postgresql``, ``mysql`` or ``sqlite``.
        name: the database name, or the absolute path of a SQLite file.
        max_connections: limits the pool for a server, if it is set before the first use.

    Raises:
        InvalidConfig: the URL is malformed or names an unsupported database.
    """

    migration_advice = "Create them with `tidegate db upgrade`."
    max_connections: int | None = None

    def __init__(
        self,
        url: str,
        schema: str | None = None,
        *,
        allow_memory: bool = False,
        idle_timeout: float | None = None,
        **engine_options: Any,
    ) -> None:
        try:
            self.url = parse_url(url)
            self.dialect = DIALECTS[self.url.get_backend_name()]
        except sa.exc.ArgumentError, KeyError, ValueError:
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
            in_memory = self.name in ("", IN_MEMORY) or self.url.query.get("mode") == "memory"
            if in_memory and not allow_memory:
                raise InvalidConfig(
                    "An in-memory SQLite database cannot be shared between connections. "
                    "Use a file: sqlite:///PATH."
                )
            self.name = IN_MEMORY if in_memory else str(Path(self.name).resolve())
        self._configured_name = self.name
        self._options = engine_options
        self._idle_timeout = idle_timeout or 2 * TIMEOUT
        self._engine: AsyncEngine | None = None
        self._sqlite_writer = GatedWriter()
        self._watchdog = Watchdog(
            str(self), self.dialect, lambda sql: asyncio.run(self._probe(sql))
        )
        self._connector = self._build_connector()
        if self._connector.ignored and self.dialect != "sqlite":
            _report_ignored(str(self), self._connector.ignored)

    def __str__(self) -> str:
        if self.dialect == "sqlite":
            return self.name
        hosts = ",".join(self.url.normalized_query.get("host", ()))
        return self.url.set(query={}).render_as_string() + (hosts and f"?host={hosts}")

    @property
    def engine(self) -> AsyncEngine:
        """The connection pool. Raises `MissingExtra` if the driver is not installed."""
        if self._engine is None:
            engine = self._create_engine()
            guard_listeners(engine.sync_engine)
            self._engine = engine
        return self._engine

    def follow_test_database(self) -> None:
        """Switch to Django's test database if ``tidegate.django`` is installed and tests run."""
        app = sys.modules.get("tidegate.django.databases")
        name = app and app.find_test_name(self.dialect, self._configured_name)
        if name and name != self.name:
            self.name, self.url = name, self.url.set(database=name)
            self._connector = self._build_connector()

    def create_twin(self, url: str) -> Database:
        """Return a pool for another URL of this database. A fault of either replaces both pools."""
        twin = Database(url)
        twin._watchdog = self._watchdog
        return twin

    async def close(self) -> None:
        """Close the pool. The next use creates a new one."""
        engine = self._engine
        self._engine = None
        if engine is not None:
            await engine.dispose()
        self._watchdog.close()

    def create_sync_engine(self) -> sa.Engine:
        """Return a new pool for threads, with the database's default isolation level."""
        self.follow_test_database()
        drivers = _SYNC_DRIVERS[self.dialect]
        module = next(filter(importlib.util.find_spec, drivers), None)
        if module is None:
            raise InvalidConfig(
                "A plain function that takes tx needs a synchronous database driver. "
                f"Install {next(iter(drivers))}, or make the handler an async def."
            )
        if self.dialect == "sqlite":  # a fork must find no idle connection; see forking.py
            search_application(self.name)
            engine = sa.create_engine(
                self.url.set(drivername="sqlite"),
                module=find_library(self.name).build_module(),
                poolclass=sa.NullPool,
                hide_parameters=True,
            )
            open_with_library(engine, self.name)
            return engine
        options: dict[str, Any] = {"pool_size": 16, "max_overflow": -1, "hide_parameters": True}
        url, arguments = self._connector.describe_sync(drivers[module])
        engine = sa.create_engine(url, connect_args=arguments, **options)
        watch_engine(engine, self._watchdog)
        return engine

    def watch(self, connection: sa.Connection) -> None:
        """Apply the policy to the application's connection until it returns to its pool."""
        if self.dialect != "sqlite":
            watch_connection(connection, self._watchdog)

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[AsyncConnection]:
        """Borrow a connection for at most `TIMEOUT` seconds.

        Raises:
            ConfigError: the application's engine hides its TLS settings.
            SchemaMismatch: a table is missing.
            DatabaseUnavailable: connecting or a statement failed.
        """
        engine = self.engine
        watchdog = None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT
        try:
            async with (
                asyncio.timeout_at(deadline),
                self.take_turn(),
                engine.connect() as connection,
            ):
                # The final rollback is shielded from cancellation, and so from the timeout.
                raw = (await connection.get_raw_connection()).dbapi_connection
                watchdog = loop.call_at(deadline + _CANCEL_TIMEOUT, self._abort, raw)
                yield connection
        except ConfigError:
            raise
        except Exception as error:
            # SQLAlchemy does not wrap all of the drivers' errors.
            from_driver = type(error).__module__.startswith(("asyncpg.", "asyncmy."))
            failed = from_driver or isinstance(error, sa.exc.DBAPIError | OSError)
            if watchdog is not None and not failed and describe_failure(error) != SILENT:
                raise
            raise self.translate(error) from error
        finally:
            if watchdog is not None:
                watchdog.cancel()

    async def responds(self) -> bool:
        """Return whether the server answers on a new connection, if only to refuse the login."""
        try:
            await self._probe("SELECT 1")
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            if self.dialect == "mysql":
                return error.args[:1] in _MYSQL_LOGIN_REFUSALS
            return getattr(error, "sqlstate", None) in _LOGIN_REFUSALS
        return True

    def take_turn(self) -> AbstractAsyncContextManager[None]:
        """Return the context around each use of a connection, in which a subclass limits them."""
        return nullcontext()

    def translate(self, error: Exception) -> SchemaMismatch | DatabaseUnavailable:
        """Return the Tidegate error for a driver's error."""
        if is_missing_table(error):
            return self.missing_tables()
        if is_read_only(error):  # from a driver that was used directly
            self._watchdog.replace_all()
        reason = describe_failure(error)
        if self.dialect == "sqlite" and reason == "file is not a database":
            reason += ". If it is encrypted, use plain SQLite: Tidegate's connections have no key."
        if is_reused_id(error):
            reason = f"{SEQUENCE_ADVICE} ({reason})"  # first, because the relay truncates errors
        return DatabaseUnavailable(f"Cannot use the database {self}: {reason}")

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[AsyncConnection]:
        """Like `connect`, in a write transaction that commits on success."""
        async with self.connect() as connection, self._begin_on(connection):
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

    def insert_new(self, table: sa.Table) -> sa.Insert:
        """Return an INSERT that skips the rows whose key exists."""
        if self.dialect == "postgresql":
            return postgresql.insert(table).on_conflict_do_nothing()
        return table.insert().prefix_with("IGNORE" if self.dialect == "mysql" else "OR IGNORE")

    def missing_tables(self, search_path: str | None = None) -> SchemaMismatch:
        """Return the error for a database without Tidegate's tables."""
        place = str(self)
        if self.schema is not None:
            place = f"the schema {self.schema!r} of {self}"
        elif search_path is not None:
            place = f"{self}, whose search path is {search_path}"
        elif self.dialect == "postgresql":
            place = f"the search path of {self}"
        return EventTablesMissing(
            f"Tidegate's tables are missing in {place}.", self.migration_advice
        )

    def _begin_on(self, connection: AsyncConnection) -> AbstractAsyncContextManager[object]:
        if self.dialect == "sqlite":
            return self._sqlite_writer.begin(connection, self.name)
        return connection.begin()

    def _abort(self, connection: Any) -> None:
        """Close a DBAPI connection's socket without waiting for the server."""
        if self.dialect != "sqlite":
            self._connector.abort(connection.driver_connection)

    async def _open(self, **_: object) -> Any:
        return await self._connector.connect()

    async def _probe(self, statement: str) -> Sequence[Any]:
        async with asyncio.timeout(PROBE_TIMEOUT):
            connection = await self._connector.connect()
            try:
                return await self._connector.fetch(connection, statement)
            finally:
                self._connector.abort(connection)

    def _build_connector(self) -> MySqlConnector | PostgresConnector:
        if self.dialect == "mysql":
            return MySqlConnector(self.url, self._idle_timeout)
        return PostgresConnector(self.url)

    def _create_engine(self) -> AsyncEngine:
        self.follow_test_database()
        if self.name == IN_MEMORY:
            raise InvalidConfig(
                "A started bus cannot share Django's in-memory test database. "
                'Set DATABASES[...]["TEST"]["NAME"] to a file.'
            )
        driver, extra = _DRIVERS[self.dialect]
        if importlib.util.find_spec(driver) is None:
            raise MissingExtra(driver, extra)
        url = sa.URL.create(f"{self.dialect}+{driver}", database=self.name or None)
        options: dict[str, Any] = {"hide_parameters": True}
        if self.dialect == "sqlite":
            return self._create_sqlite_engine(url, options | self._options)
        if self.max_connections is not None:
            options |= {"pool_size": self.max_connections, "max_overflow": 0}
        options["isolation_level"] = "READ COMMITTED"
        options["connect_args"] = {"async_creator_fn": self._open}
        if self.dialect == "postgresql":
            # Unnamed statements work through PgBouncer, and no plan made for an empty queue
            # is reused for a full one.
            options["connect_args"] |= {
                "prepared_statement_cache_size": 0,
                "prepared_statement_name_func": lambda: "",
            }
        engine = create_async_engine(url, **options | self._options)
        watch_engine(engine.sync_engine, self._watchdog)
        if self.dialect == "postgresql":  # asyncpg would wait for the server, with no timeout
            sa.event.listen(engine.pool, "close", lambda connection, _: self._abort(connection))
        return engine

    def _create_sqlite_engine(self, url: sa.URL, options: dict[str, Any]) -> AsyncEngine:
        """Keep no idle connection; ``sqlite_watcher.py`` explains their harm."""
        from tidegate.backends.sql import sqlite_driver  # noqa: PLC0415 - an extra

        sqlite_driver.check_aiosqlite()
        search_application(self.name)
        options = {name: options[name] for name in options.keys() - {"pool_size", "max_overflow"}}
        options["poolclass"] = sa.NullPool
        arguments = {
            "timeout": CONNECT_TIMEOUT,
            "async_creator_fn": sqlite_driver.QuietConnection.open,
        }
        engine = create_async_engine(url, connect_args=arguments, **options)
        follow_file(engine.sync_engine, self.name)
        return engine


@lru_cache(maxsize=64)  # one process opens several pools for a URL
def _report_ignored(database: str, options: tuple[str, ...]) -> None:
    _LOG.warning(
        "Ignored the URL options %s for the database %s: Tidegate manages its own connections.",
        ", ".join(options),
        database,
    )


def as_utc(time: datetime) -> datetime:
    """Return a stored time in UTC. MySQL and SQLite return it without a zone."""
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)


def describe_connection(connection: sa.Connection) -> tuple[str, str | None, bool]:
    """Return the dialect, the database name or SQLite path, and whether statements autocommit."""
    pooled: Any = connection.connection
    dialect = DIALECTS.get(connection.dialect.name, connection.dialect.name)
    autocommit = detect_autocommit(connection)
    name = connection.engine.url.database
    if dialect == "sqlite":
        name = connection.exec_driver_sql("PRAGMA database_list").all()[0][2]
        if not connection.dialect.is_async:
            use_connection(name, pooled.dbapi_connection)
    return dialect, name, autocommit


def describe_failure(error: BaseException) -> str:
    """Return the server's or driver's reason, without the statement and its parameters."""
    cause = getattr(error, "orig", None) or error
    if SILENT in getattr(cause, "__notes__", ()):
        return SILENT
    if isinstance(cause, TimeoutError) and not str(cause):
        return "timed out waiting for the server. Check the network, and for long-held locks."
    return str(cause).partition("\n")[0] or type(cause).__name__
