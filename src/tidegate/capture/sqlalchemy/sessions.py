"""What only a session knows: which statements belong together, and when each change was made.

A flush reorders the application's calls, and may run long after them. So each object is stamped at
its ``add``, its ``delete`` or its first assignment. The stamp orders the object's events among the
transaction's others, and tells whether the change was made inside `suppress`.

stamp
    A number from a counter that only rises, and whether the change is quiet.
quiet
    Made inside `suppress`, and so without an event. An object is quiet only if all its unflushed
    changes are.
`Numbered`
    An event with its change's number. An event that no stamp covers, such as an explicit publish,
    takes the next number. The outbox rows are inserted in the order of these numbers.
"""

from __future__ import annotations

import contextlib
import weakref
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.orm import (
    ColumnProperty,
    InstanceState,
    InstrumentedAttribute,
    RelationshipProperty,
    Session,
    SessionTransaction,
)

from tidegate.capture import suppression
from tidegate.capture.changes import Changes
from tidegate.capture.frames import LiveEvent, build_explicit_frame
from tidegate.capture.sqlalchemy import internals
from tidegate.capture.sqlalchemy.database import SqlalchemyDatabase, is_autocommit, read_schema_map
from tidegate.capture.sqlalchemy.paths import find_python_type
from tidegate.capture.sqlalchemy.transactions import (
    Numbered,
    add_events,
    is_migrating,
    record_events,
    take_captured,
)
from tidegate.capture.suppression import is_suppressed
from tidegate.events.outbox import sessions as delayed

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from sqlalchemy.orm import Mapper

    from tidegate.capture.graph import Key, Table, Watch
    from tidegate.capture.sqlalchemy.graph import Outbox


_STATE: Final = "tidegate.live"
_stamped: Final[weakref.WeakSet[type]] = weakref.WeakSet()
"""The watched classes, and those on the paths of their channels."""

_last_session: Final[ContextVar[weakref.ref[Session]]] = ContextVar("tidegate session")
"""The session that this thread or task used last."""


class _Stamp(NamedTuple):
    """When an object was changed, and whether only inside `suppress`."""

    number: int
    is_quiet: bool


class _StampIndex(NamedTuple):
    """The stamps that apply to a watch's rows."""

    by_key: dict[Key, _Stamp]
    default: _Stamp  # for a row that another object's change has affected


class Operation:
    """A flush or an ORM bulk operation, whose statements are published together.

    Attributes:
        flush: the flush's unit of work.
        is_suppressed: whether it started inside `suppress`.
        is_quiet: whether all its changes were made there, so that it has no events. A flush can
            run on the other side of the block's boundary, so `_before_flush` corrects this.
    """

    def __init__(self, flush: Any = None) -> None:
        self.flush = flush
        self.is_suppressed = self.is_quiet = is_suppressed()
        # By connection and schema map, because a hook may write another tenant's rows.
        self.changes: dict[tuple[sa.Connection, object], Changes] = {}
        # Those from before a change of the search path. A running statement may still add to one.
        self.earlier: list[Changes] = []

    def get_changes(
        self, connection: sa.Connection, options: Mapping[str, Any], written: Table
    ) -> Changes:
        """Return what collects the effects of its next statement."""
        key = connection, frozenset(read_schema_map(options).items())
        if self.flush is not None and key in self.changes:
            # A hook can change the search path unseen, as through the driver or a SQL function.
            database = cast("SqlalchemyDatabase", self.changes[key].database)
            database.statement_options = options
            with database.fail_open(written):
                if database.has_left_schema(written):
                    self.earlier.append(self.changes.pop(key))
        if key not in self.changes:
            database = SqlalchemyDatabase(
                connection, options, is_migrating=is_migrating(connection)
            )
            self.changes[key] = Changes(database, summarizes=self.flush is None)
        return self.changes[key]

    def take_changes(self, connection: sa.Connection) -> list[Changes]:
        """Remove and return its effects on a connection so far."""
        return [self.changes.pop(key) for key in list(self.changes) if key[0] is connection]


