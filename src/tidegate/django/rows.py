"""Reads the stored values of the watched rows that some rows of a table belong to."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, Final

from tidegate.django.keys import (
    MAX_IN_MEMORY,
    SQL,
    Keys,
    combine,
    fetch,
    list_keys,
    reads_snapshots,
    run,
    select_raw,
)
from tidegate.django.watches import Role, Source, find_route

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from tidegate.django.watches import Link

    Row = tuple[Any, ...]


_CHUNK: Final = 5000
_cursor_numbers: Final = itertools.count()


class UnreadableValue:
    """Replaces a value that cannot be decoded. It is not JSON, so the event has only its key."""


class Reader:
    """Builds and runs the queries for one link.

    A row is a tuple of the raw primary key, the channel fields, the other keys and sent fields,
    and the ``compared`` columns. Other tables are read by subqueries, which lock nothing unless
    the transaction's snapshot lacks a row that they need.

    Args:
        connection: Django's.
        link: leads to the written table.
        compared: columns of that table, for `differs`.
        deleting: whether its rows are about to be deleted.
    """

    def __init__(
        self, connection: Any, link: Link, compared: Collection[str] = (), *, deleting: bool = False
    ) -> None:
        self._connection, self._link, watch = connection, link, link.watch
        self._quote = connection.ops.quote_name
        # The written rows are locked already, and only a locking read sees their latest version.
        self._latest = " FOR UPDATE" if reads_snapshots(connection) else ""
        self._written = {link.hops}  # the routes to those rows
        if deleting and self._latest and link.role is Role.OWN:  # the base rows go with them
            self._written |= {find_route(watch.model, one) for one in watch.model._meta.all_parents}
        self._sources = watch.sources
        self._names = list(watch.sources)
        events = watch.events
        self._essential = {*events.channel_fields, *events.keys}
        self._start = len(watch.model._meta.pk_fields)
        self._channel_end = (
            self._start
            + 1
            + max(
                (n for n, name in enumerate(self._names) if name in events.channel_fields),
                default=-1,
            )
        )
        if "pk" in events.channel_fields and "pk" not in self._sources:
            self._channel_end = self._start + len(self._names)
        self._end = self._start + len(self._names)
        self._columns = {
            name: source.field.get_col(source.field.model._meta.db_table)
            for name, source in self._sources.items()
        }
        self._converters = {
            name: connection.ops.get_db_converters(column) + column.get_db_converters(connection)
            for name, column in self._columns.items()
        }
        self._compared = [self._select(Source(link.hops, column)) for column in sorted(compared)]

    def identify(self, row: Row) -> Row:
        """Return a row's raw primary key."""
        return row[: self._start]

    def sign(self, row: Row) -> str:
        """Return text that is equal only for rows with the same channels."""
        return repr(row[self._start : self._channel_end])

    def differs(self, old: Row, new: Row) -> bool:
        """Return whether a compared column has changed, or none is compared."""
        return not self._compared or old[self._end :] != new[self._end :]

    def rebase(self, old: Row, new: Row) -> Row:
        """Return ``new`` with the values that ``old`` had in the rows on its path."""
        values = list(new)
        for n, name in enumerate(self._names, self._start):
            if "." in name or name in self._link.fields:
                values[n] = old[n]
        return tuple(values)

    def decode(self, row: Row) -> dict[str, Any]:
        """Return a row's values by name, as its model's fields convert them."""
        values = {}
        for name, raw in zip(self._names, row[self._start :], strict=False):
            value = raw
            try:
                for convert in self._converters[name]:
                    value = convert(value, self._columns[name], self._connection)
            except Exception:  # noqa: BLE001 - a custom field may raise anything
                value = raw if name in self._essential else UnreadableValue()
            values[name] = value
        if "pk" not in values and "pk" in self._link.watch.events.needed:
            values["pk"] = tuple(values[name] for name in self._link.watch.events.keys)
        return values

    def read(self, keys: Keys, limit: int | None = None) -> list[Row]:
        """Return the watched rows that these rows of the written table belong to."""
        return self._read(self._follow(keys), "" if limit is None else f" LIMIT {limit}")

    def read_again(self, rows: Sequence[Row]) -> list[Row]:
        """Return the current versions of those rows that still exist."""
        fields, found = self._link.watch.model._meta.pk_fields, []
        for start in range(0, len(rows), _CHUNK):
            keys = [row[: self._start] for row in rows[start : start + _CHUNK]]
            found += self._read(Keys(self._connection, fields, keys).match("t0"))
        return found

    def stream(self, keys: Keys) -> Iterator[list[Row]]:
        """Open a PostgreSQL cursor now, and return its chunks. They lack the sent fields.

        The cursor does not see later writes. It closes after its last chunk, or with the
        transaction.
        """
        name = f"tidegate_{next(_cursor_numbers)}"
        select = self._build_query(self._follow(keys), sent=False)
        declare = f"DECLARE {name} CURSOR FOR {select.text}"
        with run(self._connection, SQL(declare, select.params)):
            return self._fetch_chunks(name)

    def _fetch_chunks(self, cursor: str) -> Iterator[list[Row]]:
        while rows := fetch(self._connection, SQL(f"FETCH {_CHUNK} FROM {cursor}")):
            yield rows
        with run(self._connection, SQL(f"CLOSE {cursor}")):
            return

    def _read(self, where: SQL, limit: str = "") -> list[Row]:
        suffix = limit + (self._latest if self._link.role is Role.OWN else "")
        select = self._build_query(where)
        if self._latest:
            rows = fetch(self._connection, SQL(select.text + suffix, select.params))
            return self._complete_paths(rows, where, suffix)
        with run(self._connection, SQL(select.text + suffix, select.params)) as cursor:
            try:
                return list(cursor.fetchall())
            except Exception:
                # PostgreSQL stores values that its drivers cannot decode, such as infinite dates.
                if self._connection.vendor != "postgresql":
                    raise
        select = self._build_query(where, sent=False, as_text=True)
        lost = [self._start + n for n, one in enumerate(self._names) if one not in self._essential]
        return [
            tuple(UnreadableValue() if n in lost else value for n, value in enumerate(row))
            for row in fetch(self._connection, SQL(select.text + suffix, select.params))
        ]

    def _complete_paths(self, rows: list[Row], where: SQL, suffix: str) -> list[Row]:
        """Read those rows again that refer to a parent which is newer than MySQL's snapshot.

        Only a locking read sees such a parent. Locks on parents can deadlock, and MySQL may run a
        subquery for a row that does not match, so a query without them comes first.
        """
        paths = [(n, one) for n, one in enumerate(self._sources.values(), self._start) if one.hops]
        missing = [
            SQL(
                f"{self._select(Source(path.hops[:depth], hop.column))} IS NOT NULL AND "
                f"{self._select(Source(path.hops[: depth + 1], hop.target))} IS NULL"
            )
            for n, path in paths
            if any(row[n] is None for row in rows)
            for depth, hop in enumerate(path.hops)
            if hop.is_constrained  # otherwise the parent may not exist, and a lock covers its gap
        ]
        if not missing:
            return rows
        hidden = combine("AND", where, combine("OR", *missing))

        def read(*, lock_parents: bool) -> list[Row]:
            select = self._build_query(hidden, lock_parents=lock_parents)
            return fetch(self._connection, SQL(select.text + suffix, select.params))

        if not read(lock_parents=False):
            return rows
        found = {self.identify(row): row for row in read(lock_parents=True)}
        return [found.get(self.identify(row), row) for row in rows]

    def _build_query(
        self, where: SQL, *, sent: bool = True, as_text: bool = False, lock_parents: bool = False
    ) -> SQL:
        connection, model = self._connection, self._link.watch.model
        compiler = connection.ops.compiler("SQLCompiler")(None, connection, connection.alias)
        columns = [list_keys(connection, model, "t0")]
        for name, source in self._sources.items():
            value = self._select(source, " LOCK IN SHARE MODE" if lock_parents else "")
            column = self._columns[name].select_format(compiler, value, ())[0]
            is_time = source.field.get_internal_type().startswith(("Date", "Time", "Duration"))
            if connection.vendor == "sqlite" or (as_text and is_time):
                column = select_raw(connection, column)
            columns.append(column if sent or name in self._essential else "NULL")
        if self._compared and connection.vendor == "postgresql":
            columns.append(f"hashtextextended(ROW({', '.join(self._compared)})::text, 0)")
        else:
            columns += [select_raw(connection, column) for column in self._compared]
        table = self._quote(model._meta.db_table)
        return SQL(f"SELECT {', '.join(columns)} FROM {table} t0 WHERE {where.text}", where.params)

    def _select(self, source: Source, parent_lock: str = "") -> str:
        first, *others = [*(hop.column for hop in source.hops), source.column]
        value = f"t0.{self._quote(first)}"
        for depth, (hop, column) in enumerate(zip(source.hops, others, strict=True), 1):
            lock = self._latest if source.hops[:depth] in self._written else parent_lock
            value = (
                f"(SELECT t{depth}.{self._quote(column)} "
                f"FROM {self._quote(hop.model._meta.db_table)} t{depth} "
                f"WHERE t{depth}.{self._quote(hop.target)} = {value}{lock})"
            )
        return value

    def _follow(self, keys: Keys) -> SQL:
        hops, lock = self._link.hops, self._latest
        text, params = keys.match(f"t{len(hops)}")
        for depth, hop in reversed(list(enumerate(hops, 1))):
            text = (
                f"t{depth - 1}.{self._quote(hop.column)} IN ("
                f"SELECT t{depth}.{self._quote(hop.target)} "
                f"FROM {self._quote(hop.model._meta.db_table)} t{depth} WHERE {text}{lock})"
            )
            lock = ""
        return SQL(text, params)


class Snapshot:
    """The watched rows that some keys lead to, as they are now.

    Attributes:
        chunks: the rows, to be read once.
        streamed: whether they come from `Reader.stream`, and so lack the sent fields.
    """

    def __init__(self, reader: Reader, keys: Keys, *, may_stream: bool) -> None:
        may_stream = may_stream and keys.connection.vendor == "postgresql"
        large = may_stream and len(keys) > MAX_IN_MEMORY
        rows = [] if large else reader.read(keys, MAX_IN_MEMORY + 1 if may_stream else None)
        self.streamed = large or (may_stream and len(rows) > MAX_IN_MEMORY)
        self.chunks = reader.stream(keys) if self.streamed else iter([rows])
