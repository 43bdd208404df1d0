"""Returns the connection that a WSGI poll's login has used, before the poll waits for a query.

The request would keep it until its teardown, and the query may need that very connection.
A login that has done anything but read keeps it, because the request may continue with that work.

Two checks decide, because each sees what the other cannot:

- `_is_plain_select` reads each statement. A rollback would undo ``SET LOCAL``, ``NOTIFY`` or a
  lock, and the database counts none of those as a write.
- `_may_have_written` asks the database. No listener sees a driver's own cursor or what a view
  calls.

This concerns only SQLAlchemy. In Django, a query opens connections of its own, outside any pool.
"""

from __future__ import annotations

import re
from contextlib import closing
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from tidegate.capture.sqlalchemy.sessions import has_unwritten_events

_SELECT: Final = re.compile(r"\s*select\b", re.IGNORECASE)
_LOCKING: Final = re.compile(r"\bfor\s+(update|share|no\s+key|key)\b|\binto\b|;", re.IGNORECASE)
_CALL: Final = re.compile(r"(\w+)\"?\s*\(")
_KEYWORDS: Final = frozenset(
    {"and", "any", "as", "by", "exists", "from", "in", "join", "not", "on", "or", "select", "where"}
)
"""These precede a parenthesis without being functions."""
_PURE_FUNCTIONS: Final = frozenset(
    {"cast", "coalesce", "count", "lower", "max", "min", "now", "upper"}
)


class _Login:
    """What a request has done with SQLAlchemy.

    Attributes:
        sessions: those whose transaction has started in this request, each with its connections.
            Nobody has seen what an older transaction did, as in WSGI middleware.
        connections: all connections that it has used.
        with_effects: the connections that have run more than a plain ``SELECT``.
    """

    def __init__(self) -> None:
        self.sessions = WeakKeyDictionary[Session, WeakSet[sa.Connection]]()
        self.connections = WeakSet[sa.Connection]()
        self.with_effects = WeakSet[sa.Connection]()


_login: Final[ContextVar[_Login | None]] = ContextVar("tidegate login", default=None)


@cache
def listen_to_logins() -> None:
    """Add the listeners, which do nothing outside of a poll."""
    sa.event.listen(Session, "after_transaction_create", _note_transaction)
    sa.event.listen(Session, "after_begin", _note_connection)
    sa.event.listen(sa.Engine, "before_cursor_execute", _note_statement)


def track_login(*, is_poll: bool) -> None:
    """Call it at the start of every request."""
    _login.set(_Login() if is_poll else None)


def release_login() -> bool:
    """End the request's transactions that have only read. Their objects stay usable.

    Returns:
        False if the request still holds a connection of a pool that may have no other.
    """
    login = _login.get()
    _login.set(None)
    if login is None:
        return True
    for session, begun in list(login.sessions.items()):
        connections = [connection for connection in begun if not connection.closed]
        transaction = session.get_transaction()
        if transaction is None or not _is_idle(session, transaction):
            continue
        if not any(_must_keep(login, session, connection) for connection in connections):
            # It rolls back. Unlike the session's methods, it neither expires nor detaches objects.
            transaction.close()
    pools = [connection.engine.pool for connection in login.connections if not connection.closed]
    return not any(map(_is_full, pools))


def _is_idle(session: Session, transaction: SessionTransaction) -> bool:
    """Return whether a session has a transaction that nobody asked for, and nothing to write."""
    if transaction.origin is not SessionTransactionOrigin.AUTOBEGIN:
        return False
    if not session.is_active or session.in_nested_transaction() or async_session(session):
        return False
    return not (session.new or session.dirty or session.deleted or has_unwritten_events(session))


def _must_keep(login: _Login, session: Session, connection: sa.Connection) -> bool:
    """Return whether the request could lose anything with this connection's transaction."""
    if connection in login.with_effects or _has_own_options(session, connection):
        return True
    return _may_have_written(connection)


def _has_own_options(session: Session, connection: sa.Connection) -> bool:
    """Return whether the session's next connection would lack an option, such as a schema map."""
    inherited = {**connection.engine.get_execution_options(), **session.execution_options}
    return connection.get_execution_options() != inherited


def _may_have_written(connection: sa.Connection) -> bool:
    """Ask the database. If it cannot tell, the transaction counts as having written."""
    try:
        driver_connection: Any = connection.connection
        if connection.dialect.name == "sqlite":
            return bool(driver_connection.in_transaction)
        if connection.dialect.name != "postgresql":
            return True  # MySQL tells only privileged users, and a rollback could lose a write
        with closing(driver_connection.cursor()) as cursor:
            cursor.execute("SELECT txid_current_if_assigned()")
            return cursor.fetchone()[0] is not None
    except Exception:  # noqa: BLE001 - any driver's error; the request's teardown will meet it too
        return True


def _is_full(pool: sa.Pool) -> bool:
    return isinstance(pool, sa.QueuePool) and 0 < pool.size() <= pool.checkedout()


def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    login = _login.get()
    if login is not None and transaction.parent is None:
        login.sessions[session] = WeakSet()


def _note_connection(session: Session, _: object, connection: sa.Connection) -> None:
    login = _login.get()
    if login is not None:
        login.connections.add(connection)
        if session in login.sessions:
            login.sessions[session].add(connection)


def _note_statement(connection: sa.Connection, _: object, statement: object, *__: object) -> None:
    login = _login.get()
    if login is not None:
        login.connections.add(connection)
        if not _is_plain_select(str(statement)):
            login.with_effects.add(connection)


def _is_plain_select(statement: str) -> bool:
    """Return whether a statement certainly has no effect. An unknown function may have any."""
    if not _SELECT.match(statement) or _LOCKING.search(statement):
        return False
    functions = {name.lower() for name in _CALL.findall(statement)} - _KEYWORDS
    return functions <= _PURE_FUNCTIONS
