"""Recognizes the application's connections, whatever their driver."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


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
