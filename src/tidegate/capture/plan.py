"""Decides what to read around a statement, and where each value comes from. It sends no SQL.

New values come from ``RETURNING`` where that is harmless, and otherwise from a query by key. Old
values matter only if rows may move or disappear; `OldSource` lists their sources.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from tidegate.capture.graph import Column, is_assigned
from tidegate.capture.locks import Lock, choose_lock
from tidegate.capture.lookups import Lookup
from tidegate.capture.writes import Conflict

if TYPE_CHECKING:
    from tidegate.capture.catalog import Facts
    from tidegate.capture.graph import Columns, Link
    from tidegate.capture.writes import Write


class OldSource(Enum):
    """Where the values from before the statement come from."""

    UNNEEDED = auto()  # a row has only one version that matters
    QUERY = auto()  # a query before the statement
    RETURNING_OLD = auto()  # RETURNING old.*, from PostgreSQL 18
    SUBSELECT = auto()  # a subselect in RETURNING, which sees the statement's snapshot


class Plan(NamedTuple):
    """How one statement is observed. A row has `columns`, and then a digest of each of `compared`.

    Attributes:
        facts: what the catalog says about the table.
        columns: those to read, starting with the key.
        moving: the routing columns that the statement may change, and so move a row.
        names_by_link: for each link that ignores columns, the other assigned columns. The link has
            an event only if any of them changes.
        compared: all names in `names_by_link`, sorted.
        is_upsert: whether it is an insert that updates or replaces existing rows.
        changes_key: whether a plain update sets the key. An upsert's keys have separate rules.
        uses_returning: whether our columns are appended to the statement's ``RETURNING``.
        old_source: where the old values come from.
    """

    facts: Facts
    columns: Columns
    moving: list[Column]
    names_by_link: dict[Link, list[str]]
    compared: list[str]
    is_upsert: bool
    changes_key: bool
    uses_returning: bool
    old_source: OldSource

    @property
    def width(self) -> int:
        """The number of values in a row, with its digests."""
        return len(self.columns) + len(self.compared)

    def list_old_indexes(self) -> list[int]:
        """Return the positions in a row for which ``RETURNING`` has an old value."""
        if self.old_source is OldSource.RETURNING_OLD:
            return list(range(self.width))
        moving = [index for index, column in enumerate(self.columns) if column in self.moving]
        digests = range(len(self.columns), self.width)
        return [*moving, *digests]


def build_plan(write: Write, facts: Facts, *, vendor: str, summarizes: bool) -> Plan:
    """Plan the observation of a statement whose routing columns can be read.

    Args:
        write: the statement.
        facts: about its table.
        vendor: the kind of database.
        summarizes: whether many events for one channel are replaced by a summary.
    """
    table = write.table
    is_upsert = write.conflict in (Conflict.UPDATE, Conflict.REPLACE)
    changes_key = is_assigned(table.key, write.assigned) and not is_upsert
    moving = _list_moving_columns(write, facts, is_upsert=is_upsert)
    names_by_link = _map_compared_names(write, facts)
    compared = sorted({name for names in names_by_link.values() for name in names})

    # A bulk update may write more rows than fit into memory with their fields. Few of those get an
    # event of their own, and `Changes` reads their fields later.
    is_narrow = write.verb == "update" and summarizes and not changes_key
    reads_fields = not is_narrow and facts.can_read(table.columns)

    uses_returning = _may_return(write, facts, vendor, is_upsert=is_upsert)
    has_two_versions = bool(moving or compared)
    if uses_returning:  # which gives a delete's old rows by itself
        needs_old_values = has_two_versions or is_upsert
    elif write.verb == "update":
        needs_old_values = not Lookup.knows_keys(write) or has_two_versions
    else:
        is_plain_insert = write.verb == "insert" and write.conflict is Conflict.FAIL
        needs_old_values = not is_plain_insert

    if not needs_old_values:
        old_source = OldSource.UNNEEDED
    elif uses_returning and vendor == "postgresql":
        old_source = _choose_postgres_source(write, facts, changes_key=changes_key)
    else:
        old_source = OldSource.QUERY

    return Plan(
        facts=facts,
        columns=table.columns if reads_fields else table.routing,
        moving=moving,
        names_by_link=names_by_link,
        compared=compared,
        is_upsert=is_upsert,
        changes_key=changes_key,
        uses_returning=uses_returning,
        old_source=old_source,
    )


def _list_moving_columns(write: Write, facts: Facts, *, is_upsert: bool) -> list[Column]:
    table = write.table
    may_update = write.verb == "update" or is_upsert
    has_trigger = may_update and "update" in facts.triggers  # it may set any column
    return [
        column
        for column in table.routing
        if is_assigned([column], write.assigned) or (has_trigger and column not in table.key)
    ]


def _map_compared_names(write: Write, facts: Facts) -> dict[Link, list[str]]:
    names_by_link = {}
    for link in write.compared:
        names = [name for name in write.assigned if (write.table, name) not in link.watch.ignored]
        if facts.can_read(map(Column.stored, names)):  # otherwise every row has an event
            names_by_link[link] = names
    return names_by_link


def _may_return(write: Write, facts: Facts, vendor: str, *, is_upsert: bool) -> bool:
    """Return whether to append our columns to the statement's ``RETURNING``."""
    # MariaDB lacks RETURNING for some statements, but an insert's own shows that it works.
    is_extension = write.has_returning and write.verb == "insert" and facts.is_plain
    if not (write.can_return and (facts.can_return or is_extension)):
        return False
    if vendor == "mysql" and is_upsert:
        return False
    if facts.has_row_security and not write.has_returning:
        # RETURNING applies the SELECT policy, which would skip or reject hidden rows. It is
        # harmless only where that policy applies anyway.
        if write.verb == "insert":
            return is_upsert
        return write.reads_columns()
    is_query_faster = write.is_slow_to_return and Lookup.knows_keys(write)
    return not is_query_faster


def _choose_postgres_source(write: Write, facts: Facts, *, changes_key: bool) -> OldSource:
    """Choose for a statement that has our ``RETURNING`` and needs old values."""
    if facts.has_old and write.qualifier.strip('"') != "old":  # such a table would hide OLD
        return OldSource.RETURNING_OLD
    # A subselect looks up each row by its new key, which must be its old key and be indexed.
    key = {column.name for column in write.table.key}
    is_indexed = any(index <= key for index in facts.unique)
    if changes_key or not is_indexed:
        return OldSource.QUERY
    if choose_lock(write) is not Lock.NONE:
        return OldSource.QUERY  # with its lock, no other transaction can come between
    return OldSource.SUBSELECT
