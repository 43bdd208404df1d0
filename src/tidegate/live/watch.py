"""Observes the rows of a SQLAlchemy model that a flush inserts, updates or deletes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.orm import PassiveFlag
from sqlalchemy.orm.attributes import get_history

from tidegate.live.sessions import add_change

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy.orm import InstanceState, Mapper

    from tidegate.live.frames import LiveEvent
    from tidegate.live.models import ModelEvents
    from tidegate.live.outbox import Outbox


def watch_model(mapper: Mapper[Any], events: ModelEvents, outbox: Outbox) -> None:
    """Publish the changes of a model and its subclasses."""

    def before_insert(_: object, connection: sa.Connection, instance: Any) -> None:
        state = sa.inspect(instance)
        # A flush turns a delete and an insert of one primary key into an update.
        replaced = state.session.identity_map.get(state.mapper.identity_key_from_instance(instance))
        old = None if replaced is None else _read_stored(connection, replaced, events.needed)
        add_change(state.session, state, _Change(outbox, connection, events, old, instance, True))

    def before_update(_: object, connection: sa.Connection, instance: Any) -> None:
        state, old = sa.inspect(instance), _read_stored(connection, instance, events.needed)
        change = _Change(outbox, connection, events, old, instance, _is_modified(instance))
        add_change(state.session, state, change)

    def before_delete(_: object, connection: sa.Connection, instance: Any) -> None:
        state, old = sa.inspect(instance), _read_stored(connection, instance, events.needed)
        add_change(state.session, state, _Change(outbox, connection, events, old, None, True))

    for listener in before_insert, before_update, before_delete:
        sa.event.listen(mapper, listener.__name__, listener, propagate=True)


@dataclass(slots=True)
class _Change:
    outbox: Outbox
    connection: sa.Connection
    events: ModelEvents
    old: dict[str, Any] | None
    instance: Any  # None after a delete
    modified: bool

    def list_events(self) -> list[LiveEvent]:
        # A later hook may have modified it.
        if not self.modified and not _is_modified(self.instance):
            return []
        return self.events.list_events(self.old, self._read_new())

    def _read_new(self) -> dict[str, Any] | None:
        if self.instance is None:
            return None
        state, names = sa.inspect(self.instance), self.events.needed
        known = {name: state.dict[name] for name in names if name in state.dict}
        mapper, identity = state.mapper, state.identity
        if state.pending and self.old is None:
            for name in set(names) - state.expired_attributes:
                if _defaults_to_null(mapper.columns[name]):
                    known.setdefault(name, None)
        keys = [mapper.get_property_by_column(column).key for column in mapper.primary_key]
        identity = [known[key] if key in known else identity[n] for n, key in enumerate(keys)]
        return _complete(self.connection, state, identity, known, names)


def _defaults_to_null(column: object) -> bool:
    return (
        isinstance(column, sa.Column) and column.server_default is None and column.default is None
    )


def _is_modified(instance: Any) -> bool:
    return bool(sa.inspect(instance).session.is_modified(instance, include_collections=False))


def _read_stored(
    connection: sa.Connection, instance: Any, names: Sequence[str]
) -> dict[str, Any] | None:
    """Return the values that the row has before this flush."""
    state, known = sa.inspect(instance), {}
    for name in names:
        history = get_history(instance, name, PassiveFlag.PASSIVE_NO_INITIALIZE)
        if stored := history.deleted or history.unchanged:
            known[name] = stored[0]
    return _complete(connection, state, state.identity, known, names)


def _complete(
    connection: sa.Connection,
    state: InstanceState[Any],
    identity: Sequence[Any],
    known: dict[str, Any],
    names: Sequence[str],
) -> dict[str, Any] | None:
    """Select the expired and deferred values, leaving the object as it is."""
    if not (missing := [name for name in names if name not in known]):
        return known
    mapper = state.mapper
    query = (
        sa.select(*(mapper.columns[name] for name in missing))
        .select_from(mapper.persist_selectable)
        .where(*(column == key for column, key in zip(mapper.primary_key, identity, strict=True)))
    )
    row = connection.execute(query).first()
    return None if row is None else known | dict(zip(missing, row, strict=True))
