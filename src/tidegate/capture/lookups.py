"""Finds a statement's rows with separate queries, where ``RETURNING`` does not reveal them."""

from __future__ import annotations

from itertools import islice, product
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from tidegate.capture.database import freeze
from tidegate.capture.graph import QUALIFIER, Column, is_assigned
from tidegate.capture.locks import Lock, choose_lock, find_unique_values
from tidegate.capture.misses import Cause
from tidegate.capture.writes import COMPUTED, Conflict

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Columns, Key, Row
    from tidegate.capture.writes import Write


_MAX_PREDICTED: Final = 1_000_000
"""New keys. Each set of parameters may apply to each row."""


class Lookup:
    """The queries around one statement.

    Args:
        write: the statement.
        database: its connection.
        columns: those to read.
        compared: the names of further columns, of which only a change matters.
    """

    def __init__(
        self, write: Write, database: Database, columns: Columns, compared: Sequence[str]
    ) -> None:
        self._write, self._database, self._table = write, database, write.table
        self._columns = (*columns, *(_build_digest(database, name) for name in compared))
        self._highest: Row | None = None  # the counter's maximum before an insert, if needed
        self._updates: int | None = None  # the session's count before an upsert, if needed

    @staticmethod
    def knows_keys(write: Write) -> bool:
        """Return whether reading by the statement's own keys afterwards gives an exact result."""
        if write.verb == "insert":
            rows, names = write.list_values(), [column.name for column in write.table.key]
            is_complete = rows is not None and len(_list_given(rows, names)) == len(rows)
            return is_complete and write.conflict is Conflict.FAIL
        named = write.find_keys()
        is_exact = named is not None and named[1]
        return write.verb == "update" and is_exact and not _changes_key(write)

    def format_values(self, qualifier: str) -> list[str]:
        """Return the select list of a row."""
        return self._database.format_values(self._table, self._columns, qualifier)

    def read_before(self, *, wants_lock: bool) -> list[Row] | None:
        """Return the rows that the statement may overwrite, or ``None`` if they are unknown."""
        write, database = self._write, self._database
        database.take_write_lock()
        if write.verb == "insert":
            return self._read_conflicts()
        if database.vendor == "mysql":
            return self._lock_on_mysql()
        lock = choose_lock(write) if wants_lock and database.vendor == "postgresql" else Lock.NONE
        keys, is_exact = write.find_keys() or (None, False)
        if lock is Lock.BY_VALUE and keys:
            return self._lock_by_value(keys[0])
        suffix = lock.value or ""
        if write.is_many and keys and is_exact and (lock is Lock.NONE or _is_sorted(keys)):
            order = ", ".join(str(n + 1) for n in range(len(self._table.key)))
            return self._read_keys(keys, f" ORDER BY {order}{suffix}")
        if write.is_repeatable():
            return freeze(write.select(self.format_values(write.qualifier), suffix))
        return None if keys is None else self._read_keys(keys)

    def read_again(self, rows: Sequence[Row], suffix: str = "") -> list[Row]:
        """Return the current versions of those rows that still exist."""
        return self._read_keys([row[: len(self._table.key)] for row in rows], suffix)

    def read_after(
        self, before: list[Row] | None, rowcount: int, lastrowid: int | None
    ) -> tuple[list[Row], list[Row]]:
        """Return the old and the new rows of a statement that has returned none."""
        write = self._write
        if write.verb == "insert":
            if self._updates is not None:
                rowcount += self._count_mariadb_updates() - self._updates
            return self._read_inserted(before, rowcount, lastrowid)
        if before is None:
            is_known = self.knows_keys(write)
            new = self._read_written(write.find_keys()[0]) if is_known else []  # type: ignore[index]
            if not is_known or (len(new) < rowcount and not write.is_many):
                self._report(Cause.CONDITION)
            return [], new
        # Such a statement can write rows that no query shows, and skip as many that one does.
        is_secured = self._database.get_facts(self._table).has_row_security
        if rowcount > len(before) or (is_secured and not write.reads_columns()):
            self._report(Cause.RACE)
        if write.verb == "update":
            return before, self._read_updated(before, rowcount)
        if rowcount == len(before):
            return before, []
        kept = self.read_again(before)
        if "delete" in self._database.get_facts(self._table).triggers:
            return before, kept  # it may have marked them as deleted
        keys = {row[: len(self._table.key)] for row in kept}
        return [row for row in before if row[: len(self._table.key)] not in keys], []

    def predict_keys(self, rowcount: int, lastrowid: int | None) -> list[Key] | None:
        """Return the keys of a plain insert or an update by key, if it has written them all."""
        write, names = self._write, [column.name for column in self._table.primary_key]
        if write.verb == "update":
            keys = (write.find_keys() or [[]])[0]
        elif not names or (rows := write.list_values()) is None:
            return None
        elif len(keys := _list_given(rows, names)) < len(rows):
            is_reported = names == [write.counter] and len(rows) == 1 and bool(lastrowid)
            return [(lastrowid,)] if is_reported and self._highest is None else None
        return keys if len(keys) == rowcount else None

    def prepare_insert(self) -> None:
        """Note where the server's counters stand, if the statement will not reveal its rows."""
        write, database = self._write, self._database
        may_move = is_assigned(self._table.routing, write.assigned)
        if database.vendor == "mysql" and write.has_returning and may_move:
            # With RETURNING, the row count no longer tells an update from an insert.
            self._updates = self._count_mariadb_updates()
        rows = write.list_values()
        is_consecutive = rows is not None and not write.is_many and write.conflict is Conflict.FAIL
        is_reported = is_consecutive and database.vendor != "postgresql"
        if write.counter is not None and not is_reported and self._find_identity() is None:
            database.take_write_lock()
            counter = database.quote(write.counter)
            query = f"SELECT coalesce(max({counter}), 0) FROM {database.format_table(self._table)}"
            self._highest = database.fetch(query)[0]

    def _read_keys(self, keys: Sequence[Key], suffix: str = "") -> list[Row]:
        return self._database.read(self._table, self._columns, self._table.key, keys, suffix)

    def _read_written(self, keys: Sequence[Key]) -> list[Row]:
        return self._database.read_written(self._table, self._columns, keys)

    def _lock_by_value(self, key: Key) -> list[Row]:
        table, values = self._table, find_unique_values(self._write) or {}
        columns, wanted = [*table.key, *map(Column.stored, values)], (*key, *values.values())
        unchanged = self._database.read(table, self._columns, columns, [wanted], Lock.WEAK.value)
        return unchanged or self._read_keys([key], Lock.STRONG.value)

    def _count_mariadb_updates(self) -> int:
        return int(self._database.fetch_unlogged("SHOW SESSION STATUS LIKE 'Handler_update'")[0][1])

    def _lock_on_mysql(self) -> list[Row] | None:
        write = self._write
        keys, is_exact = write.find_keys() or (None, False)
        if keys is not None and (is_exact or not write.is_repeatable()):
            if write.is_many and not _is_sorted(keys):  # in the statement's order
                return [row for key in keys for row in self._read_keys([key], " FOR UPDATE")]
            return self._read_keys(keys, " FOR UPDATE")
        if not write.is_repeatable():
            return None
        values = self.format_values(write.qualifier)
        if not write.has_joins() and (keys is not None or self._database.reads_snapshots()):
            return write.select(values, " FOR UPDATE")
        # A locking read would wait for every locked row that it scans, and the statement does not.
        return self.read_again(write.select(values[: len(self._table.key)]), " FOR UPDATE")

    def _read_updated(self, before: list[Row], rowcount: int) -> list[Row]:
        write, key = self._write, self._table.key
        keys = [row[: len(key)] for row in before]
        if not _changes_key(write):
            new = self._read_written(keys)
            if len(new) < len(set(keys)):  # a view or a policy hides them now
                self._report(Cause.ROW_SECURITY)
            return new
        sets, named = write.list_values() or [], write.find_keys()
        is_one_each = write.is_many and named is not None and len(named[0]) == len(sets)
        pairs = zip(sets, named[0], strict=True) if named and is_one_each else product(sets, keys)
        moved = [
            tuple(values.get(column.name, value) for column, value in zip(key, old, strict=True))
            for values, old in islice(pairs, _MAX_PREDICTED)
        ]
        predicted = [one for one in moved if COMPUTED not in one]
        new = self._read_keys([*keys, *predicted])
        if rowcount and (len(predicted) < len(moved) or len(moved) == _MAX_PREDICTED):
            self._report(Cause.UNKNOWN_KEYS)
        return new

    def _read_conflicts(self) -> list[Row] | None:
        write, database = self._write, self._database
        rows, indexes = write.list_values(), write.list_unique()
        if rows is None or indexes is None:
            return None
        if any(row.get(name) is COMPUTED for names in indexes for name in names for row in rows):
            return None
        found = {}
        for names in indexes:
            columns = [*map(Column.stored, names)]
            for row in database.read(self._table, self._columns, columns, _list_given(rows, names)):
                found[row[: len(self._table.key)]] = row
        if database.vendor == "mysql" and write.conflict is not Conflict.SKIP:
            # Only rows that exist: locking a gap would deadlock with other upserts.
            may_move = is_assigned(self._table.routing, write.assigned)
            return self._read_keys([*found], " FOR UPDATE") if may_move else [*found.values()]
        return [*found.values()]

    def _find_identity(self) -> tuple[str, ...] | None:
        """Return unique columns for which every inserted row has a value."""
        write = self._write
        rows = write.list_values() or ()
        indexes = [tuple(column.name for column in self._table.key), *(write.list_unique() or ())]
        complete = (names for names in indexes if len(_list_given(rows, names)) == len(rows))
        return next(complete, None) if rows else None

    def _read_inserted(
        self, before: list[Row] | None, rowcount: int, lastrowid: int | None
    ) -> tuple[list[Row], list[Row]]:
        write, database, table = self._write, self._database, self._table
        rows, size = write.list_values() or [], len(table.key)
        identity = self._find_identity()
        names = identity or [column.name for column in table.key]
        if identity is None and not table.primary_key:  # some columns may be null or omitted
            names = [name for name in names if len(_list_given(rows, [name])) == len(rows)] or names
        given = _list_given(rows, names)
        found = database.read(table, self._columns, [*map(Column.stored, names)], given)
        if identity is None:
            found += self._read_generated(len(rows) - len(given), lastrowid)
        facts = database.get_facts(table)
        if rowcount < 0 and (facts.has_row_security or not facts.is_plain):
            rowcount = len(rows) - len(before or ())  # a policy or a view may hide new rows
        if write.conflict is Conflict.FAIL:
            new = [*{row[:size]: row for row in found}.values()] if table.primary_key else found
            is_uncounted = rowcount < 0 and len(given) < len(rows)
            if len(new) < (len(rows) if is_uncounted else rowcount):
                self._report(Cause.UNKNOWN_KEYS)
            return [], new
        if before is None:
            self._report(Cause.CONDITION)
            return [], found
        existing = dict.fromkeys(row[:size] for row in before)
        created = [*{row[:size]: row for row in found if row[:size] not in existing}.values()]
        if write.conflict is Conflict.SKIP:
            if len(created) < rowcount:
                self._report(Cause.UNKNOWN_KEYS)
            return [], created
        # MySQL counts an updated row twice.
        if rowcount > len(created) + len(before) * (2 if database.vendor == "mysql" else 1):
            is_repeated = len(rows) > len(created) + len(before) and identity is not None
            if not is_repeated:
                self._report(Cause.RACE if identity else Cause.UNKNOWN_KEYS)
        kept = self._read_written([*existing])
        if len(kept) < len(existing) and write.conflict is Conflict.UPDATE:
            self._report(Cause.UNKNOWN_KEYS)  # it has changed their keys
        return before, kept + created

    def _read_generated(self, count: int, lastrowid: int | None) -> list[Row]:
        write, database, table = self._write, self._database, self._table
        if write.counter is None:
            return []
        counter = database.quote(write.counter)
        if self._highest is not None:  # this may include other transactions' new rows
            return database.select(table, self._columns, f"{counter} > %s", self._highest)
        if not lastrowid:
            return []
        # The values are consecutive. MySQL reports the first of them, and SQLite the last.
        operator, order = (">=", "ASC") if database.vendor == "mysql" else ("<=", "DESC")
        condition = f"{counter} {operator} %s ORDER BY {counter} {order} LIMIT {count}"
        return database.select(table, self._columns, condition, [lastrowid])

    def _report(self, cause: Cause) -> None:
        is_secured = self._database.get_facts(self._table).has_row_security
        self._database.report(self._table, Cause.ROW_SECURITY if is_secured else cause)


def _changes_key(write: Write) -> bool:
    return is_assigned(write.table.key, write.assigned)


def _list_given(rows: Sequence[dict[str, Any]], names: Sequence[str]) -> list[Key]:
    """Return the values of those rows that have a constant in each of these columns."""
    keys = (tuple([row.get(name) for name in names]) for row in rows)
    return [key for key in keys if not any(one is None or one is COMPUTED for one in key)]


def _is_sorted(keys: list[Key]) -> bool:
    """Return whether a query that sorts these keys would lock them in the given order."""
    is_numeric = all(isinstance(one, int | UUID) for key in keys for one in key)
    return is_numeric and keys == sorted(keys)


def _build_digest(database: Database, name: str) -> Column:
    """Return a column that differs whenever this one does. That may be large or undecodable."""
    column = Column.stored(name)
    value = database.format_column(column, QUALIFIER)
    sql = {
        "postgresql": f"hashtextextended(CAST({value} AS text), 0)",
        "mysql": f"SHA2({value}, 256)",
        "sqlite": f"CASE typeof({value}) WHEN 'text' THEN CAST({value} AS BLOB) ELSE {value} END",
    }
    return Column("", column.inputs, lambda _: sql[database.vendor])
