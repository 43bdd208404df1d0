"""Finds a statement's rows with separate queries, where ``RETURNING`` does not reveal them."""

from __future__ import annotations

from itertools import islice, product
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from tidegate.capture.database import freeze
from tidegate.capture.graph import QUALIFIER, Column, is_assigned
from tidegate.capture.locks import Lock, choose_lock, find_unique_values
from tidegate.capture.misses import Cause
from tidegate.capture.writes import COMPUTED, Conflict

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Columns, Key, Row
    from tidegate.capture.writes import Write


_MAX_PREDICTED: Final = 1_000_000
"""New keys. Each set of parameters may apply to each row."""


class _Inserted(NamedTuple):
    """What a search for an insert's rows has found.

    Attributes:
        found: includes the existing rows that the insert has skipped or updated.
        attempted: the number of rows in the statement, or zero for ``INSERT ... SELECT``.
        identified: how many of those have constants in the columns that were searched.
        identity: those columns, if they are unique and every row has them.
    """

    found: list[Row]
    attempted: int
    identified: int
    identity: tuple[str, ...] | None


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
        self._write = write
        self._database = database
        self._table = write.table
        self._columns = (*columns, *(_build_digest(database, name) for name in compared))
        self._highest: Row | None = None  # the counter's maximum before an insert, if needed
        self._updates: int | None = None  # the session's count before an upsert, if needed

    @staticmethod
    def knows_keys(write: Write) -> bool:
        """Return whether reading by the statement's own keys afterwards gives an exact result."""
        if write.verb == "insert":
            rows = write.list_values()
            names = [column.name for column in write.table.key]
            is_complete = rows is not None and _are_given(rows, names)
            return is_complete and write.conflict is Conflict.FAIL
        named = write.find_keys()
        is_exact = named is not None and named.is_exact
        return write.verb == "update" and is_exact and not _changes_key(write)

    def format_values(self, qualifier: str) -> list[str]:
        """Return the select list of a row."""
        return self._database.format_values(self._table, self._columns, qualifier)

    def read_before(self, *, wants_lock: bool) -> list[Row] | None:
        """Return the rows that the statement may overwrite, or ``None`` if they are unknown."""
        write = self._write
        database = self._database
        database.take_write_lock()
        if write.verb == "insert":
            return self._read_conflicts()
        if database.vendor == "mysql":
            return self._lock_on_mysql()
        if wants_lock and database.vendor == "postgresql":
            return self._read_matching(choose_lock(write))
        return self._read_matching(Lock.NONE)

    def read_again(self, rows: Sequence[Row], suffix: str = "") -> list[Row]:
        """Return the current versions of those rows that still exist."""
        return self._read_keys([row[: len(self._table.key)] for row in rows], suffix)

    def read_after(
        self, before: list[Row] | None, rowcount: int, lastrowid: int | None
    ) -> tuple[list[Row], list[Row]]:
        """Return the old and the new rows of a statement that has returned none."""
        write = self._write
        if write.verb == "insert":
            if self._updates is not None:  # count an updated row twice, as without RETURNING
                rowcount += self._count_mariadb_updates() - self._updates
            return self._read_inserted(before, rowcount, lastrowid)
        if before is None:
            return [], self._read_named(rowcount)
        has_unread_rows = rowcount > len(before)  # they began to match after our query
        # A statement that reads no column is exempt from the SELECT policy. It can write rows that
        # no query shows, and skip as many that one does.
        is_secured = self._database.get_facts(self._table).has_row_security
        if has_unread_rows or (is_secured and not write.reads_columns()):
            self._report(Cause.RACE)
        if write.verb == "update":
            return before, self._read_updated(before, rowcount)
        return self._read_deleted(before, rowcount)

    def predict_keys(self, rowcount: int, lastrowid: int | None) -> list[Key] | None:
        """Return the keys of a plain insert or an update by key, if it has written them all."""
        write = self._write
        if write.verb == "update":
            named = write.find_keys()
            keys = [] if named is None else named.keys
            return keys if len(keys) == rowcount else None
        names = [column.name for column in self._table.primary_key]
        if not names or (rows := write.list_values()) is None:
            return None
        keys = _list_given(rows, names)
        if len(keys) == len(rows):
            return keys if len(keys) == rowcount else None
        # The database has generated a key. The driver reports only one, and `prepare_insert` has
        # read the highest key if even that is unreliable.
        if names == [write.counter] and len(rows) == 1 and lastrowid and self._highest is None:
            return [(lastrowid,)]
        return None

    def prepare_insert(self) -> None:
        """Note where the server's counters stand, if the statement will not reveal its rows."""
        write = self._write
        database = self._database
        may_move = is_assigned(self._table.routing, write.assigned)
        if database.vendor == "mysql" and write.has_returning and may_move:
            # With RETURNING, the row count no longer tells an update from an insert.
            self._updates = self._count_mariadb_updates()
        rows = write.list_values()
        is_consecutive = rows is not None and not write.is_many and write.conflict is Conflict.FAIL
        is_reported = is_consecutive and database.vendor != "postgresql"  # through `lastrowid`
        if write.counter is not None and not is_reported and self._find_identity() is None:
            database.take_write_lock()
            counter = database.quote(write.counter)
            query = f"SELECT coalesce(max({counter}), 0) FROM {database.format_table(self._table)}"
            self._highest = database.fetch(query)[0]

    def _read_keys(self, keys: Sequence[Key], suffix: str = "") -> list[Row]:
        return self._database.read(self._table, self._columns, self._table.key, keys, suffix)

    def _read_written(self, keys: Sequence[Key]) -> list[Row]:
        return self._database.read_written(self._table, self._columns, keys)

    def _read_matching(self, lock: Lock) -> list[Row] | None:
        """Return the rows that an update or a delete will find on PostgreSQL or SQLite."""
        write = self._write
        keys, is_exact = write.find_keys() or (None, False)
        if lock is Lock.BY_VALUE and keys:
            return self._lock_by_value(keys[0])
        suffix = lock.value or ""
        # One query can replace a query for each set of parameters, unless it would lock the rows
        # in another order than the statement does.
        if write.is_many and keys and is_exact and (lock is Lock.NONE or _is_sorted(keys)):
            order = ", ".join(str(index + 1) for index in range(len(self._table.key)))
            return self._read_keys(keys, f" ORDER BY {order}{suffix}")
        if self._database.vendor == "sqlite" and keys and is_exact and len(keys) == 1:
            return self._read_sqlite_key(keys[0])
        if write.is_repeatable():
            return freeze(write.select(self.format_values(write.qualifier), suffix))
        if keys is None:
            return None
        return self._read_keys(keys)  # the rest of the condition may exclude some of them

    def _read_sqlite_key(self, key: Key) -> list[Row]:
        """Read one row, which is cheaper than compiling the statement's condition again."""
        database = self._database
        table = self._table
        name = database.quote(table.name)
        terms = [f"{database.format_column(column, name)} = %s" for column in table.key]
        return database.select(table, self._columns, " AND ".join(terms), key)

    def _lock_by_value(self, key: Key) -> list[Row]:
        """Lock a row weakly if the update keeps its unique values, or else strongly."""
        table = self._table
        values = find_unique_values(self._write) or {}
        columns = [*table.key, *map(Column.stored, values)]
        wanted = (*key, *values.values())
        unchanged = self._database.read(table, self._columns, columns, [wanted], Lock.WEAK.value)
        return unchanged or self._read_keys([key], Lock.STRONG.value)

    def _count_mariadb_updates(self) -> int:
        return int(self._database.fetch_unlogged("SHOW SESSION STATUS LIKE 'Handler_update'")[0][1])

    def _lock_on_mysql(self) -> list[Row] | None:
        """Return the rows that an update or a delete will find. A plain read may show old ones."""
        write = self._write
        keys, is_exact = write.find_keys() or (None, False)
        if keys is not None and (is_exact or not write.is_repeatable()):
            if write.is_many and not _is_sorted(keys):  # in the statement's order
                return [row for key in keys for row in self._read_keys([key], " FOR UPDATE")]
            return self._read_keys(keys, " FOR UPDATE")
        if not write.is_repeatable():
            return None
        values = self.format_values(write.qualifier)
        # In these cases a locking read locks the same rows as the statement.
        if not write.has_joins() and (keys is not None or self._database.reads_snapshots()):
            return write.select(values, " FOR UPDATE")
        # A locking read would wait for every locked row that it scans, and the statement does not.
        return self.read_again(write.select(values[: len(self._table.key)]), " FOR UPDATE")

    def _read_named(self, rowcount: int) -> list[Row]:
        """Return the new rows of a statement whose old rows were not read."""
        write = self._write
        named = write.find_keys()
        if named is None or not self.knows_keys(write):
            self._report(Cause.CONDITION)
            return []
        new = self._read_written(named.keys)
        # Several sets of parameters may write one row, and each of them counts.
        if len(new) < rowcount and not write.is_many:
            self._report(Cause.CONDITION)
        return new

    def _read_deleted(self, before: list[Row], rowcount: int) -> tuple[list[Row], list[Row]]:
        """Return the old and the new rows of a delete, given those that it was expected to find."""
        if rowcount == len(before):
            return before, []
        kept = self.read_again(before)
        if "delete" in self._database.get_facts(self._table).triggers:
            return before, kept  # it may have marked them as deleted
        size = len(self._table.key)
        kept_keys = {row[:size] for row in kept}
        return [row for row in before if row[:size] not in kept_keys], []

    def _read_updated(self, before: list[Row], rowcount: int) -> list[Row]:
        """Return the new versions of the rows that an update was expected to find."""
        old_keys = [row[: len(self._table.key)] for row in before]
        if not _changes_key(self._write):
            new = self._read_written(old_keys)
            if len(new) < len(set(old_keys)):  # a view or a policy hides them now
                self._report(Cause.ROW_SECURITY)
            return new
        new_keys = self._list_new_keys(old_keys)
        known_keys = [key for key in new_keys if COMPUTED not in key]
        new = self._read_keys([*old_keys, *known_keys])  # a skipped row still has its old key
        is_incomplete = len(known_keys) < len(new_keys) or len(new_keys) == _MAX_PREDICTED
        if rowcount and is_incomplete:
            self._report(Cause.UNKNOWN_KEYS)
        return new

    def _list_new_keys(self, old_keys: list[Key]) -> list[Key]:
        """Return the keys that an update may have given to these rows. Some have `COMPUTED`."""
        write = self._write
        assignments = write.list_values() or []
        named = write.find_keys()
        pairs: Iterable[tuple[dict[str, Any], Key]]
        if write.is_many and named is not None and len(named.keys) == len(assignments):
            pairs = zip(assignments, named.keys, strict=True)  # each set of parameters names a row
        else:
            pairs = product(assignments, old_keys)
        names = [column.name for column in self._table.key]
        return [
            tuple(assigned.get(name, value) for name, value in zip(names, old_key, strict=True))
            for assigned, old_key in islice(pairs, _MAX_PREDICTED)
        ]

    def _read_conflicts(self) -> list[Row] | None:
        """Return the existing rows that share a unique value with an inserted row, if known."""
        write = self._write
        database = self._database
        rows = write.list_values()
        indexes = write.list_unique()
        if rows is None or indexes is None:
            return None
        if any(row.get(name) is COMPUTED for names in indexes for name in names for row in rows):
            return None
        found = {}  # by key, because a row may conflict on several indexes
        for names in indexes:
            columns = [*map(Column.stored, names)]
            for row in database.read(self._table, self._columns, columns, _list_given(rows, names)):
                found[row[: len(self._table.key)]] = row
        is_mysql_upsert = database.vendor == "mysql" and write.conflict is not Conflict.SKIP
        if is_mysql_upsert and is_assigned(self._table.routing, write.assigned):
            # The rows may move, so their latest versions matter. Lock only rows that exist:
            # locking a gap would deadlock with other upserts.
            return self._read_keys([*found], " FOR UPDATE")
        return [*found.values()]

    def _find_identity(self) -> tuple[str, ...] | None:
        """Return unique columns for which every inserted row has a value."""
        write = self._write
        rows = write.list_values() or ()
        indexes = [tuple(column.name for column in self._table.key), *(write.list_unique() or ())]
        if not rows:
            return None
        return next((names for names in indexes if _are_given(rows, names)), None)

    def _read_inserted(
        self, before: list[Row] | None, rowcount: int, lastrowid: int | None
    ) -> tuple[list[Row], list[Row]]:
        """Return an insert's old and new rows. ``before`` is the result of `_read_conflicts`.

        The search can miss rows. Each kind of insert checks it against the statement's row count.
        """
        inserted = self._search_inserted(lastrowid)
        facts = self._database.get_facts(self._table)
        if rowcount < 0 and (facts.has_row_security or not facts.is_plain):
            # A policy or a view may hide new rows, so expect every row that met no conflict.
            rowcount = inserted.attempted - len(before or ())
        if self._write.conflict is Conflict.FAIL:
            return [], self._check_plain_insert(inserted, rowcount)
        if before is None:  # so a row that existed cannot be told from a new one
            self._report(Cause.CONDITION)
            return [], inserted.found
        if self._write.conflict is Conflict.SKIP:
            return [], self._check_skipping_insert(inserted, before, rowcount)
        return before, self._check_upsert(inserted, before, rowcount)

    def _search_inserted(self, lastrowid: int | None) -> _Inserted:
        """Read an insert's rows by their own values, and any others by their generated keys."""
        table = self._table
        rows = self._write.list_values() or []
        identity = self._find_identity()
        names = identity or [column.name for column in table.key]
        if identity is None and not table.primary_key:  # some columns may be null or omitted
            names = [name for name in names if _are_given(rows, [name])] or names
        given = _list_given(rows, names)
        found = self._database.read(table, self._columns, [*map(Column.stored, names)], given)
        if identity is None:
            found += self._read_generated(len(rows) - len(given), lastrowid)
        return _Inserted(found, len(rows), len(given), identity)

    def _check_plain_insert(self, inserted: _Inserted, rowcount: int) -> list[Row]:
        """Return the rows of an insert that fails on a conflict, all of which are new."""
        new = inserted.found
        if self._table.primary_key:  # without one, equal rows are different rows
            new = self._drop_repeats(new)
        expected = rowcount
        if rowcount < 0 and inserted.identified < inserted.attempted:
            expected = inserted.attempted
        if len(new) < expected:
            self._report(Cause.UNKNOWN_KEYS)
        return new

    def _check_skipping_insert(
        self, inserted: _Inserted, before: list[Row], rowcount: int
    ) -> list[Row]:
        """Return the rows that an insert has created, without those that it has skipped."""
        created = self._list_created(inserted, before)
        if len(created) < rowcount:
            self._report(Cause.UNKNOWN_KEYS)
        return created

    def _check_upsert(self, inserted: _Inserted, before: list[Row], rowcount: int) -> list[Row]:
        """Return the new rows of an insert that updates or replaces those in ``before``."""
        created = self._list_created(inserted, before)
        count_per_update = 2 if self._database.vendor == "mysql" else 1
        if rowcount > len(created) + len(before) * count_per_update:
            # A statement that names a row twice explains the count. Otherwise another transaction
            # has inserted a row since `before` was read, or the search has missed one.
            has_extra_rows = inserted.attempted > len(created) + len(before)
            repeats_key = has_extra_rows and inserted.identity is not None
            if not repeats_key:
                self._report(Cause.RACE if inserted.identity else Cause.UNKNOWN_KEYS)
        old_keys = list(dict.fromkeys(row[: len(self._table.key)] for row in before))
        kept = self._read_written(old_keys)
        # REPLACE deletes rows, but an update can only have changed their keys.
        if len(kept) < len(old_keys) and self._write.conflict is Conflict.UPDATE:
            self._report(Cause.UNKNOWN_KEYS)
        return kept + created

    def _list_created(self, inserted: _Inserted, before: list[Row]) -> list[Row]:
        size = len(self._table.key)
        existing = {row[:size] for row in before}
        return self._drop_repeats([row for row in inserted.found if row[:size] not in existing])

    def _drop_repeats(self, rows: list[Row]) -> list[Row]:
        """Keep one row for each key. The search by generated keys may also find a given one."""
        size = len(self._table.key)
        by_key = {row[:size]: row for row in rows}
        return list(by_key.values())

    def _read_generated(self, count: int, lastrowid: int | None) -> list[Row]:
        """Return the ``count`` inserted rows that the database has numbered."""
        write = self._write
        database = self._database
        table = self._table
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
        """Report a miss. If the table has a policy, that is the likelier cause."""
        is_secured = self._database.get_facts(self._table).has_row_security
        self._database.report(self._table, Cause.ROW_SECURITY if is_secured else cause)


def _changes_key(write: Write) -> bool:
    return is_assigned(write.table.key, write.assigned)


def _list_given(rows: Sequence[dict[str, Any]], names: Sequence[str]) -> list[Key]:
    """Return the values of those rows that have a constant in each of these columns."""
    keys = (tuple([row.get(name) for name in names]) for row in rows)
    return [key for key in keys if not any(value is None or value is COMPUTED for value in key)]


def _are_given(rows: Sequence[dict[str, Any]], names: Sequence[str]) -> bool:
    """Return whether every row has a constant in each of these columns."""
    return len(_list_given(rows, names)) == len(rows)


def _is_sorted(keys: list[Key]) -> bool:
    """Return whether a query that sorts these keys would lock them in the given order."""
    is_numeric = all(isinstance(value, int | UUID) for key in keys for value in key)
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
