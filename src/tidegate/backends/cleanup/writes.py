"""Asks a connection whether its transaction has written.

A positive answer fails a handler's call, so every doubt gives a negative one. Writes to a SQLite
database without a file do not count, because a commit would not store them either.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import closing, suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

_LIBPQ_IN_TRANSACTION: Final = 2
_MYSQL_IN_TRANSACTION: Final = 1
_SQLITE_BUSY_OR_LOCKED: Final = (5, 6)
# A transaction gets its id at its first write, but also for SELECT FOR UPDATE. Its locks name the
# tables that it has tried to write, and the counters exclude a statement that matched no row.
_POSTGRES_HAS_WRITTEN: Final = """
SELECT 1 FROM pg_locks JOIN pg_class ON pg_class.oid = relation
WHERE txid_current_if_assigned() IS NOT NULL AND pid = pg_backend_pid()
    AND mode NOT IN ('AccessShareLock', 'RowShareLock')
    AND relkind = 'r' AND relpersistence <> 't' AND relnamespace <> 'pg_catalog'::regnamespace
    AND (pg_class.xmin::text::bigint = mod(txid_current_if_assigned(), 4294967296)
        OR NOT current_setting('track_counts')::boolean
        OR pg_stat_get_xact_tuples_inserted(relation) + pg_stat_get_xact_tuples_updated(relation)
            + pg_stat_get_xact_tuples_deleted(relation) > 0)
LIMIT 1
"""

_COMMENTS: Final = r"(?:[\s(]|--[^\n]*|\#[^\n]*|/\*.*?\*/)*+"
_FIRST_WORD: Final = re.compile(rf"{_COMMENTS}(\w+)", re.DOTALL)
_WRITE_AFTER_WITH: Final = re.compile(r"\)\s*(INSERT|UPDATE|DELETE|MERGE)\s", re.IGNORECASE)
_QUOTED: Final = re.compile(r"'[^']*'")
_CREATES_TEMPORARY: Final = re.compile(rf"{_COMMENTS}CREATE\s+TEMP", re.IGNORECASE | re.DOTALL)
_WRITES: Final = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE"})
_READS: Final = frozenset({"SELECT", "WITH", "SHOW", "SET", "PRAGMA", "EXPLAIN", "RELEASE"})
_MAY_COMMIT: Final = frozenset({"commit", "__exit__", "cursor", "execute", "executescript"})


class StatementLog:
    """What the statements of one SQLAlchemy transaction say about its writes."""

    def __init__(self) -> None:
        self.has_changed_rows = False
        self._has_tried_to_write = False
        self._has_temporary_table = False
        self._savepoints: dict[str, bool] = {}  # `has_changed_rows` when each was created
        # sqlite3 counts the rows of a statement with RETURNING only once they have been fetched.
        # This is its `total_changes` before that, until `_count_fetched_rows` compares it.
        self._changes_before_fetch: int | None = None

    def add(self, statement: str, cursor: Any, connection: Any) -> None:
        """Note a statement that has succeeded."""
        self._count_fetched_rows(connection)
        verb = _read_verb(statement)
        if verb in _WRITES:
            self._has_tried_to_write = True
            if cursor.rowcount != 0:
                self.has_changed_rows = True
            elif cursor.description and connection.dialect.name == "sqlite":
                self._changes_before_fetch = _read_total_changes(connection)
        elif verb == "SAVEPOINT":
            self._savepoints[statement.rsplit(maxsplit=1)[-1]] = self.has_changed_rows
        elif verb == "ROLLBACK":
            self.has_changed_rows = self._savepoints.get(statement.rsplit(maxsplit=1)[-1], False)
        elif verb not in _READS:
            self.has_changed_rows = False  # it may commit, as DDL and procedures do on MySQL
            self._has_tried_to_write = False
            if _CREATES_TEMPORARY.match(statement):
                self._has_temporary_table = True

    def has_uncommitted_writes(self, connection: Any) -> bool:
        """Confirm the log with the driver, which the application may also have used directly."""
        try:
            return not connection.invalidated and self._ask_driver(connection)
        except Exception:  # noqa: BLE001 - the connection is lost, or the driver cannot tell
            return False

    def _ask_driver(self, connection: Any) -> bool:
        self._count_fetched_rows(connection)
        driver = connection.connection.dbapi_connection
        if connection.dialect.name == "postgresql":
            # The server also sees a function's writes, but it counts those of past transactions.
            changed_nothing = self._has_tried_to_write and not self.has_changed_rows
            return not changed_nothing and _ask_postgres(driver)
        if not self.has_changed_rows:
            return False
        if hasattr(driver, "total_changes"):
            return has_uncommitted_writes(driver)
        if self._has_temporary_table:
            return False
        if hasattr(driver, "server_status"):  # PyMySQL
            driver.ping(reconnect=False)  # the status is stale after a statement that returns rows
            return bool(driver.server_status & _MYSQL_IN_TRANSACTION)
        return not connection.dialect.detect_autocommit_setting(driver)

    def _count_fetched_rows(self, connection: Any) -> None:
        if self._changes_before_fetch is not None:
            self.has_changed_rows |= _read_total_changes(connection) > self._changes_before_fetch
            self._changes_before_fetch = None


def is_write(statement: str) -> bool:
    """Return whether a statement tries to change rows."""
    return _read_verb(statement) in _WRITES


def _read_verb(statement: str) -> str:
    first_word = _FIRST_WORD.match(statement)
    verb = first_word[1].upper() if first_word else ""
    if verb == "WITH" and _WRITE_AFTER_WITH.search(_QUOTED.sub("", statement)):
        return "UPDATE"
    return verb


def has_unflushed_writes(session: Any) -> bool:
    """Return whether a SQLAlchemy session has added, changed or deleted rows."""
    if not session.is_active:  # a flush has failed, and rolled back
        return False
    rows = (*session.new, *session.deleted, *filter(session.is_modified, session.dirty))
    return not all(_is_in_memory(session, model) for model in set(map(type, rows)))


def _is_in_memory(session: Any, model: type) -> bool:
    """Ask the connection, because an engine's ``creator`` may ignore its URL."""
    try:
        mapper = import_module("sqlalchemy").inspect(model)
        bind = session.get_bind(mapper=mapper)
        if bind.dialect.name != "sqlite":
            return False
        if bind is bind.engine:
            bind = session.connection(bind_arguments={"mapper": mapper})
        return not _list_sqlite_files(bind.connection.dbapi_connection)
    except Exception:  # noqa: BLE001 - the session has no bind, or cannot connect
        return False


