"""Gives each evaluation of a live query its own Django connections, and closes them after it."""

from __future__ import annotations

import sqlite3
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections

from tidegate.django.databases import list_connections
from tidegate.queries.evaluation.calls import Scopes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator


class _Connections:
    """The connections of one evaluation. Call `prepare` and `close` in its thread."""

    def __init__(self) -> None:
        self._cursors = WeakSet[sqlite3.Cursor]()

    def prepare(self) -> None:
        for connection in list_connections():
            # A pooled connection keeps the settings of earlier requests.
            if "pool" in (options := connection.settings_dict["OPTIONS"]):
                connection.settings_dict = connection.settings_dict | {
                    "OPTIONS": options | {"pool": False}
                }
            if connection.vendor == "sqlite":
                connection.execute_wrappers.append(self._note_cursor)

    def close(self) -> None:
        # A SQLite cursor with unread rows keeps its read lock, even after its connection's close.
        for cursor in list(self._cursors):
            with suppress(sqlite3.ProgrammingError):  # the function has closed that connection
                cursor.close()
        connections.close_all()

    def _note_cursor(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        if isinstance(cursor := context["cursor"].cursor, sqlite3.Cursor):
            self._cursors.add(cursor)
        return execute(sql, params, many, context)


@contextmanager
def _use_own_connections() -> Iterator[None]:
    (own := _Connections()).prepare()
    try:
        yield
    finally:
        own.close()


@asynccontextmanager
async def _use_own_thread() -> AsyncIterator[None]:
    """Without this, the ORM calls of all async queries would share one thread and connection."""
    async with ThreadSensitiveContext():
        await sync_to_async((own := _Connections()).prepare)()
        try:
            yield
        finally:
            await sync_to_async(own.close)()


SCOPES: Final = Scopes(_use_own_connections, _use_own_thread, sync_to_async)
