"""Keeps a query's SQLAlchemy sessions and connections apart from those of requests.

Both use the application's pool. A connection on which one of them has changed a setting, such as
the search path, is replaced before the other gets it. All other connections are reused as they are.
"""

from __future__ import annotations

import re
import sqlite3
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session

from tidegate.backends.sql.statement_text import read_sent_text

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


_sessions: Final[ContextVar[WeakSet[Session] | None]] = ContextVar("tidegate query", default=None)
"""The sessions that the current evaluation has begun. The set also identifies that evaluation."""

_cursors: Final[ContextVar[WeakKeyDictionary[sqlite3.Cursor, int]]] = ContextVar("tidegate cursors")
"""The SQLite cursors that the current evaluation has executed, each with its thread's id."""

_refused: Final[ContextVar[list[StatementForbidden] | None]] = ContextVar(
    "tidegate encoding", default=None
)
"""While statements are forbidden, the error of each attempt."""

_CHANGED_BY: Final = "tidegate.changed_by"
_SETTING: Final = re.compile(
    r"""(?x) ; (?: \s | --.*\n | /\* (?: [^*] | \*(?!/) )* \*/ )*
    (?: set \s+ (?! (?:local|transaction|constraints) \s ) \S | use\s | create \s+ temp )"""
)
_SET_CONFIG: Final = re.compile(r"""set_config"?\s*\(""")
_LAST_FLAG: Final = re.compile(r",\s*(true|false)\s*\)")


class StatementForbidden(Exception):
    """Something has tried to query the database while a result was being encoded."""


@contextmanager
def forbid_statements() -> Iterator[list[StatementForbidden]]:
    """Make every statement raise, such as that of a lazy load. The list collects those errors."""
    refused: list[StatementForbidden] = []
    token = _refused.set(refused)
    try:
        yield refused
    finally:
        _refused.reset(token)


def refuse_statement(*_: object) -> NoReturn:
    """Raise `StatementForbidden`, and add it to the list of the innermost `forbid_statements`."""
    error = StatementForbidden()
    refused = _refused.get()
    if refused is not None:
        refused.append(error)
    raise error


@contextmanager
def close_sessions() -> Iterator[None]:
    """Close the sessions that a thread leaves open, because no request removes a scoped one."""
    used = WeakSet[Session]()
    _sessions.set(used)
    try:
        with _close_cursors():
            yield
    finally:
        for session in list(used):
            if async_session(session) is None:
                session.close()


@asynccontextmanager
async def close_async_sessions() -> AsyncIterator[None]:
    """Likewise in the event loop. A sync session there may be in use by a request or a thread."""
    used = WeakSet[Session]()
    _sessions.set(used)
    try:
        with _close_cursors():
            yield
    finally:
        for session in filter(None, [*map(async_session, used)]):
            await session.close()


@contextmanager
def _close_cursors() -> Iterator[None]:
    """Close SQLite's cursors. One with unread rows keeps its read lock even after a rollback."""
    used = WeakKeyDictionary[sqlite3.Cursor, int]()
    _cursors.set(used)
    try:
        yield
    finally:
        for reference in used.keyrefs():
            cursor = reference()
            # A thread that the function has started may still be reading its own.
            if cursor and used[cursor] == threading.get_ident():
                with suppress(sqlite3.ProgrammingError):  # its connection is closed
                    cursor.close()


@cache
def listen_to_connections() -> None:
    """Start the tracking. Call it when a query is declared, so that it sees every request."""
    sa.event.listen(Session, "after_begin", _note_session)
    sa.event.listen(sa.Engine, "before_cursor_execute", _check_allowed)
    sa.event.listen(sa.Engine, "before_cursor_execute", _note_setting)
    sa.event.listen(sa.Engine, "before_cursor_execute", _note_cursor)
    sa.event.listen(sa.Pool, "checkout", _check_settings)


def _note_session(session: Session, *_: object) -> None:
    used = _sessions.get()
    if used is not None:
        used.add(session)


def _check_allowed(*_: object) -> None:
    if _refused.get() is not None:
        refuse_statement()


def _note_cursor(_: object, cursor: object, *__: object) -> None:
    used = _cursors.get(None)
    if used is not None and isinstance(cursor, sqlite3.Cursor):
        used[cursor] = threading.get_ident()


def _note_setting(connection: sa.Connection, _: object, statement: object, *__: object) -> None:
    # SQLite has no such settings, and replacing a connection would delete a database in memory.
    if connection.dialect.name == "sqlite":
        return
    if _may_change_settings(read_sent_text(statement, connection)):
        connection.info[_CHANGED_BY] = _sessions.get()


def _may_change_settings(statement: str) -> bool:
    """Return whether SQL may change a setting for longer than its transaction."""
    text = f";{statement.lower()}"
    if _SETTING.search(text):
        return True
    calls = _SET_CONFIG.split(text)[1:]  # each is local if its last argument is true
    return any(set(_LAST_FLAG.findall(call)) != {"true"} for call in calls)


def _check_settings(_: object, record: Any, __: object) -> None:
    user = _sessions.get()
    if record.info.get(_CHANGED_BY, user) is not user:
        raise sa.exc.DisconnectionError("it has another caller's settings")  # the pool reconnects
