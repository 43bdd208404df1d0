"""Lets a writer report an outbox that no relay empties.

The check runs after the commit, on the driver's connection, so the application's ORM sees neither
its statements nor its errors. It reads the start of two indexes, and gives up if it has to wait.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

import logging
import math
import sqlite3
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.backends.postgres.schema import quote_name
from tidegate.backends.sql.database import IN_MEMORY
from tidegate.events.outbox.log import IS_LOGGED, find_progress
from tidegate.events.outbox.notifier import call_on_release

if TYPE_CHECKING:
    from collections.abc import Sequence

    import sqlalchemy as sa

    from tidegate.backends.sql.database import Database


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
    """Runs after a process's first write, and then at most once per ``interval`` seconds.

    ``command`` is the one that empties this outbox.
    """

    def __init__(self, database: Database, interval: float, command: str) -> None:
        self._database = database
        self._interval = interval
        self._command = command
        self._due_at = math.inf if database.name == IN_MEMORY else -math.inf  # monotonic
        self._lock = threading.Lock()

    def after_release(self, connection: sa.Connection, schema: str) -> None:
        """If the check is due, run it when a connection returns to its pool."""
        if monotonic() >= self._due_at:
            call_on_release(connection, self, partial(self._run, schema))

    def after_django_commit(self, connection: Any, schema: str) -> None:
        """If the check is due, run it when the outermost ``atomic`` block commits."""

        def run() -> None:
            # An earlier callback may have closed the connection, or begun a transaction.
            if connection.connection is not None and connection.autocommit:
                self._run(schema, connection.connection)

        if monotonic() >= self._due_at and connection.in_atomic_block:
            connection.on_commit(run)

    def _run(self, schema: str, connection: Any) -> None:
        with self._lock:
            if (now := monotonic()) < self._due_at:
                return
            self._due_at = now + self._interval
        try:
            overdue = self._has_overdue_row(schema, connection)
        except Exception as error:  # noqa: BLE001 - the write has succeeded
            _LOG.debug("Cannot check the outbox in %s: %r", self._database, error)
            return
        if overdue:
            _LOG.warning(
                "Events have waited in the outbox of %s for over %d minutes, and the table grows "
                "with every write. A relay may start only when somebody opens a live page. Run "
                "`%s` hourly, for example from cron; it needs tidegate[cli].",
                *(self._database, _OVERDUE_MINUTES, self._command),
            )

    def _has_overdue_logged_row(self, connection: sqlite3.Connection) -> bool:
        def execute(query: str, values: Sequence[Any]) -> list[Any]:
            return connection.execute(query, values).fetchall()

        read = find_progress(execute, self._database.name).read
        return read is not None and bool(execute(_FIND_OVERDUE_IN_LOG, [read]))

    def _has_overdue_row(self, schema: str, connection: Any) -> bool:
        dialect = self._database.dialect
        quoted = f"`{schema.replace('`', '``')}`" if dialect == "mysql" else quote_name(schema)
        query = _FIND_OVERDUE.format(table=f"{quoted}.tidegate_outbox", cutoff=_CUTOFF[dialect])
        if dialect == "sqlite":  # the application's connection would wait for other writers
            uri = f"{Path(self._database.name).as_uri()}?mode=rw"
            with closing(sqlite3.connect(uri, timeout=0.05, uri=True)) as own:
                return bool(own.execute(query).fetchall()) or self._has_overdue_logged_row(own)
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
