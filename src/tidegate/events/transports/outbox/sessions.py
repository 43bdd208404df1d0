"""Delays outbox inserts until an ORM session has flushed the changes that they describe.

The flush takes the row locks that order overlapping transactions, so it must precede the event's
id. Forcing it would raise on half-built objects and inside flush hooks. Delayed inserts belong to
the connection's transaction, and commit or roll back as if they had run at once.
"""

from __future__ import annotations

import re
from collections import deque
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.orm import Session

    _Insert = Callable[[sa.Connection], None]


_CONNECTIONS: Final = "tidegate.connections"
_BOUNDARY: Final = re.compile(r"\s*(?:(ROLLBACK|ABORT)|SAVEPOINT|COMMIT|END)\b", re.IGNORECASE)
_delayed: Final[WeakKeyDictionary[Any, deque[_Insert]]] = WeakKeyDictionary()  # by transaction


def run_after_flush(session: Session | None, connection: sa.Connection, insert: _Insert) -> None:
    """Run ``insert`` now, unless unflushed changes or earlier inserts must precede it."""
    if queue := _get_queue(connection):
        queue.append(insert)
    elif session is not None and _has_changes(session):
        transaction = connection.get_transaction()
        _delayed[transaction] = deque([insert])
        two_phase = isinstance(transaction, sa.TwoPhaseTransaction)
        for name in ("prepare_twophase", "commit_twophase") if two_phase else ("commit",):
            sa.event.listen(connection, name, _before_commit)
        sa.event.listen(connection, "before_cursor_execute", _before_statement)
    else:
        insert(connection)
        return
    if session is not None:
        session.info.setdefault(_CONNECTIONS, WeakSet()).add(connection)
        # A listener cannot be added while its event is dispatched.
        if not getattr(session, "_flushing", False):
            sa.event.listen(session, "after_flush_postexec", _after_flush)


def _has_changes(session: Session) -> bool:
    return bool(session.new or session.deleted or session.dirty)


def _get_queue(connection: sa.Connection) -> deque[_Insert] | None:
    transaction = connection.get_transaction()
    return None if transaction is None else _delayed.get(transaction)


def _run_delayed(connection: sa.Connection) -> None:
    queue = _get_queue(connection)
    while queue:
        queue[0](connection)  # stays queued if it fails, so that no commit can omit it
        queue.popleft()


def _after_flush(session: Session, _: object) -> None:
    if not _has_changes(session):
        for connection in session.info.pop(_CONNECTIONS, ()):
            _run_delayed(connection)


def _before_commit(connection: sa.Connection, *_: object) -> None:
    try:
        _run_delayed(connection)
    except BaseException:
        connection.invalidate()  # SQLAlchemy sends no ROLLBACK after a failed commit
        raise


def _before_statement(connection: sa.Connection, _cursor: object, sql: str, *_: object) -> None:
    if (queue := _get_queue(connection)) and (boundary := _BOUNDARY.match(sql)):
        if boundary[1]:
            queue.clear()  # all of them follow the newest savepoint
        else:
            _run_delayed(connection)
