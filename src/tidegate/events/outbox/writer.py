"""The format of an outbox row, and its insert through a DBAPI connection or Django's.

A Django process that only writes loads this module, so it must not import SQLAlchemy.
``sqlalchemy_writer.py`` adds that library's sessions and connections.
"""

# ruff: noqa: S608 - the statements are built from constants and quoted names

from __future__ import annotations

import sqlite3
import zlib
from base64 import b64encode
from contextlib import closing
from datetime import UTC, datetime
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.backends.sql.names import qualify_table
from tidegate.backends.sql.reused_ids import explain_reused_id
from tidegate.events.codec import encode
from tidegate.events.outbox.log import LOGGED_TARGETS, TARGET
from tidegate.events.outbox.notifier import Notifier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from tidegate.events.outbox.backlog_check import BacklogCheck
    from tidegate.events.outbox.log import LogWriter
    from tidegate.events.transports.base import Frame

    _Statement = tuple[str, list[Any]]
    """SQL with positional parameters, which Django's execute wrappers expect."""


SLOTS: Final = 64
"""Part of the stored format: changing it would move keys between slots and reorder them."""

EVENT_COLUMNS: Final = (
    "slot",
    "event_id",
    "event_type",
    "event_key",
    "frame",
    "targets",
    "channels",
)
QUEUED_COLUMNS: Final = (*EVENT_COLUMNS, "status", "due_at")
"""The keys of `build_row`."""

ARRAY_COLUMNS: Final = (*EVENT_COLUMNS, "status")
"""The keys of `build_arrays`."""

BINARY_COLUMNS: Final = ("event_key", "frame")
"""Sent as Base64 in arrays, which psycopg corrupts if ``standard_conforming_strings`` is off."""

HAS_TRANSACTION_ID: Final = "pg_current_xact_id() IS NOT NULL"
"""The relay's read floor on PostgreSQL requires the transaction id to exist before the row id."""

SELECT_SCHEMAS: Final = (
    "SELECT nspname::text, pg_table_is_visible(c.oid) FROM pg_class c "
    "JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'tidegate_outbox'"
)
"""The PostgreSQL schemas that have an outbox, and whether the search path leads to it."""

_STATEMENT_BYTES: Final = 6 * 1024 * 1024
"""Escaping can double it, and MariaDB's max_allowed_packet is 16 MiB by default."""

_SQLITE_ROWS: Final = 100
"""Per statement. Before version 3.32, SQLite allows 999 parameters."""

_NOW: Final = {  # as `Database.now` has it
    "postgresql": "statement_timestamp()",
    "mysql": "UTC_TIMESTAMP(6)",
    "sqlite": "strftime('%%Y-%%m-%%d %%H:%%M:%%f000', 'now')",
}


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


def build_arrays(rows: list[dict[str, Any]]) -> dict[str, list[Any]]:
    """Return undelayed rows as one PostgreSQL array per column."""
    arrays = {name: [row[name] for row in rows] for name in ARRAY_COLUMNS}
    for name in BINARY_COLUMNS:
        arrays[name] = [_encode_base64(value) for value in arrays[name]]
    return arrays


