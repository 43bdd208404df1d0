"""On SQLite with ``ATOMIC_REQUESTS``, keeps requests that only read from taking the write lock.

The app makes transactions ``IMMEDIATE``, so all requests would take turns. Nobody knows in advance
whether a view will write, so the transaction of a request with a safe method, such as GET, is
deferred. If its first write then meets another writer, SQLite fails it at once, and:

1. The transaction starts again as an immediate one, and repeats its queries. If their rows are the
   same, it might as well have had the lock from the start, and the view continues.
2. Otherwise the view has seen outdated rows. The whole request runs again, as after a reload.
3. If it has written to another database, it fails instead, as it would without the app.

Other methods are not safe to repeat, and stay immediate.
"""

from __future__ import annotations

import hashlib
import re
import sqlite3
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.db.backends.sqlite3.base import DatabaseWrapper, SQLiteCursorWrapper

from tidegate.django.databases import deferred_aliases, list_connections

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_MAX_STATEMENTS: Final = 10_000
_QUERY: Final = re.compile(r"[\s(]*(/\*.*?\*/\s*)*(SELECT|WITH)\b", re.IGNORECASE | re.DOTALL)
_SAVEPOINT: Final = re.compile(r"SAVEPOINT |RELEASE |ROLLBACK TO ")
_NO_CHANGE: Final = re.compile(r"\s*(BEGIN|PRAGMA|EXPLAIN|SET)\b", re.IGNORECASE)


class _Repeat(BaseException):
    """Not an `Exception`, so that neither the view nor Django's error handling stops it."""


class _Attempt:
    """The first run of a request.

    Attributes:
        cleanup: restores the connections.
        has_effects: it has written something that a rollback would not undo.
        must_repeat: set with `_Repeat`, which a bare ``except`` could swallow.
    """

    def __init__(self) -> None:
        self.cleanup = ExitStack()
        self.has_effects = self.must_repeat = False

    def note_statement(self, execute: Callable[..., Any], sql: Any, *args: Any) -> Any:
        """Wrap the statements of a connection that is not deferred."""
        self.has_effects |= _is_write(str(sql))
        return execute(sql, *args)


class _Transaction:
    """Defers a connection's next transaction, and upgrades it if its first write is refused."""

    def __init__(self, connection: Any, attempt: _Attempt) -> None:
        self._connection, self._attempt = connection, attempt
        self._has_begun = False
        # Its queries and savepoints. `None` before it begins, and once it cannot be upgraded.
        self._statements: list[tuple[str, Any]] | None = None
        self._conflict: sqlite3.Error | None = None  # which fails its remaining statements
        self._cursors = WeakSet[sqlite3.Cursor]()

    def create_cursor(self, _name: object = None) -> sqlite3.Cursor:
        """Replace the connection's method. Write capture bypasses its ``execute_wrappers``."""
        cursor: _Cursor = self._connection.connection.cursor(factory=_Cursor)
        cursor.transaction = self
        self._cursors.add(cursor)
        return cursor

    def run(self, execute: Callable[[str, Any], Any], sql: str, params: Any) -> Any:
        """Execute a statement."""
        if sql == "BEGIN IMMEDIATE" and not self._has_begun:
            self._has_begun, self._statements = True, []
            return execute("BEGIN", params)
        if not self._connection.in_atomic_block:  # it has not begun, or has ended
            self._statements = self._conflict = None
            self._attempt.has_effects |= self._has_begun or _is_write(sql)
        if self._conflict is not None and not _SAVEPOINT.match(sql):
            raise self._conflict
        if (statements := self._statements) is None:
            return execute(sql, params)
        try:
            result = execute(sql, params)
        except sqlite3.OperationalError as error:
            if not _is_busy(error) or sql.startswith("SELECT"):
                raise
            self._statements = None
            if not self._upgrade(statements):
                self._give_up(error)
                raise
            return execute(sql, params)
        if _is_write(sql):
            self._statements = None
        elif not _NO_CHANGE.match(sql) and len(statements) <= _MAX_STATEMENTS:
            statements.append((sql, params))
        return result

    def _upgrade(self, statements: list[tuple[str, Any]]) -> bool:
        """Start again with the write lock, and return whether the queries have the same rows."""
        if len(statements) > _MAX_STATEMENTS:
            return False
        driver = self._connection.connection
        queries = [one for one in statements if not _SAVEPOINT.match(one[0])]
        before = _hash_results(driver, queries)
        driver.execute("ROLLBACK")
        try:
            driver.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:  # a timeout, or a cursor with unread rows
            driver.execute("BEGIN")
            return False
        finally:
            for sql, _ in statements:
                if _SAVEPOINT.match(sql):
                    driver.execute(sql)
        return _hash_results(driver, queries) == before

    def _give_up(self, error: sqlite3.Error) -> None:
        """Keep the transaction from committing, and raise `_Repeat` if that is safe."""
        self._conflict, self._connection.needs_rollback = error, True
        if self._attempt.has_effects:
            return
        # Not left to the garbage collector, which may run in any thread: a cursor with unread rows
        # keeps its read lock, and resetting it waits for its connection.
        for cursor in list(self._cursors):
            with suppress(sqlite3.ProgrammingError):  # the view has closed its connection
                cursor.close()
        self._attempt.must_repeat = True
        raise _Repeat from error