@dataclass(slots=True)
class _State:
    """Lasts as long as a session's outermost transaction."""

    # Of the unflushed changes. `deleted` has the objects whose stamp is that of their delete.
    stamps: dict[InstanceState[Any], _Stamp] = field(default_factory=dict)
    deleted: set[InstanceState[Any]] = field(default_factory=set)
    predates_suppress: bool = False  # whether it had unflushed changes when `suppress` began
    flush: Operation | None = None
    bulk: Operation | None = None
    # By transaction or savepoint. A session opens its connection, and sends a SAVEPOINT, only when
    # it needs to, and `publish` cannot await that. Until then, its events wait here.
    connections: dict[SessionTransaction, list[sa.Connection]] = field(default_factory=dict)
    waiting: dict[SessionTransaction, list[Numbered]] = field(default_factory=dict)
    committing: SessionTransaction | None = None  # the last that has passed `_before_commit`


def listen_to_sessions() -> None:
    """Register the listeners for all sessions."""
    for name, listener in (
        ("after_begin", _after_begin),
        ("after_attach", _after_attach),
        ("before_flush", _before_flush),
        ("after_flush", _after_flush),
        ("before_commit", _before_commit),
        ("after_commit", _after_commit),
        ("after_transaction_end", _after_end),
    ):
        sa.event.listen(Session, name, listener, raw=True)
    sa.event.listen(sa.Engine, "rollback", _before_rollback)
    sa.event.listen(object, "attribute_instrument", _listen_to_attribute, propagate=True)
    delayed.before_numbering.add(_stamp_deletes)


def listen_to_assignments(mapper: Mapper[Any]) -> None:
    """Stamp the objects of a class and its subclasses when an attribute changes. Idempotent."""
    _stamped.add(mapper.class_)
    for member in mapper.self_and_descendants:
        for name, attribute in list(member.class_manager.items()):
            if getattr(attribute, "impl", None) is not None:  # the others are not configured yet
                _listen_to_attribute(member.class_, name, attribute)


@contextlib.contextmanager
def suppress() -> Iterator[None]:
    """Like `suppression.suppress`, also for the objects that the block only marks as deleted."""
    if (session := _find_last_session()) is not None and not is_suppressed():
        _stamp_deletes(session)
        if delayed.has_changes(session):
            _get_state(session).predates_suppress = True
    with suppression.suppress():
        try:
            yield
        finally:
            if (session := _find_last_session()) is not None:
                _stamp_deletes(session)


def note_use(session: Session) -> None:
    """Note that this thread or task uses a session."""
    _last_session.set(weakref.ref(session))


def find_operation(connection: sa.Connection) -> Operation | None:
    """Return the flush or bulk operation that is running on a connection."""
    for session in delayed.list_sessions(connection):
        state: _State | None = session.info.get(_STATE)
        if state is None:
            continue
        operation = state.flush if _is_flushing(state) else state.bulk
        if operation is not None:
            return operation
    return None


@contextlib.contextmanager
def group_statements(session: Session, *, is_many: bool) -> Iterator[None]:
    """Publish the statements of the block as if they were one."""
    state = _get_state(session)
    outer = state.bulk
    operation = Operation()
    state.bulk = operation
    try:
        yield
    except Exception:
        if is_many:
            for changes in operation.changes.values():
                publish_after_error(changes)
        raise
    finally:
        state.bulk = outer
    for changes in operation.changes.values():
        publish_changes(changes)


def publish_changes(changes: Changes) -> None:
    """Publish the effects of a statement that has run."""
    connection = _get_connection(changes)
    number = delayed.take_number(delayed.list_sessions(connection))
    events = [
        Numbered(number, watch.declaration.find_outbox(connection), event, frame)
        for watch, _, event, frame in changes.take_events()
    ]
    add_events(connection, events, by_hand=False)
    delayed.write_if_flushed(connection)


def publish_after_error(changes: Changes) -> None:
    """Publish for a batch that failed midway. The application may still commit its first rows."""
    # If the database has aborted the transaction, these reads fail too and nothing can commit.
    with contextlib.suppress(sa.exc.SQLAlchemyError):
        if _get_connection(changes).in_transaction():
            publish_changes(changes)


