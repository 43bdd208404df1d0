"""Tells relays about new rows. It is only a hint: relays also poll.

On PostgreSQL, the connection that committed sends a ``NOTIFY`` afterwards. One inside the
transaction would hold a server-wide lock until the commit is durable, and so serialize all commits.
One on its own waits for neither the disk nor a standby.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable


NOTIFY_CHANNEL: Final = "tidegate_outbox"
SINGLE_COMMIT: Final = "single"
"""After any other payload, such as an empty one, commits may follow unannounced."""

CLAIMS_CHANNEL: Final = "tidegate_claims"
"""Notified when a relay has changed its claims, with `WAKE_UP` if sleeping relays should know."""

WAKE_UP: Final = "wake"

JOBS_CHANNEL: Final = "tidegate_jobs"
"""Notified when durable handlers have new jobs, with an encoded `NewJobs` or an empty payload."""

QUIET_SECONDS: Final = 0.004
"""How long a notifier may stay silent. A relay then reads again, which covers those commits."""

local_relays: Final[dict[Callable[[], None], str]] = {}
"""The database name of each relay in this process, by a thread-safe function that wakes it."""

_TIMEOUT: Final = 1.0


def announce_write(database: str) -> None:
    """Tell this process's relays that a row is being inserted, possibly in an open transaction."""
    for wake, name in local_relays.copy().items():
        if name == database:
            wake()


class Notifier:
    """Announces each commit until they come quickly, and then one per `QUIET_SECONDS`."""

    def __init__(self) -> None:
        self._burst_until = 0.0  # a commit before this time follows another closely
        self._silent_until = 0.0  # commits before this time send no notification

    def after_django_commit(self, connection: Any) -> None:
        """Notify when the outermost ``atomic`` block commits."""
        if connection.in_atomic_block:
            connection.on_commit(partial(self._notify_django, connection))

    def notify(self, connection: Any) -> None:
        """Notify through a DBAPI connection. This never commits an open transaction."""
        now = monotonic()
        in_burst = now < self._burst_until
        self._burst_until = now + QUIET_SECONDS
        if now < self._silent_until:
            return
        if in_burst:
            self._silent_until = now + QUIET_SECONDS
        payload = "" if in_burst else SINGLE_COMMIT
        statement = f"NOTIFY {NOTIFY_CHANNEL}, '{payload}'"
        if hasattr(getattr(connection, "driver_connection", None), "fetchval"):  # asyncpg
            with contextlib.suppress(Exception):
                connection.run_async(lambda driver: driver.execute(statement, timeout=_TIMEOUT))
            return
        autocommit = connection.autocommit
        try:
            with contextlib.suppress(Exception):
                connection.autocommit = True  # refused inside a transaction
                with contextlib.closing(connection.cursor()) as cursor:
                    cursor.execute(statement)
        finally:
            if connection.autocommit != autocommit:
                connection.autocommit = autocommit  # if this fails, the pool discards it

    def _notify_django(self, connection: Any) -> None:
        if getattr(connection.connection, "autocommit", False):
            self.notify(connection.connection)
