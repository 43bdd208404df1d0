"""Fails background work whose writes were discarded by someone else's close of a database session.

A request closes its SQLAlchemy session, which rolls back and detaches its rows. Work that holds the
session can go on using it, and its commit would succeed without those writes. Holding a session is
not a fault, so the listeners here note only what a close has really discarded.

A context variable tells the work's own calls from those of its request.

Every session in the process calls these listeners, so none runs for each loaded row. A close gives
the session a new identity map, and the old map still lists the rows that the close has detached.
"""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, cached_property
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
_MAX_UNSAVED_ROWS: Final = 100  # a few suffice to prove a loss
_MAX_CLOSES: Final = 20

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

    def check_committed(self) -> None:
        """Raise if the work ends with writes that are lost, or that no request will commit."""
        if self.rolled_back:
            raise _build_error("the work's earlier writes are lost")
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


class _Close(NamedTuple):
    """A close of a session that had rows."""

    moment: _Moment
    rows: Any  # the identity map that it has replaced
    settled: set[Any]  # the states whose changes the work has merged or given up


class _Unsaved(NamedTuple):
    """A row that has left its session while it waited for its INSERT or DELETE."""

    moment: _Moment
    row: object  # only the session may have referred to it
    is_delete: bool


class _History:
    """What has happened to one session. It is stored in the session's ``info``."""

    def __init__(self, session: Any) -> None:
        self.rows = session.identity_map
        # The session's own dict of pending deletes. No event reports those, and a close replaces
        # that dict before its first event.
        self.deletes = _find_deletes(session)
        self.was_closed = False  # since its last transaction began
        self.ended: _Moment | None = None  # the end of its last transaction
        self.expired: _Moment | None = None  # the last loss of changes whose rows cannot show it
        self.closes: list[_Close] = []
        self.unsaved: dict[Any, _Unsaved] = {}  # by the row's state
        self.reports_closes = False  # whether the session has `_note_detached` as a listener

    @cached_property
    def connections(self) -> WeakSet[Any]:
        """The connections that the session has opened for some work."""
        return WeakSet()

    def add_unsaved(self, state: Any, moment: _Moment, *, is_delete: bool) -> None:
        """Remember a row, and forget the oldest if there are too many."""
        self.unsaved[state] = _Unsaved(moment, state.obj(), is_delete)
        if len(self.unsaved) > _MAX_UNSAVED_ROWS:
            del self.unsaved[next(iter(self.unsaved))]

    def note_close(self, session: Any, work: Work | None) -> None:
        """Record that the session's identity map has been replaced, and by whom."""
        moment = _Moment(next(_ticks), work)
        for state in self.deletes:
            self.add_unsaved(state, moment, is_delete=True)
        if self.rows:
            self.closes = [close for close in self.closes[-_MAX_CLOSES:] if close.rows]
            self.closes.append(_Close(moment, self.rows, set()))
        self.rows = session.identity_map
        self.deletes = _find_deletes(session)
        self.was_closed = True

    def list_lost_rows(self, work: Work) -> list[Any]:
        """Return the states of changed rows that someone else has removed, and nobody has added."""
        states = [
            state
            for state, unsaved in list(self.unsaved.items())
            if unsaved.moment.surprises(work) and (unsaved.is_delete or state.transient)
        ]
        for close in self.closes:
            if close.moment.surprises(work):
                changed = set(_list_modified(close.rows)) - close.settled
                states.extend(filter(_list_changed, changed))
        return [state for state in states if state.session is None and not state.was_deleted]

    def settle(self, state: Any) -> None:
        """Stop counting a row as lost."""
        self.unsaved.pop(state, None)
        for close in self.closes:
            if close.rows.contains_state(state):
                close.settled.add(state)


current_work: Final[ContextVar[Work | None]] = ContextVar("tidegate work", default=None)

_writers: Final[WeakKeyDictionary[Any, set[Work]]] = WeakKeyDictionary()
"""For each connection, the work that has written in its open transaction."""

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
    add_listener(session_class, "pending_to_transient", _note_unsaved, raw=True)
    add_listener(session_class, "before_flush", _forget_merged)
    add_listener(session_class, "before_commit", _check_commit)


def _now() -> _Moment:
    return _Moment(next(_ticks), current_work.get())


def _get_history(session: Any) -> _History:
    history: _History | None = session.info.get(_HISTORY)
    if history is None:
        history = session.info[_HISTORY] = _History(session)
    return history


