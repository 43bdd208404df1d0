"""Ends the transaction of a synchronous handler that has exceeded its ``timeout``."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tidegate.backends.sql.pool import get_watch

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from tidegate.backends.sql.watchdog import ConnectionWatch
    from tidegate.events.consume.handlers import Handler
    from tidegate.events.model.envelope import Envelope


class AbortableCall:
    """One call with ``tx``. Its thread may never return, and the retry needs its locks.

    A session is not thread-safe, so `abort` uses only the driver's connection or its socket.
    """

    def __init__(self, call: Handler) -> None:
        self._call = call
        self._lock = threading.Lock()  # keeps the connection out of its pool during an abort
        # While the handler runs, one of these is set.
        self._watch: ConnectionWatch | None = None
        self._sqlite: Any = None
        self._is_aborted = False

    def __call__(self, envelope: Envelope, session: Session) -> Any:
        """Call the handler."""
        connection = session.connection()
        if connection.dialect.name == "sqlite":
            self._sqlite = connection.connection.dbapi_connection
        else:
            self._watch = get_watch(connection)
        try:
            return self._call(envelope, session)
        finally:
            with self._lock:
                self._watch = self._sqlite = None
            if self._is_aborted:
                session.invalidate()

    def abort(self) -> None:
        """If the handler still runs, roll back, and make its later writes fail. This may block."""
        with self._lock:
            if self._watch is not None:
                self._is_aborted = True
                self._watch.watchdog.abandon(self._watch)
                self._watch.abort()
            elif self._sqlite is not None:
                self._is_aborted = True
                # With check_same_thread this fails, and the rollback follows the handler's return.
                with suppress(self._sqlite.Error):
                    self._sqlite.execute("PRAGMA query_only = ON")
                    self._sqlite.rollback()
