"""Holds a SQLAlchemy session's live events, and writes them when it flushes or commits.

The insert follows the flush's statements, whose row locks order overlapping transactions.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from tidegate.live.frames import LiveEvent, build_explicit_frame
from tidegate.live.recording import is_capturing, record

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from tidegate.events.transports.base import Frame
    from tidegate.live.outbox import Outbox


_QUEUE: Final = "tidegate.live"
_committing: Final[WeakSet[SessionTransaction]] = WeakSet()


class Change(Protocol):
    """A row that the current flush writes."""

    outbox: Outbox
    connection: sa.Connection

    def list_events(self) -> list[LiveEvent]:
        """Return its events. Called after the flush's statements."""


class _Entry(NamedTuple):
    outbox: Outbox
    event: LiveEvent
    frame: Frame
    transaction: SessionTransaction
    connection: sa.Connection | None = None


@dataclass
class _Queue:
    root: SessionTransaction
    changes: dict[Hashable, list[Change]] = field(default_factory=dict)
    unwritten: list[_Entry] = field(default_factory=list)
    # With the savepoint or transaction of the insert. Kept only while something may need them.
    written: list[tuple[_Entry, SessionTransaction]] = field(default_factory=list)


def listen_to_sessions() -> None:
    """Register the listeners for all sessions. Idempotent."""
    for name, listener in (
        ("after_flush", _after_flush),
        ("before_commit", _before_commit),
        ("after_commit", _after_commit),
        ("after_soft_rollback", _after_rollback),
    ):
        if not sa.event.contains(Session, name, listener):
            sa.event.listen(Session, name, listener)


def add_change(session: Session, row: Hashable, change: Change) -> None:
    """Publish a change at the end of the current flush."""
    _open_queue(session).changes.setdefault(row, []).append(change)


def add_event(session: Session, outbox: Outbox, event: LiveEvent) -> None:
    """Publish an event in the session's transaction. Raises as `build_explicit_frame` does."""
    frame, queue = build_explicit_frame(event), _open_queue(session)
    transaction = _get_transaction(session, queue)
    queue.unwritten.append(_Entry(outbox, event, frame, transaction))
    # A session on its caller's connection may never commit by itself.
    borrowed = isinstance(session.bind, sa.Connection) and not session.bind.dialect.is_async
    if borrowed or transaction in _committing:
        _write(session, queue)


def _find_queue(session: Session) -> _Queue | None:
    queue: _Queue | None = session.info.get(_QUEUE)
    if queue is not None and queue.root is not session.get_transaction():
        del session.info[_QUEUE]
        return None
    return queue


def _open_queue(session: Session) -> _Queue:
    if (queue := _find_queue(session)) is None:
        queue = session.info[_QUEUE] = _Queue(session.get_transaction() or session.begin())
    return queue


def _get_transaction(session: Session, queue: _Queue) -> SessionTransaction:
    return session.get_nested_transaction() or queue.root


def _write(session: Session, queue: _Queue) -> None:
    current = _get_transaction(session, queue)
    batches: dict[tuple[Outbox, sa.Connection | None], list[Frame]] = {}
    for entry in queue.unwritten:
        connection = entry.connection or entry.outbox.find_connection(session)
        batches.setdefault((entry.outbox, connection), []).append(entry.frame)
    for (outbox, connection), frames in batches.items():
        outbox.write(connection, frames)
    queue.written += [
        (one, current)
        for one in queue.unwritten
        if is_capturing() or one.transaction is not current
    ]
    queue.unwritten = []


def _build_entries(changes: list[Change], transaction: SessionTransaction) -> Iterator[_Entry]:
    """Yield one row's events, each once: an application factory may watch a model many times."""
    seen = []
    for change in [one for one in changes if one.outbox.is_reached_by(one.connection)] or changes:
        for event in change.list_events():
            if event not in seen:
                seen.append(event)
                frame = build_explicit_frame(event)
                yield _Entry(change.outbox, event, frame, transaction, change.connection)


def _after_flush(session: Session, _: object) -> None:
    if _QUEUE in session.info and (queue := _find_queue(session)):
        rows, queue.changes = queue.changes.values(), {}
        current = _get_transaction(session, queue)
        entries = [entry for changes in rows for entry in _build_entries(changes, current)]
        earlier = [one for one in queue.unwritten if one.transaction is not current]
        later = [one for one in queue.unwritten if one.transaction is current]
        queue.unwritten = earlier + entries + later
        _write(session, queue)


def _before_commit(session: Session) -> None:
    if (queue := _find_queue(session)) and queue.unwritten:
        session.flush()
        _write(session, queue)
    # The application's own hooks may still publish.
    if transaction := session.get_nested_transaction() or session.get_transaction():
        _committing.add(transaction)


def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction() and (queue := _find_queue(session)):
        del session.info[_QUEUE]
        for entry, _ in queue.written:
            record(entry.event, entry.frame)


def _after_rollback(session: Session, undone: SessionTransaction) -> None:
    def survives(transaction: SessionTransaction | None) -> bool:
        return transaction is None or (transaction is not undone and survives(transaction.parent))

    # A failed flush reports its own subtransaction, but rolls back the enclosing savepoint.
    while not undone.nested and undone.parent is not None:
        undone = undone.parent
    if queue := _find_queue(session):
        # An event from before the savepoint may have been inserted inside it.
        lost = [entry for entry, where in queue.written if not survives(where)]
        queue.written = [pair for pair in queue.written if survives(pair[1])]
        queue.unwritten = [one for one in lost + queue.unwritten if survives(one.transaction)]
        queue.changes = {}
