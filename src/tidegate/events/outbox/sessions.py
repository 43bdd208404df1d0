"""Delays outbox inserts until an ORM session has flushed the changes that they describe.

The flush takes the row locks that order overlapping transactions, so it must precede the event's
id. Forcing it would raise on half-built objects and inside flush hooks. Delayed inserts belong to
the connection's transaction, and commit or roll back as if they had run at once. They run in the
order of their numbers, which is that of the application's calls.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field
from functools import cache
from itertools import count, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Session

from tidegate.backends.sql.statement_text import read_sent_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    _Insert = Callable[[sa.Connection, list[Any]], None]


before_numbering: Final[set[Callable[[Session], None]]] = set()
"""Functions that number a session's changes so far, which then precede the next number."""

_LOG: Final = logging.getLogger("tidegate.events")

_numbers: Final = count()
_CONNECTIONS: Final = "tidegate.connections"
_COMMITS: Final = ("commit", "prepare_twophase", "commit_twophase")
_BOUNDARY: Final = re.compile(r"\s*(?:(ROLLBACK|ABORT)|SAVEPOINT|COMMIT|END)\b", re.IGNORECASE)


class Delayed(NamedTuple):
    """An outbox row. Consecutive rows with an equal ``insert`` are passed to it together."""

    number: int
    insert: _Insert
    row: Any
    precedes_triggers: bool = True  # whether a later statement's trigger must wait for it


@dataclass(slots=True)
class _Queue:
    rows: list[Delayed] = field(default_factory=list)
    writing: bool = False  # set while its inserts run, which reach the listeners too
    by_hand: bool = False  # whether the transaction has events that are not from a watched model


_queues: Final[WeakKeyDictionary[Any, _Queue]] = WeakKeyDictionary()  # by root transaction
_sessions: Final[WeakKeyDictionary[sa.Connection, WeakSet[Session]]] = WeakKeyDictionary()


def listen_everywhere() -> None:
    """Listen to all connections and sessions, instead of to each that has a delayed insert.

    Call it only at startup: a listener cannot be added while another thread dispatches its event.
    """
    if not _listens_everywhere():
        for name in _COMMITS:
            sa.event.listen(sa.Engine, name, _before_commit)
        sa.event.listen(sa.Engine, "before_cursor_execute", _before_statement)
        sa.event.listen(Session, "after_flush_postexec", _after_flush)


def take_number(sessions: Iterable[Session]) -> int:
    """Return a number above all earlier ones, and above those of the sessions' changes."""
    for session in sessions:
        for number_changes in before_numbering:
            number_changes(session)
    return next(_numbers)


def add_session(session: Session, connection: sa.Connection) -> None:
    """Make a connection's inserts wait for this session's changes."""
    if (sessions := _sessions.get(connection)) is None:
        sessions = _sessions[connection] = WeakSet()
    sessions.add(session)
    if _CONNECTIONS not in session.info:
        session.info[_CONNECTIONS] = WeakSet()
    session.info[_CONNECTIONS].add(connection)


def list_sessions(connection: sa.Connection) -> Iterable[Session]:
    """Return the sessions that `add_session` has named for a connection."""
    return _sessions.get(connection, ())


def list_connections(session: Session) -> Iterable[sa.Connection]:
    """Return the connections that `add_session` has named for a session."""
    return list(session.info.get(_CONNECTIONS, ()))


def run_after_flush(
    session: Session | None, connection: sa.Connection, insert: _Insert, rows: list[Any]
) -> None:
    """Insert rows now, unless unflushed changes must precede them."""
    if session is not None and has_changes(session):
        add_session(session, connection)
    if not (has_delayed(connection) or _is_held(connection)):
        delay(connection, (), by_hand=True)
        insert(connection, rows)
        return
    number = take_number(list_sessions(connection))
    delay(connection, [Delayed(number, insert, row) for row in rows], by_hand=True)
    if not _listens_everywhere():
        for name in _COMMITS:
            sa.event.listen(connection, name, _before_commit)
        sa.event.listen(connection, "before_cursor_execute", _before_statement)
        # A listener cannot be added while its event is dispatched.
        if session is not None and not _may_be_flushing(session):
            sa.event.listen(session, "after_flush_postexec", _after_flush)
    write_if_flushed(connection)


