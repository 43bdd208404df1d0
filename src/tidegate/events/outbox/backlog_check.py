"""Lets a writer report an outbox that no relay empties.

The check runs after the commit, on the driver's connection, so the application's ORM sees neither
its statements nor its errors. It reads the start of two indexes, and gives up if it has to wait.
It imports no SQLAlchemy, and opens no connection to the application's database.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

import logging
import math
import threading
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.backends.sql.names import qualify_table
from tidegate.events.outbox.log import IS_LOGGED, find_progress

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.config.events import OutboxTransportConfig


_LOG: Final = logging.getLogger("tidegate.live")
_OVERDUE_MINUTES: Final = 90
"""Longer than a sleeping relay or an hourly cron job leaves a row."""

_CUTOFF: Final = {
    "postgresql": f"now() - interval '{_OVERDUE_MINUTES} minutes'",
    "mysql": f"UTC_TIMESTAMP() - INTERVAL {_OVERDUE_MINUTES} MINUTE",
    "sqlite": f"datetime('now', '-{_OVERDUE_MINUTES} minutes')",
}
# The comments are the timeouts of MariaDB and of MySQL.
_FIND_OVERDUE: Final = """/*M! SET STATEMENT max_statement_time = 0.25 FOR */
SELECT /*+ MAX_EXECUTION_TIME(250) */ 1 FROM (SELECT 1) one
WHERE (SELECT created_at FROM {table} WHERE status = 'pending' ORDER BY id LIMIT 1) < {cutoff}
OR (SELECT due_at FROM {table} WHERE due_at IS NOT NULL AND status <> 'dead'
    ORDER BY due_at LIMIT 1) < {cutoff}"""
_FIND_OVERDUE_IN_LOG: Final = f"""
SELECT 1 WHERE (SELECT created_at FROM tidegate_outbox_history WHERE id > ? AND {IS_LOGGED}
    ORDER BY id LIMIT 1) < {_CUTOFF["sqlite"]}"""


class BacklogCheck:
    """Runs after a process's first write, and then at most once per ``cleanup_interval``.

    Args:
        dialect: that of the database.
        name: the database's name, or the path of a SQLite file.
        config: the outbox's settings.
        label: names the database in the log.
        command: empties this outbox.
    """

    def __init__(
        self, dialect: str, name: str, config: OutboxTransportConfig, *, label: str, command: str
    ) -> None:
        self._dialect = dialect
        self._name = name
        self._interval = config.cleanup_interval
        self._label = label
        self._command = command
        self._due_at = math.inf if name == ":memory:" else -math.inf  # monotonic
        self._lock = threading.Lock()

    def is_due(self) -> bool:
        """Return whether `run` would check now."""
        return monotonic() >= self._due_at

    def after_django_commit(self, connection: Any, schema: str) -> None:
        """If the check is due, run it when the outermost ``atomic`` block commits."""

        def run() -> None:
            # An earlier callback may have closed the connection, or begun a transaction.
            driver = connection.connection
            if driver is None or not connection.autocommit:
                return
            if self._dialect != "sqlite" or not driver.in_transaction:
                self.run(schema, driver)

        if self.is_due() and connection.in_atomic_block:
            connection.on_commit(run)

    def run(self, schema: str, connection: Any) -> None:
        """Check if that is due, on a DBAPI connection whose transaction has ended."""
        with self._lock:
            if (now := monotonic()) < self._due_at:
                return
            self._due_at = now + self._interval
        try:
            overdue = self._has_overdue_row(schema, connection)
        except Exception as error:  # noqa: BLE001 - the write has succeeded
            _LOG.debug("Cannot check the outbox in %s: %r", self._label, error)
            return
        if overdue:
            _LOG.warning(
                "Events have waited in the outbox of %s for over %d minutes, and the table grows "
                "with every write. A relay may start only when somebody opens a live page. Run "
                "`%s` hourly, for example from cron; it needs tidegate[cli].",
                *(self._label, _OVERDUE_MINUTES, self._command),
            )

    def _has_overdue_row(self, schema: str, connection: Any) -> bool:
        dialect = self._dialect
        table = qualify_table(dialect, schema, "tidegate_outbox")
        query = _FIND_OVERDUE.format(table=table, cutoff=_CUTOFF[dialect])
        if dialect == "sqlite":
            return self._check_sqlite(connection, query)
        begins = dialect == "postgresql" and connection.autocommit
        with closing(connection.cursor()) as cursor:
            try:
                if begins:
                    cursor.execute("BEGIN")
                if dialect == "postgresql":
                    cursor.execute("SET LOCAL statement_timeout = 250")
                cursor.execute(query)
                return bool(cursor.fetchall())
            finally:
                if begins:
                    cursor.execute("ROLLBACK")
                else:
                    connection.rollback()

    def _check_sqlite(self, connection: Any, query: str) -> bool:
        """Run the query, and also look into the log."""
        with closing(connection.cursor()) as cursor:
            if hasattr(cursor, "row_factory"):
                cursor.row_factory = None

            def execute(sql: str, values: Sequence[Any] = ()) -> Any:
                cursor.execute(sql, values)
                return cursor.fetchall()

            ((timeout,),) = execute("PRAGMA busy_timeout")
            execute("PRAGMA busy_timeout = 50")  # the application's would wait for other writers
            try:
                if execute(query):
                    return True
                read = find_progress(execute, self._name).read
                return read is not None and bool(execute(_FIND_OVERDUE_IN_LOG, [read]))
            finally:
                execute(f"PRAGMA busy_timeout = {int(timeout)}")
                connection.rollback()  # with autocommit=False, a read begins a transaction
