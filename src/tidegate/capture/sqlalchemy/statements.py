"""Observes every statement of every engine, and passes on those that can affect a watched row."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.orm import FromStatement, ORMExecuteState, Session

from tidegate.backends.sql.database import DIALECTS
from tidegate.backends.sql.statement_text import read_sent_text
from tidegate.capture.catalog import may_change_search_path
from tidegate.capture.misses import Cause, report_miss
from tidegate.capture.observation import Observation
from tidegate.capture.raw_sql import count_rows, find_written_tables, publishes_by_hand
from tidegate.capture.reads import record_query, recorders
from tidegate.capture.returning import build_returning
from tidegate.capture.sqlalchemy import internals, sessions, transactions
from tidegate.capture.sqlalchemy.database import OWN_QUERY, get_catalog, is_autocommit
from tidegate.capture.sqlalchemy.graph import declarations_by_table, find_table
from tidegate.capture.sqlalchemy.unwatched import find_models
from tidegate.capture.sqlalchemy.writes import SqlalchemyWrite, list_targets, remove_alias
from tidegate.capture.suppression import is_suppressed
from tidegate.events.outbox.sessions import (
    has_rows_before_triggers,
    listen_everywhere,
    write_if_flushed,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.capture.changes import Changes
    from tidegate.capture.graph import Table


_reported: Final[set[str]] = set()
"""The logged causes of misses whose table is unknown."""


class _Target(NamedTuple):
    """A table that a statement writes."""

    source: Any  # SQLAlchemy's table, or an alias of it
    table: Table


def listen_to_statements() -> None:
    """Register all listeners, for all engines and sessions. Idempotent."""
    if not sa.event.contains(Session, "do_orm_execute", _on_session_execute):
        listen_everywhere()
        transactions.listen_to_transactions()
        sessions.listen_to_sessions()
        sa.event.listen(Session, "do_orm_execute", _on_session_execute)
        sa.event.listen(sa.Engine, "before_execute", _before_execute, retval=True)
        sa.event.listen(sa.Engine, "after_execute", _after_execute)
        sa.event.listen(sa.Engine, "before_cursor_execute", _before_cursor_execute, retval=True)
        sa.event.listen(sa.Engine, "handle_error", _on_error)


class _Observing(internals.RemembersParameters):
    """Extends the execution context of one engine's dialect. No class of SQLAlchemy is changed."""

    observations: Sequence[Observation] = ()
    own_changes: Changes | None = None
    """Set unless a flush or a bulk operation publishes this statement with others."""
    # From the cursor, which the result closes. A negative count is unknown.
    written_rows = -1
    inserted_rowid: int | None = None

    def pre_exec(self: Any) -> None:
        super().pre_exec()  # type: ignore[misc]
        if self.is_crud and not self.is_text:
            _observe(self)

    def post_exec(self: Any) -> None:
        super().post_exec()  # type: ignore[misc]
        if self.observations and self.isinsert:
            self.inserted_rowid = getattr(self.cursor, "lastrowid", None)
            if self.dialect.name == "postgresql":
                # psycopg forgets the count on closing, and watched inserts have always had it.
                self.execution_options = self.execution_options.union({"preserve_rowcount": True})
        if self.observations:
            # sqlite3 counts a returned row only when it is fetched.
            is_unfetched = isinstance(self.cursor, sqlite3.Cursor) and self.cursor.description
            self.written_rows = -1 if is_unfetched else self.rowcount


@cache
def _extend(base: type) -> type:
    return type(base.__name__, (_Observing, base), {})


def _before_execute(connection: sa.Connection, *execution: Any) -> tuple[Any, ...]:
    dialect: Any = connection.dialect
    if not issubclass(dialect.execution_ctx_cls, _Observing) and dialect.name in DIALECTS:
        dialect.execution_ctx_cls = _extend(dialect.execution_ctx_cls)
    return execution[:3]


