"""Observes every statement of every engine, and passes on those that can affect a watched row."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.orm import FromStatement, ORMExecuteState, Session
from sqlalchemy.sql.lambdas import StatementLambdaElement

from tidegate.backends.sql.database import DIALECTS
from tidegate.events.transports.outbox.sessions import (
    has_delayed,
    listen_everywhere,
    write_if_flushed,
)
from tidegate.live.orm import sessions, transactions
from tidegate.live.orm.changes import Changes
from tidegate.live.orm.graph import find_plan, watches_by_table
from tidegate.live.orm.inserts import Insert, list_unreturned
from tidegate.live.orm.updates import Write, has_writing_cte
from tidegate.live.raw_sql import find_written_tables, publishes_by_hand
from tidegate.live.suppression import is_suppressed

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidegate.live.orm.graph import Plan

    _Parameters = dict[str, Any]
    _Step = Callable[[sa.CursorResult[Any]], None]


_STEPS: Final = "tidegate_steps"
"""An execution option with the functions that receive the result of an observed statement."""

_BATCH: Final = "tidegate_batch"
"""An execution option with a weak reference to the `Changes` of several parameter sets."""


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


def _on_session_execute(state: ORMExecuteState) -> sa.Result[Any] | None:
    sessions.note_use(state.session)
    statement: Any = state.statement
    if not (isinstance(statement, sa.Insert | sa.Update) and state.is_orm_statement):
        return None
    mapper = state.bind_mapper
    if mapper is None or not any(map(find_plan, mapper.tables)):
        return None
    if state.parameters:
        # The ORM sends a statement per table, and per group of rows with the same columns.
        is_many = state.is_executemany and len(state.parameters) > 1
        with sessions.group_statements(state.session, is_many=is_many):
            return state.invoke_statement()
    if statement.is_insert and statement._returning:
        # The ORM would pass on any column that is added later.
        plan = find_plan(mapper.local_table)
        if plan is not None and (missing := list_unreturned(statement, plan.columns)):
            result = state.invoke_statement(statement.returning(*missing))
            return result.columns(*range(len(result.keys()) - len(missing)))
    return None


def _before_execute(
    connection: sa.Connection,
    statement: Any,
    many: list[_Parameters],
    single: _Parameters,
    options: Mapping[str, Any],
) -> tuple[Any, list[_Parameters], _Parameters]:
    if not getattr(statement, "is_dml", False) or _STEPS in options:
        return statement, many, single
    outer = statement._resolved if isinstance(statement, StatementLambdaElement) else statement
    write = outer.element if isinstance(outer, FromStatement) else outer
    if not (targets := _list_targets(connection, write)):
        return statement, many, single
    operation = sessions.find_operation(connection)
    if operation is None:
        is_quiet = is_suppressed()
    else:  # a hook of the operation may have entered `suppress` itself
        is_quiet = operation.is_quiet or (is_suppressed() and not operation.is_suppressed)
    if is_quiet or connection.dialect.name not in DIALECTS:
        return statement, many, single
    if transactions.is_migrating(connection):
        targets = [one for one in targets if transactions.has_columns(connection, one[0])]
    if operation is None:
        changes = Changes(connection, options, is_flush=False)
    else:
        changes = operation.get_changes(connection, options)
    if operation is None and len(many) > 1:
        write = write.execution_options(**{_BATCH: weakref.ref(changes)})
    observer = _Observer(changes, targets, options, operation)
    observed, sets, steps = observer.observe(write, list(many) or [single])
    if operation is None:
        steps.append(lambda _: sessions.publish_changes(changes))
    if isinstance(outer, FromStatement):
        outer = outer._generate()
        outer.element, observed = observed, outer
    if steps:
        observed = observed.execution_options(**{_STEPS: steps})
    return (observed, sets, {}) if len(sets) > 1 else (observed, [], sets[0])


def _after_execute(
    _connection: object,
    statement: Any,
    _many: object,
    _single: object,
    _options: object,
    result: sa.CursorResult[Any],
) -> None:
    if getattr(statement, "is_dml", False):
        steps = statement._execution_options.get(_STEPS)
        while steps:  # emptied, because SQLAlchemy's cache keeps the statement
            steps.pop(0)(result)


def _on_error(error: sa.engine.ExceptionContext) -> None:
    context: Any = error.execution_context
    is_rejected = isinstance(error.sqlalchemy_exception, sa.exc.IntegrityError | sa.exc.DataError)
    # PostgreSQL aborts the transaction. The others keep the parameter sets before the rejected one.
    if is_rejected and context is not None and error.dialect.name != "postgresql":
        reference = getattr(context.invoked_statement, "_execution_options", {}).get(_BATCH)
        if (changes := reference and reference()) is not None:
            if context.isinsert:
                _note_attempted_rows(changes, context)
            sessions.publish_after_error(changes)


def _note_attempted_rows(changes: Changes, context: Any) -> None:
    """Note every row of a failed batch of inserts. Those that do not exist will have no event."""
    for plan, _ in _list_targets(changes.connection, context.invoked_statement):
        rows = [{c: one.get(c.key) for c in plan.columns} for one in context.compiled_parameters]
        changes.after_insert(plan, rows)
        if any(row[column] is None for row in rows for column in plan.key):
            transactions.note_unseen_write(changes.connection, [plan.table.name])


def _before_cursor_execute(
    connection: sa.Connection, _cursor: object, sql: str, parameters: Any, context: Any, _: object
) -> tuple[str, Any]:
    if context is None:
        return sql, parameters
    if context.is_text or context.isddl:
        transactions.note_schema_change(connection)
    if not context.isddl and publishes_by_hand(sql):
        transactions.note_function_call(connection)
        sessions.flush_earlier_changes(connection)
        write_if_flushed(connection)
    elif (context.is_text or context.is_crud) and has_delayed(connection):
        # The statement may fire a trigger that publishes. Earlier events must precede that one.
        is_observed = context.is_crud and _STEPS in context.invoked_statement._execution_options
        if connection.dialect.name == "postgresql" and not is_observed:
            write_if_flushed(connection)
    if context.is_text or has_writing_cte(context.compiled):
        tables = find_written_tables(sql)
        if context.is_crud and not context.is_text:  # its own table has been observed
            written = [cte.element for cte in context.compiled.ctes if cte.element.is_dml]
            tables = {getattr(one.table, "name", "") for one in written}
        transactions.note_unseen_write(connection, tables)
    return sql, parameters


def _list_targets(connection: sa.Connection, statement: Any) -> list[tuple[Plan, Any]]:
    """Return the plan of each table that a statement writes, and its table or alias there."""
    annotations = statement._annotations
    source = annotations.get("_emit_insert_table", annotations.get("_emit_update_table"))
    sources = [statement.table if source is None else source]
    if source is None and statement.is_update and connection.dialect.name in ("mysql", "mariadb"):
        # MySQL can set the columns of several tables.
        keys = dict(getattr(statement, "_ordered_values", None) or statement._values or ())
        tables = [key.table for key in keys if getattr(key, "table", None) is not None]
        sources = [*dict.fromkeys(tables + sources * (len(tables) < len(keys) or not keys))]
    targets = []
    for one in sources:
        target = one._deannotate() if one._annotations else one
        while isinstance(target, sa.Join):
            target = target.left
        table = target.element if isinstance(target, sa.Alias) else target
        if (plan := find_plan(table)) is not None:
            targets.append((plan, target))
        elif (name := getattr(table, "name", "")).lower() in watches_by_table:
            transactions.note_unseen_write(connection, [name])  # such as a reflected copy
    return targets


class _Observer:
    """Prepares one execution of a statement for observation."""

    def __init__(
        self,
        changes: Changes,
        targets: list[tuple[Plan, Any]],
        options: Mapping[str, Any],
        operation: sessions.Operation | None,
    ) -> None:
        self._changes, self._options = changes, options
        is_flush = changes.is_flush
        self._targets = [
            one for one in targets if is_flush or any(r.watch.bulk for r in one[0].readers)
        ]
        self._prefetch = operation.list_upcoming if operation and is_flush else None

    def observe(
        self, statement: Any, sets: list[_Parameters]
    ) -> tuple[Any, list[_Parameters], list[_Step]]:
        """Return the statement and the parameters to run, and what must receive the result."""
        steps: list[_Step] = []
        original = statement
        for plan, target in self._targets:
            if statement.is_insert:
                insert = Insert(self._changes, plan, statement, sets)
                if insert.needs_single_sets():
                    return self._run_one_by_one(original, sets)
                steps += filter(None, [insert.observe()])
                statement = insert.statement
                continue
            write = Write(self._changes, plan, statement, target, sets)
            if not write.is_relevant() or write.observe_by_key(self._prefetch):
                continue
            if len(sets) > 1:
                return self._run_one_by_one(original, sets)
            if (finish := write.lock_rows()) is not None:
                steps.append(lambda _, finish=finish: finish())  # type: ignore[misc]
            statement, sets = write.statement, write.sets
        return statement, sets, steps

    def _run_one_by_one(
        self, statement: Any, sets: list[_Parameters]
    ) -> tuple[Any, list[_Parameters], list[_Step]]:
        """Run all parameter sets but the last, because each may change what the next matches."""
        count = 0
        for parameters in sets[:-1]:
            observed, (own,), steps = self.observe(statement, [parameters])
            options = {**self._options, _STEPS: None}
            observed = observed.execution_options(**{_STEPS: steps})
            count += self._changes.connection.execute(
                observed, own, execution_options=options
            ).rowcount

        def add_count(result: Any) -> None:
            result.rowcount += count

        observed, last, steps = self.observe(statement, sets[-1:])
        return observed, last, [*steps, add_count]