def split_rows(rows: list[dict[str, Any]], limit: int) -> Iterator[list[dict[str, Any]]]:
    """Yield batches of at most ``limit`` rows that fit into one statement."""
    row_bytes = max(len(row["frame"]) for row in rows) + 512  # with the other columns
    step = min(limit, _STATEMENT_BYTES // row_bytes) or 1
    return (rows[start : start + step] for start in range(0, len(rows), step))


def has_default_schema(schemas: Iterable[str], options: str) -> bool:
    """Return whether no outbox lies outside ``public``, and these options set no search path."""
    options = options.lower()
    return set(schemas) <= {"public"} and "search_path" not in options and "schema" not in options


class DbapiWriter:
    """Inserts rows with plain SQL, in a transaction that the caller has checked.

    Attributes:
        log: if set, undelayed rows for the gateway alone go to the log; see ``log.py``.
    """

    def __init__(
        self,
        dialect: str,
        *,
        notify: bool,
        backlog_check: BacklogCheck | None = None,
        log: LogWriter | None = None,
    ) -> None:
        self.log = log
        self.notifier = Notifier() if notify and dialect == "postgresql" else None
        self._backlog_check = backlog_check
        self._dialect = dialect

    def insert_dbapi(self, tx: Any, schema: str, rows: list[dict[str, Any]]) -> None:
        """Insert rows into the outbox or the log. The driver's errors pass through.

        Args:
            tx: a DBAPI connection, or Django's.
            schema: that of the tables, because the connection may default to a tenant's.
            rows: results of `build_row`.
        """
        is_django = hasattr(tx, "in_atomic_block")
        logged, queued = self._separate(rows)
        if queued:
            try:
                _execute_all(tx, _list_queue_inserts(self._dialect, schema, queued))
            except Exception as error:
                explain_reused_id(error)
                raise
        if logged:
            _execute_all(tx, _list_log_inserts(logged))
            if is_django:
                with tx.wrap_database_errors:
                    self._finish_logging(tx.connection, len(logged), partial(_find_first, tx))
            else:  # sqlite3 does not identify its transaction
                self._finish_logging(tx, len(logged), lambda first: first)
        if is_django and self.notifier is not None:
            self.notifier.after_django_commit(tx)
        if is_django and self._backlog_check is not None:
            self._backlog_check.after_django_commit(tx, schema)

    def _separate(
        self, rows: list[dict[str, Any]]
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the rows for the log, with its columns, and those for the outbox."""
        if self.log is None:
            return [], rows
        logged = []
        queued = []
        for row in rows:
            if row["status"] == "pending" and row["targets"] == TARGET:
                columns = {name: row[name] for name in EVENT_COLUMNS}
                logged.append(columns | {"targets": LOGGED_TARGETS})
            else:
                queued.append(row)
        return logged, queued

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


def _execute_all(tx: Any, statements: Iterator[_Statement]) -> None:
    is_qmark = isinstance(tx, sqlite3.Connection)
    with closing(tx.cursor()) as cursor:
        for sql, values in statements:
            cursor.execute(_to_qmark(sql) if is_qmark else sql, values)


def _to_qmark(sql: str) -> str:
    """Convert placeholders to the style of sqlite3."""
    return sql.replace("%s", "?").replace("%%", "%")


def _list_queue_inserts(
    dialect: str, schema: str, rows: list[dict[str, Any]]
) -> Iterator[_Statement]:
    table = qualify_table(dialect, schema, "tidegate_outbox").replace("%", "%%")
    if dialect == "postgresql":
        return _list_postgres_inserts(table, rows)
    # With VALUES, because INSERT ... SELECT would take InnoDB's table-wide AUTO-INC lock.
    formatted = [_format_due_at(row) for row in rows]
    return _list_value_inserts(dialect, table, QUEUED_COLUMNS, ("created_at",), formatted)


def _list_log_inserts(rows: list[dict[str, Any]]) -> Iterator[_Statement]:
    table = "main.tidegate_outbox_history"
    return _list_value_inserts("sqlite", table, EVENT_COLUMNS, ("created_at", "completed_at"), rows)


def _list_value_inserts(
    dialect: str,
    table: str,
    columns: tuple[str, ...],
    time_columns: tuple[str, ...],
    rows: list[dict[str, Any]],
) -> Iterator[_Statement]:
    """Yield statements with a list of values for each row. ``time_columns`` get the time."""
    names, row_sql = _format_columns(dialect, columns, time_columns)
    for batch in split_rows(rows, _SQLITE_ROWS if dialect == "sqlite" else len(rows)):
        values = [row[name] for row in batch for name in columns]
        yield f"INSERT INTO {table} ({names}) VALUES {', '.join([row_sql] * len(batch))}", values


@cache
def _format_columns(
    dialect: str, columns: tuple[str, ...], time_columns: tuple[str, ...]
) -> tuple[str, str]:
    """Return the list of names, and that of one row's values."""
    expressions = ["%s"] * len(columns) + [_NOW[dialect]] * len(time_columns)
    return ", ".join(columns + time_columns), f"({', '.join(expressions)})"


def _list_postgres_inserts(table: str, rows: list[dict[str, Any]]) -> Iterator[_Statement]:
    for batch in split_rows(rows, len(rows)):
        # Several rows are sent as arrays, which have no column for a due time.
        if len(batch) > 1 and not any(row["due_at"] for row in batch):
            arrays = build_arrays(batch)
            yield _build_array_insert(table), [arrays[name] for name in ARRAY_COLUMNS]
        else:
            for row in batch:
                yield _build_row_insert(table), [row[name] for name in QUEUED_COLUMNS]


@lru_cache(maxsize=64)
def _build_row_insert(table: str) -> str:
    placeholders = ", ".join(["%s"] * len(QUEUED_COLUMNS))
    return (
        f"INSERT INTO {table} ({', '.join(QUEUED_COLUMNS)}, created_at) "
        f"SELECT {placeholders}, {_NOW['postgresql']} WHERE {HAS_TRANSACTION_ID}"
    )


@lru_cache(maxsize=64)
def _build_array_insert(table: str) -> str:
    names = ", ".join(ARRAY_COLUMNS)
    arrays = ["%s::smallint[]" if name == "slot" else "%s::text[]" for name in ARRAY_COLUMNS]
    decoded = [
        f"decode({name}, 'base64')" if name in BINARY_COLUMNS else name for name in ARRAY_COLUMNS
    ]
    return (
        f"INSERT INTO {table} ({names}, created_at) "
        f"SELECT {', '.join(decoded)}, {_NOW['postgresql']} "
        f"FROM unnest({', '.join(arrays)}) AS given ({names}) WHERE {HAS_TRANSACTION_ID}"
    )


def _format_due_at(row: dict[str, Any]) -> dict[str, Any]:
    due_at = row["due_at"]
    return row if due_at is None else row | {"due_at": f"{due_at:%Y-%m-%d %H:%M:%S.%f}"}


def _encode_base64(value: bytes | None) -> str | None:
    return None if value is None else b64encode(value).decode()