def has_uncommitted_writes(driver: Any, *, include_memory: bool = False) -> bool:
    """Ask a connection whose statements are unknown. Only psycopg and sqlite3 can tell."""
    try:
        if hasattr(getattr(driver, "info", None), "transaction_status"):
            is_open = driver.info.transaction_status == _LIBPQ_IN_TRANSACTION
            return is_open and _ask_postgres(driver)
        if not (driver.total_changes and driver.in_transaction):
            return False
        databases = _list_sqlite_files(driver)
        if "main" in databases:
            databases = ["main"]
        elif include_memory:
            databases.append("main")
        return any(_ask_sqlite(driver, database) for database in databases)
    except Exception:  # noqa: BLE001 - the connection is closed or lost, or has another driver
        return False


def list_discarded(drivers: list[Any], call: Callable[[], None]) -> list[Any]:
    """Call a function, and return the connections that it rolls back or closes without a commit.

    Drivers have no hook for a commit, and a closed connection does not say how its transaction
    ended. So this watches the thread's calls. A connection that it leaves alone may be shared, and
    its writes may be another call's.
    """
    if not drivers or sys.getprofile() is not None:  # a profiler cannot be restored
        call()
        return []
    committers: list[Any] = []
    ended: list[Any] = []

    def note_call(frame: FrameType, event: str, function: Any) -> None:
        if event in ("c_call", "call"):
            is_builtin = event == "c_call"
            name = function.__name__ if is_builtin else frame.f_code.co_name
            if name in _MAY_COMMIT or name in ("close", "rollback"):
                receiver = function.__self__ if is_builtin else frame.f_locals.get("self")
                (committers if name in _MAY_COMMIT else ended).append(receiver)

    sys.setprofile(note_call)
    try:
        call()
    finally:
        sys.setprofile(None)
    return [
        driver
        for driver in drivers
        if any(_is_driver(driver, receiver) for receiver in ended)
        and not any(_is_used(driver, receiver) for receiver in committers)
    ]


def _is_used(driver: Any, receiver: Any) -> bool:
    """Also recognize its cursors and psycopg's transactions."""
    if hasattr(type(receiver), "fetchone") or hasattr(type(receiver), "savepoint_name"):
        receiver = getattr(receiver, "connection", None)
    return _is_driver(driver, receiver)


def _is_driver(driver: Any, receiver: Any) -> bool:
    """Also recognize the connection behind a tracing proxy."""
    return receiver is driver or receiver is getattr(driver, "__wrapped__", driver)


def _read_total_changes(connection: Any) -> int:
    return int(getattr(connection.connection.driver_connection, "total_changes", 0))


def _ask_postgres(driver: Any) -> bool:
    with closing(driver.cursor()) as cursor:
        cursor.execute(_POSTGRES_HAS_WRITTEN)
        return cursor.fetchone() is not None


def _list_sqlite_files(driver: Any) -> list[str]:
    """Return the names of the connection's databases that have a file."""
    with closing(driver.cursor()) as cursor:
        cursor.row_factory = None  # the application may have set that, and `text_factory`
        databases = cursor.execute("PRAGMA database_list").fetchall()
    return [os.fsdecode(name) for _, name, file in databases if file]


def _ask_sqlite(driver: Any, database: str) -> bool:
    """Return whether the connection is writing to one of its databases.

    ``in_transaction`` is also true for a reader. But SQLite refuses a backup only to a writer.
    """
    if not _is_backup_refused(driver, database):
        return False
    # Another connection's lock may have been the reason. This read lock rules that out.
    quoted = database.replace('"', '""')
    driver.execute(f'PRAGMA "{quoted}".schema_version').fetchall()
    return _is_backup_refused(driver, database)


def _is_backup_refused(driver: Any, database: str) -> bool:
    statuses: list[int] = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise InterruptedError

    plain_class = driver.__class__.__mro__[-2]  # of the application's own copy of SQLite
    with closing(plain_class(":memory:")) as target, suppress(InterruptedError):
        driver.backup(target, pages=1, progress=stop, name=database)
    return statuses[0] in _SQLITE_BUSY_OR_LOCKED
