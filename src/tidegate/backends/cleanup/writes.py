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
    AND (pg_class.xmin::text::bigint = mod(txid_current_if_assigned(), 4294967296) OR {})
LIMIT 1
"""
# It includes the connection's last transactions, until the server has reported their statistics.
_POSTGRES_COUNTER: Final = """pg_stat_get_xact_tuples_inserted(pg_class.oid)
    + pg_stat_get_xact_tuples_updated(pg_class.oid) + pg_stat_get_xact_tuples_deleted(pg_class.oid)
"""
_POSTGRES_HAS_COUNTED: Final = (
    f"NOT current_setting('track_counts')::boolean OR {_POSTGRES_COUNTER} > 0"
)
_POSTGRES_COUNTERS: Final = (
    f"SELECT oid::bigint, {_POSTGRES_COUNTER} FROM pg_class "  # noqa: S608 - a constant
    f"WHERE relkind = 'r' AND {_POSTGRES_COUNTER} > 0"
)

_COMMENTS: Final = r"(?:[\s(]|--[^\n]*|\#[^\n]*|/\*.*?\*/)*+"
_FIRST_WORD: Final = re.compile(rf"{_COMMENTS}(\w+)", re.DOTALL)
_WRITE_AFTER_WITH: Final = re.compile(r"\)\s*(INSERT|UPDATE|DELETE|MERGE)\s", re.IGNORECASE)
_QUOTED: Final = re.compile(r"'[^']*'")
_CREATES_TEMPORARY: Final = re.compile(rf"{_COMMENTS}CREATE\s+TEMP", re.IGNORECASE | re.DOTALL)
_WRITES: Final = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE"})
_READS: Final = frozenset({"SELECT", "WITH", "SHOW", "SET", "PRAGMA", "EXPLAIN", "RELEASE"})
_ENDS: Final = frozenset({"COMMIT", "END", "ABORT"})
# A name before a parenthesis, unless it is that of a table, an alias or a type.
_CALL: Final = re.compile(r"""(?:\b(?:INTO|AS)\s+|::)[\w."]+|\b(\w++)"?\s*\(""", re.IGNORECASE)
# Frequent words before a parenthesis that write nothing. Any other word only costs a query.
_HARMLESS_CALLS: Final = re.compile(
    r"ALL|AND|ANY|AS|AVG|BY|CAST|COALESCE|CONFLICT|COUNT|ELSE|EXISTS|FILTER|FROM|IN|JOIN|LOWER|MAX"
    r"|MIN|NOT|NOW|ON|OR|OVER|SELECT|SET|SUM|THEN|UNION|UPPER|USING|VALUES|WHEN|WHERE",
    re.IGNORECASE,
)
_MAY_COMMIT: Final = frozenset({"commit", "__exit__", "cursor", "execute", "executescript"})


class StatementLog:
    """What the statements of one SQLAlchemy transaction say about its writes."""

    def __init__(self) -> None:
        self.has_changed_rows = False
        self.is_prepared = False  # the server has stored it, and any connection may commit it
        self._has_tried_to_write = False
        self._has_temporary_table = False
        # `has_changed_rows` and `_has_tried_to_write` when each was created.
        self._savepoints: dict[str, tuple[bool, bool]] = {}
        # PostgreSQL's counters by table, from before the first statement that may hide a write.
        self._counters: dict[int, int] | None = None
        # sqlite3's row count omits the writes of triggers, and rows of RETURNING that have not been
        # fetched. So its `total_changes` is read before a write, and kept if the count is 0.
        self._changes_before_write = 0
        self._changes_before_fetch: int | None = None

    def expect(self, statement: str, connection: Any) -> None:
        """Read the counters that will show the writes which a statement does not report."""
        dialect = connection.dialect.name
        if self.has_changed_rows:
            return
        if dialect == "sqlite":
            self._count_fetched_rows(connection)
            self._changes_before_write = _read_total_changes(connection)
        elif dialect == "postgresql" and self._counters is None and _may_hide_write(statement):
            self._counters = _read_postgres_counters(connection.connection.dbapi_connection)

    def add(self, statement: str, cursor: Any, connection: Any) -> None:
        """Note a statement that has succeeded."""
        self._count_fetched_rows(connection)
        verb = _read_verb(statement)
        if verb in _WRITES:
            self._has_tried_to_write = True
            if cursor.rowcount != 0:
                self.has_changed_rows = True
            elif connection.dialect.name == "sqlite":
                self._changes_before_fetch = self._changes_before_write
                self.has_changed_rows |= (
                    _read_total_changes(connection) > self._changes_before_write
                )
        elif verb == "SAVEPOINT":
            name = statement.rsplit(maxsplit=1)[-1]
            self._savepoints[name] = self.has_changed_rows, self._has_tried_to_write
        elif verb == "ROLLBACK":
            name = statement.rsplit(maxsplit=1)[-1]
            unknown = False, self._has_tried_to_write
            self.has_changed_rows, self._has_tried_to_write = self._savepoints.get(name, unknown)
            self._counters = None  # the server keeps counting what was undone
        elif _may_commit(verb, connection.dialect.name):
            self.has_changed_rows = False
            self._has_tried_to_write = False
            self._counters = None
            if _CREATES_TEMPORARY.match(statement):
                self._has_temporary_table = True

    def has_uncommitted_writes(self, connection: Any) -> bool:
        """Confirm the log with the driver, which the application may also have used directly."""
        if self.is_prepared:
            return False
        try:
            return not connection.invalidated and self._ask_driver(connection)
        except Exception:  # noqa: BLE001 - the connection is lost, or the driver cannot tell
            return False

    def _ask_driver(self, connection: Any) -> bool:
        self._count_fetched_rows(connection)
        driver = connection.connection.dbapi_connection
        if connection.dialect.name == "postgresql":
            if self._has_tried_to_write and not self.has_changed_rows:
                # That statement has locked a table whose counter may be from a past transaction.
                return _ask_postgres(driver, _match_growth(self._counters))
            return _ask_postgres(driver)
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


def _may_commit(verb: str, dialect: str) -> bool:
    """On MySQL, for example, DDL and procedures do."""
    return verb in _ENDS if dialect == "postgresql" else verb not in _READS


def _may_hide_write(statement: str) -> bool:
    """Return whether a statement may change rows that its row count omits."""
    first_word = _FIRST_WORD.match(statement)
    verb = first_word[1].upper() if first_word else ""
    if verb in ("CALL", "DO", "COPY", "EXECUTE") or (verb == "WITH" and is_write(statement)):
        return True
    if verb not in _WRITES and verb not in ("SELECT", "WITH", "VALUES"):
        return False
    names = (call[1] for call in _CALL.finditer(statement) if call[1])
    return not all(map(_HARMLESS_CALLS.fullmatch, names))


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


def _read_postgres_counters(driver: Any) -> dict[int, int] | None:
    # The connection may be lost, or its transaction aborted. The application's statement says so.
    with suppress(Exception):
        if not driver.autocommit:
            with closing(driver.cursor()) as cursor:
                cursor.execute(_POSTGRES_COUNTERS)
                return {int(table): int(count) for table, count in cursor.fetchall()}
    return None


def _match_growth(counters: dict[int, int] | None) -> str:
    """Return the SQL condition that a table's counter has grown."""
    if counters is None:
        return "false"
    cases = "".join(f"WHEN {table} THEN {count} " for table, count in counters.items())
    before = f"CASE pg_class.oid::bigint {cases}ELSE 0 END" if cases else "0"
    return f"{_POSTGRES_COUNTER} > {before}"


def _ask_postgres(driver: Any, has_counted: str = _POSTGRES_HAS_COUNTED) -> bool:
    with closing(driver.cursor()) as cursor:
        cursor.execute(_POSTGRES_HAS_WRITTEN.format(has_counted))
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
