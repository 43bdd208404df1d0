"""Inspects the application's connections, whatever their driver."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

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


def omit_connections(value: Any) -> Any:
    """Look one level into a dict or a list, where Werkzeug's ``Local`` and ``LocalStack`` store.

    Without a connection it stays the same object, in which a run may collect results for its view.
    """
    if type(value) in (dict, frozendict):
        items = value.copy()  # another thread may change it meanwhile
        kept = {key: item for key, item in items.items() if not is_connection(item)}
        return value if len(kept) == len(items) else type(value)(kept)
    if type(value) is list and any(map(is_connection, value)):
        return [item for item in value if not is_connection(item)]
    return value


def find_driver_connections(value: Any) -> list[Any]:
    """Return the DB-API connections among a value, and its items or attributes."""
    members: Iterable[Any] = ()
    if type(value) in (dict, frozendict):
        members = value.values()
    elif type(value) is list:
        members = value
    else:
        with suppress(Exception):  # it has no attributes, or is an unbound proxy
            members = vars(value).values()
    return [
        found
        for found in (value, *members)
        if hasattr(type(found), "cursor") and is_connection(found)
    ]


def has_uncommitted_writes(driver: Any, *, may_have_written: bool = True) -> bool:
    """Return whether closing a connection could discard a write.

    Only PostgreSQL can tell. Elsewhere, ``may_have_written`` decides for an open transaction.
    """
    try:
        if not _is_in_transaction(driver):
            return False
        if not _is_psycopg(driver):
            return may_have_written
        with closing(driver.cursor()) as cursor:
            cursor.execute(_POSTGRES_HAS_WRITTEN)
            return cursor.fetchone() is not None
    except Exception:  # noqa: BLE001 - the connection is closed or lost, and its writes with it
        return False


def refresh_status(driver: Any) -> None:
    """Update PyMySQL's transaction status, which is stale after a statement that returns rows."""
    if hasattr(driver, "server_status"):
        with suppress(Exception):  # the connection is lost, and its writes with it
            driver.ping(reconnect=False)


def _is_in_transaction(driver: Any) -> bool:
    """Return whether a transaction could still commit. If the driver does not say, assume so."""
    if _is_psycopg(driver):
        return bool(driver.info.transaction_status == _LIBPQ_IN_TRANSACTION)
    if hasattr(driver, "server_status"):  # PyMySQL
        return bool(driver.server_status & _MYSQL_IN_TRANSACTION)
    state = getattr(driver, "in_transaction", True)
    return bool(state() if callable(state) else state)  # peewee's database has a method


def _is_psycopg(driver: Any) -> bool:
    return hasattr(getattr(driver, "info", None), "transaction_status")
