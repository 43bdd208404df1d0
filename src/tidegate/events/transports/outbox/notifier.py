"""Wakes PostgreSQL relays after a commit, through the connection that committed.

A ``NOTIFY`` inside the transaction would hold a server-wide lock until the commit is durable, and
so serialize all commits. One on its own waits for neither the disk nor a standby. It is only a
hint: relays also poll.
"""

from __future__ import annotations

import contextlib
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

if TYPE_CHECKING:
    from sqlalchemy.pool import ConnectionPoolEntry, PoolResetState


NOTIFY_CHANNEL: Final = "tidegate_outbox"
_NOTIFY: Final = f"NOTIFY {NOTIFY_CHANNEL}"
_PENDING: Final = "tidegate.notifier"
_TIMEOUT: Final = 1.0
_INTERVAL: Final = 0.004
"""A woken relay looks again after about this long, which covers the commits in between."""

_registration: Final = threading.Lock()


class Notifier:
    """Sends at most one notification per `_INTERVAL`."""

    def __init__(self) -> None:
        self._next = 0.0

    def after_release(self, connection: sa.Connection) -> None:
        """Notify when a connection returns to its pool, as a session's does when it commits."""
        connection.info[_PENDING] = self
        pool = connection.engine.pool
        with _registration:
            if _on_reset not in pool.dispatch.reset:
                sa.event.listen(pool, "reset", _on_reset)

    def after_django_commit(self, connection: Any) -> None:
        """Notify when the outermost ``atomic`` block commits."""
        if connection.in_atomic_block:
            connection.on_commit(partial(self._notify_django, connection))

    def notify(self, connection: Any) -> None:
        """Notify through a DBAPI connection. This never commits an open transaction."""
        now = time.monotonic()
        if now < self._next:
            return
        self._next = now + _INTERVAL
        if hasattr(getattr(connection, "driver_connection", None), "fetchval"):  # asyncpg
            with contextlib.suppress(Exception):
                connection.run_async(lambda driver: driver.execute(_NOTIFY, timeout=_TIMEOUT))
            return
        autocommit = connection.autocommit
        try:
            with contextlib.suppress(Exception):
                connection.autocommit = True  # refused inside a transaction
                with contextlib.closing(connection.cursor()) as cursor:
                    cursor.execute(_NOTIFY)
        finally:
            if connection.autocommit != autocommit:
                connection.autocommit = autocommit  # if this fails, the pool discards it

    def _notify_django(self, connection: Any) -> None:
        if getattr(connection.connection, "autocommit", False):
            self.notify(connection.connection)


def _on_reset(connection: Any, entry: ConnectionPoolEntry | None, state: PoolResetState) -> None:
    notifier = None if entry is None else entry.info.pop(_PENDING, None)
    if notifier is not None and state.asyncio_safe and not state.terminate_only:
        notifier.notify(connection)