class _Cursor(SQLiteCursorWrapper):  # type: ignore[misc]
    transaction: _Transaction

    def execute(self, query: str, params: Any = None) -> Any:
        return self.transaction.run(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Any:
        return self.transaction.run(super().executemany, query, list(param_list))


class DeferredReads:
    """The first middleware, so that a repeated request gets a new user and session."""

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[Any], Any]) -> None:
        self._get_response = get_response
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request: Any) -> Any:
        """Return the response, or under ASGI an awaitable for it."""
        if request.method not in _SAFE_METHODS:
            return self._get_response(request)
        if iscoroutinefunction(self):
            return self._respond_async(request)
        with _try_deferred(request) as attempt:
            response = self._get_response(request)
        return self._get_response(request) if attempt.must_repeat else response

    async def _respond_async(self, request: Any) -> Any:
        with _try_deferred(request) as attempt:
            response = await self._get_response(request)
        return await self._get_response(request) if attempt.must_repeat else response

    def process_view(self, request: Any, view: Any, *_: object) -> None:
        """Run in the view's thread, before Django begins its transactions."""
        attempt: _Attempt | None = vars(request).get("tidegate_attempt")
        aliases = deferred_aliases.difference(getattr(view, "_non_atomic_requests", ()))
        if attempt is None or not aliases:
            return
        for connection in list_connections():
            if connection.alias in aliases and _can_defer(connection):
                connection.create_cursor = _Transaction(connection, attempt).create_cursor
                attempt.cleanup.callback(delattr, connection, "create_cursor")
            else:
                connection.execute_wrappers.insert(
                    0, attempt.note_statement
                )  # Django pops the last
                attempt.cleanup.callback(partial(_remove_wrapper, connection, attempt))


@contextmanager
def _try_deferred(request: Any) -> Iterator[_Attempt]:
    """Afterwards, if the request has to run again, remove what middleware has added to it."""
    original, meta = dict(vars(request)), dict(request.META)
    attempt = request.tidegate_attempt = _Attempt()
    try:
        with attempt.cleanup, suppress(_Repeat):
            yield attempt
    finally:
        del request.tidegate_attempt
    if attempt.must_repeat:
        vars(request).clear()
        vars(request).update(original, META=meta)


def _can_defer(connection: Any) -> bool:
    """Rule out a test's transaction, and cursors that somebody else has customized."""
    is_plain = getattr(connection.create_cursor, "__func__", None) is DatabaseWrapper.create_cursor
    is_atomic = connection.settings_dict["ATOMIC_REQUESTS"]
    return is_plain and is_atomic and not connection.in_atomic_block


def _remove_wrapper(connection: Any, attempt: _Attempt) -> None:
    with suppress(ValueError):
        connection.execute_wrappers.remove(attempt.note_statement)


def _hash_results(driver: sqlite3.Connection, queries: list[tuple[str, Any]]) -> bytes:
    digest = hashlib.sha256()
    with closing(driver.cursor(factory=SQLiteCursorWrapper)) as cursor:
        for sql, params in queries:
            for row in cursor.execute(sql, params):
                digest.update(repr(row).encode())
            digest.update(b";")
    return digest.digest()


def _is_write(sql: str) -> bool:
    return not (_QUERY.match(sql) or _SAVEPOINT.match(sql) or _NO_CHANGE.match(sql))


def _is_busy(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
