"""Learns which rows a statement writes, with their old and new values. It never alters the write.

New values come from ``RETURNING`` where that is harmless, and otherwise from a query by key. Old
values matter only if rows may move or disappear; `_Old` lists their sources.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from tidegate.capture.cascades import Children, read_cascades
from tidegate.capture.cursors import HidingCursor, create_hiding_cursor
from tidegate.capture.database import freeze
from tidegate.capture.graph import Column, is_assigned
from tidegate.capture.locks import Lock, choose_lock
from tidegate.capture.lookups import Lookup
from tidegate.capture.misses import Cause
from tidegate.capture.writes import Conflict

if TYPE_CHECKING:
    from tidegate.capture.catalog import Facts
    from tidegate.capture.changes import Changes
    from tidegate.capture.graph import Cascade, Columns, Key, Link, Row
    from tidegate.capture.writes import Write


_SNAPSHOT: Final = "tidegate_old"


class _Old(Enum):
    """Where the values from before the statement come from."""

    UNNEEDED = auto()  # a row has only one version that matters
    QUERY = auto()  # a query before the statement
    RETURNING_OLD = auto()  # RETURNING old.*, from PostgreSQL 18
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
        self._cascaded: list[Children] = []  # the rows that the database may write on its own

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
                self.changes.read_recorded()  # this statement may move or delete those rows
            self._read_before()
            if self.write.verb == "insert" and not self._returns:
                self._lookup.prepare_insert()
            expressions = self._list_expressions() if self._returns else []
            self._is_ready = True
        return expressions

    def wrap_cursor(self, cursor: Any, appended: str, *, is_async: bool = False) -> HidingCursor:
        """Return the cursor on which to run the statement, given the SQL that was appended."""
        if not isinstance(cursor, HidingCursor):
            hiding = create_hiding_cursor(cursor, appended, self._returned, is_async=is_async)
        elif cursor in self._cursors:  # it already collects for this observation
            return cursor
        else:  # another observation has wrapped it
            hiding = cursor
            hiding.collect_for(appended, self._returned)
        self._cursors.append(hiding)
        return hiding

    def finish(self, rowcount: int, lastrowid: int | None = None) -> None:
        """Add the written rows to the changes. A negative ``rowcount`` is unknown."""
        database, table = self._database, self._table
        with database.fail_open(table):
            if not self._is_ready:  # `prepare` has reported an error, or may not read the table
                if rowcount and not database.get_facts(table).can_read(table.routing):
                    database.report(table, Cause.PERMISSION)
                return
            if any(cursor.has_returned for cursor in self._cursors):
                rowcount = len(self._returned)  # the caller's may be that of a hook's statement
            elif any(cursor.has_written for cursor in self._cursors):
                database.report(table, Cause.ERROR)  # a hook has kept the rows from us
                return
            # A trigger, a rule or a view may write rows that the statement does not count.
            is_intercepted = self.write.verb in self._facts.triggers or not self._facts.is_plain
            if rowcount != 0 or is_intercepted:
                self._collect_rows(rowcount, lastrowid)

    def _collect_rows(self, rowcount: int, lastrowid: int | None) -> None:
        """Record the statement's own rows, and then those that its cascades have changed."""
        # New and unmoved rows can wait, so that one query reads those of a whole flush.
        may_wait = not (self._returns or self.changes.summarizes) and self._old is _Old.UNNEEDED
        if may_wait and (keys := self._lookup.predict_keys(rowcount, lastrowid)):
            self.changes.record_later(self.write, keys)
            return
        if self._returns:
            old, new = self._take_returned(rowcount)
        else:
            old, new = self._lookup.read_after(self._before, rowcount, lastrowid)
            if self._old is _Old.UNNEEDED and self.write.verb == "update":
                old = new  # they have not moved
        self._record(old, new)
        for children in self._cascaded:
            self.changes.record(children.hop.source, children.links, *children.compare(new))

    def _read_facts(self) -> Facts:
        write, database = self.write, self._database
        if database.vendor == "postgresql" and write.verb != "insert" and not write.reads_columns():
            # Under a policy that the cache does not know yet, RETURNING would skip rows silently.
            return database.read_facts(self._table)
        return database.get_facts(self._table)

    def _choose_columns(self) -> None:
        """Decide which columns to read, and which of them the statement may change."""
        write, table = self.write, self._table
        self._is_upsert = write.conflict in (Conflict.UPDATE, Conflict.REPLACE)
        # Only of a plain update. `_pair_with_query` has separate rules for an upsert's keys.
        self._changes_key = is_assigned(table.key, write.assigned) and not self._is_upsert
        self._moving = self._list_moving_columns()
        # A bulk update may write more rows than fit into memory with their fields. Few of those
        # get an event of their own, and `changes` reads their fields later.
        is_narrow = write.verb == "update" and self.changes.summarizes and not self._changes_key
        if is_narrow or not self._facts.can_read(table.columns):
            self._columns: Columns = table.routing
        else:
            self._columns = table.columns
        # For a link that ignores columns: the other assigned ones, of which one must change.
        self._names_by_link = self._map_compared_names()
        # All of those. Their digests follow `_columns` in each row.
        self._compared = sorted({name for names in self._names_by_link.values() for name in names})

    def _list_moving_columns(self) -> list[Column]:
        """Return the routing columns that the statement may change, and so move a row."""
        write, table = self.write, self._table
        may_update = write.verb == "update" or self._is_upsert
        has_trigger = may_update and "update" in self._facts.triggers  # it may set any column
        return [
            column
            for column in table.routing
            if is_assigned([column], write.assigned) or (has_trigger and column not in table.key)
        ]

    def _map_compared_names(self) -> dict[Link, list[str]]:
        write, table = self.write, self._table
        names_by_link = {}
        for link in write.compared:
            names = [name for name in write.assigned if (table, name) not in link.watch.ignored]
            if self._facts.can_read(map(Column.stored, names)):  # otherwise every row has an event
                names_by_link[link] = names
        return names_by_link

    def _may_return(self) -> bool:
        """Return whether to append our columns to the statement's ``RETURNING``."""
        write, facts = self.write, self._facts
        # MariaDB lacks RETURNING for some statements, but an insert's own shows that it works.
        is_extension = write.has_returning and write.verb == "insert" and facts.is_plain
        if not (write.can_return and (facts.can_return or is_extension)):
            return False
        if self._database.vendor == "mysql" and self._is_upsert:
            return False
        if facts.has_row_security and not write.has_returning:
            # RETURNING applies the SELECT policy, which would skip or reject hidden rows. It is
            # harmless only where that policy applies anyway.
            if write.verb == "insert":
                return self._is_upsert
            return write.reads_columns()
        is_query_faster = write.is_slow_to_return and Lookup.knows_keys(write)
        return not is_query_faster

    def _choose_old(self) -> _Old:
        if not self._needs_old_values():
            return _Old.UNNEEDED
        if not self._returns or self._database.vendor != "postgresql":
            return _Old.QUERY
        write, facts = self.write, self._facts
        if facts.has_old and write.qualifier.strip('"') != "old":  # such a table would hide OLD
            return _Old.RETURNING_OLD
        # A subselect looks up each row by its new key, which must be its old key and be indexed.
        key = {column.name for column in self._table.key}
        is_indexed = any(index <= key for index in facts.unique)
        if self._changes_key or not is_indexed:
            return _Old.QUERY
        if choose_lock(write) is not Lock.NONE:
            return _Old.QUERY  # with its lock, no other transaction can come between
        return _Old.SUBSELECT

    def _needs_old_values(self) -> bool:
        write = self.write
        has_two_versions = bool(self._moving or self._compared)
        if self._returns:  # which gives a delete's old rows by itself
            return has_two_versions or self._is_upsert
        if write.verb == "update":
            return not Lookup.knows_keys(write) or has_two_versions
        is_plain_insert = write.verb == "insert" and write.conflict is Conflict.FAIL
        return not is_plain_insert

    def _read_before(self) -> None:
        """Read the old rows if they are needed, and the children that a cascade may write."""
        write, database = self.write, self._database
        cascades = write.list_cascades()
        # A trigger may mark a row as deleted instead, and then RETURNING leaves it out.
        may_be_kept = write.verb == "delete" and "delete" in self._facts.before_triggers
        parents = self._find_parent_keys(cascades)
        if self._old is _Old.QUERY or may_be_kept or (cascades and parents is None):
            self._before = self._lookup.read_before(wants_lock=self._old is _Old.QUERY)
            if self._before is None and (cascades or may_be_kept):
                database.report(self._table, Cause.CONDITION)
        if parents is None:
            parents = self._before
        if cascades and parents:
            is_delete = write.verb == "delete" or write.conflict is Conflict.REPLACE
            self._cascaded = read_cascades(
                database, cascades, parents, is_delete=is_delete, is_bulk=write.is_bulk
            )

    def _find_parent_keys(self, cascades: list[Cascade]) -> list[Key] | None:
        """Return the keys in a delete's condition if its cascades need no more, to save a query."""
        if not cascades or self.write.verb != "delete":
            return None
        if any(cascade.hop.target != self._table.key for cascade in cascades):
            return None
        named = self.write.find_keys()
        return None if named is None else named.keys

    def _list_expressions(self) -> list[str]:
        """Return the new values, and then any old ones with the flags for `_split`."""
        lookup, table, qualifier = self._lookup, self._table, self.write.qualifier
        new = lookup.format_values(qualifier)
        if self._old is _Old.RETURNING_OLD:
            key = ", ".join(self._database.format_column(column, "old") for column in table.key)
            return [*new, *lookup.format_values("old"), f"num_nonnulls({key}) > 0", "false"]
        if self._old is not _Old.SUBSELECT:
            return new
        database = self._database
        format_column = database.format_column
        same_key = " AND ".join(
            f"{format_column(column, _SNAPSHOT)} = {format_column(column, qualifier)}"
            for column in table.key
        )
        source = f"FROM {database.format_table(table)} AS {_SNAPSHOT} WHERE {same_key}"
        values = lookup.format_values(_SNAPSHOT)
        old = [f"(SELECT {values[index]} {source})" for index in self._list_old_indexes()]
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
        if self._old is _Old.RETURNING_OLD:
            return [*range(width + len(self._compared))]
        moving = [index for index, column in enumerate(self._columns) if column in self._moving]
        return [*moving, *range(width, width + len(self._compared))]

    def _take_returned(self, rowcount: int) -> tuple[list[Row], list[Row]]:
        """Return the old and the new rows of a statement to which our columns were appended."""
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
        triggers = self._facts.after_triggers
        if write.verb in triggers or (self._is_upsert and "update" in triggers):
            # The trigger may have changed the rows since RETURNING read them.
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
        """Return the old and the new rows, from the query before and the ``RETURNING``.

        The query may have found rows that the statement did not write. `Changes.record` takes an
        old row without a new one for deleted, so those must be in both lists or in neither.
        """
        before = self._before
        if before is None:  # the condition could not be repeated
            if new and self._moving:
                self._database.report(self._table, Cause.CONDITION)
            return self._guess_old(new), new
        if self._changes_key:
            return before, self._complete_rekeyed(before, new)
        if self.write.conflict is Conflict.REPLACE:
            # It may have deleted rows with other keys, for a conflict on another unique column.
            return before, self._lookup.read_again(before) + new
        # With several sets of parameters the query may have found a row twice. The first counts.
        by_key = {self._get_key(row): row for row in reversed(before)}
        old = [by_key[key] for key in map(self._get_key, new) if key in by_key]
        if self._is_upsert:  # it has inserted the rows that have no old version
            if is_assigned(self._table.key, self.write.assigned):
                old += self._list_rekeyed_conflicts(by_key, new)
        elif len(old) < len(new):  # another transaction has made rows match since the query
            if self._moving:
                self._database.report(self._table, Cause.RACE)
            old += self._guess_old([row for row in new if self._get_key(row) not in by_key])
        return old, new

    def _complete_rekeyed(self, before: list[Row], returned: list[Row]) -> list[Row]:
        """Return the new rows of an update that sets the key. Only counts can pair its rows."""
        if len(returned) == len(before):
            return returned
        if len(returned) > len(before):  # the old keys of the further rows are unknown
            self._database.report(self._table, Cause.RACE)
        return self._lookup.read_again(before) + returned  # with those that it has skipped

    def _list_rekeyed_conflicts(self, conflicts: dict[Key, Row], new: list[Row]) -> list[Row]:
        """Return the old rows to which an upsert has given a new key, so that theirs is gone."""
        present = set(map(self._get_key, new))
        unreturned = [row for key, row in conflicts.items() if key not in present]
        present.update(map(self._get_key, self._lookup.read_again(unreturned)))
        return [row for row in unreturned if self._get_key(row) not in present]

    def _guess_old(self, rows: list[Row]) -> list[Row]:
        """Return rows as if they had not moved. Without compared values, they count as changed."""
        return [row[: len(self._columns)] for row in rows]

    def _split(self, rows: list[Row]) -> tuple[list[Row], list[Row]]:
        """Separate the old values that ``RETURNING`` gave from the new ones.

        Each row ends with two flags. The first is true if the old values are those that the
        statement has replaced. With row versions, it is null if there is no old row, and false if
        another transaction came between. Otherwise false means that there is no old row. The
        second is true if the statement has updated the row, where row versions can tell.
        """
        width, indexes = len(self._columns) + len(self._compared), self._list_old_indexes()
        has_versions = self._old is _Old.SUBSELECT and self._facts.has_row_versions
        old, has_raced = [], False
        for row in rows:
            is_direct, was_locked = row[-2:]
            has_old_row = is_direct is not None if has_versions else is_direct
            if has_old_row:
                values = list(row[:width])  # the other columns have not changed, or do not matter
                for index, value in zip(indexes, row[width:], strict=False):
                    values[index] = value
                if is_direct:
                    old.append(tuple(values))
                else:  # its digests are outdated; without them, the row counts as changed
                    old.append(tuple(values[: len(self._columns)]))
                    has_raced = True
            elif was_locked or not self._is_upsert:  # it was created after the snapshot
                old += self._guess_old([row])
                has_raced = True
        if has_raced and self._moving:
            self._database.report(self._table, Cause.RACE)
        return old, [row[:width] for row in rows]

    def _record(self, old: list[Row], new: list[Row]) -> None:
        unchanged: dict[Link, set[Key]] = {}
        if self._names_by_link:
            unchanged = self._find_unchanged(old, new)
            width = len(self._columns)  # the digests have served their purpose
            old = [row[:width] for row in old]
            new = [row[:width] for row in new]
        self.changes.record(self._table, self.write.links, old, new, unchanged)

    def _find_unchanged(self, old: list[Row], new: list[Row]) -> dict[Link, set[Key]]:
        """Return for each link the rows in which only ignored columns have changed."""
        before = {self._get_key(row): row for row in reversed(old)}  # the earliest version
        pairs = [(before[key], row) for row in new if (key := self._get_key(row)) in before]
        unchanged = {}
        for link, names in self._names_by_link.items():
            indexes = [len(self._columns) + self._compared.index(name) for name in names]
            unchanged[link] = {
                self._get_key(row)
                for earlier, row in pairs
                # A row from `_guess_old` has no digests.
                if all(index < len(earlier) and earlier[index] == row[index] for index in indexes)
            }
        return unchanged

    def _get_key(self, row: Row) -> Any:
        return row[: len(self._table.key)]
