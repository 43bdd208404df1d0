"""Warns about raw SQL that writes a watched table, unless its transaction publishes by hand."""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import Any, Final

from tidegate.backends.sql.statement_text import read_text
from tidegate.capture.django.database import get_catalog
from tidegate.capture.django.graph import get_graph
from tidegate.capture.django.internals import find_origin
from tidegate.capture.django.recording import AfterCommit
from tidegate.capture.django.unwatched import DjangoModels
from tidegate.capture.graph import Link, Role
from tidegate.capture.misses import Cause, count_miss
from tidegate.capture.raw_sql import find_written_tables, publishes_by_hand, warn_about_raw_write
from tidegate.capture.reads import record_query, recorders
from tidegate.capture.suppression import is_suppressed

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
        if self.published:
            return
        for table in sorted(self.tables):
            count_miss(table, Cause.RAW_SQL)
            if table not in _warned:
                _warned.add(table)
                warn_about_raw_write(
                    table, "tidegate.django.publish()", "tidegate.django.suppress()"
                )


def notice_raw_sql(connection: Any, sql: Any) -> None:
    """Inspect a statement that has run, and that was not one of the ORM's writes."""
    sql = read_text(sql, connection.connection)
    if recorders:
        record_query(sql, DjangoModels)
    is_query = sql.startswith("SELECT") and ";" not in sql
    if not is_query or "set_config" in sql:
        get_catalog(connection).notice_sql(sql)
    else:
        get_catalog(connection).notice_query()
    if publishes_by_hand(sql) or ("tidegate_outbox" in sql and sql.startswith("INSERT")):
        if get_graph().tables:
            _note(connection, set(), published=True)
    elif not (is_query or is_suppressed()):
        tables = _find_watched(sql)
        if tables and not find_origin().is_migrating:
            _note(connection, tables, published=False)


def _find_watched(sql: str) -> set[str]:
    if not (written := find_written_tables(sql)):
        return set()
    return {
        name
        for name, table in get_graph().tables.items()
        if table.name.lower() in written
        if any(link.watch.bulk and _may_affect(sql.lower(), link) for link in table.links)
    }


def _may_affect(sql: str, link: Link) -> bool:
    """Guess from a statement's text in lower case. A parent matters only if it moves or goes."""
    if link.role is not Role.PATH or "delete" in sql or "truncate" in sql:
        return True
    choosing = link.moving.keys() - link.hops[-1].target
    return "update" in sql and any(column.name in sql for column in choosing)


def _note(connection: Any, tables: set[str], *, published: bool) -> None:
    known = getattr(connection, "tidegate_transaction", lambda: None)()
    current = _Transaction() if known is None or known.ended else known
    current.tables |= tables
    current.published |= published
    if current is not known:
        connection.tidegate_transaction = weakref.ref(current)
        current.schedule(connection)
