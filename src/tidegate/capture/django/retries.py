"""Lets an application's execute wrappers handle a failed write as they would in autocommit.

Outside ``atomic``, a watched write runs in a transaction of ours, so that its events commit with
it. A wrapper that retries statements could not retry there. So an error passes the wrappers
unseen, and the transaction rolls back. The statement then goes through them again, in autocommit,
and fails with that error. Each time that a wrapper retries it, it gets a new transaction.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db import Error

from tidegate.capture.django.raw_sql import read_text
from tidegate.capture.raw_sql import find_written_tables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Execute = Callable[[Any, Any, bool, Any], Any]
    Wrapper = Callable[[Execute, Any, Any, bool, Any], Any]


class HeldError(BaseException):
    """Carries a database error past handlers of `Exception`."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class FirstAttempt:
    """Keeps the errors of a write's transaction from the application's wrappers."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._is_committed = False

    @contextmanager
    def hold_errors(self, transaction: Any) -> Iterator[None]:
        """Run the block in our transaction, and raise `HeldError` if a database error ends it."""
        try:
            with _surround_wrappers(self._connection, _release_error, _hold_error), transaction:
                self._connection.on_commit(self._note_commit)
                yield
        except Error as error:
            if self._is_committed:  # a commit callback has failed, and a retry would write twice
                raise
            raise HeldError(error) from None

    def _note_commit(self) -> None:
        self._is_committed = True


class Replay:
    """Shows a held error to the application's wrappers, and runs their retries.

    Args:
        connection: Django's.
        error: the first attempt's.
        table: the name of the written table.
        is_statement: tells the compiled statement from other SQL, before a wrapper has changed it.
        retry: runs and observes the statement, given the arguments of a wrapper.
    """

    def __init__(
        self,
        connection: Any,
        error: Exception,
        table: str,
        is_statement: Callable[[Any], bool],
        retry: Wrapper,
    ) -> None:
        self._connection, self._table = connection, table.lower()
        self._is_statement, self._retry = is_statement, retry
        self._error: Exception | None = error  # until the wrappers have seen it
        self._cursor: Any = None  # the statement's; a wrapper's own queries have another

    def run(self, execute: Callable[[], Any]) -> Any:
        """Call the compiler's ``execute_sql`` again, and return its result."""
        with _surround_wrappers(self._connection, self._note_cursor, self._fail_or_retry):
            return execute()

    def _note_cursor(
        self, execute: Execute, sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        if self._cursor is None and self._is_statement(sql):
            self._cursor = context["cursor"]
        return execute(sql, params, many, context)

    def _fail_or_retry(
        self, execute: Execute, sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        connection = self._connection
        if context["cursor"] is not self._cursor:
            return execute(sql, params, many, context)
        text = read_text(connection, sql)
        if not (self._is_statement(text) or self._table in find_written_tables(text)):
            return execute(sql, params, many, context)  # such as a wrapper's SET or EXPLAIN
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        # The wrappers are still running, and may hold a lock. So our queries must not reach them.
        wrappers, connection.execute_wrappers = connection.execute_wrappers, []
        try:
            return self._retry(execute, text, params, many, context)
        finally:
            connection.execute_wrappers = wrappers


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


def _hold_error(execute: Execute, *arguments: Any) -> Any:
    try:
        return execute(*arguments)
    except Error as error:
        raise HeldError(error) from None


def _release_error(execute: Execute, *arguments: Any) -> Any:
    try:
        return execute(*arguments)
    except HeldError as held:
        error = held.error
    raise error  # outside the handler, so that its traceback does not mention `HeldError`
