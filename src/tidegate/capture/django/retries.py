"""Lets an application's execute wrappers handle a failed write as they would in autocommit.

Outside ``atomic``, a watched write runs in a transaction of ours, so that its events commit with
it. A wrapper that retries statements could not retry there. So an error passes the wrappers
as a `HeldError`, and the transaction rolls back. The statement then goes through them again, in
autocommit, and fails with the real error. Each retry by a wrapper gets a new transaction.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db import Error, InterfaceError

from tidegate.backends.sql.statement_text import read_text
from tidegate.capture.django.query_log import cancel_skip, skip_entry
from tidegate.capture.raw_sql import find_written_tables
from tidegate.capture.returning import LABEL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Execute = Callable[[Any, Any, bool, Any], Any]
    Wrapper = Callable[[Execute, Any, Any, bool, Any], Any]


class HeldError(Exception):
    """Stands for a database error, so that a wrapper cleans up, but does not yet handle it."""


class RolledBack(Exception):
    """Our transaction has ended with ``error``, which no wrapper has handled."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class FirstAttempt:
    """Keeps the errors of a write's transaction from the application's wrappers."""

    def __init__(self, connection: Any, is_statement: Callable[[Any], bool]) -> None:
        self._connection = connection
        self._is_statement = is_statement
        self.has_sent_statement = False  # it stays false if BEGIN or a read of ours fails
        self._is_committed = False
        self._held: Exception | None = None  # the error of the statement that is in the wrappers

    @contextmanager
    def hold_errors(self, transaction: Any) -> Iterator[None]:
        """Run the block in our transaction, and raise `RolledBack` if a database error ends it."""
        try:
            with _surround_wrappers(self._connection, self._release, self._hold), transaction:
                self._connection.on_commit(self._note_commit)
                yield
        except Error as error:
            if self._is_committed:  # a commit callback has failed, and a retry would write twice
                raise
            raise RolledBack(error) from None

    def _note_commit(self) -> None:
        self._is_committed = True

    def _hold(self, execute: Execute, *arguments: Any) -> Any:
        if self._held is None:  # otherwise a wrapper is retrying in the failed transaction
            try:
                return execute(*arguments)
            except Error as error:
                self._held = error
        raise HeldError(f"Tidegate rolls back, and then raises this error again: {self._held}")

    def _release(self, execute: Execute, sql: Any, *arguments: Any) -> Any:
        """Raise the real error, whatever the wrappers have made of the `HeldError`."""
        if self._is_statement(sql):
            self.has_sent_statement = True
        outer, self._held = self._held, None  # a wrapper's own statement has its own error
        result = None
        try:
            result = execute(sql, *arguments)
        except Exception:
            if self._held is None:
                raise
        finally:
            error = self._held
            self._held = outer
        if error is not None:
            raise error
        return result


class Replay:
    """Shows a held error to the application's wrappers, and runs their retries.

    Args:
        connection: Django's.
        error: the first attempt's.
        table: the name of the written table.
        is_statement: tells the compiled statement from other SQL, before a wrapper has changed it.
        retry: runs and observes the statement, given the arguments of a wrapper.
        is_logged: whether Django's query log has the statement from the first attempt.
    """

    def __init__(
        self,
        connection: Any,
        error: Exception,
        table: str,
        is_statement: Callable[[Any], bool],
        retry: Wrapper,
        *,
        is_logged: bool,
    ) -> None:
        self._is_logged = is_logged
        self._connection, self._table = connection, table.lower()
        self._is_statement = is_statement
        self._retry = retry
        self._error: Exception | None = error  # until the wrappers have seen it
        self._cursor: Any = None  # the one on which Django runs the statement

    def run(self, execute: Callable[[], Any]) -> Any:
        """Call the compiler's ``execute_sql`` again, and return its result."""
        try:
            with (
                _surround_wrappers(self._connection, self._note_cursor, self._fail_or_retry),
                _postpone_reconnect(self._connection),
            ):
                return execute()
        finally:
            cancel_skip()

    def _note_cursor(
        self, execute: Execute, sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        if self._cursor is not None or not self._is_statement(sql):
            return execute(sql, params, many, context)
        self._cursor = context["cursor"]
        try:
            return execute(sql, params, many, context)
        finally:
            if self._is_logged:  # a second entry would have no SQL on psycopg
                skip_entry(self._cursor)

    def _fail_or_retry(
        self, execute: Execute, sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        connection = self._connection
        text = read_text(sql, connection.connection)
        if not self._is_write(text, context["cursor"]):
            return execute(sql, params, many, context)
        if self._error is not None:
            error = self._error
            self._error = None
            raise error
        # The wrappers are still running, and may hold a lock. So our queries must not reach them.
        wrappers = connection.execute_wrappers
        connection.execute_wrappers = []
        try:
            return self._retry(execute, text, params, many, context)
        finally:
            connection.execute_wrappers = wrappers

    def _is_write(self, sql: str, cursor: Any) -> bool:
        """Tell the statement from a wrapper's own, such as ``EXPLAIN`` or a watched write."""
        written = find_written_tables(sql)
        if not written or LABEL in sql:
            return False
        is_rewritten = cursor is self._cursor and self._table in written
        return is_rewritten or self._is_statement(sql)


@contextmanager
def _surround_wrappers(connection: Any, outermost: Wrapper, innermost: Wrapper) -> Iterator[None]:
    wrappers = connection.execute_wrappers
    wrappers.insert(0, outermost)
    wrappers.append(innermost)
    try:
        yield
    finally:
        wrappers.remove(innermost)
        wrappers.remove(outermost)


class _LostCursor:
    """Stands for a cursor of the lost connection."""

    def execute(self, *_: object) -> None:
        raise InterfaceError("the connection is closed")

    def close(self) -> None:
        """There is nothing to release."""


@contextmanager
def _postpone_reconnect(connection: Any) -> Iterator[None]:
    """Let the next statement reach the wrappers without a connection. One may wait for that."""
    own = vars(connection).get("cursor")  # set by a library such as debug-toolbar

    def restore() -> None:
        if own is None:
            vars(connection).pop("cursor", None)
        else:
            connection.cursor = own

    def create_lost_cursor() -> Any:
        restore()
        return connection.make_cursor(_LostCursor())

    if connection.connection is None:  # Django has closed it, because the rollback failed
        connection.cursor = create_lost_cursor
    try:
        yield
    finally:
        restore()