def publish_event(
    tx: Session | sa.Connection, outbox: Outbox, event: LiveEvent, *, reauthorize: bool
) -> None:
    """Publish an event in a transaction. Raises as `build_explicit_frame` does."""
    frame = build_explicit_frame(event, reauthorize=reauthorize)
    if isinstance(tx, sa.Connection):
        number = delayed.take_number(delayed.list_sessions(tx))
        add_events(tx, [Numbered(number, outbox, event, frame)], by_hand=True)
        delayed.write_if_flushed(tx)
        return
    transaction = tx.get_nested_transaction() or tx.get_transaction() or tx.begin()
    state = _get_state(tx)
    numbered = Numbered(delayed.take_number([tx]), outbox, event, frame)
    if (connection := _find_connection(tx, transaction, outbox)) is None:
        state.waiting.setdefault(transaction, []).append(numbered)
    else:
        add_events(connection, [numbered], by_hand=True)


def has_unwritten_events(session: Session) -> bool:
    """Return whether a session's commit would insert events that the database has not seen."""
    state = session.info.get(_STATE)
    if state is not None and any(state.waiting.values()):
        return True
    return any(map(delayed.has_delayed, delayed.list_connections(session)))


def _find_connection(
    session: Session, transaction: SessionTransaction, outbox: Outbox
) -> sa.Connection | None:
    """Return a session's connection to an outbox, or ``None`` if its events must wait for one."""
    state = _get_state(session)
    for connection in state.connections.get(transaction, ()):
        if outbox.is_reached_by(connection):
            return connection
    if (bind := outbox.find_bind(session)) is None:
        return None
    if transaction is state.committing:  # `_before_commit` has already taken the waiting events
        return session.connection(bind_arguments={"bind": bind})
    if not isinstance(bind, sa.Connection):
        return None
    # A session on its caller's connection may never commit by itself.
    if _can_connect(session, bind):
        return session.connection(bind_arguments={"bind": bind})
    if _joins_caller(session, bind):
        delayed.add_session(session, bind)
        return bind
    return None


def flush_earlier_changes(connection: sa.Connection) -> None:
    """Flush the changes whose events must precede one that SQL is about to insert."""
    for session in list(delayed.list_sessions(connection)):
        state = _get_state(session)
        _stamp_deletes(session)
        is_watched = any(_is_stamped(instance.class_) for instance in state.stamps)
        if (is_watched or delayed.has_delayed(connection)) and not internals.is_flushing(session):
            session.flush()


def publish_flushed_so_far(connection: sa.Connection) -> None:
    """Derive a running flush's events now, before one of its hooks changes the search path."""
    for session in list(delayed.list_sessions(connection)):
        state = _get_state(session)
        if state.flush and _is_flushing(state):
            for changes in state.flush.take_changes(connection):
                state.flush.earlier.append(changes)
                _add_flushed_events(changes, state.stamps)


def _get_connection(changes: Changes) -> sa.Connection:
    return cast("SqlalchemyDatabase", changes.database).connection


def _get_state(session: Session) -> _State:
    if (state := session.info.get(_STATE)) is None:
        state = session.info[_STATE] = _State()
    return state


def _find_last_session() -> Session | None:
    reference = _last_session.get(None)
    return None if reference is None else reference()


def _is_flushing(state: _State) -> bool:
    # A unit of work has a transaction only while it runs. It may also fail, or have nothing to do.
    transaction: Any = state.flush and getattr(state.flush.flush, "transaction", None)
    return transaction is not None and transaction.is_active


def _joins_caller(session: Session, connection: Any) -> bool:
    """Return whether a session works in the connection's open transaction, with no savepoint."""
    mode = session.join_transaction_mode
    has_savepoint = mode == "create_savepoint" or (
        mode == "conditional_savepoint" and connection.in_nested_transaction()
    )
    return connection.in_transaction() and not (has_savepoint or session.in_nested_transaction())


def _can_connect(session: Session, connection: Any) -> bool:
    """Return whether a session can start to use its connection without awaiting anything."""
    if not connection.dialect.is_async:
        return True
    if session.twophase or len(session.dispatch.after_begin) > 1:
        return False
    if connection.in_transaction():
        return _joins_caller(session, connection)
    return not (session.in_nested_transaction() or connection.dispatch.begin)


def _is_stamped(model: type) -> bool:
    return any(base in _stamped for base in model.__mro__)


