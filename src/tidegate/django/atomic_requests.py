"""On SQLite with ``ATOMIC_REQUESTS``, keeps requests that only read from taking the write lock.

The app makes transactions ``IMMEDIATE``, so all requests would take turns. Nobody knows in advance
whether a view will write, so Django's transaction around a GET, HEAD or OPTIONS view is deferred.
If its first write then meets another writer, SQLite refuses it at once, and:

1. The transaction starts again as an immediate one, and repeats its queries. If their rows are the
   same, it might as well have had the lock from the start, and the view continues.
2. Otherwise the view has seen outdated rows. The write fails, as it would without the app, and that
   route's later requests are immediate.
"""

from __future__ import annotations

import hashlib
import inspect
import re
import sqlite3
from contextlib import closing
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from django.db import transaction
from django.db.backends.signals import connection_created
from django.db.backends.sqlite3.base import DatabaseWrapper, SQLiteCursorWrapper

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

    _Statement = tuple[str, Any]


_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_MAX_STATEMENTS: Final = 10_000
_QUERY: Final = re.compile(r"[\s(]*(/\*.*?\*/\s*)*(SELECT|WITH)\b", re.IGNORECASE | re.DOTALL)
_SAVEPOINT: Final = re.compile(r"SAVEPOINT |RELEASE |ROLLBACK TO ")
_NO_CHANGE: Final = re.compile(r"\s*(PRAGMA|EXPLAIN)\b", re.IGNORECASE)

_aliases: Final[set[str]] = set()
_contended_routes: Final[set[str]] = set()  # URL patterns whose requests have failed in step 2


def defer_reading_requests(alias: str) -> None:
    """Apply this to a database whose ``transaction_mode`` the app has chosen."""
    _aliases.add(alias)
    connection_created.connect(_equip)


def _equip(connection: Any, **_: object) -> None:
    """Replace an instance's cursors, because write capture bypasses its ``execute_wrappers``."""
    is_plain = getattr(connection.create_cursor, "__func__", None) is DatabaseWrapper.create_cursor
    if connection.alias in _aliases and is_plain:
        _check_frames()
        connection.create_cursor = _Transactions(connection).create_cursor


def _find_decorated_argument(entering: FrameType | None) -> Any:
    """Return the first argument of the function whose ``atomic`` decorator this frame enters."""
    caller = None if entering is None else entering.f_back
    if caller is None or caller.f_globals.get("__name__") != "contextlib":
        return None
    return next(iter(caller.f_locals.get("args", ())), None)


class _FrameProbe(transaction.Atomic):  # type: ignore[misc]
    """Decorates a function as ``atomic`` does, but uses no database."""

    def __init__(self) -> None:
        self.argument: object = None

    def __enter__(self) -> None:
        self.argument = _find_decorated_argument(inspect.currentframe())

    def __exit__(self, *_: object) -> None:
        pass


@cache
def _check_frames() -> None:
    probe = _FrameProbe()
    request = object()
    probe(lambda _request: None)(request)
    if probe.argument is not request:
        warn_about_private_name(
            "Django",
            "the frame of contextlib in atomic()",
            "with ATOMIC_REQUESTS, requests that only read also wait for SQLite's write lock",
        )


class _Transactions:
    """Defers and upgrades the transactions of one connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._route = ""  # of the deferred transaction
        # Its queries and savepoints. `None` outside of it, and after its first write.
        self._statements: list[_Statement] | None = None
        self._conflict: str | None = None  # the error of step 2, which its later statements repeat

    def create_cursor(self, name: object = None) -> sqlite3.Cursor:  # noqa: ARG002
        cursor: _Cursor = self._connection.connection.cursor(factory=_Cursor)
        cursor.transactions = self
        return cursor

    def run(self, execute: Callable[[str, Any], Any], sql: str, params: Any) -> Any:
        """Execute a statement."""
        if not self._connection.in_atomic_block:
            self._statements = self._conflict = None
            if sql == "BEGIN IMMEDIATE" and (route := self._find_reading_route()) is not None:
                self._route = route
                self._statements = []
                return execute("BEGIN", params)
        if self._conflict is not None and not _SAVEPOINT.match(sql):
            raise sqlite3.OperationalError(self._conflict)
        if (statements := self._statements) is None:
            return execute(sql, params)
        try:
            result = execute(sql, params)
        except sqlite3.OperationalError as error:
            is_busy = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
            if not is_busy or sql.startswith("SELECT"):
                raise
            self._statements = None
            if not self._upgrade(statements):
                self._conflict = str(error)
                _contended_routes.add(self._route)
                # Make the cursor release the failed statement. The garbage collector would need
                # this connection's mutex for that, and deadlocks if its thread has the write lock.
                execute("", None)
                raise
            return execute(sql, params)
        if _QUERY.match(sql) or _SAVEPOINT.match(sql):
            if len(statements) <= _MAX_STATEMENTS:
                statements.append((sql, params))
        elif not _NO_CHANGE.match(sql):
            self._statements = None
        return result

    def _find_reading_route(self) -> str | None:
        """Return the URL pattern if ``ATOMIC_REQUESTS`` is opening a safe request's transaction.

        No signal announces that. The handler wraps the view in ``atomic`` as a decorator, so the
        request is the first argument in the frame of `contextlib` that enters it.
        """
        frame = inspect.currentframe()
        while frame is not None and frame.f_globals.get("__name__") != "django.db.transaction":
            frame = frame.f_back
        request = _find_decorated_argument(frame)
        match = getattr(request, "resolver_match", None)
        if match is None or getattr(request, "method", "") not in _SAFE_METHODS:
            return None
        is_exempt = self._connection.alias in getattr(match.func, "_non_atomic_requests", ())
        return None if is_exempt or match.route in _contended_routes else str(match.route)

    def _upgrade(self, statements: list[_Statement]) -> bool:
        """Start again with the write lock, and return whether the queries have the same rows."""
        if len(statements) > _MAX_STATEMENTS:
            return False
        driver = self._connection.connection
        queries = [(sql, params) for sql, params in statements if _QUERY.match(sql)]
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


class _Cursor(SQLiteCursorWrapper):  # type: ignore[misc]
    transactions: _Transactions

    def execute(self, query: str, params: Any = None) -> Any:
        return self.transactions.run(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Any:
        return self.transactions.run(super().executemany, query, list(param_list))


def _hash_results(driver: sqlite3.Connection, queries: list[_Statement]) -> bytes:
    digest = hashlib.sha256()
    with closing(driver.cursor(factory=SQLiteCursorWrapper)) as cursor:
        for sql, params in queries:
            for row in cursor.execute(sql, params):
                digest.update(repr(row).encode())
            digest.update(b";")
    return digest.digest()
