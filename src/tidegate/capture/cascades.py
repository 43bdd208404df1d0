"""Follows the foreign keys through which the database deletes or updates rows on its own.

Their children are read before the statement, without locks, and compared afterwards. So nothing is
assumed about whether the database has really performed an action.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from tidegate.capture.graph import is_assigned
from tidegate.capture.misses import Cause

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Cascade, Hop, Key, Link, Row


class Suspects(NamedTuple):
    """The rows that refer to some written parents through one foreign key."""

    database: Database
    hop: Hop
    links: list[Link]
    parents: list[Key]
    rows: list[Row]
    follows_key: bool  # ON UPDATE CASCADE, which may change their own keys
    may_be_kept: bool  # a trigger may mark them as deleted, in a column that is not compared

    def compare(self, new_parents: list[Row]) -> tuple[list[Row], list[Row]]:
        """Return the old and the new versions of those that have changed."""
        hop, table, read = self.hop, self.hop.source, self.database.read
        columns, size = table.columns[: len(self.rows[0])], len(table.key)
        if table.primary_key:
            current = read(table, columns, table.key, [row[:size] for row in self.rows])
        else:
            current = read(table, columns, hop.columns, self.parents)
        if self.follows_key and is_assigned(table.key, {column.name for column in hop.columns}):
            current += read(
                table, columns, hop.columns, map(hop.table.pick(hop.target), new_parents)
            )
        if self.may_be_kept:
            return self.rows, current
        width = len(table.routing)
        before, after = ({row[:size]: row for row in rows} for rows in (self.rows, current))
        same = {key for key in after if key in before and before[key][:width] == after[key][:width]}
        old, new = (
            [row for key, row in rows.items() if key not in same] for rows in (before, after)
        )
        return old, new


def read_cascades(
    database: Database,
    cascades: Sequence[Cascade],
    parents: list[Row],
    *,
    is_delete: bool,
    is_bulk: bool,
) -> list[Suspects]:
    """Return the descendants that may change with these rows, nearest first."""
    database.take_write_lock()
    found = []
    seen: defaultdict[Cascade, set[Key]] = defaultdict(set)  # rows can form a cycle
    pending = [(cascade, parents, is_delete) for cascade in cascades]
    for cascade, rows, is_gone in pending:
        hop, child = cascade.hop, cascade.hop.source
        keys = [key for key in map(hop.table.pick(hop.target), rows) if key not in seen[cascade]]
        seen[cascade].update(keys := [key for key in keys if None not in key])
        is_cascade = (cascade.on_delete if is_gone else cascade.on_update) == "CASCADE"
        deletes = is_gone and is_cascade
        assigned = {column.name for column in hop.columns}
        links = [
            link
            for link in child.links
            if (link.watch.bulk or not is_bulk) and (deletes or link.is_affected_by(assigned))
        ]
        if database.is_migrating:
            links = [link for link in links if database.is_migrated(link.watch)]
        further = [
            one
            for one in child.cascades
            if (
                one.on_delete
                if deletes
                else one.on_update and is_assigned(one.hop.target, assigned)
            )
        ]
        if not keys or not (links or further):
            continue
        facts = database.get_facts(child)
        if facts.has_row_security:
            database.report(child, Cause.ROW_SECURITY)
        columns = child.columns if deletes and facts.can_read(child.columns) else child.routing
        # MySQL's cascade locks these rows too, and only a locking read sees their latest version.
        suffix = " FOR UPDATE" if database.reads_snapshots() else ""
        if children := database.read(child, columns, hop.columns, keys, suffix):
            follows_key = is_cascade and not is_gone and rows is parents
            may_be_kept = deletes and "delete" in facts.before_triggers
            found.append(Suspects(database, hop, links, keys, children, follows_key, may_be_kept))
            pending += [(one, children, deletes) for one in further]
    return found