def _on_session_execute(state: ORMExecuteState) -> sa.Result[Any] | None:
    sessions.note_use(state.session)
    is_write = isinstance(state.statement, sa.Insert | sa.Update) and state.is_orm_statement
    mapper = state.bind_mapper if is_write and state.parameters else None
    if mapper is None or not any(map(find_table, mapper.tables)):
        return None
    # The ORM sends a statement per table, and per group of rows with the same columns.
    is_many = state.is_executemany and len(state.parameters or ()) > 1
    with sessions.group_statements(state.session, is_many=is_many):
        return state.invoke_statement()


def _observe(context: Any) -> None:
    connection = context.root_connection
    if not (targets := _find_targets(context)):
        return
    operation = sessions.find_operation(connection)
    is_alone = operation is None  # then the statement publishes its own events
    operation = operation or sessions.Operation()
    # A hook of the operation may have entered `suppress` itself.
    if operation.is_quiet or (is_suppressed() and not operation.is_suppressed):
        return
    changes = operation.get_changes(connection, context.execution_options, targets[0].table)
    database: Any = changes.database
    observations = []
    for target, table in targets:
        with database.fail_open(table):
            write = SqlalchemyWrite(context, target, table, is_flush=operation.flush is not None)
            write.database = database
            if write.can_cause_events():
                if table.is_per_schema:
                    database.pin_schemas(table)
                observation = Observation(write, changes)
                observations.append(observation)
                if expressions := observation.prepare():
                    _append_returning(context, observation, expressions)
    context.observations = observations
    context.own_changes = changes if is_alone and observations else None


def _append_returning(context: Any, observation: Observation, expressions: list[str]) -> None:
    """Extend the statement, and replace its cursor with one that hides the new columns."""
    database: Any = observation.changes.database
    has_returning = bool(internals.list_returned(context.compiled))
    appended = database.format_for_driver(build_returning(expressions, has_returning=has_returning))
    context.statement += appended
    is_async = context.dialect.is_async
    context.cursor = observation.wrap_cursor(context.cursor, appended, is_async=is_async)


def _find_targets(context: Any) -> list[_Target]:
    """Return each table or alias that a statement writes, if a watched row depends on it."""
    found = []
    try:
        for target in list_targets(context.compiled):
            stored = remove_alias(target)
            if (table := find_table(stored)) is not None:
                found.append(_Target(target, table))
            elif (name := getattr(stored, "name", "")).lower() in declarations_by_table:
                # Such as a reflected copy.
                _expect_unseen_write(context, [name])
    except Exception:  # noqa: BLE001 - the write must run
        report_miss("unknown", Cause.ERROR, _reported)
    return found


def _after_execute(_connection: object, *execution: Any) -> None:
    context: Any = getattr(execution[-1], "context", None)  # a sequence returns a plain value
    if getattr(context, "observations", None):
        _finish(context)
        if context.own_changes is not None:
            sessions.publish_changes(context.own_changes)


def _finish(context: Any) -> None:
    observations = context.observations
    context.observations = ()
    is_sum = len(list_targets(context.compiled)) > 1  # of the rows in all tables
    for observation in observations:
        observation.finish(-1 if is_sum else context.written_rows, context.inserted_rowid)


def _on_error(error: sa.engine.ExceptionContext) -> None:
    context: Any = error.execution_context
    is_rejected = isinstance(error.sqlalchemy_exception, sa.exc.IntegrityError | sa.exc.DataError)
    if not is_rejected:
        get_catalog(error.dialect).clear()  # outdated facts may be the cause
    elif getattr(context, "observations", None) and context.executemany:
        # The parameter sets before the rejected one remain, unless PostgreSQL's transaction aborts.
        changes = context.observations[0].changes
        if error.dialect.name != "postgresql" or not changes.database.holds_locks():
            _finish(context)
            if context.own_changes is not None:
                sessions.publish_after_error(changes)
    elif (watches := getattr(context, "tidegate_unseen", None)) and context.executemany:
        connection = context.root_connection
        if error.dialect.name != "postgresql" or is_autocommit(connection):
            with suppress(sa.exc.SQLAlchemyError):  # the application must get its own error
                transactions.publish_unseen_write(connection, watches, "", None)


