"""Inspects the application's connections, whatever their driver."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

_LIBPQ_IN_TRANSACTION: Final = 2
_MYSQL_IN_TRANSACTION: Final = 1
# A transaction gets its id at its first write, but also for SELECT FOR UPDATE. Its locks differ.
_POSTGRES_HAS_WRITTEN: Final = """
SELECT 1 FROM pg_locks
WHERE txid_current_if_assigned() IS NOT NULL AND pid = pg_backend_pid()
    AND locktype = 'relation' AND mode NOT IN ('AccessShareLock', 'RowShareLock')
LIMIT 1
"""


def is_connection(value: object) -> bool:
    """Recognize a DB-API connection or cursor, and SQLAlchemy's sessions and connections."""
    kind = type(value)  # the object itself may be a lazy proxy, which a lookup would evaluate
    if hasattr(kind, "execute") and hasattr(kind, "fetchone"):
        return True
    runs_sql = hasattr(kind, "cursor") or hasattr(kind, "execute")
    return runs_sql and hasattr(kind, "commit") and hasattr(kind, "rollback")


def is_driver_connection(value: object) -> bool:
    """Recognize only a DB-API connection."""
    return is_connection(value) and hasattr(type(value), "cursor")


def has_uncommitted_writes(driver: Any, *, may_have_written: bool = True) -> bool:
    """Return whether closing a connection could discard a write.

    Only PostgreSQL can tell. Elsewhere, ``may_have_written`` decides for an open transaction.
    """
    try:
        if not is_in_transaction(driver):
            return False
        if not _is_psycopg(driver):
            return may_have_written
        with closing(driver.cursor()) as cursor:
            cursor.execute(_POSTGRES_HAS_WRITTEN)
            return cursor.fetchone() is not None
    except Exception:  # noqa: BLE001 - the connection is closed or lost, and its writes with it
        return False


def is_in_transaction(driver: Any) -> bool:
    """Return whether a transaction could still commit. If the driver does not say, assume so."""
    if _is_psycopg(driver):
        return bool(driver.info.transaction_status == _LIBPQ_IN_TRANSACTION)
    if hasattr(driver, "server_status"):  # PyMySQL
        return bool(driver.server_status & _MYSQL_IN_TRANSACTION)
    return bool(getattr(driver, "in_transaction", True))


def _is_psycopg(driver: Any) -> bool:
    return hasattr(getattr(driver, "info", None), "transaction_status")