def _listen_to_attribute(model: type, _name: str, attribute: Any) -> None:
    # Reading the property of any other attribute, such as a synonym, may configure the mappers.
    is_direct = _is_stamped(model) and isinstance(attribute, InstrumentedAttribute)
    if is_direct and isinstance(attribute.property, ColumnProperty | RelationshipProperty):
        for name in "set", "modified", "append", "remove":
            if not sa.event.contains(attribute, name, _on_assignment):
                sa.event.listen(attribute, name, _on_assignment, raw=True)


def _on_assignment(instance: InstanceState[Any], *_: object) -> None:
    if (session := instance.session) is not None:
        # An object that was expired since its stamp has lost those changes.
        _stamp(session, instance, is_first=instance.persistent and not instance.modified)


def _stamp(session: Session, instance: InstanceState[Any], *, is_first: bool) -> None:
    state = _get_state(session)
    if _is_flushing(state):
        return  # the flush copies keys between objects
    earlier = None if is_first else state.stamps.get(instance)
    if earlier is None:
        _stamp_deletes(session)
        state.stamps[instance] = _Stamp(delayed.take_number(()), is_suppressed())
    elif earlier.is_quiet and not is_suppressed():
        # The flush writes both changes at once, and this second change needs its event.
        state.stamps[instance] = earlier._replace(is_quiet=False)


def _stamp_deletes(session: Session) -> None:
    """Stamp what was deleted since the last call. SQLAlchemy has no event for ``delete``."""
    if deleted := internals.get_deleted(session):
        state = _get_state(session)
        # The session lists them in the order of their deletion, so the new ones are at the end.
        unstamped = takewhile(lambda instance: instance not in state.deleted, reversed(deleted))
        for instance in reversed([*unstamped]):
            earlier = state.stamps.get(instance)
            is_quiet = is_suppressed() and (earlier is None or earlier.is_quiet)
            state.stamps[instance] = _Stamp(delayed.take_number(()), is_quiet)
            state.deleted.add(instance)


def _after_attach(session: Session, instance: InstanceState[Any]) -> None:
    _stamp(session, instance, is_first=True)


def _after_begin(
    session: Session, transaction: SessionTransaction, connection: sa.Connection
) -> None:
    state = _get_state(session)
    state.connections.setdefault(transaction, []).append(connection)
    delayed.add_session(session, connection)
    note_use(session)
    if waiting := state.waiting.get(transaction):
        own = [event for event in waiting if event.outbox.is_reached_by(connection)]
        waiting[:] = [event for event in waiting if not event.outbox.is_reached_by(connection)]
        add_events(connection, own, by_hand=bool(own))


def _before_flush(session: Session, flush: Any, _objects: object) -> None:
    state = _get_state(session)
    _stamp_deletes(session)
    state.flush = operation = Operation(flush)
    are_stamps_quiet = all(stamp.is_quiet for stamp in state.stamps.values())
    if state.predates_suppress or not are_stamps_quiet:
        # Some change was made outside `suppress`. It keeps its events, wherever the flush runs.
        operation.is_quiet = False
    elif state.stamps and not operation.is_suppressed:
        # The flush runs after the block. An object without a stamp may have changed since.
        changed = map(sa.inspect, (*session.new, *session.dirty))
        operation.is_quiet = all(instance in state.stamps for instance in changed)


def _after_flush(session: Session, _flush: object) -> None:
    state = _get_state(session)
    operation = state.flush
    stamps = state.stamps
    state.flush = None
    state.stamps = {}
    state.deleted = set()
    state.predates_suppress = False
    if operation is not None:
        for changes in (*operation.earlier, *operation.changes.values()):
            _add_flushed_events(changes, stamps)


def _before_rollback(connection: sa.Connection) -> None:
    """Publish for a flush that failed under autocommit, because its earlier statements remain."""
    for session in list(delayed.list_sessions(connection)):
        has_failed = internals.is_flushing(session) and not connection.invalidated
        if has_failed and is_autocommit(connection):
            state = _get_state(session)
            with contextlib.suppress(sa.exc.SQLAlchemyError):  # the flush's own error is raised
                if (flush := state.flush) is not None:
                    for changes in (*flush.earlier, *flush.take_changes(connection)):
                        if _get_connection(changes) is connection:
                            _add_flushed_events(changes, state.stamps)
                delayed.write_delayed(connection)


