"""Warns about raw SQL that writes a watched table, unless its transaction publishes by hand."""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from tidegate.django.origins import find_origin
from tidegate.django.recording import AfterCommit
from tidegate.django.watches import Role, index_tables
from tidegate.live.raw_sql import find_written_tables, publishes_by_hand, warn_about_raw_write
from tidegate.live.suppression import is_suppressed

if TYPE_CHECKING:
    from collections.abc import Callable


in_orm: Final = ContextVar("tidegate in ORM", default=False)
"""Set while the ORM's writes, and the events that they cause, are executed."""

_warned: Final[set[str]] = set()


class _Transaction(AfterCommit):
    """Only Django's list of commit callbacks keeps it alive, so a rollback discards it."""

    def __init__(self) -> None:
        self.tables: set[str] = set()
        self.published = False
        self.ended = False

    def __call__(self) -> None:
        self.ended = True
        for table in () if self.published else sorted(self.tables - _warned):
            _warned.add(table)
            warn_about_raw_write(table, "tidegate.django.publish()", "tidegate.django.suppress()")


def notice_raw_sql(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    """Execute a statement, as one of a connection's ``execute_wrappers``."""
    result = execute(sql, params, many, context)
    if in_orm.get():
        return result
    if not isinstance(sql, str):  # bytes, or composed with psycopg
        compose = getattr(sql, "as_string", None)
        sql = compose(context["connection"].connection) if compose else str(sql)
    if publishes_by_hand(sql) or ("tidegate_outbox" in sql and sql.startswith("INSERT")):
        if len(_warned) < len(index_tables()):
            _note(context["connection"], set(), published=True)
    elif (not sql.startswith("SELECT") or ";" in sql) and not is_suppressed():
        tables = _find_watched(sql) - _warned
        if tables and not find_origin().maintenance:
            _note(context["connection"], tables, published=False)
    return result


def _find_watched(sql: str) -> set[str]:
    if not (written := find_written_tables(sql)):
        return set()
    text = sql.lower()
    return {
        name
        for name, table in index_tables().items()
        if name.rpartition(".")[2].strip('"`').lower() in written
        for link in table.links
        if link.watch.bulk
        and (
            link.role is not Role.PATH
            or "delete" in text
            or "truncate" in text
            or ("update" in text and any(c in text for c in link.columns - {link.hops[-1].target}))
        )
    }


def _note(connection: Any, tables: set[str], *, published: bool) -> None:
    known = getattr(connection, "tidegate_transaction", lambda: None)()
    current = _Transaction() if known is None or known.ended else known
    current.tables |= tables
    current.published |= published
    if current is not known:
        connection.tidegate_transaction = weakref.ref(current)
        current.schedule(connection)