def delay(connection: sa.Connection, rows: Iterable[Delayed], *, by_hand: bool) -> None:
    """Add rows to the connection's transaction, without I/O. Needs `listen_everywhere`."""
    transaction = connection.get_transaction() or connection.begin()
    if (queue := _queues.get(transaction)) is None:
        queue = _queues[transaction] = _Queue()
    queue.rows += rows
    queue.by_hand |= by_hand


def has_delayed(connection: sa.Connection) -> bool:
    """Return whether the connection's transaction has rows to insert."""
    queue = _find_queue(connection)
    return queue is not None and bool(queue.rows) and not queue.writing


def has_rows_before_triggers(connection: sa.Connection) -> bool:
    """Return whether rows must be inserted before a statement that may fire a trigger."""
    queue = _find_queue(connection)
    return queue is not None and any(row.precedes_triggers for row in queue.rows)


def take_delayed(connection: sa.Connection, insert: _Insert) -> Delayed | None:
    """Remove and return the first waiting row of an insert."""
    if (queue := _find_queue(connection)) is not None and not queue.writing:
        for index, row in enumerate(queue.rows):
            if row.insert == insert:
                return queue.rows.pop(index)
    return None


def has_published_by_hand(connection: sa.Connection) -> bool:
    """Return whether the transaction has an event that is not from a watched model."""
    queue = _find_queue(connection)
    return queue is not None and queue.by_hand


def has_changes(session: Session) -> bool:
    """Return whether a session has unflushed changes. It has them during a flush too."""
    return bool(session.identity_map.check_modified() or session.new or session.deleted)


def write_if_flushed(connection: sa.Connection) -> None:
    """Insert the delayed rows, unless a session on the connection has unflushed changes."""
    if has_delayed(connection) and not _is_held(connection):
        write_delayed(connection)


def write_delayed(connection: sa.Connection) -> None:
    """Insert the delayed rows now."""
    if (queue := _find_queue(connection)) is None or queue.writing:
        return
    queue.writing = True
    try:
        queue.rows.sort(key=attrgetter("number"))
        for insert, group in groupby(list(queue.rows), attrgetter("insert")):
            rows = [delayed.row for delayed in group]
            insert(connection, rows)  # they stay queued if it fails, so no commit can omit them
            del queue.rows[: len(rows)]
    finally:
        queue.writing = False


def _listens_everywhere() -> bool:
    return sa.event.contains(Session, "after_flush_postexec", _after_flush)


def _may_be_flushing(session: Session) -> bool:
    """Read SQLAlchemy's private flag. Without it, delayed rows wait for the commit at most."""
    flushing = getattr(session, "_flushing", None)
    if flushing is None:
        _warn_about_flushing()
        return True
    return bool(flushing)


@cache
def _warn_about_flushing() -> None:
    _LOG.warning(
        "SQLAlchemy %s no longer has Session._flushing. An event that is published before a flush "
        "may now be inserted as late as the commit. No event is lost. Upgrade Tidegate, or use an "
        "earlier SQLAlchemy.",
        sa.__version__,
    )


def _is_held(connection: sa.Connection) -> bool:
    return any(map(has_changes, list_sessions(connection)))


def _find_queue(connection: sa.Connection) -> _Queue | None:
    transaction = connection.get_transaction()
    return None if transaction is None else _queues.get(transaction)


def _after_flush(session: Session, _: object) -> None:
    for connection in list_connections(session):
        write_if_flushed(connection)


def _before_commit(connection: sa.Connection, *_: object) -> None:
    try:
        write_delayed(connection)
    except BaseException:
        connection.invalidate()  # SQLAlchemy sends no ROLLBACK after a failed commit
        raise


def _before_statement(connection: sa.Connection, _cursor: object, sent: Any, *_: object) -> None:
    sql = read_sent_text(sent, connection)
    if (boundary := _BOUNDARY.match(sql)) and (queue := _find_queue(connection)):
        is_rollback = boundary[1] is not None
        if is_rollback:
            queue.rows.clear()  # all of them follow the newest savepoint
        else:
            write_delayed(connection)
