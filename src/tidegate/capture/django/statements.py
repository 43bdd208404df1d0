"""Gives each of Django's connections the three compilers that every write of the ORM crosses."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, ClassVar

from django.db import DatabaseError, DataError, IntegrityError, connections
from django.db.backends.signals import connection_created

from tidegate.capture.database import VENDORS
from tidegate.capture.django.cursors import extend_cursors
from tidegate.capture.django.database import get_catalog
from tidegate.capture.django.graph import find_table
from tidegate.capture.django.internals import (
    call_before_related_updates,
    find_origin,
    find_update_compiler,
)
from tidegate.capture.django.raw_sql import notice_raw_sql
from tidegate.capture.django.retries import FirstAttempt, Replay, RolledBack
from tidegate.capture.django.transactions import (
    Batch,
    choose_batch,
    enclose_statement,
    in_orm,
    is_autocommit,
    needs_own_transaction,
)
from tidegate.capture.django.writes import DjangoWrite
from tidegate.capture.misses import Cause, report_miss
from tidegate.capture.observation import Observation
from tidegate.capture.raw_sql import find_written_tables
from tidegate.capture.returning import build_returning
from tidegate.capture.suppression import is_suppressed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tidegate.capture.graph import Table
    from tidegate.capture.writes import Verb


def install_compilers(store: Callable[..., None]) -> None:
    """Cover this thread's connections, and those that any thread creates later.

    Args:
        store: inserts events into the outbox, as `tidegate.django.publishing.store_captured`.
    """
    if "create_connection" in vars(connections):
        return
    create = connections.create_connection
    equip = partial(_equip, store)
    # connection_created alone is too late: a thread's first write has chosen its compiler by then.
    connections.create_connection = lambda alias: equip(create(alias))
    connection_created.connect(equip, weak=False)
    for connection in connections.all(initialized_only=True):
        equip(connection)


def _equip(store: object, connection: Any, **_: object) -> Any:
    if connection.vendor in VENDORS and not hasattr(connection, "tidegate_run"):
        connection.tidegate_run = None
        connection.tidegate_row_count = None  # a `RowCount` that our statements have overwritten
        connection.tidegate_store = store
        connection.execute_wrappers.insert(0, _execute)  # Django pops from the end
        find = connection.ops.compiler
        connection.ops.compiler = lambda name: _extend(name, find(name))
        extend_cursors(connection)
    return connection


@cache
def _extend(name: str, base: type) -> type:
    mixin = _MIXINS.get(name)
    return base if mixin is None or issubclass(base, mixin) else type(name, (mixin, base), {})


class _Run:
    """One observed call of a compiler. Its connection points to it from `as_sql` to its end."""

    def __init__(self, write: DjangoWrite, batch: Batch) -> None:
        self.write = write
        self.observation = Observation(write, batch.changes)
        self.appended: str | None = None  # to each statement; None until `as_sql` has run
        self.statements: list[str] = []  # as `as_sql` has returned them
        self.rowcount = 0
        self.lastrowid: int | None = None

    def is_write(self, sql: Any) -> bool:
        """Return false for the queries that a profiler adds to a compiler, such as ``EXPLAIN``."""
        return not isinstance(sql, str) or sql in self.statements or bool(find_written_tables(sql))


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    """Execute a statement, as the outermost of a connection's ``execute_wrappers``."""
    connection = context["connection"]
    wrapper = context["cursor"]
    run = connection.tidegate_run
    if (row_count := connection.tidegate_row_count) is not None and isinstance(sql, str):
        if not row_count.outlasts(sql):
            connection.tidegate_row_count = None
        sql = row_count.substitute(sql)
    if isinstance(sql, str) and sql.startswith("SET ") and in_orm.get():
        # django-tenants sets the search path on each new cursor. In a retry, the write may follow.
        get_catalog(connection).notice_sql(sql)
        if run is None or not run.is_write(sql):
            return execute(sql, params, many, context)
    if run is None:  # none of our compilers is observing a write
        if not in_orm.get() and (other := find_update_compiler(sql)) is not None:
            return _observe_foreign_update(other, execute, sql, params, many=many, context=context)
        if in_orm.get():
            return execute(sql, params, many, context)
        return _execute_raw(execute, sql, params, many=many, context=context)
    is_write = run.is_write(sql)
    if is_write and run.appended:
        wrapper.cursor = run.observation.wrap_cursor(wrapper.cursor, run.appended)
    connection.tidegate_run = None  # the application's wrappers may run statements of their own
    try:
        result = execute(sql, params, many, context)
    finally:
        connection.tidegate_run = run
    if is_write:
        run.rowcount += wrapper.cursor.rowcount
        run.lastrowid = getattr(wrapper.cursor, "lastrowid", None)
    return result