def _note_statement(connection: Any, _cursor: object, sql: object, *execution: Any) -> None:
    if (work := current_work.get()) is None:
        return
    context = execution[1]
    if getattr(context, "is_crud", False) or (isinstance(sql, str) and _WRITE.match(sql)):
        _writers.setdefault(connection, set()).add(work)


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


def _find_deletes(session: Any) -> dict[Any, object]:
    deletes: dict[Any, object] | None = getattr(session, "_deleted", None)
    if deletes is None:
        effect = "a task or a run can lose writes in its request's session without an error"
        warn_about_private_name("SQLAlchemy", "Session._deleted", effect)
        return {}
    return deletes


def _note_begin(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return
    history = _get_history(session)
    if history.rows is not session.identity_map:
        # It was closed outside a transaction, and no work had ended one, so blame the request.
        history.note_close(session, None)
    work = current_work.get()
    if work and history.was_closed and history.ended and history.ended.surprises(work):
        work.reopened.add(session)
    history.was_closed = False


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
        for state in history.list_lost_rows(work):
            history.settle(state)
    if _has_changed_rows(session):
        history.expired = _now()


def _has_changed_rows(session: Any) -> bool:
    return bool(session.deleted) or any(map(session.is_modified, session.dirty))


def _note_end(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return
    history = _get_history(session)
    history.ended = _now()
    if history.rows is not session.identity_map:
        _note_close(session, history)
    elif history.ended.work and history.rows and not history.reports_closes:
        # A close without a transaction has no event, except for each row. The work or its request
        # may close this session next, so only this session gets that listener.
        history.reports_closes = True
        add_listener = import_module("sqlalchemy.event").listen
        add_listener(session, "persistent_to_detached", _note_detached, raw=True)
    if losers := _losers.get():
        _losers.set(frozenset())
        for work in losers:
            work.rolled_back.add(session)


def _note_close(session: Any, history: _History) -> None:
    if history.rows.check_modified() and not _list_modified(history.rows):
        history.expired = _now()  # only the session referred to the changed rows, so they are gone
    history.note_close(session, current_work.get())


def _note_detached(session: Any, _state: object) -> None:
    history = _get_history(session)
    if history.rows is not session.identity_map and not session.in_transaction():
        history.note_close(session, current_work.get())


def _note_unsaved(session: Any, state: Any) -> None:
    _get_history(session).add_unsaved(state, _now(), is_delete=False)


def _list_modified(identity_map: Any) -> list[Any]:
    if not identity_map.check_modified():
        return []
    return [state for state in identity_map.all_states() if state.modified]


def _list_columns(mapper: Any) -> list[str]:
    """Return the attributes that a flush stores, which excludes SQL expressions."""
    return [
        key
        for key, column in mapper.columns.items()
        if isinstance(column, import_module("sqlalchemy").Column)
        if key in mapper.class_manager  # a discriminator may have no attribute
    ]


def _list_changed(state: Any) -> list[str]:
    if state.object is None:  # another session has taken it, and it has since been collected
        return []
    stored = (*_list_columns(state.mapper), *state.mapper.relationships.keys())
    # A concrete subclass lists its parent's attributes too, and asking for their history raises.
    assigned = set(stored) - state.unmodified
    return [key for key in assigned if state.attrs[key].history.has_changes()]


def _forget_merged(session: Any, *_: object) -> None:
    """``merge`` saves a detached row's changes through a copy, and leaves the row modified."""
    if (work := current_work.get()) is None:
        return
    history = _get_history(session)
    for state in history.list_lost_rows(work):
        copy = session.identity_map.get(state.key)
        if copy is None:
            continue
        is_delete = state in history.unsaved and history.unsaved[state].is_delete
        if copy in session.deleted or (_is_merged(state, copy) and not is_delete):
            history.settle(state)


def _is_merged(state: Any, copy: object) -> bool:
    columns = [key for key in _list_changed(state) if key in state.mapper.column_attrs]
    return all(vars(copy).get(key) is state.dict.get(key) for key in columns)


def _check_commit(session: Any) -> None:
    if (work := current_work.get()) is None:
        return
    _forget_merged(session)
    history = _get_history(session)
    if rows := history.list_lost_rows(work):
        raise _build_error(f"this commit would miss the changes to a {rows[0].class_.__name__}")
    if session in work.rolled_back or (history.expired and history.expired.surprises(work)):
        raise _build_error("this commit would miss the work's earlier writes")


def _build_error(consequence: str) -> RuntimeError:
    return RuntimeError(
        "This database session was closed or rolled back outside the task or run that uses it, as "
        f"at the end of a request, so {consequence}. Open a session inside the work instead of "
        "passing the one from Depends, and pass ids instead of rows."
    )
