"""Fails background work whose writes were discarded by someone else's close of a database session.

A request closes its SQLAlchemy session, which rolls back and detaches its rows. Work that holds the
session can go on using it, and its commit would succeed without those writes. Holding a session is
not a fault, so the listeners here note only what a close has really discarded.

A context variable tells the work's own calls from those of its request.
"""

from __future__ import annotations

import re
import sys
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from tidegate._internal.private_names import warn_about_private_name

_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+(?:WITH\b.*[()]\s*)?"
    r"(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)
_HISTORY: Final = "tidegate.history"
_MAX_HELD_ROWS: Final = 100

_ticks: Final = count()


class Work:
    """One task or run, with its ``on_end``. Create it before the call that starts it returns."""

    def __init__(self) -> None:
        listen()
        self.started = next(_ticks)
        # The sessions whose transaction someone else has rolled back, with writes of this work.
        self.rolled_back: WeakSet[Any] = WeakSet()
        # The sessions that it has used after someone else had closed them.
        self.reopened: WeakSet[Any] = WeakSet()
        # Keeps the rows alive that it has added to `_unsaved`, by their states.
        self.assigned: dict[Any, object] = {}

    def check_committed(self) -> None:
        """Raise if the work ends with writes that are lost, or that no request will commit."""
        if self.rolled_back:
            raise _build_error("the work's earlier writes are lost")
        for state in list(self.assigned):
            if state in _unsaved and state.detached and _list_changed(state):
                raise _build_error(f"nothing has saved the changes to a {state.class_.__name__}")
        for session in self.reopened:
            has_flushed = any(
                self in _writers.get(connection, ())
                for connection in _get_history(session).connections
            )
            if has_flushed or session.new or _has_changed_rows(session):
                raise _build_error("nothing will commit the work's later writes")


class _Moment(NamedTuple):
    """When something happened to a session, and which work did it, if any."""

    tick: int
    work: Work | None

    def surprises(self, work: Work) -> bool:
        """Return whether someone else did it after the work had started."""
        return self.work is not work and self.tick > work.started


class _History:
    """What has happened to one session. It is stored in the session's ``info``."""

    def __init__(self) -> None:
        self.opened = -1  # the tick of its first transaction since it was created or closed
        self.ended: _Moment | None = None  # the end of its last transaction
        self.expired: _Moment | None = None  # the last rollback that undid unflushed changes
        # Both are keyed by the states of rows that have left the session, and the second says
        # which of them were waiting for their DELETE.
        self.detached: WeakKeyDictionary[Any, _Moment] = WeakKeyDictionary()
        self.undeleted: WeakSet[Any] = WeakSet()
        # Only the session may have referred to a changed row. A few suffice to prove the loss.
        self.held: deque[object] = deque(maxlen=_MAX_HELD_ROWS)
        # The session's own dict of pending deletes. No event reports those, and a close replaces
        # that dict before its first event.
        self.deletes: dict[Any, object] | None = None
        self.connections: WeakSet[Any] = WeakSet()


current_work: Final[ContextVar[Work | None]] = ContextVar("tidegate work", default=None)

_writers: Final[WeakKeyDictionary[Any, set[Work]]] = WeakKeyDictionary()
"""For each connection, the work that has written in its open transaction."""

_detached: Final[WeakKeyDictionary[Any, tuple[int, _Moment]]] = WeakKeyDictionary()
"""For a row's state, when its session was opened and when it left. That session may be gone."""

_unsaved: Final[WeakSet[Any]] = WeakSet()
"""The states of the rows that work has changed after its starter's session had detached them."""

_heard: Final[WeakSet[Any]] = WeakSet()
"""The mappers whose columns have our listener."""

_losers: Final[ContextVar[frozenset[Work]]] = ContextVar("tidegate losers", default=frozenset())
"""Carries a connection's writers from its rollback to the end of its session's transaction."""


def listen() -> None:
    """Add the listeners, if the application has imported SQLAlchemy's ORM. Idempotent."""
    if sys.modules.get("sqlalchemy.orm") is not None:
        _add_listeners()


@cache
def _add_listeners() -> None:
    session_class = import_module("sqlalchemy.orm").Session  # waits for another thread's import
    engine_class = import_module("sqlalchemy.engine").Engine
    add_listener = import_module("sqlalchemy.event").listen
    add_listener(engine_class, "after_cursor_execute", _note_statement)
    add_listener(engine_class, "commit", _note_connection_commit)
    add_listener(engine_class, "rollback", _note_connection_rollback)
    add_listener(session_class, "after_transaction_create", _note_begin)
    add_listener(session_class, "after_begin", _note_connection)
    add_listener(session_class, "after_rollback", _note_rollback)
    add_listener(session_class, "after_transaction_end", _note_end)
    add_listener(session_class, "persistent_to_detached", _note_detached, raw=True)
    add_listener(session_class, "pending_to_transient", _note_detached, raw=True)
    add_listener(session_class, "before_flush", _forget_merged)
    add_listener(session_class, "before_commit", _check_commit)


def _now() -> _Moment:
    return _Moment(next(_ticks), current_work.get())


def _get_history(session: Any) -> _History:
    history: _History | None = session.info.get(_HISTORY)
    if history is None:
        history = session.info[_HISTORY] = _History()
    return history


def _note_statement(connection: Any, _cursor: object, sql: object, *execution: Any) -> None:
    if (work := current_work.get()) is None:
        return
    context = execution[1]
    if getattr(context, "is_crud", False) or (isinstance(sql, str) and _WRITE.match(sql)):
        _writers.setdefault(connection, set()).add(work)
        for state in list(work.assigned):  # the work may save their values without those objects
            if any(table.name.lower() in str(sql).lower() for table in state.mapper.tables):
                work.assigned.pop(state, None)


