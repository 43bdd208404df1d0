"""Inserts outbox rows through the caller's session or connection."""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
import zlib
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.util import await_only

from tidegate.backends.sql.database import DIALECTS, Database, describe_connection, is_missing_table
from tidegate.errors import DatabaseUnavailable, MissingExtra, SchemaMismatch, TxRequired
from tidegate.events.codec import encode
from tidegate.events.outbox.log import LOGGED_TARGETS, TARGET
from tidegate.events.outbox.notifier import Notifier, announce_write
from tidegate.events.outbox.sessions import run_after_flush
from tidegate.events.sql.tables import Tables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from tidegate.events.outbox.backlog_check import BacklogCheck
    from tidegate.events.outbox.log import LogWriter
    from tidegate.events.transports.base import Frame


SLOTS: Final = 64
"""Part of the stored format: changing it would move keys between slots and reorder them."""

EVENT_COLUMNS: Final = (
    *("slot", "event_id", "event_type", "event_key", "frame", "targets", "channels"),
)

_STATEMENT_BYTES: Final = 6 * 1024 * 1024
"""Escaping can double it, and MariaDB's max_allowed_packet is 16 MiB by default."""

_SQLITE_ROWS: Final = 100
"""Per statement. Before version 3.32, SQLite allows 999 parameters."""

_BINARY: Final = ("event_key", "frame")
"""Sent as Base64 in arrays, which psycopg corrupts if ``standard_conforming_strings`` is off."""

_DBAPI_DRIVERS: Final = {"postgresql": "psycopg2", "mysql": "pymysql", "sqlite": "pysqlite"}
_SCHEMAS: Final = (
    "SELECT nspname::text, pg_table_is_visible(c.oid) FROM pg_class c "
    "JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'tidegate_outbox'"
)
_first_logged: Final[WeakKeyDictionary[Any, int]] = WeakKeyDictionary()  # ids, by root transaction


def build_row(frame: Frame, targets: Sequence[str]) -> dict[str, Any]:
    """Return the insert parameters for a frame."""
    envelope = frame.envelope
    key = None if envelope.key is None else envelope.key.encode()
    delayed = frame.deliver_at is not None and frame.deliver_at > datetime.now(UTC)
    return {
        "slot": zlib.crc32(key or envelope.id.encode()) % SLOTS,
        "event_id": envelope.id,
        "event_type": envelope.type,
        "event_key": key,
        "frame": encode(envelope, frame.body),
        "targets": " ".join(targets),
        "channels": " ".join(frame.channels),
        "status": "delayed" if delayed else "pending",
        "due_at": frame.deliver_at if delayed else None,
    }


