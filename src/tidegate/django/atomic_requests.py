"""On SQLite with ``ATOMIC_REQUESTS``, keeps requests that only read from taking the write lock.

The app makes transactions ``IMMEDIATE``, so all requests would take turns. Nobody knows in advance
whether a view will write, so the transaction of a request with a safe method, such as GET, is
deferred. If its first write then meets another writer, SQLite fails it at once. It has changed
nothing yet, so the view runs again in an immediate transaction. Other methods are not safe to
repeat, and stay immediate.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django import conf
from django.db import OperationalError, connections

if TYPE_CHECKING:
    from collections.abc import Callable

_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_aliases: Final[set[str]] = set()


def defer_reading_requests(alias: str) -> None:
    """Install the middleware for a database whose ``transaction_mode`` the app has chosen."""
    _aliases.add(alias)
    if (name := f"{__name__}.{DeferredReads.__name__}") not in conf.settings.MIDDLEWARE:
        conf.settings.MIDDLEWARE = [*conf.settings.MIDDLEWARE, name]


class _WriteConflict(BaseException):
    """Not an `Exception`, so that neither the view nor Django's error handling stops it."""


class _Attempt:
    """A database wrapper that defers the transaction which Django opens around a view."""

    def __init__(self) -> None:
        self._connections: list[Any] = []
        self._begun: list[Any] = []
        self._cursors = WeakSet[sqlite3.Cursor]()
        self._has_ended = False  # a later transaction has begun, so the view's may have committed

    def install(self, connection: Any) -> None:
        self._connections.append(connection)
        connection.execute_wrappers.insert(0, self)  # Django pops from the end

    def remove(self) -> None:
        for connection in self._connections:
            with suppress(ValueError):
                connection.execute_wrappers.remove(self)

    def __call__(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        if sql == "BEGIN IMMEDIATE":
            self._has_ended |= context["connection"] in self._begun
            if not self._has_ended:
                self._begun.append(context["connection"])
                sql = "BEGIN"
        if isinstance(cursor := context["cursor"].cursor, sqlite3.Cursor):
            self._cursors.add(cursor)
        try:
            return execute(sql, params, many, context)
        except (OperationalError, sqlite3.OperationalError) as error:
            code = getattr(error.__cause__ or error, "sqlite_errorcode", 0) & 0xFF
            if code == sqlite3.SQLITE_BUSY and self._can_repeat():
                self._close_cursors()
                raise _WriteConflict from error
            raise

    def _close_cursors(self) -> None:
        """Do not leave them to the garbage collector, which may run in any thread.

        One with unread rows keeps its read lock, and resetting it waits for its busy connection.
        """
        for cursor in list(self._cursors):
            with suppress(sqlite3.ProgrammingError):  # the view has closed its connection
                cursor.close()

    def _can_repeat(self) -> bool:
        is_open = all(connection.in_atomic_block for connection in self._begun)
        return bool(self._begun) and is_open and not self._has_ended


class DeferredReads:
    """The last middleware. It changes only the transaction of ``ATOMIC_REQUESTS``."""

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
        request.tidegate_attempt = _Attempt()
        try:
            with suppress(_WriteConflict):
                return self._get_response(request)
        finally:
            vars(request).pop("tidegate_attempt").remove()
        return self._get_response(request)

    async def _respond_async(self, request: Any) -> Any:
        request.tidegate_attempt = _Attempt()
        try:
            with suppress(_WriteConflict):
                return await self._get_response(request)
        finally:
            vars(request).pop("tidegate_attempt").remove()
        return await self._get_response(request)

    def process_view(self, request: Any, view: Any, *_: object) -> None:
        """Run in the view's thread, directly before Django begins the transactions."""
        if (attempt := vars(request).get("tidegate_attempt")) is not None:
            for alias in _aliases.difference(getattr(view, "_non_atomic_requests", ())):
                connection = connections[alias]
                if connection.settings_dict["ATOMIC_REQUESTS"] and not connection.in_atomic_block:
                    attempt.install(connection)
