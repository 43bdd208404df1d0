"""Collects the watched rows that a statement or a flush affects, and derives their events."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate.live.models import MAX_ROW_EVENTS, ChangeSet
from tidegate.live.orm.keys import (
    add_lock,
    match_in_chunks,
    normalize,
    pick,
    substitute,
    take_write_lock,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set

    from tidegate.events.transports.base import Frame
    from tidegate.live.frames import LiveEvent
    from tidegate.live.orm.graph import Cascade, Link, Plan
    from tidegate.live.orm.keys import Key, Lock, Row
    from tidegate.live.orm.watch import Reader

    _Values = dict[Any, Any]
    """A watched row, by `Reader.names` and by the compared columns."""
    _Assigned = Set[sa.Column[Any]] | None
    """The columns that an update sets, or ``None`` for a delete."""


_STREAMED_ROWS: Final = 1000


@dataclass(slots=True)
class _Affected:
    """What is known about one watched row."""

    old: _Values | None = None  # None if it is new, or if no statement could move it
    # `old` was read for a parent's write, without a lock. Another transaction may move the row
    # after that, so it is read again before a write to the row itself.
    unlocked: bool = False
    created: bool = False
    # If false, it has an event only if it is gone, has moved or differs in a compared column.
    written: bool = False


class Changes:
    """The effects of one statement, or of all that form one flush or ORM bulk operation.

    Before a statement, `before_write` reads the old values that it may destroy. At the end,
    `build_frames` reads the new ones. So every value comes from the database, and a row that
    several statements write has one event.

    Args:
        connection: the application's.
        options: the statement's execution options.
        is_flush: whether every row keeps its own event, and watches with ``bulk=False`` apply.
    """

    def __init__(
        self, connection: sa.Connection, options: Mapping[str, Any], *, is_flush: bool
    ) -> None:
        self.connection, self.is_flush = connection, is_flush
        self._options = {k: options[k] for k in ("schema_translate_map",) if k in options}
        self._affected: dict[Reader, dict[Key, _Affected]] = {}
        self._compared: dict[Reader, list[sa.Column[Any]]] = {}
        self._sets: dict[Reader, ChangeSet] = {}
        # The rows whose dependants have been read, by path or cascade. Cascades may form a cycle.
        self._followed: set[tuple[object, ...]] = set()
        self._is_writer = False

    def execute(
        self, query: sa.Executable, parameters: Any = None, **options: Any
    ) -> sa.CursorResult[Any]:
        """Run a query on the application's connection, in the schema of its statement."""
        return self.connection.execute(query, parameters, execution_options=self._options | options)

    def lock_database(self, table: sa.Table) -> None:
        """Call this before a read that precedes the statement."""
        if not self._is_writer:
            take_write_lock(self.connection, table)
            self._is_writer = True

    def read_rows(
        self, plan: Plan, columns: Sequence[Any], keys: Iterable[Key], lock: Lock | None
    ) -> list[Row]:
        """Return `Plan.columns` of the rows that have one of ``keys`` in ``columns``."""
        query = sa.select(*plan.columns)
        if lock is not None:
            self.lock_database(plan.table)
            query = add_lock(query.order_by(*plan.key), plan.table, lock)
        return [
            dict(zip(plan.columns, row, strict=True))
            for condition in match_in_chunks(columns, keys)
            for row in self.execute(query.where(condition))
        ]

    def before_write(
        self,
        plan: Plan,
        rows: list[Row],
        assigned: _Assigned,
        *,
        successors: list[Row] | None = None,
        certain: bool = True,
        locked: bool = True,
    ) -> None:
        """Note that a statement is about to update or delete rows.

        Args:
            plan: that of the rows' table.
            rows: their `Plan.columns`.
            assigned: the columns that it sets, or ``None`` if it deletes them.
            successors: their `Plan.columns` afterwards, if it sets any of those.
            certain: false if it may skip them. `after_insert` then tells which it wrote.
            locked: false if the caller has not locked them.
        """
        if not rows:
            return
        lock: Lock = "delete" if assigned is None else "update"
        for reader, key in self._filter(plan.owners):
            keys = [pick(row, key) for row in rows]
            compared = self._choose_compared(reader, assigned)
            may_move = bool(assigned is None or assigned & reader.moving or not certain)
            if may_move or compared:
                # An upsert has locked what it needs. But on MySQL, only a locking read returns
                # current values.
                is_upsert = locked and not (certain or self.is_flush)
                tables = []
                if self._is_mysql or not is_upsert:
                    tables = reader.list_locked_tables(plan.table, may_move=may_move)
                found = self._remember_keys(reader, keys, tables, lock)
                locked |= plan.table in tables and len(found) == len(rows)
                keys += found  # the database may spell them differently than the application
            if certain and not compared and (assigned is None or assigned - reader.ignored):
                self._mark(reader, keys)
        for link in self._filter(plan.links) if certain else ():
            self._mark_linked(link, rows)
        self._follow_dependants(plan, rows, assigned, successors, None if locked else lock)
        if successors is not None:
            self.after_insert(plan, successors, assigned)

    def after_insert(self, plan: Plan, rows: list[Row], assigned: _Assigned = None) -> None:
        """Note rows that a statement wrote. An upsert passes the columns that its update sets."""
        for reader, key in self._filter(plan.owners):
            affected = self._affected.setdefault(reader, {})
            # A subclass's own table only completes a row of a watched base class.
            is_whole = plan.table in reader.mapper.tables
            is_quiet = assigned is not None and (
                not assigned - reader.ignored or self._choose_compared(reader, assigned)
            )
            for row in rows:
                normal = normalize(reader.key_types, pick(row, key))
                if normal not in affected:
                    affected[normal] = _Affected(created=is_whole, written=True)
                elif not is_quiet:
                    affected[normal].written = True
        for link in self._filter(plan.links):
            self._mark_linked(link, rows)

    def add_overwritten(self, plan: Plan, row: Row) -> None:
        """Note a row that is already overwritten, given its key and the old values that matter."""
        old = {column: value for column, value in row.items() if column not in plan.key}
        for reader, key in self._filter(plan.owners):
            names, size = self._list_names(reader), len(reader.key)
            values = reader.select(self._compared.get(reader, ())).selected_columns
            query = sa.select(*(substitute(value, old) for value in values))
            query = query.select_from(reader.mapper.persist_selectable)
            found = self.execute(query.where(*(column == row[column] for column in key)))
            self._remember(
                reader, {one[:size]: dict(zip(names, one, strict=True)) for one in found}
            )

    def stream_old_rows(
        self, plan: Plan, match: Callable[[Sequence[Any]], Any], assigned: _Assigned
    ) -> Callable[[], None]:
        """Like `before_write`, in flat memory, for a table on which only its own watches depend.

        A cursor keeps the values from before the statement. Call the result afterwards.
        """
        cursors = []
        for reader, _ in self._filter(plan.owners):
            if assigned is None or assigned - reader.ignored:
                is_written = not self._choose_compared(reader, assigned)
                query = reader.select(self._compared.get(reader, ())).where(match(reader.key))
                cursors.append((reader, is_written, self.execute(query, yield_per=_STREAMED_ROWS)))

        def finish() -> None:
            for reader, is_written, cursor in cursors:
                names, size = self._list_names(reader), len(reader.key)
                is_stable = is_written and assigned and not assigned & (reader.moving | reader.sent)
                if is_stable:
                    self._add_stable(reader, cursor)
                    continue
                for rows in cursor.partitions():
                    olds = {row[:size]: dict(zip(names, row, strict=True)) for row in rows}
                    affected = {k: _Affected(v, written=is_written) for k, v in olds.items()}
                    self._resolve(reader, affected)

        return finish

    def build_frames(self) -> Iterator[tuple[Reader, Key, LiveEvent, Frame]]:
        """Read the new values, and yield each event with its reader and its row's key."""
        for reader, affected in self._affected.items():
            self._resolve(reader, affected)
        seen = set()  # a model and its subclass may be watched under one name
        for reader, changes in self._sets.items():
            for key, event, frame in changes.build_frames():
                if (identity := (event.channel, event.type, frame.body)) not in seen:
                    seen.add(identity)
                    yield reader, key, event, frame

    @property
    def _is_mysql(self) -> bool:
        return self.connection.dialect.name in ("mysql", "mariadb")

    def _filter(self, entries: list[Any]) -> list[Any]:
        return entries if self.is_flush else [one for one in entries if one[0].watch.bulk]

    def _get_set(self, reader: Reader) -> ChangeSet:
        if reader not in self._sets:
            self._sets[reader] = ChangeSet(reader.events, summarize=not self.is_flush)
        return self._sets[reader]

    def _choose_compared(self, reader: Reader, assigned: _Assigned) -> list[sa.Column[Any]]:
        """Return the columns whose values tell whether only ignored ones have changed.

        A flush sets only what has changed, but a statement may repeat a row's other values.
        """
        if self.is_flush or not assigned or not assigned & reader.ignored:
            return []
        others = [column for column in assigned if column not in reader.ignored]
        if not all(column.table in reader.mapper.tables for column in others):
            return []
        known = self._compared.setdefault(reader, [])
        if not self._affected.get(reader):
            known[:] = dict.fromkeys([*known, *others])
        return others if set(others) <= set(known) else []

    def _list_names(self, reader: Reader) -> list[Any]:
        return [*reader.names, *self._compared.get(reader, ())]

    def _read(
        self,
        reader: Reader,
        conditions: Iterable[Any],
        tables: Sequence[sa.Table] = (),
        lock: Lock | None = None,
    ) -> dict[Key, _Values]:
        names, size = self._list_names(reader), len(reader.key)
        compared = self._compared.get(reader, ())

        def read(query: sa.Select[Any], conditions: Iterable[Any]) -> dict[Key, _Values]:
            if tables:
                self.lock_database(tables[0])
                query = add_lock(query.order_by(*reader.key), tables, lock)
            return {
                row[:size]: dict(zip(names, row, strict=True))
                for condition in conditions
                for row in self.execute(query.where(condition))
            }

        rows = read(query := reader.select(compared), conditions)
        if not (tables or self._is_mysql):
            return rows
        if not (orphans := [key for key, values in rows.items() if _lacks_parent(reader, values)]):
            return rows
        # A query that waited for a lock sees the row's new parent only if that existed before.
        if not self._is_mysql:
            return rows | read(query, match_in_chunks(reader.key, orphans))
        # At MySQL's default isolation level, only a locking read sees a parent that is newer than
        # the transaction's snapshot. Locks on parents can deadlock, so other rows must not take
        # them. That needs two queries: MySQL also runs the subquery of a CASE branch that it skips.
        visible = read(query.where(*reader.sees_parents), match_in_chunks(reader.key, orphans))
        hidden = match_in_chunks(reader.key, [key for key in orphans if key not in visible])
        return rows | visible | read(reader.select(compared, lock_parents=True), hidden)

    def _remember(
        self, reader: Reader, rows: dict[Key, _Values], *, unlocked: bool = False
    ) -> None:
        affected = self._affected.setdefault(reader, {})
        for key, values in rows.items():
            row = affected.setdefault(key, _Affected())
            if row.old is None and not row.created:
                row.old, row.unlocked = values, unlocked
            elif row.old is not None and row.unlocked and not unlocked:
                # Only the first read's paths precede the parent's write. If the row has another
                # parent by now, either version may be the one that clients know, so notify both.
                first = row.old
                paths = {path: first[path] for path in reader.foreign_keys}
                kept = {
                    path: first[path]
                    for path, columns in reader.foreign_keys.items()
                    if not any(_differ(first[column], values[column]) for column in columns)
                }
                row.old, row.unlocked = values | kept, False
                if len(kept) < len(paths):
                    self._get_set(reader).add_move(values | paths, row.old, key)

    def _remember_keys(
        self, reader: Reader, keys: list[Key], tables: list[sa.Table], lock: Lock
    ) -> list[Key]:
        """Read the old values that are not known yet, and return the keys of those rows."""
        affected = self._affected.get(reader, {})
        unread = [
            key
            for key in keys
            if (row := affected.get(key)) is None
            or row.unlocked
            or (row.old is None and not row.created)
        ]
        rows = self._read(reader, match_in_chunks(reader.key, unread), tables, lock)
        self._remember(reader, rows)
        return [*rows]

    def _mark(self, reader: Reader, keys: Iterable[Key]) -> None:
        affected = self._affected.setdefault(reader, {})
        for key in keys:
            affected.setdefault(normalize(reader.key_types, key), _Affected()).written = True

    def _mark_linked(self, link: Link, rows: list[Row]) -> None:
        keys = [pick(row, link.columns) for row in rows]
        if [*map(id, link.referred)] != [*map(id, link.reader.key)]:
            found = sa.select(*link.reader.key).select_from(link.selectable)
            chunks = match_in_chunks(link.referred, keys)
            keys = [tuple(row) for one in chunks for row in self.execute(found.where(one))]
        self._mark(link.reader, keys)

    def _follow_dependants(
        self,
        plan: Plan,
        rows: list[Row],
        assigned: _Assigned,
        successors: list[Row] | None,
        lock: Lock | None,
    ) -> None:
        children = [
            (reader, parent, unread)
            for reader, parent in self._filter(plan.children)
            if assigned is None or assigned & parent.columns
            if (unread := self._take_unread(id(parent), [pick(row, parent.key) for row in rows]))
        ]
        cascades = [
            (cascade, action, unread)
            for cascade in plan.cascades
            if (action := cascade.on_delete if assigned is None else cascade.on_update)
            if assigned is None or assigned & set(cascade.referred)
            if (
                unread := self._take_unread(
                    (id(cascade), action, assigned is None),
                    [pick(row, cascade.referred) for row in rows],
                )
            )
        ]
        if lock is not None and (children or cascades):
            # Otherwise another transaction could move them, or add children, after the reads below.
            self.read_rows(plan, plan.key, [pick(row, plan.key) for row in rows], lock)
        for reader, parent, keys in children:
            conditions = map(parent.find_children, match_in_chunks(parent.aliased_key, keys))
            self._remember(reader, self._read(reader, conditions), unlocked=True)
        if cascades and self._enforces_foreign_keys():
            for cascade, action, keys in cascades:
                moves = zip(rows, successors, strict=True) if successors else None
                self._follow_cascade(cascade, action, keys, moves, is_delete=assigned is None)

    def _take_unread(self, edge: object, keys: list[Key]) -> list[Key]:
        unread = [key for key in keys if (edge, key) not in self._followed]
        self._followed.update((edge, key) for key in unread)
        return unread

    def _enforces_foreign_keys(self) -> bool:
        is_sqlite = self.connection.dialect.name == "sqlite"
        return not is_sqlite or bool(self.execute(sa.text("PRAGMA foreign_keys")).scalar())

    def _follow_cascade(
        self,
        cascade: Cascade,
        action: str,
        keys: list[Key],
        moves: Iterable[tuple[Row, Row]] | None,
        *,
        is_delete: bool,
    ) -> None:
        """Treat the database's write to the child table as if a statement had made it."""
        child, referred, columns = cascade.child, cascade.referred, cascade.columns
        if is_delete and action == "CASCADE":
            self.before_write(child, self.read_rows(child, columns, keys, "delete"), None)
            return
        if moves is None:
            self.before_write(child, self.read_rows(child, columns, keys, "update"), set(columns))
            return
        for old, new in moves:
            if (before := pick(old, referred)) != (after := pick(new, referred)):
                rows = self.read_rows(child, columns, [before], "update")
                values = dict(zip(columns, after, strict=True))
                successors = [row | values for row in rows] if action == "CASCADE" else None
                self.before_write(child, rows, set(columns), successors=successors)

    def _add_stable(self, reader: Reader, cursor: sa.CursorResult[Any]) -> None:
        """Add rows whose values stay the same. Those above a channel's limit are only counted."""
        changes, names = self._get_set(reader), self._list_names(reader)
        indexes = [names.index(name) for name in reader.events.channel_fields]
        counts: Counter[Any] = Counter()  # by the channel fields' values
        limit = float("inf") if self.is_flush else MAX_ROW_EVENTS + 1
        samples = {}
        for rows in cursor.partitions():
            for row in rows:
                group = tuple([repr(row[index]) for index in indexes])
                counts[group] += 1
                if counts[group] <= limit:
                    samples[group] = values = dict(zip(names, row, strict=True))
                    changes.add(values, values, row[: len(reader.key)])
        for group, count in counts.items():
            if count > limit:
                changes.count(samples[group], samples[group], count - MAX_ROW_EVENTS - 1)

    def _resolve(self, reader: Reader, affected: dict[Key, _Affected]) -> None:
        """Read the rows' new values, and pass those that have changed to the reader's set."""
        changes, compared = self._get_set(reader), self._compared.get(reader, ())
        current = self._read(reader, match_in_chunks(reader.key, affected))
        any_created = False  # among the keys that were not found
        for key, row in affected.items():
            old, new = row.old, current.pop(key, None)
            if old is None and new is None:
                any_created |= row.created
            elif old is None:
                changes.add(None if row.created else new, new, key)
            elif row.written or new is None or any(_differ(old[c], new[c]) for c in compared):
                changes.add(old, new, key)
            else:
                # The row was not locked. If its own values differ, their writer has published that.
                paths = {path: old[path] for path in reader.foreign_keys}
                changes.add_move(new | paths, new, key)
        # The database spells these keys differently than the application did.
        for key, new in current.items():
            changes.add(None if any_created else new, new, key)


def _lacks_parent(reader: Reader, row: _Values) -> bool:
    # Not all columns need a value: some may only be in the relationship's other criteria.
    return any(
        row[path] is None and any(row[column] is not None for column in columns)
        for path, columns in reader.foreign_keys.items()
    )


def _differ(old: object, new: object) -> bool:
    try:
        return bool(old != new)
    except (TypeError, ValueError):  # such as arrays, which compare by element
        return True
