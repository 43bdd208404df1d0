"""Learns which rows a statement writes, with their old and new values. It never alters the write.

New values come from ``RETURNING`` where that is harmless, and otherwise from a query by key. Old
values matter only if rows may move or disappear; `_Old` lists their sources.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from tidegate.capture.cascades import Suspects, read_cascades
from tidegate.capture.cursors import HidingCursor
from tidegate.capture.database import freeze
from tidegate.capture.graph import Column, is_assigned
from tidegate.capture.locks import Lock, choose_lock
from tidegate.capture.lookups import Lookup
from tidegate.capture.misses import Cause
from tidegate.capture.writes import Conflict

if TYPE_CHECKING:
    from tidegate.capture.catalog import Facts
    from tidegate.capture.changes import Changes
    from tidegate.capture.graph import Columns, Key, Link, Row
    from tidegate.capture.writes import Write


_SNAPSHOT: Final = "tidegate_old"


class _Old(Enum):
    """Where the values from before the statement come from."""

    UNNEEDED = auto()  # a row has only one version that matters
    QUERY = auto()  # a query before the statement
    OLD = auto()  # RETURNING, from PostgreSQL 18
    SUBSELECT = auto()  # a subselect in RETURNING, which sees the statement's snapshot


class Observation:
    """One execution of a statement. Call `prepare` before it, and `finish` after it."""

    def __init__(self, write: Write, changes: Changes) -> None:
        self.write, self.changes = write, changes
        self._returned: list[Row] = []  # the values of the expressions that `prepare` returns
        self._cursors: list[HidingCursor] = []  # which collect those values
        self._database, self._table = changes.database, write.table
        self._is_ready = False  # set by `prepare`, unless the statement cannot be observed
        self._before: list[Row] | None = None  # from a query; None if there was none
        self._suspects: list[Suspects] = []  # the rows that the database may write on its own

    def prepare(self) -> list[str]:
        """Read what the statement will destroy, and return what to append to its ``RETURNING``."""
        expressions = []
        with self._database.fail_open(self._table):
            self._facts = self._read_facts()
            if not self._facts.can_read(self._table.routing):
                return []
            self._choose_columns()
            self._returns = self._may_return()
            self._old = self._choose_old()
            self._lookup = Lookup(self.write, self._database, self._columns, self._compared)
            if self._old is not _Old.UNNEEDED or self.write.verb == "delete":
                self.changes.read_recorded()
            self._read_before()
            if self.write.verb == "insert" and not self._returns:
                self._lookup.prepare_insert()
            expressions = self._list_expressions() if self._returns else []
            self._is_ready = True
        return expressions

    def wrap_cursor(self, cursor: Any, appended: str) -> HidingCursor:
        """Return the cursor on which to run the statement, given the SQL that was appended."""
        if not isinstance(cursor, HidingCursor):
            hiding = HidingCursor(cursor, appended, self._returned)
        elif (hiding := cursor) in self._cursors:
            return hiding
        else:
            hiding.collect_for(appended, self._returned)
        self._cursors.append(hiding)
        return hiding

    def finish(self, rowcount: int, lastrowid: int | None = None) -> None:
        """Add the written rows to the changes. A negative ``rowcount`` is unknown."""
        database, table = self._database, self._table
        with database.fail_open(table):
            if not self._is_ready:
                if rowcount and not database.get_facts(table).can_read(table.routing):
                    database.report(table, Cause.PERMISSION)
                return
            if any(cursor.has_returned for cursor in self._cursors):
                rowcount = len(self._returned)  # the caller's may be that of a hook's statement
            elif any(cursor.has_written for cursor in self._cursors):
                database.report(table, Cause.ERROR)  # a hook has kept the rows from us
                return
            is_intercepted = self.write.verb in self._facts.triggers or not self._facts.is_plain
            if rowcount == 0 and not is_intercepted:
                return
            may_wait = not (self._returns or self.changes.summarizes) and self._old is _Old.UNNEEDED
            if may_wait and (keys := self._lookup.predict_keys(rowcount, lastrowid)):
                self.changes.record_later(self.write, keys)
                return
            if self._returns:
                old, new = self._take_returned(rowcount)
            else:
                old, new = self._lookup.read_after(self._before, rowcount, lastrowid)
                old = new if self._old is _Old.UNNEEDED and self.write.verb == "update" else old
            self._record(old, new)
            for suspects in self._suspects:
                self.changes.record(suspects.hop.source, suspects.links, *suspects.compare(new))

    def _read_facts(self) -> Facts:
        write, database = self.write, self._database
        if database.vendor == "postgresql" and write.verb != "insert" and not write.reads_columns():
            # Under a policy that the cache does not know yet, RETURNING would skip rows silently.
            return database.read_facts(self._table)
        return database.get_facts(self._table)

    def _choose_columns(self) -> None:
        write, table, facts = self.write, self._table, self._facts
        self._is_upsert = write.conflict in (Conflict.UPDATE, Conflict.REPLACE)
        self._changes_key = is_assigned(table.key, write.assigned) and not self._is_upsert
        verb = "update" if self._is_upsert else write.verb
        has_trigger = verb == "update" and verb in facts.triggers  # it may set any column
        self._moving = [
            column
            for column in table.routing
            if is_assigned([column], write.assigned) or (has_trigger and column not in table.key)
        ]
        # A bulk update may write more rows than fit into memory with their fields. Few of those
        # get an event of their own, and `changes` reads their fields later.
        is_narrow = write.verb == "update" and self.changes.summarizes and not self._changes_key
        is_narrow = is_narrow or not facts.can_read(table.columns)
        self._columns: Columns = table.routing if is_narrow else table.columns
        self._names_by_link: dict[Link, list[str]] = {}
        for link in write.compared:
            names = [name for name in write.assigned if (table, name) not in link.watch.ignored]
            if facts.can_read(map(Column.stored, names)):
                self._names_by_link[link] = names
        self._compared = sorted({n for names in self._names_by_link.values() for n in names})

    def _may_return(self) -> bool:
        write, facts = self.write, self._facts
        is_extension = write.has_returning and write.verb == "insert" and facts.is_plain
        if not (write.can_return and (facts.can_return or is_extension)):
            return False
        if self._database.vendor == "mysql" and self._is_upsert:
            return False
        if facts.has_row_security and not write.has_returning:
            # RETURNING applies the SELECT policy, which would skip or reject hidden rows.
            return self._is_upsert if write.verb == "insert" else write.reads_columns()
        return not (write.is_slow_to_return and Lookup.knows_keys(write))

    def _choose_old(self) -> _Old:
        write, facts = self.write, self._facts
        if not self._returns:
            is_by_key = write.verb == "update" and Lookup.knows_keys(write)
            is_unmoved = is_by_key and not (self._moving or self._compared)
            is_new = write.verb == "insert" and write.conflict is Conflict.FAIL
            return _Old.UNNEEDED if is_unmoved or is_new else _Old.QUERY
        if not (self._is_upsert or self._moving or self._compared):
            return _Old.UNNEEDED
        if self._database.vendor != "postgresql":
            return _Old.QUERY
        if facts.has_old and write.qualifier.strip('"') != "old":
            return _Old.OLD
        key = {column.name for column in self._table.key}
        is_indexed = any(index <= key for index in facts.unique)
        if self._changes_key or not is_indexed or choose_lock(write) is not Lock.NONE:
            return _Old.QUERY
        return _Old.SUBSELECT

    def _read_before(self) -> None:
        write, table, database = self.write, self._table, self._database
        is_delete = write.verb == "delete" or write.conflict is Conflict.REPLACE
        cascades = write.list_cascades()
        may_be_kept = write.verb == "delete" and "delete" in self._facts.before_triggers
        # A cascade needs only the keys, so those in the condition save a query.
        is_by_key = write.verb == "delete" and all(c.hop.target == table.key for c in cascades)
        named = write.find_keys() if cascades and is_by_key else None
        if self._old is _Old.QUERY or may_be_kept or (cascades and named is None):
            self._before = self._lookup.read_before(wants_lock=self._old is _Old.QUERY)
            if self._before is None and (cascades or may_be_kept):
                database.report(table, Cause.CONDITION)
        if cascades and (parents := named[0] if named else self._before):
            self._suspects = read_cascades(
                database, cascades, parents, is_delete=is_delete, is_bulk=write.is_bulk
            )

    def _list_expressions(self) -> list[str]:
        """Return the new values, and then any old ones with the flags for `_split`."""
        lookup, table, qualifier = self._lookup, self._table, self.write.qualifier
        new = lookup.format_values(qualifier)
        if self._old is _Old.OLD:
            key = ", ".join(self._database.format_column(column, "old") for column in table.key)
            return [*new, *lookup.format_values("old"), f"num_nonnulls({key}) > 0", "false"]
        if self._old is not _Old.SUBSELECT:
            return new
        database = self._database
        same_key = " AND ".join(
            f"{database.format_column(c, _SNAPSHOT)} = {database.format_column(c, qualifier)}"
            for c in table.key
        )
        source = f"FROM {database.format_table(table)} AS {_SNAPSHOT} WHERE {same_key}"
        values = lookup.format_values(_SNAPSHOT)
        old = [f"(SELECT {values[n]} {source})" for n in self._list_old_indexes()]
        if not self._facts.has_row_versions:
            return [*new, *old, f"EXISTS (SELECT {source})", "false"]
        # The version in the snapshot was replaced by ours, unless another transaction came between.
        is_direct = f"(SELECT {_SNAPSHOT}.xmax = {qualifier}.xmin {source})"
        # An upsert leaves its lock on a row that it updates, even on one that it cannot see.
        was_locked = f"{qualifier}.xmax <> '0'" if self._is_upsert else "true"
        return [*new, *old, is_direct, was_locked]

    def _list_old_indexes(self) -> list[int]:
        """Return the positions in a row for which ``RETURNING`` has an old value."""
        width = len(self._columns)
        if self._old is _Old.OLD:
            return [*range(width + len(self._compared))]
        moving = [n for n, column in enumerate(self._columns) if column in self._moving]
        return [*moving, *range(width, width + len(self._compared))]

    def _take_returned(self, rowcount: int) -> tuple[list[Row], list[Row]]:
        write, table, database = self.write, self._table, self._database
        rows = freeze(self._returned)
        if len(rows) < rowcount and database.vendor != "mysql":
            database.report(table, Cause.ERROR)  # something has replaced the SQL or the cursor
        if write.verb == "delete":
            return self._add_kept_rows(rows)
        if self._old is _Old.UNNEEDED:
            old, new = (rows if write.verb == "update" else []), rows
        elif self._old is _Old.QUERY:
            old, new = self._pair_with_query(rows)
        else:
            old, new = self._split(rows)
        if self._facts.after_triggers & {write.verb, *["update"] * self._is_upsert}:
            current = {self._get_key(row): row for row in self._lookup.read_again(new)}
            new = [current.get(self._get_key(row), row) for row in new]
        return old, new

    def _add_kept_rows(self, deleted: list[Row]) -> tuple[list[Row], list[Row]]:
        """Return a delete's old and new rows. A trigger may have marked some as deleted instead."""
        if self._before is None:
            return deleted, []
        keys = set(map(self._get_key, deleted))
        if not keys <= set(map(self._get_key, self._before)) and self._table.cascades:
            self._database.report(self._table, Cause.RACE)  # their children were not read
        if "delete" not in self._facts.before_triggers:
            return deleted, []
        others = [row for row in self._before if self._get_key(row) not in keys]
        return deleted + others, self._lookup.read_again(others)

    def _pair_with_query(self, new: list[Row]) -> tuple[list[Row], list[Row]]:
        database, table = self._database, self._table
        if self._before is None:
            if new and self._moving:
                database.report(table, Cause.CONDITION)
            return self._guess_old(new), new
        if self._changes_key or self.write.conflict is Conflict.REPLACE:
            if self._changes_key and len(new) > len(self._before):
                database.report(table, Cause.RACE)
            is_complete = self._changes_key and len(new) == len(self._before)
            return self._before, new if is_complete else self._lookup.read_again(self._before) + new
        before = {self._get_key(row): row for row in reversed(self._before)}
        old = [before[key] for key in map(self._get_key, new) if key in before]
        if self._is_upsert and is_assigned(table.key, self.write.assigned):
            present = set(map(self._get_key, new))
            others = [row for key, row in before.items() if key not in present]
            present.update(map(self._get_key, self._lookup.read_again(others)))
            old += [row for row in others if self._get_key(row) not in present]  # under a new key
        if not self._is_upsert and len(old) < len(new):
            if self._moving:
                database.report(table, Cause.RACE)
            old += self._guess_old([row for row in new if self._get_key(row) not in before])
        return old, new

    def _guess_old(self, rows: list[Row]) -> list[Row]:
        """Return rows as if they had not moved. Without compared values, they count as changed."""
        return [row[: len(self._columns)] for row in rows]

    def _split(self, rows: list[Row]) -> tuple[list[Row], list[Row]]:
        """Separate the old values that ``RETURNING`` gave from the new ones."""
        width, indexes = len(self._columns) + len(self._compared), self._list_old_indexes()
        has_versions = self._old is _Old.SUBSELECT and self._facts.has_row_versions
        old, has_raced = [], False
        for row in rows:
            found, was_locked = row[-2:]
            exists = found is not None if has_versions else found
            if exists:
                values = list(row[:width])
                for index, value in zip(indexes, row[width:], strict=False):
                    values[index] = value
                old.append(tuple(values) if found else tuple(values[: len(self._columns)]))
                has_raced |= not found
            elif was_locked or not self._is_upsert:  # it was created after the snapshot
                old += self._guess_old([row])
                has_raced = True
        if has_raced and self._moving:
            self._database.report(self._table, Cause.RACE)
        return old, [row[:width] for row in rows]

    def _record(self, old: list[Row], new: list[Row]) -> None:
        unchanged: dict[Link, set[Key]] = {}
        if self._names_by_link:
            width, before = len(self._columns), {self._get_key(row): row for row in reversed(old)}
            pairs = [(before[key], row) for row in new if (key := self._get_key(row)) in before]
            for link, names in self._names_by_link.items():
                indexes = [width + self._compared.index(name) for name in names]
                unchanged[link] = {
                    self._get_key(row)
                    for earlier, row in pairs
                    if all(n < len(earlier) and earlier[n] == row[n] for n in indexes)
                }
            old, new = ([row[:width] for row in rows] for rows in (old, new))
        self.changes.record(self._table, self.write.links, old, new, unchanged)

    def _get_key(self, row: Row) -> Any:
        return row[: len(self._table.key)]
