"""Notices that a call changes a row of the inherited ``db.session``, which it does not commit.

Other code may change those rows at the same time, so only a listener can tell whose change it is.
"""

from __future__ import annotations

from contextvars import ContextVar
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable


class RowChanges:
    """The columns that one call has set, in the inherited ``session`` and in others."""

    def __init__(self, session: Any) -> None:
        self.session = session
        # Both are by the row's identity key and the column's name.
        self._inherited: dict[tuple[Any, str], Any] = {}  # with the row
        self._elsewhere: set[tuple[Any, str]] = set()

    def add(self, row: Any, column: str, *, is_change: bool) -> None:
        """Note an assignment. In another session, one that changes nothing is already stored."""
        state = import_module("sqlalchemy").inspect(row)
        if state.key is None:
            return
        if state.session is not self.session:
            self._elsewhere.add((state.key, column))
        elif is_change or state.attrs[column].history.has_changes():  # as by a failed attempt
            self._inherited[state.key, column] = row

    def discard_lost(self) -> list[str]:
        """Undo the changes that the call has made only to inherited rows, and name the columns."""
        attributes = import_module("sqlalchemy.orm.attributes")
        lost = set()
        for (key, column), row in self._inherited.items():
            if (key, column) not in self._elsewhere:
                # After `expire`, concurrent calls would all load the column through one session.
                history = attributes.get_history(row, column, attributes.PASSIVE_NO_INITIALIZE)
                if history.deleted:
                    attributes.set_committed_value(row, column, history.deleted[0])
                elif history.added:
                    self.session.expire(row, [column])
                lost.add(f"{type(row).__name__}.{column}")
            elif column in vars(row):  # as after `merge`, the call's own session has the change
                attributes.set_committed_value(row, column, vars(row)[column])
        return sorted(lost)


current_changes: Final[ContextVar[RowChanges | None]] = ContextVar(
    "tidegate_row_changes", default=None
)


def watch_models(rows: Iterable[Any]) -> None:
    """Listen to the columns of all models that share a registry with these rows. Idempotent."""
    inspect = import_module("sqlalchemy").inspect
    event = import_module("sqlalchemy.event")
    for registry in {inspect(row).mapper.registry for row in rows}:
        for mapper in registry.mappers:
            for column in mapper.column_attrs:
                attribute = mapper.class_manager.get(column.key)
                if attribute is None:
                    continue  # a discriminator that is only a SQL expression
                if not event.contains(attribute, "set", _note_set):
                    event.listen(attribute, "set", _note_set)
                    event.listen(attribute, "modified", _note_modified)


def _note_set(row: Any, value: object, old_value: object, initiator: Any) -> None:
    if changes := current_changes.get():
        changes.add(row, initiator.key, is_change=not _are_equal(value, old_value))


def _note_modified(row: Any, initiator: Any) -> None:
    if changes := current_changes.get():
        changes.add(row, initiator.key, is_change=True)


def _are_equal(first: object, second: object) -> bool:
    try:
        return first is second or (first == second) is True  # a SQL expression returns another
    except Exception:  # noqa: BLE001 - as arrays of different sizes raise
        return False