def _execute_raw(
    execute: Callable[..., Any], sql: Any, params: Any, *, many: bool, context: Any
) -> Any:
    connection = context["connection"]
    try:
        result = execute(sql, params, many, context)
    except DataError, IntegrityError:
        if many and connection.vendor != "postgresql":  # the earlier parameter sets remain
            with suppress(DatabaseError):  # the application must get its own error
                notice_raw_sql(connection, sql)
        raise
    notice_raw_sql(connection, sql, context["cursor"].cursor)
    return result


def _observe_foreign_update(
    other: Any, execute: Callable[..., Any], sql: Any, params: Any, *, many: bool, context: Any
) -> Any:
    """Observe an update whose query chose its own compiler, as in django-postgres-extra."""
    connection = context["connection"]
    ours = connection.ops.compiler("SQLUpdateCompiler")(other.query, connection, other.using)
    ours.returning_fields = getattr(other, "returning_fields", None)

    def execute_extended() -> Any:
        extended, _ = ours.append_returning((sql, params))
        return _execute(execute, extended, params, many, context)

    return ours.intercept(execute_extended, can_repeat=False)


class _Compiler:
    verb: ClassVar[Verb]
    query: Any
    connection: Any
    _run: _Run | None = None
    _is_running = False
    """Set while the statement runs, because one of Django's entry points may call the other."""
    _compiled: Any = None
    """The result of Django's `as_sql` in the current call, before anything was appended."""
    _is_replaying = False
    """Set during a `Replay`. It reuses `_compiled`, because compiling repeats each ``pre_save``."""
    _assembled: tuple[Any, Any] = ((), ())
    """An insert's fields, and its rows of prepared values."""

    def execute_sql(self, *args: Any, **options: Any) -> Any:
        return self.intercept(partial(super().execute_sql, *args, **options))  # type: ignore[misc]

    def as_sql(self, *args: Any, **options: Any) -> Any:
        if not self._is_replaying or self._compiled is None:
            self._compiled = super().as_sql(*args, **options)  # type: ignore[misc]
        return self.append_returning(self._compiled)

    def append_returning(self, compiled: Any) -> Any:
        """Prepare the observation of a compiled statement, and add the columns that it needs."""
        statements = self._list_statements(compiled)
        if (run := self._run) is None or not all(sql for sql, _ in statements):
            return compiled
        if run.appended is None:
            run.write.is_many = len(statements) > 1
            run.write.fields, run.write.rows = self._assembled
            expressions = run.observation.prepare()
            has_own = run.write.has_returning
            run.appended = (
                build_returning(expressions, has_returning=has_own) if expressions else ""
            )
        self.connection.tidegate_run = run
        extended = [(sql + run.appended, params) for sql, params in statements]
        run.statements = [sql for sql, _ in extended]
        return extended if self.verb == "insert" else extended[0]

    def intercept(self, execute: Callable[[], Any], *, can_repeat: bool = True) -> Any:
        """Run and observe a write. ``can_repeat`` says that ``execute`` enters every wrapper."""
        if self._is_running:
            return execute()
        connection = self.connection
        outer_run = connection.tidegate_run
        connection.tidegate_run = None
        token = in_orm.set(True)
        self._is_running = True
        try:
            table = None if is_suppressed() else find_table(self.query.model)
            if table is None:
                return execute()
            has_other_wrappers = len(connection.execute_wrappers) > 1
            if can_repeat and has_other_wrappers:
                return self._observe_with_retries(table, execute)
            return self._observe(table, execute)
        finally:
            connection.tidegate_run = outer_run
            self._run = None
            self._is_running = False
            self._compiled = None
            self._is_replaying = False
            in_orm.reset(token)

    def _list_statements(self, compiled: Any) -> Any:
        """Return pairs of SQL and parameters. Only an insert compiles to a list of them."""
        return compiled if self.verb == "insert" else [compiled]

    def _get_first_sql(self, compiled: Any) -> Any:
        sql, _params = self._list_statements(compiled)[0]
        return sql

    def _observe_with_retries(self, table: Table, execute: Callable[[], Any]) -> Any:
        attempt = FirstAttempt(self.connection, self._is_compiled)
        try:
            return self._observe(table, execute, attempt)
        except RolledBack as failure:
            error = failure.error
        if self.verb == "insert" and len(self._compiled or ()) > 1:
            raise error  # in autocommit, the statements before the failed one would remain
        self._run = None
        self._is_replaying = True
        replay = Replay(
            self.connection,
            error,
            table.name,
            self._is_compiled,
            partial(self._retry, table),
            is_logged=attempt.has_sent_statement,
        )
        return replay.run(execute)

    def _is_compiled(self, sql: Any) -> bool:
        if self._compiled is None:
            return False
        return isinstance(sql, str) and self._get_first_sql(self._compiled) in sql

    def _retry(self, table: Table, execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
        """Observe the statement again. A wrapper may have added SQL before and after it."""
        original = self._get_first_sql(self._compiled)
        if original not in sql or len(self._list_statements(self._compiled)) > 1:
            # A wrapper has rewritten it, or it has several parts, so our columns have no place.
            result = execute(sql, *rest)
            report_miss(table.name, Cause.ERROR, table.reported)
            return result

        def execute_extended() -> Any:
            extended = self._get_first_sql(self.append_returning(self._compiled))
            return _execute(execute, sql.replace(original, extended, 1), *rest)

        try:
            return self._observe(table, execute_extended)
        finally:
            self._run = None

    def _observe(
        self, table: Table, execute: Callable[[], Any], attempt: FirstAttempt | None = None
    ) -> Any:
        # The update of an inherited model also runs those of its base classes. In a transaction,
        # they are published together. Otherwise each commits alone, and so releases its locks.
        has_others = bool(getattr(self.query, "related_updates", None))
        shares = has_others and not is_autocommit(self.connection)
        if (described := self._describe(table, shares=shares)) is None:
            return execute()
        write, batch = described
        transaction = enclose_statement(self.connection)
        has_own_transaction = needs_own_transaction(self.connection)
        if attempt is not None and has_own_transaction:
            transaction = attempt.hold_errors(transaction)
        if not has_others:  # the usual case
            with transaction:
                mode = getattr(self.connection, "transaction_mode", None)  # only SQLite has it
                if has_own_transaction and mode == "IMMEDIATE":
                    batch.database.note_write_lock()
                with self._publish_afterwards(write, batch):
                    return execute()
        with ExitStack() as stack:
            stack.enter_context(transaction)
            stack.enter_context(self._publish_afterwards(write, batch))
            if shares:
                stack.enter_context(batch.share())
            else:
                stack.enter_context(call_before_related_updates(self.query, stack.close))
            return execute()

    def _describe(self, table: Table, *, shares: bool) -> tuple[DjangoWrite, Batch] | None:
        """Return the statement and its batch, or ``None`` if it is to run unobserved."""
        try:
            write = DjangoWrite(self, table, self.verb)
            if not (write.links or write.list_cascades() or shares):
                return None  # without the cost of finding its origin
            origin = find_origin(self.query.model)
            write.apply_origin(origin)
            batch = choose_batch(self.connection, origin, is_retry=self._is_replaying)
        except Exception:  # noqa: BLE001 - the write must run
            report_miss(table.name, Cause.ERROR, table.reported)
            return None
        write.database = batch.database
        return (write, batch) if write.links or write.list_cascades() or shares else None

    @contextmanager
    def _publish_afterwards(self, write: DjangoWrite, batch: Batch) -> Iterator[None]:
        self._run = run = _Run(write, batch) if write.can_cause_events() else None
        try:
            yield
        except DatabaseError as error:
            if not isinstance(error, IntegrityError):
                batch.database.catalog.clear()  # outdated facts may be the cause
            raise
        finally:
            self.connection.tidegate_run = None
        if run is not None and run.appended is not None:
            run.observation.finish(run.rowcount, run.lastrowid)
        if not batch.is_shared():
            batch.publish(write.table if self.verb == "delete" else None)


class _InsertCompiler(_Compiler):
    verb = "insert"

    def assemble_as_sql(self, fields: Any, value_rows: Any) -> Any:
        """Note the values, because preparing them again would repeat each ``pre_save``."""
        self._assembled = fields, value_rows
        return super().assemble_as_sql(fields, value_rows)  # type: ignore[misc]


class _UpdateCompiler(_Compiler):
    verb = "update"

    def execute_returning_sql(self, *args: Any, **options: Any) -> Any:
        return self.intercept(partial(super().execute_returning_sql, *args, **options))  # type: ignore[misc]


class _DeleteCompiler(_Compiler):
    verb = "delete"


_MIXINS: dict[str, type] = {
    "SQLInsertCompiler": _InsertCompiler,
    "SQLUpdateCompiler": _UpdateCompiler,
    "SQLDeleteCompiler": _DeleteCompiler,
}
