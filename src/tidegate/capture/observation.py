"""Learns which rows a statement writes, with their old and new values. It never alters the write.

``plan.py`` decides where those values come from, and this module reads them.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.capture.cascades import Children, read_cascades
from tidegate.capture.cursors import HidingCursor, create_hiding_cursor
from tidegate.capture.database import freeze
from tidegate.capture.graph import is_assigned
from tidegate.capture.lookups import Lookup
from tidegate.capture.misses import Cause
from tidegate.capture.plan import OldSource, build_plan
from tidegate.capture.writes import Conflict

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.capture.catalog import Facts
    from tidegate.capture.changes import Changes
    from tidegate.capture.graph import Cascade, Key, Link, Row
    from tidegate.capture.plan import Plan
    from tidegate.capture.writes import Write


_SNAPSHOT: Final = "tidegate_old"

_UNKNOWN_DIGEST: Final = object()
"""Stands for an old digest. It equals no other digest, so its row counts as changed."""


class _History(Enum):
    """What had happened to a row before the statement wrote it."""

    KNOWN = auto()  # the old values are those that the statement has replaced
    OUTDATED = auto()  # another transaction changed the row after the statement's snapshot
    UNSEEN = auto()  # another transaction created the row after that snapshot
    INSERTED = auto()  # the statement is an upsert, and has created the row


class _ReturnedRow(NamedTuple):
    """A row of a ``RETURNING`` that also has old values."""

    new: Row
    old_values: Row  # for the positions of `Plan.list_old_indexes`; null if there was no old row
    history: _History


class Observation:
    """One execution of a statement. Call `prepare` before it, and `finish` after it."""

    def __init__(self, write: Write, changes: Changes) -> None:
        self.write = write
        self.changes = changes
        self._returned: list[Row] = []  # the values of the expressions that `prepare` returns
        self._cursors: list[HidingCursor] = []  # which collect those values
        # Set by `prepare`, unless the statement cannot be observed.
        self._reader: _RowReader | None = None

    def prepare(self) -> list[str]:
        """Read what the statement will destroy, and return what to append to its ``RETURNING``."""
        write = self.write
        database = self.changes.database
        expressions = []
        with database.fail_open(write.table):
            facts = self._read_facts()
            if not facts.can_read(write.table.routing):
                return []
            summarizes = self.changes.summarizes
            plan = build_plan(write, facts, vendor=database.vendor, summarizes=summarizes)
            reader = _RowReader(write, self.changes, plan)
            reader.read_before()
            if plan.uses_returning:
                expressions = reader.list_expressions()
            self._reader = reader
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
        database = self.changes.database
        table = self.write.table
        with database.fail_open(table):
            if self._reader is None:  # `prepare` has reported an error, or may not read the table
                if rowcount and not database.get_facts(table).can_read(table.routing):
                    database.report(table, Cause.PERMISSION)
                return
            if any(cursor.has_returned for cursor in self._cursors):
                rowcount = len(self._returned)  # the caller's may be that of a hook's statement
            elif any(cursor.has_written for cursor in self._cursors):
                database.report(table, Cause.ERROR)  # a hook has kept the rows from us
                return
            self._reader.record_written(self._returned, rowcount, lastrowid)

    def _read_facts(self) -> Facts:
        write = self.write
        database = self.changes.database
        if database.vendor == "postgresql" and write.verb != "insert" and not write.reads_columns():
            # Under a policy that the cache does not know yet, RETURNING would skip rows silently.
            return database.read_facts(write.table)
        return database.get_facts(write.table)


class _RowReader:
    """Follows a plan. Until `_record` removes the digests, every row has the plan's width."""

    def __init__(self, write: Write, changes: Changes, plan: Plan) -> None:
        self._write = write
        self._table = write.table
        self._changes = changes
        self._database = changes.database
        self._plan = plan
        self._lookup = Lookup(write, changes.database, plan.columns, plan.compared)
        # Both are set by `read_before`.
        self._before: list[Row] | None = None  # from a query; None if there was none
        self._cascaded: list[Children] = []  # the rows that the database may write on its own

    def read_before(self) -> None:
        """Read everything that the statement will destroy."""
        if self._plan.old_source is not OldSource.UNNEEDED or self._write.verb == "delete":
            self._changes.read_recorded()  # this statement may move or delete those rows
        self._read_old_rows_and_children()
        if self._write.verb == "insert" and not self._plan.uses_returning:
            self._lookup.prepare_insert()

    def list_expressions(self) -> list[str]:
        """Return the new values, and then any old values and the flags for `_parse_returned`."""
        new = self._lookup.format_values(self._write.qualifier)
        if self._plan.old_source is OldSource.RETURNING_OLD:
            return new + self._list_old_expressions()
        if self._plan.old_source is OldSource.SUBSELECT:
            return new + self._list_subselects()
        return new

    def record_written(self, returned: list[Row], rowcount: int, lastrowid: int | None) -> None:
        """Record the statement's own rows, and then those that its cascades have changed."""
        write = self._write
        plan = self._plan
        # A trigger, a rule or a view may write rows that the statement does not count.
        is_intercepted = write.verb in plan.facts.triggers or not plan.facts.is_plain
        if rowcount == 0 and not is_intercepted:
            return
        has_one_version = plan.old_source is OldSource.UNNEEDED
        # New and unmoved rows can wait, so that one query reads those of a whole flush.
        may_wait = has_one_version and not (plan.uses_returning or self._changes.summarizes)
        if may_wait and (keys := self._lookup.predict_keys(rowcount, lastrowid)):
            self._changes.record_later(write, keys)
            return
        if plan.uses_returning:
            old, new = self._take_returned(freeze(returned), rowcount)
        else:
            old, new = self._lookup.read_after(self._before, rowcount, lastrowid)
            if has_one_version and write.verb == "update":
                old = new  # they have not moved
        self._record(old, new)
        for children in self._cascaded:
            self._changes.record(children.hop.source, children.links, *children.compare(new))

    def _read_old_rows_and_children(self) -> None:
        """Read the old rows if they are needed, and the children that a cascade may write."""
        write = self._write
        cascades = write.list_cascades()
        needs_query = self._plan.old_source is OldSource.QUERY
        # A trigger may mark a row as deleted instead, and then RETURNING leaves it out.
        may_be_kept = write.verb == "delete" and "delete" in self._plan.facts.before_triggers
        parents = self._find_parent_keys(cascades)
        if needs_query or may_be_kept or (cascades and parents is None):
            self._before = self._lookup.read_before(wants_lock=needs_query)
            if self._before is None and (cascades or may_be_kept):
                self._report(Cause.CONDITION)
        if parents is None:
            parents = self._before
        if cascades and parents:
            is_delete = write.verb == "delete" or write.conflict is Conflict.REPLACE
            self._cascaded = read_cascades(
                self._database, cascades, parents, is_delete=is_delete, is_bulk=write.is_bulk
            )

    def _find_parent_keys(self, cascades: list[Cascade]) -> list[Key] | None:
        """Return the keys in a delete's condition if its cascades need no more, to save a query."""
        if not cascades or self._write.verb != "delete":
            return None
        if any(cascade.hop.target != self._table.key for cascade in cascades):
            return None
        named = self._write.find_keys()
        return None if named is None else named.keys

    def _list_old_expressions(self) -> list[str]:
        """Return the old values and the two flags from PostgreSQL 18's ``old``."""
        key = ", ".join(self._database.format_column(column, "old") for column in self._table.key)
        return [*self._lookup.format_values("old"), f"num_nonnulls({key}) > 0", "false"]

    def _list_subselects(self) -> list[str]:
        """Return the old values and the two flags from the statement's snapshot."""
        qualifier = self._write.qualifier
        format_column = self._database.format_column
        same_key = " AND ".join(
            f"{format_column(column, _SNAPSHOT)} = {format_column(column, qualifier)}"
            for column in self._table.key
        )
        source = f"FROM {self._database.format_table(self._table)} AS {_SNAPSHOT} WHERE {same_key}"
        values = self._lookup.format_values(_SNAPSHOT)
        old = [f"(SELECT {values[index]} {source})" for index in self._plan.list_old_indexes()]
        if not self._plan.facts.has_row_versions:
            return [*old, f"EXISTS (SELECT {source})", "false"]
        # The version in the snapshot was replaced by ours, unless another transaction came between.
        is_direct = f"(SELECT {_SNAPSHOT}.xmax = {qualifier}.xmin {source})"
        # An upsert leaves its lock on a row that it updates, even on one that it cannot see.
        was_locked = f"{qualifier}.xmax <> '0'" if self._plan.is_upsert else "true"
        return [*old, is_direct, was_locked]

    def _take_returned(self, rows: list[Row], rowcount: int) -> tuple[list[Row], list[Row]]:
        """Return the old and the new rows of a statement to which our columns were appended."""
        verb = self._write.verb
        plan = self._plan
        if len(rows) < rowcount and self._database.vendor != "mysql":
            self._report(Cause.ERROR)  # something has replaced the SQL or the cursor
        if verb == "delete":
            return self._add_kept_rows(rows)
        if plan.old_source is OldSource.UNNEEDED:
            old = rows if verb == "update" else []
            new = rows
        elif plan.old_source is OldSource.QUERY:
            old, new = self._pair_with_query(rows)
        else:
            old, new = self._split(rows)
        triggers = plan.facts.after_triggers
        if verb in triggers or (plan.is_upsert and "update" in triggers):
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
            self._report(Cause.RACE)  # their children were not read
        if "delete" not in self._plan.facts.before_triggers:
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
            if new and self._plan.moving:
                self._report(Cause.CONDITION)
            return self._guess_old(new), new
        if self._plan.changes_key:
            return before, self._complete_rekeyed(before, new)
        if self._write.conflict is Conflict.REPLACE:
            # It may have deleted rows with other keys, for a conflict on another unique column.
            return before, self._lookup.read_again(before) + new
        # With several sets of parameters the query may have found a row twice. The first counts.
        by_key = {self._get_key(row): row for row in reversed(before)}
        old = [by_key[key] for key in map(self._get_key, new) if key in by_key]
        if self._plan.is_upsert:  # it has inserted the rows that have no old version
            if is_assigned(self._table.key, self._write.assigned):
                old += self._list_rekeyed_conflicts(by_key, new)
        elif len(old) < len(new):  # another transaction has made rows match since the query
            if self._plan.moving:
                self._report(Cause.RACE)
            old += self._guess_old([row for row in new if self._get_key(row) not in by_key])
        return old, new

    def _complete_rekeyed(self, before: list[Row], returned: list[Row]) -> list[Row]:
        """Return the new rows of an update that sets the key. Only counts can pair its rows."""
        if len(returned) == len(before):
            return returned
        if len(returned) > len(before):  # the old keys of the further rows are unknown
            self._report(Cause.RACE)
        return self._lookup.read_again(before) + returned  # with those that it has skipped

    def _list_rekeyed_conflicts(self, conflicts: dict[Key, Row], new: list[Row]) -> list[Row]:
        """Return the old rows to which an upsert has given a new key, so that theirs is gone."""
        present = set(map(self._get_key, new))
        unreturned = [row for key, row in conflicts.items() if key not in present]
        present.update(map(self._get_key, self._lookup.read_again(unreturned)))
        return [row for row in unreturned if self._get_key(row) not in present]

    def _guess_old(self, rows: list[Row]) -> list[Row]:
        """Return rows as if they had not moved, but had changed."""
        return [self._forget_digests(row) for row in rows]

    def _forget_digests(self, row: Row) -> Row:
        unknown = (_UNKNOWN_DIGEST,) * len(self._plan.compared)
        return row[: len(self._plan.columns)] + unknown

    def _split(self, rows: list[Row]) -> tuple[list[Row], list[Row]]:
        """Separate the old values that ``RETURNING`` gave from the new ones."""
        indexes = self._plan.list_old_indexes()
        old = []
        new = []
        has_raced = False
        for returned in self._parse_returned(rows):
            new.append(returned.new)
            if returned.history is _History.KNOWN:
                old.append(_build_old_row(returned, indexes))
            elif returned.history is _History.OUTDATED:
                old.append(self._forget_digests(_build_old_row(returned, indexes)))
                has_raced = True
            elif returned.history is _History.UNSEEN:
                old += self._guess_old([returned.new])
                has_raced = True
        if has_raced and self._plan.moving:
            self._report(Cause.RACE)
        return old, new

    def _parse_returned(self, rows: list[Row]) -> Iterator[_ReturnedRow]:
        """Interpret the two flags with which each row ends.

        The first is true if the old values are those that the statement has replaced. With row
        versions, it is null if there is no old row, and false if another transaction came between.
        Otherwise false means that there is no old row. The second is true if the statement has
        updated the row, where row versions can tell.
        """
        plan = self._plan
        width = plan.width
        has_versions = plan.old_source is OldSource.SUBSELECT and plan.facts.has_row_versions
        for row in rows:
            is_direct, was_locked = row[-2:]
            if is_direct:
                history = _History.KNOWN
            elif has_versions and is_direct is not None:
                history = _History.OUTDATED
            elif was_locked or not plan.is_upsert:
                history = _History.UNSEEN
            else:
                history = _History.INSERTED
            yield _ReturnedRow(row[:width], row[width:-2], history)

    def _record(self, old: list[Row], new: list[Row]) -> None:
        unchanged: dict[Link, set[Key]] = {}
        if self._plan.names_by_link:
            unchanged = self._find_unchanged(old, new)
            width = len(self._plan.columns)  # the digests have served their purpose
            old = [row[:width] for row in old]
            new = [row[:width] for row in new]
        self._changes.record(self._table, self._write.links, old, new, unchanged)

    def _find_unchanged(self, old: list[Row], new: list[Row]) -> dict[Link, set[Key]]:
        """Return for each link the rows in which only ignored columns have changed."""
        plan = self._plan
        earliest = {self._get_key(row): row for row in reversed(old)}
        unchanged: dict[Link, set[Key]] = {}
        for link, names in plan.names_by_link.items():
            indexes = [len(plan.columns) + plan.compared.index(name) for name in names]
            unchanged[link] = set()
            for row in new:
                key = self._get_key(row)
                if key in earliest and all(earliest[key][index] == row[index] for index in indexes):
                    unchanged[link].add(key)
        return unchanged

    def _get_key(self, row: Row) -> Any:
        return row[: len(self._table.key)]

    def _report(self, cause: Cause) -> None:
        self._database.report(self._table, cause)


def _build_old_row(returned: _ReturnedRow, indexes: list[int]) -> Row:
    values = list(returned.new)  # the other columns have not changed, or do not matter
    for index, value in zip(indexes, returned.old_values, strict=True):
        values[index] = value
    return tuple(values)