class Writer:
    """Builds the statements that add or delete rows, and validates callers' transactions.

    Attributes:
        log: if set, undelayed rows for the gateway alone go to the log; see ``log.py``.
    """

    def __init__(
        self,
        database: Database,
        table: sa.Table,
        *,
        notify: bool,
        backlog_check: BacklogCheck | None = None,
        log: LogWriter | None = None,
    ) -> None:
        self.log = log
        self._backlog_check = backlog_check
        self._database = database
        self._table = table
        self.notifier = Notifier() if notify and database.dialect == "postgresql" else None
        names = (*EVENT_COLUMNS, "status", "due_at")
        values = {name: sa.bindparam(name, type_=table.c[name].type) for name in names}
        if database.dialect == "postgresql":
            self.insert = self._insert_from(sa.select(*(values[n].label(n) for n in names)))
        else:  # INSERT ... SELECT would take InnoDB's table-wide AUTO-INC lock
            self.insert = table.insert().inline().values(**values, created_at=database.now())
        # Callers' inserts name the schema, because their connection may default to a tenant's.
        self._schema = {"mysql": database.name, "sqlite": "main"}.get(
            database.dialect, table.schema
        )
        # For DBAPI connections: by statement, its SQL and its parameters' names and defaults.
        self._compiled: dict[sa.Insert, tuple[str, list[tuple[str, Any]]]] = {}

    def copy(self, source: sa.Table, ids: Sequence[int], *order: Any, **values: Any) -> sa.Insert:
        """Return a statement that appends copies of rows to the queue, with new ids."""
        columns = {name: source.c[name] for name in EVENT_COLUMNS}
        columns |= {"status": sa.literal("pending"), **values}  # type: ignore[dict-item]
        rows = sa.select(*(column.label(name) for name, column in columns.items()))
        return self._insert_from(rows.where(source.c.id.in_(ids)).order_by(*order, source.c.id))

    def delete(self, table: sa.Table, ids: Sequence[int]) -> sa.Executable:
        """Return a statement that deletes rows by id."""
        if self._database.dialect != "mysql":
            return table.delete().where(table.c.id.in_(ids))
        # With IN (...), InnoDB may scan the table and wait for other transactions' new rows.
        return sa.text(
            "DELETE t FROM JSON_TABLE(:ids, '$[*]' COLUMNS (id BIGINT PATH '$')) AS chosen "
            f"STRAIGHT_JOIN {table.name} AS t FORCE INDEX (PRIMARY) ON t.id = chosen.id"
        ).bindparams(ids=str(list(ids)))

    async def write(self, tx: Any, rows: list[dict[str, Any]]) -> None:
        """Insert rows in ``tx``. With a synchronous ``tx`` this never suspends.

        Raises:
            TxRequired: ``tx`` is not a transaction on the outbox's database.
            SchemaMismatch: the table is missing.
        """
        if isinstance(tx, scoped_session | async_scoped_session):
            tx = tx()
        with self._translate_errors():
            if isinstance(tx, AsyncSession | AsyncConnection):
                await tx.run_sync(self._write_sqlalchemy, rows)
            elif isinstance(tx, Session | sa.Connection):
                self._write_sqlalchemy(tx, rows)
            else:
                self._write_dbapi(tx, rows)

    def write_batch(self, connection: sa.Connection, rows: list[dict[str, Any]]) -> None:
        """Insert undelayed rows now, with one statement. The caller has checked the connection.

        Raises:
            SchemaMismatch: the table is missing.
        """
        self._prepare(connection, rows)
        options = {"schema_translate_map": {self._table.schema: self._schema}}
        with self._translate_errors():
            if self._database.dialect == "postgresql" and len(rows) > 1:
                arrays = _build_arrays(rows)
                connection.execute(self._insert_arrays, arrays, execution_options=options)
            elif self._database.dialect == "mysql":
                for batch in _split(rows, len(rows)):
                    values = [row | {"created_at": self._database.now()} for row in batch]
                    connection.execute(
                        self._table.insert().values(values), execution_options=options
                    )
            else:
                self.insert_rows(connection, rows, options)

    def insert_rows(
        self, connection: sa.Connection, rows: list[dict[str, Any]], options: dict[str, Any]
    ) -> None:
        """Insert rows into the outbox or the log, with execution options and no checks."""
        logged, queued = self._separate(rows)
        if queued:
            connection.execute(self.insert, queued, execution_options=options)
        if logged:
            connection.execute(self._insert_logged, logged, execution_options=options)
            find_first = partial(_first_logged.setdefault, connection.get_transaction())
            self._finish_logging(connection.connection, len(logged), find_first)

    def _separate(
        self, rows: list[dict[str, Any]]
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the rows for the log, with its columns, and those for the outbox."""
        if self.log is None:
            return [], rows
        logged, queued = [], []
        for row in rows:
            if (row["status"], row["targets"]) == ("pending", TARGET):
                columns = {name: row[name] for name in EVENT_COLUMNS}
                logged.append(columns | {"targets": LOGGED_TARGETS})
            else:
                queued.append(row)
        return logged, queued

    @cached_property
    def _insert_logged(self) -> sa.Insert:
        table, now = Tables(sa.MetaData()).history, self._database.now()
        values = {name: sa.bindparam(name, type_=table.c[name].type) for name in EVENT_COLUMNS}
        return table.insert().inline().values(**values, created_at=now, completed_at=now)

    def _finish_logging(self, driver: Any, count: int, find_first: Callable[[int], int]) -> None:
        """Use the driver's connection, so that the ORM's count of statements does not vary."""
        assert self.log is not None  # noqa: S101 - rows were logged
        with closing(driver.cursor()) as cursor:
            if isinstance(cursor, sqlite3.Cursor):
                cursor.row_factory = None

            def execute(sql: str, values: Sequence[Any]) -> Any:
                cursor.execute(sql, values)
                return cursor.fetchall()

            self.log.finish_insert(execute, count, find_first)

    @cached_property
    def _insert_arrays(self) -> sa.Insert:
        names = (*EVENT_COLUMNS, "status")
        types = {name: sa.ARRAY(self._table.c[name].type) for name in names}
        types |= dict.fromkeys(_BINARY, sa.ARRAY(sa.Text()))
        arrays = [sa.cast(sa.bindparam(name, type_=types[name]), types[name]) for name in names]
        rows = sa.func.unnest(*arrays).table_valued(*names).render_derived()
        base64: Any = sa.literal_column("'base64'")
        columns = [
            sa.func.decode(column, base64).label(column.name) if column.name in _BINARY else column
            for column in rows.c
        ]
        return self._insert_from(sa.select(*columns))

    def write_sync(self, tx: Any, rows: list[dict[str, Any]]) -> None:
        """Like `write`, for a DBAPI connection or Django's."""
        with self._translate_errors():
            self._write_dbapi(tx, rows)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if is_missing_table(error) and not isinstance(error, SchemaMismatch):
                raise self._database.missing_tables() from error
            raise

    def _insert_from(self, rows: sa.Select[*tuple[Any, ...]]) -> sa.Insert:
        if self._database.dialect == "postgresql":
            # The relay's read floor requires the transaction id to exist before the row id.
            rows = rows.where(sa.text("pg_current_xact_id() IS NOT NULL"))
        names = [*rows.selected_columns.keys(), "created_at"]
        return self._table.insert().from_select(names, rows.add_columns(self._database.now()))

    def _write_sqlalchemy(self, tx: Session | sa.Connection, rows: list[dict[str, Any]]) -> None:
        connection = tx if isinstance(tx, sa.Connection) else self._choose_connection(tx, rows)
        if not connection.in_transaction():
            connection.begin()
        dialect, name, autocommit = describe_connection(connection)
        self._check(rows, dialect, name, autocommit=autocommit)
        self._prepare(connection, rows)
        session = tx if isinstance(tx, Session) else None
        run_after_flush(session, connection, self._execute, rows)

    def _prepare(self, connection: sa.Connection, rows: list[dict[str, Any]]) -> None:
        if self._schema is None:
            found = connection.exec_driver_sql(_SCHEMAS).all()
            self._schema = self._choose_schema(found, rows, is_async=connection.dialect.is_async)
        if self.notifier is not None:
            self.notifier.after_release(connection)
        if self._backlog_check is not None:
            self._backlog_check.after_release(connection, self._schema)
        announce_write(self._database.name)

    def _execute(self, connection: sa.Connection, rows: list[dict[str, Any]]) -> None:
        options = {"schema_translate_map": {self._table.schema: self._schema}}
        with self._translate_errors():
            self.insert_rows(connection, rows, options)

    def _choose_connection(self, session: Session, rows: list[dict[str, Any]]) -> sa.Connection:
        """Return the session's connection to the outbox's database."""
        bind = None
        with suppress(sa.exc.UnboundExecutionError):
            bind = session.get_bind(clause=self.insert)
        # SQLAlchemy 2.0 has no public name for them.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
        if binds and (bind is None or not self._is_own(bind.engine.url)):
            own = {engine for engine in binds.values() if self._is_own(engine.engine.url)}
            bind = own.pop() if len(own) == 1 else bind
        if bind is None:
            raise TxRequired(
                rows[0]["event_type"],
                f"the session has no engine for {self._database}, or several. Give it a default "
                'bind, or pass tx=session.connection(bind_arguments={"mapper": Model}).',
            )
        return session.connection(bind_arguments={"bind": bind})

    def _is_own(self, url: sa.URL) -> bool:
        dialect, name = DIALECTS.get(url.get_backend_name()), url.database or ""
        if dialect == "sqlite":
            name = str(Path(name.removeprefix("file:")).resolve())
        return (dialect, name) == (self._database.dialect, self._database.name)

    def _choose_schema(
        self, found: Sequence[Any], rows: list[dict[str, Any]], *, is_async: bool = False
    ) -> str:
        """Return the PostgreSQL schema that the relay reads, given the caller's `_SCHEMAS`."""
        pairs: list[Any] = [row.values() if isinstance(row, dict) else row for row in found]
        visible: dict[str, bool] = dict(pairs)
        seen_by_caller = next((name for name in visible if visible[name]), None)
        query = str(self._database.url.query).lower()
        has_other_schema = bool(visible.keys() - {"public"})
        if has_other_schema or "search_path" in query or "schema" in query:
            # The relay's search path may differ from the caller's, so ask as the relay would.
            try:
                if is_async:
                    visible = await_only(self._read_schemas())
                else:
                    with ThreadPoolExecutor(1) as thread:
                        visible = thread.submit(asyncio.run, self._read_schemas()).result()
            except (DatabaseUnavailable, MissingExtra) as error:
                if len(visible) > 1:
                    raise TxRequired(
                        rows[0]["event_type"],
                        f"{len(visible)} schemas have an outbox table, and the relay's is unknown. "
                        f"Set schema in [events.database]. {error}",
                    ) from error
            else:
                visible = {name: True for name in visible if visible[name]}
        if not visible and seen_by_caller:
            raise SchemaMismatch(
                f"Tidegate's tables in {self._database} are in the schema {seen_by_caller!r}, "
                "which is not on the search path of Tidegate's own connections. Add "
                f"?options=-csearch_path%3D{seen_by_caller} to the database URL, or to url= of "
                f'Live. In Django, set OPTIONS["options"] to "-c search_path={seen_by_caller}".'
            )
        if not visible:
            raise self._database.missing_tables()
        return next(iter(visible))

    async def _read_schemas(self) -> dict[str, bool]:
        """Run `_SCHEMAS` with the relay's search path."""
        database = Database(self._database.url.render_as_string(hide_password=False))
        try:
            async with database.connect() as connection:
                pairs: Sequence[Any] = (await connection.exec_driver_sql(_SCHEMAS)).all()
                return dict(pairs)
        finally:
            await database.close()

    def _write_dbapi(self, tx: Any, rows: list[dict[str, Any]]) -> None:
        described = _describe(tx)
        if described is None:
            raise TxRequired(
                rows[0]["event_type"],
                f"tx is a {type(tx).__name__}. Pass a SQLAlchemy session or connection, Django's "
                "connection, or a synchronous sqlite3, psycopg or PyMySQL connection.",
            )
        dialect, name, autocommit = described
        self._database.follow_test_database()
        if self._database.dialect == "mysql" and self._schema != self._database.name:
            self._schema, self._compiled = self._database.name, {}
        self._check(rows, dialect, name, autocommit=autocommit)
        if self._schema is None:
            with closing(tx.cursor()) as cursor:
                if hasattr(cursor, "pgresult") and not hasattr(tx, "in_atomic_block"):
                    cursor.row_factory = lambda _: tuple  # psycopg 3
                cursor.execute(_SCHEMAS)
                self._schema = self._choose_schema(cursor.fetchall(), rows)
        logged, queued = self._separate(rows)
        if queued:
            _execute_all(tx, self._list_statements(dialect, self.insert, queued))
        if logged:
            _execute_all(tx, self._list_statements(dialect, self._insert_logged, logged))
            if isinstance(tx, sqlite3.Connection):  # which does not identify its transaction
                self._finish_logging(tx, len(logged), lambda first: first)
            else:
                with tx.wrap_database_errors:
                    self._finish_logging(tx.connection, len(logged), partial(_find_first, tx))
        if self.notifier is not None and hasattr(tx, "in_atomic_block"):
            self.notifier.after_django_commit(tx)
        if self._backlog_check is not None and hasattr(tx, "in_atomic_block"):
            self._backlog_check.after_django_commit(tx, self._schema)
        announce_write(self._database.name)

    def _list_statements(
        self, dialect: str, insert: sa.Insert, rows: list[dict[str, Any]]
    ) -> Iterator[tuple[str, list[Any]]]:
        """Yield inserts with positional parameters, which Django's execute wrappers expect."""
        for batch in _split(rows, _SQLITE_ROWS if dialect == "sqlite" else len(rows)):
            # PostgreSQL takes several rows as arrays, which have no column for a due time.
            is_bulk = dialect == "postgresql" and len(batch) > 1
            if is_bulk and not any(row["due_at"] for row in batch):
                sql, names = self._compile(dialect, self._insert_arrays)
                arrays = _build_arrays(batch)
                yield sql, [arrays.get(name, default) for name, default in names]
                continue
            sql, names = self._compile(dialect, insert)
            if dialect == "postgresql":
                for row in batch:
                    yield sql, [row.get(name, default) for name, default in names]
                continue
            # MySQL and SQLite get one statement with a list of values for each row.
            start, _, placeholders = sql.partition(" VALUES ")
            values = []
            for row in map(_format_due_at, batch):
                values += [row.get(name, default) for name, default in names]
            yield f"{start} VALUES {', '.join([placeholders] * len(batch))}", values

    def _compile(self, dialect: str, insert: sa.Insert) -> tuple[str, list[tuple[str, Any]]]:
        if insert not in self._compiled:
            driver: Any = sa.make_url(f"{dialect}+{_DBAPI_DRIVERS[dialect]}://").get_dialect()
            compiled: Any = insert.compile(
                dialect=driver(paramstyle="format"),
                schema_translate_map={self._table.schema: self._schema},
                render_schema_translate=True,
            )
            defaults = compiled.params
            self._compiled[insert] = str(compiled), [(n, defaults[n]) for n in compiled.positiontup]
        return self._compiled[insert]

    def _check(
        self, rows: list[dict[str, Any]], dialect: str, name: str | None, *, autocommit: bool
    ) -> None:
        database = self._database
        if dialect == "sqlite" and name != database.name:
            name = str(Path(name).resolve()) if name else ":memory:"
        # Hosts are not compared: the application may connect through a pooler or a socket.
        if dialect != database.dialect or (name and database.name and name != database.name):
            raise TxRequired(
                rows[0]["event_type"],
                f"tx is connected to the {dialect} database {name!r}, but the relay reads "
                f"{database}. Set events.database.url to the application's database.",
            )
        if autocommit:
            raise TxRequired(
                rows[0]["event_type"],
                "the connection is in AUTOCOMMIT mode, so a rollback would not undo the event. "
                "Begin a transaction first; in Django, use transaction.atomic().",
            )


class _FirstLogged(NamedTuple):
    """An ``on_commit`` callback that does nothing. Django drops it with its transaction."""

    row: int

    def __call__(self) -> None:
        pass


def _find_first(connection: Any, row: int) -> int:
    """Return the first id that the transaction of Django's connection has logged."""
    for _savepoints, callback, _robust in connection.run_on_commit:
        if isinstance(callback, _FirstLogged):
            return callback.row
    if connection.in_atomic_block:
        connection.on_commit(_FirstLogged(row))
    return row


def _execute_all(tx: Any, statements: Iterator[tuple[str, list[Any]]]) -> None:
    is_qmark = isinstance(tx, sqlite3.Connection)
    with closing(tx.cursor()) as cursor:
        for sql, values in statements:
            cursor.execute(sql.replace("%s", "?").replace("%%", "%") if is_qmark else sql, values)


def _format_due_at(row: dict[str, Any]) -> dict[str, Any]:
    due_at = row.get("due_at")
    return row if due_at is None else row | {"due_at": f"{due_at:%Y-%m-%d %H:%M:%S.%f}"}


def _split(rows: list[dict[str, Any]], limit: int) -> Iterator[list[dict[str, Any]]]:
    """Yield batches of at most ``limit`` rows that fit into one statement."""
    row_bytes = max(len(row["frame"]) for row in rows) + 512  # with the other columns
    step = min(limit, _STATEMENT_BYTES // row_bytes) or 1
    return (rows[start : start + step] for start in range(0, len(rows), step))


def _build_arrays(rows: list[dict[str, Any]]) -> dict[str, list[Any]]:
    arrays = {name: [row[name] for row in rows] for name in (*EVENT_COLUMNS, "status")}
    return arrays | {name: [*map(_encode_base64, arrays[name])] for name in _BINARY}


def _encode_base64(value: bytes | None) -> str | None:
    return None if value is None else b64encode(value).decode()


def _describe(tx: Any) -> tuple[str, str | None, bool] | None:
    """Return the dialect, database name and autocommit state of a synchronous connection."""
    if hasattr(tx, "in_atomic_block"):  # Django
        autocommit = tx.get_autocommit()
        name = _sqlite_path(tx.connection) if tx.vendor == "sqlite" else tx.settings_dict["NAME"]
        return tx.vendor, name, autocommit
    if isinstance(tx, sqlite3.Connection):
        autocommit = tx.isolation_level is None or getattr(tx, "autocommit", None) is True
        return "sqlite", _sqlite_path(tx), autocommit and not tx.in_transaction
    if inspect.iscoroutinefunction(getattr(tx, "commit", None)):
        return None
    if hasattr(getattr(tx, "info", None), "dbname"):  # psycopg 2 and 3
        return "postgresql", tx.info.dbname, tx.autocommit and not tx.info.transaction_status
    if hasattr(tx, "get_autocommit"):  # PyMySQL and mysqlclient
        in_transaction = getattr(tx, "server_status", 0) & 1  # SERVER_STATUS_IN_TRANS
        with closing(tx.cursor()) as cursor:
            cursor.execute("SELECT DATABASE() AS name")
            row = cursor.fetchone()
        name = row["name"] if isinstance(row, dict) else row[0]
        return "mysql", name, tx.get_autocommit() and not in_transaction
    return None


def _sqlite_path(connection: sqlite3.Connection) -> str:
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        return str(cursor.execute("PRAGMA database_list").fetchone()[2])
