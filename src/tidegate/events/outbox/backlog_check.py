"""Lets a writer notice an outbox that no relay empties, and start a relay or report it.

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
    from collections.abc import Callable, Sequence

    from tidegate.config.events import OutboxTransportConfig


_LOG: Final = logging.getLogger("tidegate.live")
_OVERDUE_SECONDS: Final = 90 * 60
"""Longer than a sleeping relay or an hourly cron job leaves a row."""

_CUTOFF: Final = {
    "postgresql": "now() - interval '{} seconds'",
    "mysql": "UTC_TIMESTAMP() - INTERVAL {} SECOND",
    "sqlite": "datetime('now', '-{} seconds')",
}
# The comments are the timeouts of MariaDB and of MySQL.
_FIND_OVERDUE: Final = """/*M! SET STATEMENT max_statement_time = 0.25 FOR */
SELECT /*+ MAX_EXECUTION_TIME(250) */ 1 FROM (SELECT 1) single_row
WHERE (SELECT created_at FROM {table} WHERE status = 'pending' ORDER BY id LIMIT 1) < {cutoff}
OR (SELECT due_at FROM {table} WHERE due_at IS NOT NULL AND status <> 'dead'
    ORDER BY due_at LIMIT 1) < {cutoff}"""
_FIND_OVERDUE_IN_LOG: Final = f"""
SELECT 1 WHERE (SELECT created_at FROM tidegate_outbox_history WHERE id > ? AND {IS_LOGGED}
    ORDER BY id LIMIT 1) < {{cutoff}}"""


class BacklogCheck:
    """Runs after a process's first write, and then at most once per ``cleanup_interval``.

    Args:
        dialect: that of the database.
        name: the database's name, or the path of a SQLite file.
        config: the outbox's settings.
        label: names the database in the log.
        command: empties this outbox.
        start_relay: returns whether it has started one, which only a server process may.
    """

    def __init__(
        self,
        dialect: str,
        name: str,
        config: OutboxTransportConfig,
        *,
        label: str,
        command: str,
        start_relay: Callable[[], bool],
    ) -> None:
        self._dialect = dialect
        self._name = name
        self._interval = config.cleanup_interval
        # A short retention makes a row overdue sooner, but only for starting a relay.
        retention = math.ceil(max(config.completed_ttl, config.cleanup_interval))
        self._start_after = min(retention, _OVERDUE_SECONDS)
        self._start_relay = start_relay
        self._label = label
        self._command = command
        # The monotonic time of the next check. A database in memory is never checked.
        self._due_at = math.inf if name == ":memory:" else -math.inf
        self._lock = threading.Lock()  # lets only one thread advance `_due_at`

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
            now = monotonic()
            if now < self._due_at:
                return
            self._due_at = now + self._interval
        try:
            overdue = self._has_older_row(schema, connection, self._start_after)
            if overdue and self._start_relay():
                _LOG.info("Starting a relay, because events wait in the outbox of %s.", self._label)
                return
            if overdue and self._start_after < _OVERDUE_SECONDS:
                overdue = self._has_older_row(schema, connection, _OVERDUE_SECONDS)
        except Exception as error:  # noqa: BLE001 - the write has succeeded
            _LOG.debug("Cannot check the outbox in %s: %r", self._label, error)
            return
        if overdue:
            _LOG.warning(
                "Events have waited in the outbox of %s for over %d minutes, and the table grows "
                "with every write. A server process with a shared broker starts a relay when it "
                "writes. If none does, run `%s` hourly, for example from cron; it needs "
                "tidegate[cli].",
                self._label,
                _OVERDUE_SECONDS // 60,
                self._command,
            )

    def _has_older_row(self, schema: str, connection: Any, seconds: int) -> bool:
        dialect = self._dialect
        table = qualify_table(dialect, schema, "tidegate_outbox")
        cutoff = _CUTOFF[dialect].format(seconds)
        query = _FIND_OVERDUE.format(table=table, cutoff=cutoff)
        if dialect == "sqlite":
            return self._check_sqlite(connection, query, _FIND_OVERDUE_IN_LOG.format(cutoff=cutoff))
        # SET LOCAL needs a transaction, which a driver in autocommit mode does not begin.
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

    def _check_sqlite(self, connection: Any, query: str, log_query: str) -> bool:
        """Look into the outbox, and then at the log's unread rows."""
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
                return read is not None and bool(execute(log_query, [read]))
            finally:
                execute(f"PRAGMA busy_timeout = {int(timeout)}")
                connection.rollback()  # with autocommit=False, a read begins a transaction