def _note_connection_commit(connection: Any) -> None:
    _writers.pop(connection, None)


def _note_connection_rollback(connection: Any) -> None:
    writers = _writers.pop(connection, set()) - {current_work.get()}
    if writers and not _commits_at_once(connection):
        _losers.set(_losers.get() | writers)


def _commits_at_once(connection: Any) -> bool:
    with suppress(Exception):  # the connection is lost, or its dialect cannot tell
        return bool(import_module("tidegate.backends.sql.autocommit").detect_autocommit(connection))
    return False


def _note_begin(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return
    history = _get_history(session)
    deletes = getattr(session, "_deleted", None)
    if deletes is None:
        effect = "a task or a run can lose writes in its request's session without an error"
        warn_about_private_name("SQLAlchemy", "Session._deleted", effect)
    was_closed = deletes is not history.deletes
    history.deletes = deletes
    if was_closed:
        history.opened = next(_ticks)
    work = current_work.get()
    if work and was_closed and history.ended and history.ended.surprises(work):
        work.reopened.add(session)


def _note_connection(session: Any, _transaction: object, connection: Any) -> None:
    if current_work.get() is not None:
        _get_history(session).connections.add(connection)


def _note_rollback(session: Any) -> None:
    if session.in_nested_transaction():
        return
    history = _get_history(session)
    if (work := current_work.get()) is not None:
        # The work gives up its writes so far, and may now repeat them or record its failure.
        work.rolled_back.discard(session)
        history.expired = None
        for state in _list_lost_rows(history, work):
            del history.detached[state]
    if _has_changed_rows(session):
        history.expired = _now()


def _has_changed_rows(session: Any) -> bool:
    return bool(session.deleted) or any(map(session.is_modified, session.dirty))


def _note_end(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return
    _get_history(session).ended = _now()
    if losers := _losers.get():
        _losers.set(frozenset())
        for work in losers:
            work.rolled_back.add(session)


def _note_detached(session: Any, state: Any) -> None:
    history = _get_history(session)
    history.detached[state] = moment = _now()
    _detached[state] = history.opened, moment
    _listen_to_columns(state.mapper)
    is_undeleted = state in (history.deletes or ())
    if is_undeleted:
        history.undeleted.add(state)
    if is_undeleted or state.modified:
        history.held.append(state.obj())


def _listen_to_columns(mapper: Any) -> None:
    if mapper not in _heard:
        _heard.add(mapper)
        for key in _list_columns(mapper):
            attribute = mapper.class_manager[key]
            import_module("sqlalchemy.event").listen(attribute, "set", _note_assignment, raw=True)


def _list_columns(mapper: Any) -> list[str]:
    """Return the attributes that a flush stores, which excludes SQL expressions."""
    return [
        key
        for key, column in mapper.columns.items()
        if isinstance(column, import_module("sqlalchemy").Column)
        if key in mapper.class_manager  # a discriminator may have no attribute
    ]


def _note_assignment(state: Any, *_: object) -> None:
    if (work := current_work.get()) is None or not (state.detached and state in _detached):
        return
    opened, moment = _detached[state]
    # A later session may be the work's own, in a thread that lacks its context.
    if opened < work.started and moment.surprises(work) and len(work.assigned) < _MAX_HELD_ROWS:
        work.assigned[state] = state.obj()
        _unsaved.add(state)


def _list_lost_rows(history: _History, work: Work) -> list[Any]:
    """Return the states of the changed rows that someone else has detached, and nobody added."""
    return [
        state
        for state, moment in list(history.detached.items())
        if moment.surprises(work) and state.session is None and not state.was_deleted
        if state.transient or state in history.undeleted or _list_changed(state)
    ]


def _list_changed(state: Any) -> list[str]:
    if not state.modified:
        return []
    stored = (*_list_columns(state.mapper), *state.mapper.relationships.keys())
    # A concrete subclass lists its parent's attributes too, and asking for their history raises.
    assigned = set(stored) - state.unmodified
    return [key for key in assigned if state.attrs[key].history.has_changes()]


def _forget_merged(session: Any, *_: object) -> None:
    """``merge`` saves a detached row's changes through a copy, and leaves the row modified."""
    for state in list(_unsaved):  # in any session and thread
        if _is_merged(state, session.identity_map.get(state.key)):
            _unsaved.discard(state)
    if (work := current_work.get()) is None:
        return
    history = _get_history(session)
    for state in _list_lost_rows(history, work):
        copy = session.identity_map.get(state.key)
        if copy is None:
            continue
        if copy in session.deleted or (_is_merged(state, copy) and state not in history.undeleted):
            del history.detached[state]


def _is_merged(state: Any, copy: object) -> bool:
    if copy is None:
        return False
    columns = [key for key in _list_changed(state) if key in state.mapper.column_attrs]
    return all(vars(copy).get(key) is state.dict.get(key) for key in columns)


def _check_commit(session: Any) -> None:
    if (work := current_work.get()) is None:
        return
    _forget_merged(session)
    history = _get_history(session)
    if rows := _list_lost_rows(history, work):
        raise _build_error(f"this commit would miss the changes to a {rows[0].class_.__name__}")
    if session in work.rolled_back or (history.expired and history.expired.surprises(work)):
        raise _build_error("this commit would miss the work's earlier writes")


def _build_error(consequence: str) -> RuntimeError:
    return RuntimeError(
        "This database session was closed or rolled back outside the task or run that uses it, as "
        f"at the end of a request, so {consequence}. Open a session inside the work instead of "
        "passing the one from Depends, and pass ids instead of rows."
    )
