"""The rows of all tables, as they were before some statements and as they are after them."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from tidegate.capture.misses import Cause

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Columns, Hop, Key, Row, Table

    _Pair = list[Row | None]
    """A row's versions, at `OLD` and `NEW`. One is ``None`` if the row did not exist then."""


OLD: Final = 0
NEW: Final = 1


class Versions:
    """Keeps both versions of each written row, and reads the other rows when they are needed.

    So a parent's write needs no query beforehand: its children are still there afterwards, and
    their old channels follow from the parent's old version.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.written: defaultdict[Table, dict[Key, _Pair]] = defaultdict(dict)
        # The written rows by the values of some columns in either version. Built on demand.
        self._indexes: defaultdict[Table, dict[Columns, defaultdict[Key, list[_Pair]]]]
        self._indexes = defaultdict(dict)
        # What `load` has found in the database, by table and columns, and then by their values.
        self._loaded: defaultdict[tuple[Table, Columns], dict[Key, Row | None]] = defaultdict(dict)

    def add(self, table: Table, old: list[Row], new: list[Row]) -> None:
        """Note a statement's rows. A row keeps its earliest old version."""
        pairs = self.written[table]
        size = len(table.key)
        for row in old:
            pairs.setdefault(row[:size], [row, None])[NEW] = None
        for row in new:
            pairs.setdefault(row[:size], [None, None])[NEW] = row
        for columns, index in self._indexes[table].items():
            pick = table.pick(columns)
            for row in *old, *new:
                index[pick(row)].append(pairs[row[:size]])
        self._loaded.clear()  # the statement may have changed those rows

    def find_children(self, hop: Hop, parents: Iterable[Row], *, wide: bool) -> list[Row]:
        """Return the rows from which a hop leads to any of these, in either version."""
        table = hop.source
        database = self.database
        keys = [key for key in map(hop.table.pick(hop.target), parents) if None not in key]
        index = self._get_index(table, hop.columns)
        rows = [row for key in keys for pair in index.get(key, ()) for row in pair if row]
        # Those are the written children. By primary key, a parent cannot have any other.
        if is_by_key := hop.columns == table.primary_key:
            keys = [key for key in keys if key not in index]
        found = database.read(table, self._choose_columns(table, wide), hop.columns, keys)
        is_complete = not keys or (is_by_key and len(found) == len(set(keys)))
        if not is_complete and database.get_facts(table).has_row_security:
            database.report(table, Cause.ROW_SECURITY)
        return rows + found

    def load(self, hop: Hop, children: Iterable[Row], version: int, *, wide: bool) -> None:
        """Read the rows to which a hop leads from these, so that `follow` finds them."""
        table = hop.table
        database = self.database
        loaded = self._loaded[hop.table, hop.target]
        keys = [
            key
            for key in dict.fromkeys(map(hop.source.pick(hop.columns), children))
            if None not in key and key not in loaded and not self._find_written(hop, key, version)
        ]
        columns = self._choose_columns(table, wide)
        absent = self._read_parents(hop, columns, keys)
        # It is no surprise if a row is absent that these statements have deleted or changed.
        missing = [key for key in absent if key not in self._get_index(table, hop.target)]
        if not missing:
            return
        if hop.is_constrained and database.reads_snapshots():
            # They are newer than MySQL's snapshot, so only a locking read sees them.
            self._read_parents(hop, columns, missing, " LOCK IN SHARE MODE")
        elif database.get_facts(table).has_row_security:
            database.report(table, Cause.ROW_SECURITY)

    def _read_parents(
        self, hop: Hop, columns: Columns, keys: list[Key], suffix: str = ""
    ) -> list[Key]:
        """Add a hop's rows to `_loaded`, and return the keys that have no row."""
        table = hop.table
        database = self.database
        loaded = self._loaded[hop.table, hop.target]
        pick = table.pick(hop.target)
        found = {pick(row): row for row in database.read(table, columns, hop.target, keys, suffix)}
        missing = [key for key in keys if key not in found]
        if found.keys() - keys:  # the database also considers other spellings equal
            for key in missing:
                rows = database.read(table, columns, hop.target, [key], suffix)
                found.update((key, row) for row in rows)
        loaded.update({key: found.get(key) for key in keys})
        return [key for key in missing if key not in found]

    def follow(self, hop: Hop, row: Row, version: int) -> Row | None:
        """Return the row to which a hop leads, after `load`."""
        key = hop.source.pick(hop.columns)(row)
        if None in key or not all(hop.source.pick(hop.source_guards)(row)):
            return None
        found = self._find_written(hop, key, version)
        if found is None:
            found = self._find_loaded(hop, key, version)
        if found is None or not all(hop.table.pick(hop.guards)(found)):
            return None
        return found

    def _find_loaded(self, hop: Hop, key: Key, version: int) -> Row | None:
        if (current := self._loaded[hop.table, hop.target].get(key)) is None:
            return None
        pair = self.written[hop.table].get(current[: len(hop.table.key)])
        if pair is None or version == NEW:
            return current
        # The row was written, so the key may not have led to it before. It may also have, under a
        # spelling that `_find_written` does not match.
        pick = hop.table.pick(hop.target)
        old = pair[OLD]
        return old if old is not None and pick(old) == pick(current) else None

    def _find_written(self, hop: Hop, key: Key, version: int) -> Row | None:
        for pair in self._get_index(hop.table, hop.target).get(key, ()):
            if (row := pair[version]) is not None and hop.table.pick(hop.target)(row) == key:
                return row
        return None

    def _get_index(self, table: Table, columns: Columns) -> dict[Key, list[_Pair]]:
        if (index := self._indexes[table].get(columns)) is None:
            index = self._indexes[table][columns] = defaultdict(list)
            pick = table.pick(columns)
            for pair in self.written[table].values():
                for key in {pick(row) for row in pair if row is not None}:
                    index[key].append(pair)
        return index

    def _choose_columns(self, table: Table, wide: bool) -> Columns:
        is_wide = wide and self.database.get_facts(table).can_read(table.columns)
        return table.columns if is_wide else table.routing
