"""Follows the foreign keys through which the database deletes or updates rows on its own.

Their children are read before the statement, without locks, and compared afterwards. So nothing is
assumed about whether the database has really performed an action.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import TYPE_CHECKING, NamedTuple

from tidegate.capture.graph import is_assigned
from tidegate.capture.misses import Cause

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Cascade, Hop, Key, Link, Row


class Children(NamedTuple):
    """The rows that referred to some written parents through one foreign key, before the write.

    Attributes:
        hop: the foreign key, from these rows to their parents.
        links: those of their table for which the foreign key's action can cause events.
        parent_keys: the values that they referred to.
        follows_key: whether ``ON UPDATE CASCADE`` copies the statement's new keys into them.
        may_be_kept: whether a trigger may mark them as deleted, instead of deleting them.
    """

    database: Database
    hop: Hop
    links: list[Link]
    parent_keys: list[Key]
    rows: list[Row]
    follows_key: bool
    may_be_kept: bool

    def compare(self, new_parents: list[Row]) -> tuple[list[Row], list[Row]]:
        """Return the old and the new versions of those that have changed."""
        current = self._read_again(new_parents)
        if self.may_be_kept:  # the mark may be in any column, so every row counts as changed
            return self.rows, current
        # An action deletes a row or sets its foreign key, which is among the routing columns.
        key_size = len(self.hop.source.key)
        routing_size = len(self.hop.source.routing)
        before = {row[:key_size]: row for row in self.rows}
        after = {row[:key_size]: row for row in current}
        unchanged = {
            key
            for key, row in after.items()
            if key in before and before[key][:routing_size] == row[:routing_size]
        }
        old = [row for key, row in before.items() if key not in unchanged]
        new = [row for key, row in after.items() if key not in unchanged]
        return old, new

    def _read_again(self, new_parents: list[Row]) -> list[Row]:
        """Return the rows as they are after the statement, with the same columns as before."""
        hop = self.hop
        table = self.hop.source
        columns = table.columns[: len(self.rows[0])]
        if table.primary_key:
            keys = [row[: len(table.key)] for row in self.rows]
            current = self.database.read(table, columns, table.key, keys)
        else:
            current = self.database.read(table, columns, hop.columns, self.parent_keys)
        if self.follows_key and is_assigned(table.key, {column.name for column in hop.columns}):
            # The foreign key is part of their own key, so only the new parents lead to them.
            new_parent_keys = map(hop.table.pick(hop.target), new_parents)
            current += self.database.read(table, columns, hop.columns, new_parent_keys)
        return current


class _Step(NamedTuple):
    """A foreign key to follow from some parent rows."""

    cascade: Cascade
    parents: list[Row]
    deletes_parents: bool  # otherwise they are updated
    is_direct: bool  # whether the statement itself writes them, and not an earlier step

    @property
    def deletes_children(self) -> bool:
        """Otherwise the action sets the children's foreign key."""
        return self.deletes_parents and self.cascade.on_delete == "CASCADE"

    @property
    def copies_new_key(self) -> bool:
        """Whether the children receive their parents' new key."""
        return not self.deletes_parents and self.cascade.on_update == "CASCADE"

    @property
    def assigned(self) -> set[str]:
        """The children's columns that an updating action sets."""
        return {column.name for column in self.cascade.hop.columns}


def read_cascades(
    database: Database,
    cascades: Sequence[Cascade],
    parents: list[Row],
    *,
    is_delete: bool,
    is_bulk: bool,
) -> list[Children]:
    """Return the descendants that may change with these rows, nearest first."""
    database.take_write_lock()
    found = []
    # The parent keys that each foreign key was followed from. Rows can form a cycle.
    followed: defaultdict[Cascade, set[Key]] = defaultdict(set)
    steps = deque(_Step(cascade, parents, is_delete, is_direct=True) for cascade in cascades)
    while steps:
        step = steps.popleft()
        keys = _list_parent_keys(step, followed[step.cascade])
        followed[step.cascade].update(keys)
        links = _list_affected_links(database, step, is_bulk=is_bulk)
        next_cascades = _list_next_cascades(step)
        # A table without events of its own may still lead to one that has them.
        if not keys or not (links or next_cascades):
            continue
        if (children := _read_children(database, step, keys, links)) is not None:
            found.append(children)
            steps.extend(
                _Step(cascade, children.rows, step.deletes_children, is_direct=False)
                for cascade in next_cascades
            )
    return found


def _list_parent_keys(step: _Step, followed: set[Key]) -> list[Key]:
    """Return the values that children may refer to. No row refers to a key with a null."""
    hop = step.cascade.hop
    keys = map(hop.table.pick(hop.target), step.parents)
    return [key for key in keys if key not in followed and None not in key]


def _list_affected_links(database: Database, step: _Step, *, is_bulk: bool) -> list[Link]:
    """Return the links of the children's table for which the action can cause events."""
    links = step.cascade.hop.source.links
    if is_bulk:
        links = [link for link in links if link.watch.bulk]
    if not step.deletes_children:
        assigned = step.assigned
        links = [link for link in links if link.is_affected_by(assigned)]
    if database.is_migrating:
        links = [link for link in links if database.is_migrated(link.watch)]
    return links


def _list_next_cascades(step: _Step) -> list[Cascade]:
    """Return the foreign keys through which the action goes on to the children's children."""
    cascades = step.cascade.hop.source.cascades
    if step.deletes_children:
        return [cascade for cascade in cascades if cascade.on_delete]
    updating = [cascade for cascade in cascades if cascade.on_update]
    return [cascade for cascade in updating if is_assigned(cascade.hop.target, step.assigned)]


def _read_children(
    database: Database, step: _Step, keys: list[Key], links: list[Link]
) -> Children | None:
    """Return the rows that refer to these keys, or ``None`` if there are none."""
    hop = step.cascade.hop
    table = step.cascade.hop.source
    facts = database.get_facts(table)
    if facts.has_row_security:  # the action also writes the rows that a policy hides from us
        database.report(table, Cause.ROW_SECURITY)
    # The fields of a deleted row's event cannot be read later.
    needs_fields = step.deletes_children and facts.can_read(table.columns)
    columns = table.columns if needs_fields else table.routing
    # MySQL's cascade locks these rows too, and only a locking read sees their latest version.
    suffix = " FOR UPDATE" if database.reads_snapshots() else ""
    if not (rows := database.read(table, columns, hop.columns, keys, suffix)):
        return None
    return Children(
        database,
        hop,
        links,
        keys,
        rows,
        follows_key=step.is_direct and step.copies_new_key,
        may_be_kept=step.deletes_children and "delete" in facts.before_triggers,
    )
