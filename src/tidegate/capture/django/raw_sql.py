"""Publishes for raw SQL that writes a watched table, and warns about the events that it lacks."""

from __future__ import annotations

import weakref
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

from tidegate.backends.sql.statement_text import read_text
from tidegate.capture.django.database import DjangoDatabase, get_catalog
from tidegate.capture.django.graph import get_graph
from tidegate.capture.django.internals import find_origin
from tidegate.capture.django.recording import AfterCommit
from tidegate.capture.django.transactions import enclose_statement, in_orm, needs_own_transaction
from tidegate.capture.django.unwatched import DjangoModels
from tidegate.capture.graph import Link, Role
from tidegate.capture.last_write import keep_lastval, read_row_count
from tidegate.capture.misses import Cause, count_miss
from tidegate.capture.raw_sql import (
    can_insert_events,
    count_rows,
    find_written_tables,
    publishes_by_hand,
    warn_about_raw_write,
)
from tidegate.capture.reads import record_query, recorders
from tidegate.capture.suppression import is_suppressed

if TYPE_CHECKING:
    from tidegate.capture.graph import Watch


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


def notice_raw_sql(connection: Any, sql: Any, cursor: Any = None, *, has_run: bool = True) -> None:
    """Inspect a statement that is not one of the ORM's writes. `cursor` is that of the driver."""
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
        links = _find_links(sql)
        if links and not find_origin().is_migrating:
            # A parent's row matters only to a template with a path.
            watches = [link.watch for link in links if link.role is not Role.PATH]
            is_published = has_run and _publish(connection, watches, sql, cursor)
            missed = {
                table
                for link, table in links.items()
                if link.watch.events.has_placeholders or not is_published
            }
            if missed:
                _note(connection, missed, published=False)


def _find_links(sql: str) -> dict[Link, str]:
    """Return the links that a statement may affect, each with its table."""
    if not (written := find_written_tables(sql)):
        return {}
    return {
        link: name
        for name, table in get_graph().tables.items()
        if table.name.lower() in written
        for link in table.links
        if link.watch.bulk and _may_affect(sql.lower(), link)
    }


def _publish(connection: Any, watches: list[Watch], sql: str, cursor: Any) -> bool:
    """Publish on the watches' fixed channels. Return false if that is impossible."""
    watches = [watch for watch in dict.fromkeys(watches) if watch.events.fixed_channels]
    if not watches or (count := count_rows(sql, cursor)) == 0:
        return True
    events = [event for watch in watches for event in watch.events.build_changed(count)]
    database = DjangoDatabase(connection, is_migrating=False)
    has_committed = needs_own_transaction(connection)
    token = in_orm.set(True)
    row_count = None
    try:
        row_count = read_row_count(database, sql)
        if not can_insert_events(database, sql):
            return False
        opens = _may_open_transaction(database)
        transaction = enclose_statement(connection) if opens else nullcontext()
        with transaction, database.keep_last_insert_id(), keep_lastval(database):
            connection.tidegate_store(database, events, opens_transaction=opens)
    except ImproperlyConfigured:  # no relay reads this database
        return False
    except database.errors:
        if not has_committed:  # as after a deadlock, the database may have undone the write
            raise
        return False
    finally:
        in_orm.reset(token)
        connection.tidegate_row_count = row_count
    return True


def _may_open_transaction(database: DjangoDatabase) -> bool:
    """Return false if ending a transaction of ours could commit or undo the application's."""
    connection = database.connection
    if connection.in_atomic_block or connection.vendor == "postgresql":
        return True
    if connection.vendor == "mysql":
        return not connection.get_autocommit()  # mysqlclient hides a raw BEGIN
    # Until all rows of a RETURNING have been read, on any cursor, SQLite can neither commit nor set
    # a savepoint. The events then commit with that statement.
    try:
        database.fetch_unlogged("SAVEPOINT tidegate_probe")
    except OperationalError:
        return False
    database.fetch_unlogged("RELEASE tidegate_probe")
    return True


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
