"""Chooses how PostgreSQL locks an update's rows beforehand, to read their old values.

The lock must be exactly the one that the statement would take. A stronger one blocks the inserts of
child rows. A weaker one must be upgraded, and can deadlock with the writer of such a row.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Any

from tidegate.capture.graph import is_assigned
from tidegate.capture.writes import COMPUTED, is_plain_key

if TYPE_CHECKING:
    from tidegate.capture.writes import Write


class Lock(Enum):
    """A row lock, with its SQL."""

    NONE = ""
    WEAK = " FOR NO KEY UPDATE"  # no unique column changes
    STRONG = " FOR UPDATE"  # one does
    BY_VALUE = None  # one row, whose stored values decide; Django's save() assigns every column


def choose_lock(write: Write) -> Lock:
    """Return the lock to take before a statement on PostgreSQL."""
    database = write.database
    facts = write.database.get_facts(write.table)
    if write.verb != "update":
        return Lock.NONE
    if write.has_joins() or not facts.is_plain:
        return Lock.NONE  # the query might lock rows of other tables
    named = write.find_keys()
    if named is None or not write.is_repeatable():
        return Lock.NONE  # it might lock other rows than the statement does
    if not database.holds_locks():
        return Lock.NONE  # the lock would end with the query
    if not write.assigned_unique:
        return Lock.WEAK
    if "update" in facts.before_triggers:
        return Lock.STRONG  # PostgreSQL locks for the trigger, before it compares any value
    if len(named.keys) == 1 and named.is_exact and find_unique_values(write) is not None:
        return Lock.BY_VALUE
    is_flush = not write.is_bulk  # which assigns only what has changed
    if is_flush or is_assigned(write.table.key, write.assigned):
        return Lock.STRONG
    return Lock.NONE  # the unique values may or may not change, so either lock could be wrong


def find_unique_values(write: Write) -> dict[str, Any] | None:
    """Return what an update of one row assigns to unique columns, if a query can compare it."""
    given = (write.list_values() or [{}])[0]
    values = {name: given.get(name, COMPUTED) for name in sorted(write.assigned_unique)}
    not_null = tuple(value for value in values.values() if value is not None)
    return values if is_plain_key(not_null) else None