def _add_flushed_events(changes: Changes, stamps: dict[InstanceState[Any], _Stamp]) -> None:
    """Queue a flush's events, each with the number of the change that has caused it."""
    connection = _get_connection(changes)
    events = []
    indexes: dict[Watch, _StampIndex] = {}
    for watch, key, event, frame in changes.take_events():
        with changes.database.fail_open(watch.table):
            if watch not in indexes:
                indexes[watch] = _index_stamps(watch, stamps)
            by_key, default = indexes[watch]
            stamp = by_key.get(key, default)
            if not stamp.is_quiet:
                outbox = watch.declaration.find_outbox(connection)
                events.append(Numbered(stamp.number, outbox, event, frame))
    add_events(connection, events, by_hand=False)


def _index_stamps(watch: Watch, stamps: dict[InstanceState[Any], _Stamp]) -> _StampIndex:
    by_key: dict[Key, _Stamp] = {}
    causes = []  # the changes to stored objects of other models, such as a parent
    names = watch.events.keys
    mapper = watch.declaration.mapper
    types = [find_python_type(mapper.columns[name]) for name in names]
    for instance, stamp in stamps.items():
        if instance.mapper.isa(mapper):
            # Its stored key and its current one, which differ if the flush changes the key.
            for key in {instance.identity, tuple(map(instance.dict.get, names))} - {None}:
                normal = _normalize(types, key)  # type: ignore[arg-type]
                other = by_key.get(normal, stamp)  # one object may replace another
                by_key[normal] = _Stamp(min(stamp, other).number, stamp.is_quiet and other.is_quiet)
        is_other_model = instance.mapper.base_mapper is not mapper.base_mapper
        if is_other_model and not (stamp.is_quiet or instance.pending):
            causes.append(stamp)
    # A row without a stamp was affected by another object, so it takes the earliest such change.
    default = min(causes, default=None) or _Stamp(delayed.take_number(()), is_quiet=False)
    if causes and any("." in name for name in watch.events.channel_fields):
        # A quiet change to a row must not hide that its parent has moved or is gone.
        by_key = {key: default if stamp.is_quiet else stamp for key, stamp in by_key.items()}
    return _StampIndex(by_key, default)


def _normalize(types: list[type | None], key: Key) -> Key:
    """Convert values such as ``"7"`` for an integer column to what the database will return."""
    values = list(key)
    for index, kind in enumerate(types):
        if kind in (int, UUID) and isinstance(values[index], str):
            with contextlib.suppress(ValueError):
                values[index] = kind(values[index])
    return tuple(values)


def _before_commit(session: Session) -> None:
    state = _get_state(session)
    transaction = session.get_nested_transaction() or session.get_transaction()
    for outbox in {event.outbox for events in state.waiting.values() for event in events}:
        if (bind := outbox.find_bind(session)) is not None:
            connection = session.connection(bind_arguments={"bind": bind})
            _after_begin(session, transaction, connection)  # type: ignore[arg-type]
    for connection in delayed.list_connections(session):
        if delayed.has_delayed(connection):
            session.flush()
            delayed.write_if_flushed(connection)
    state.committing = transaction  # the application's own hooks may still publish


def _after_commit(session: Session) -> None:
    state = _get_state(session)
    transaction = session.get_nested_transaction() or session.get_transaction()
    unwritten = state.waiting.pop(transaction, [])  # type: ignore[arg-type]
    if transaction is not None and transaction.nested:
        # The savepoint's events now wait in the enclosing savepoint or the outermost transaction.
        parent = transaction.parent
        while parent is not None and parent.parent is not None and not parent.nested:
            parent = parent.parent
        state.waiting.setdefault(parent, []).extend(unwritten)  # type: ignore[arg-type]
        return
    for event in unwritten:
        event.outbox.warn_unreached()
    # In a test, the session may be inside a transaction that never commits.
    connections = delayed.list_connections(session)
    captured = [event for connection in connections for event in take_captured(connection)]
    record_events([*unwritten, *captured])


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        session.info.pop(_STATE, None)
    elif transaction.nested and (state := session.info.get(_STATE)) is not None:
        state.waiting.pop(transaction, None)
        state.connections.pop(transaction, None)
        # It has either flushed or discarded all changes.
        state.stamps = {}
        state.deleted = set()