def _before_cursor_execute(
    connection: sa.Connection, _cursor: object, sent: Any, parameters: Any, context: Any, _: object
) -> tuple[Any, Any]:
    if context is None or OWN_QUERY in context.execution_options:
        return sent, parameters
    sql = read_sent_text(sent, connection)
    if recorders:
        record_query(sql, partial(find_models, connection, context))
    _notice_schema_change(connection, sql, context)
    _keep_event_order(connection, sql, context)
    _notice_unseen_writes(sql, context)
    if transactions.ROW_COUNT in connection.info:
        row_count = connection.info[transactions.ROW_COUNT]
        if not row_count.outlasts(sql):
            del connection.info[transactions.ROW_COUNT]
        sent = row_count.substitute(sql)
    return sent, parameters


def _is_raw(context: Any) -> bool:
    """Return whether the application wrote the SQL. ``columns()`` makes it pass for a query."""
    if context.is_text:
        return True
    statement = getattr(context.compiled, "statement", None)
    if isinstance(statement, FromStatement):
        statement = statement.element
    return isinstance(statement, sa.TextualSelect)


def _notice_schema_change(connection: sa.Connection, sql: str, context: Any) -> None:
    """Show the catalog a statement that may change a table, the role or the search path."""
    if _is_raw(context) or context.isddl or "set_config" in sql:
        get_catalog(connection.dialect).notice_sql(sql)
        if may_change_search_path(sql):
            sessions.publish_flushed_so_far(connection)
    elif not context.is_crud and "SAVEPOINT" not in sql:
        get_catalog(connection.dialect).notice_query()


def _keep_event_order(connection: sa.Connection, sql: str, context: Any) -> None:
    """Insert the transaction's earlier events before a statement that may publish in SQL."""
    if not context.isddl and publishes_by_hand(sql):
        transactions.note_function_call(connection)
        sessions.flush_earlier_changes(connection)
        write_if_flushed(connection)
    elif has_rows_before_triggers(connection) and _may_fire_trigger(context):
        write_if_flushed(connection)  # earlier events must precede the trigger's


def _notice_unseen_writes(sql: str, context: Any) -> None:
    """Note the tables that raw SQL or a CTE writes. No observation covers those."""
    if _is_raw(context):
        if tables := find_written_tables(sql):
            _expect_unseen_write(context, tables)
    elif ctes := getattr(context.compiled, "ctes", None):
        written = [cte.element.table for cte in ctes if cte.element.is_dml]
        _expect_unseen_write(context, {getattr(table, "name", "") for table in written})


def _expect_unseen_write(context: Any, tables: Iterable[str]) -> None:
    """Arrange the events of a statement that is about to run, or else the warning."""
    connection = context.root_connection
    # MySQL takes no other statement while it streams a result.
    is_streamed = context.execution_options.get("stream_results")
    blocks_connection = is_streamed and connection.dialect.name in ("mysql", "mariadb")
    for watch, table in transactions.find_watches(connection, tables).items():
        if watch.events.has_placeholders or blocks_connection:
            transactions.note_unseen_write(connection, {watch: table})
        if watch.events.fixed_channels and not blocks_connection:
            vars(context).setdefault("tidegate_unseen", {})[watch] = table
            # Only on this connection, so that the statements of the others cost no further call.
            if _after_unseen_write not in connection.dispatch.after_cursor_execute:
                sa.event.listen(connection, "after_cursor_execute", _after_unseen_write)


def _after_unseen_write(
    connection: sa.Connection, cursor: Any, sent: Any, _parameters: Any, context: Any, _: object
) -> None:
    if watches := getattr(context, "tidegate_unseen", None):
        sql = read_sent_text(sent, connection)
        count = count_rows(sql, cursor)
        if count != 0:
            transactions.publish_unseen_write(connection, watches, sql, count)


def _may_fire_trigger(context: Any) -> bool:
    """Return whether a statement may publish through a trigger instead of a watch."""
    may_write = _is_raw(context) or context.is_crud
    is_observed = bool(getattr(context, "observations", ()))
    return may_write and not is_observed and context.dialect.name == "postgresql"
