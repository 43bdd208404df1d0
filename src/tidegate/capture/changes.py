"""Collects the rows that statements write, and derives the watched models' events from them."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from tidegate.capture import models
from tidegate.capture.database import is_out_of_range
from tidegate.capture.graph import Role
from tidegate.capture.misses import Cause
from tidegate.capture.tenants import locate_rows, warn_about_shared_channels
from tidegate.capture.versions import NEW, OLD, Versions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set

    from tidegate.capture.database import Database
    from tidegate.capture.frames import LiveEvent
    from tidegate.capture.graph import Key, Link, Row, Source, Table, Watch
    from tidegate.capture.writes import Write
    from tidegate.events.transports.base import Frame

    _Values = dict[str, Any]


class Event(NamedTuple):
    """An event, with the primary key of its row as the ORM would load it."""

    watch: Watch
    key: Key
    event: LiveEvent
    frame: Frame


class _Affected(NamedTuple):
    old: Row | None
    new: Row | None
    is_written: bool  # if false, it has an event only where it enters or leaves a channel


class _Unread(NamedTuple):
    """Stands for a field that a narrow row lacks, until an event needs it."""

    table: Table
    key: Key


class _Unreadable:
    """A stored value that its type rejects. It can be in a channel name, but it is not JSON."""

    def __init__(self, stored: object) -> None:
        self._text = str(stored)

    def __str__(self) -> str:
        return self._text


class Changes:
    """The effects of the statements that are published together. A row has one event for them all.

    Args:
        database: the application's connection.
        summarizes: whether `models.MAX_ROW_EVENTS` applies.
    """

    def __init__(self, database: Database, *, summarizes: bool) -> None:
        self.database, self.summarizes = database, summarizes
        self._versions = Versions(database)
        # Since the last `take_events`: the keys of each link's rows, and whether they were written.
        self._pending: defaultdict[Link, dict[Key, bool]] = defaultdict(dict)
        self._unread: dict[Table, list[tuple[Write, list[Key]]]] = {}

    def record(
        self,
        table: Table,
        links: Sequence[Link],
        old: list[Row],
        new: list[Row],
        unchanged: Mapping[Link, Set[Key]] | None = None,
    ) -> None:
        """Note a table's rows before and after a statement. A key in both lists was updated.

        Args:
            table: the written one.
            links: those that may have events.
            old: the rows before.
            new: the rows after.
            unchanged: for a link, the rows in which only ignored columns have changed.
        """
        self._versions.add(table, old, new)
        size = len(table.key)
        keys = [row[:size] for row in (new if old is new else (*old, *new))]
        for link in links:
            pending, quiet = self._pending[link], (unchanged or {}).get(link)
            # A row of a base class may be inserted after that of its subclass, as in a fixture.
            is_indirect = link.role is Role.PATH or (link.role is Role.BASE and not old)
            if is_indirect or quiet:
                for key in keys:
                    is_written = not is_indirect and key not in (quiet or ())
                    pending[key] = is_written or pending.get(key, False)
            else:
                pending.update(dict.fromkeys(keys, True))

    def record_later(self, write: Write, keys: list[Key]) -> None:
        """Note new or unmoved rows by key, so that one query reads those of many statements."""
        self._unread.setdefault(write.table, []).append((write, keys))

    def read_recorded(self) -> None:
        """Read the rows of `record_later`. Call this before a statement that may move them."""
        unread, self._unread, database = self._unread, {}, self.database
        for table, statements in unread.items():
            with database.fail_open(table):
                keys = [key for _, own in statements for key in own]
                is_wide = database.get_facts(table).can_read(table.columns)
                columns = table.columns if is_wide else table.routing
                found = database.read_written(table, columns, keys)
                by_key = {row[: len(table.key)]: row for row in found}
                for write, own in statements:
                    rows = [by_key[key] for key in own if key in by_key]
                    if len(rows) < len(own):  # the database may spell them differently
                        rows = database.read_written(table, columns, own)
                    if len(rows) < len(set(own)):
                        database.report(table, Cause.UNKNOWN_KEYS)
                    self.record(table, write.links, rows if write.verb == "update" else [], rows)

    def take_events(self, skips: Callable[[Watch, Key], bool] | None = None) -> list[Event]:
        """Return the events since the last call. ``skips`` names rows that need no update event."""
        self.read_recorded()
        by_watch: defaultdict[Watch, dict[Link, dict[Key, bool]]] = defaultdict(dict)
        for link, keys in self._pending.items():
            by_watch[link.watch][link] = keys
        self._pending = defaultdict(dict)
        events: dict[object, Event] = {}  # a model and its subclass may be watched under one name
        for watch, links in by_watch.items():
            with self.database.fail_open(watch.table):
                affected = self._find_affected(watch, links)
                for built in self._build_with_fallback(watch, affected, skips):
                    identity = built.event.channel, built.event.type, built.frame.body
                    events.setdefault(identity, built)
        return list(events.values())

    def _build_with_fallback(
        self, watch: Watch, affected: list[_Affected], skips: Callable[[Watch, Key], bool] | None
    ) -> Iterable[Event]:
        """Build a watch's events. If that fails, report it, and build them without fields."""
        with self.database.fail_open(watch.table):
            return list(self._build_events(watch, affected, skips, with_fields=True))
        # `fail_open` has swallowed an exception, which mypy does not expect of it.
        return self._build_events(watch, affected, skips, with_fields=False)  # type: ignore[unreachable]

    def _find_affected(self, watch: Watch, links: dict[Link, dict[Key, bool]]) -> list[_Affected]:
        """Lead each link's rows back to the watched rows."""
        versions, size = self._versions, len(watch.table.key)
        affected: dict[Key, bool] = {}
        unwritten: dict[Key, list[Row | None]] = {}
        for link, keys in sorted(links.items(), key=lambda item: item[0].role is not Role.OWN):
            if link.role is Role.OWN:
                affected |= keys
                continue
            pairs, pick = versions.written[link.table], link.table.pick((*link.moving,))
            for is_written in True, False:
                chosen = [pairs[key] for key in keys if keys[key] is is_written]
                if not is_written:  # save() writes every column, but a parent rarely moves
                    chosen = [p for p in chosen if not (p[0] and p[1] and pick(p[0]) == pick(p[1]))]
                rows = [row for pair in chosen for row in pair if row is not None]
                for hop in reversed(link.hops):
                    is_wide = hop is link.hops[0] and not self.summarizes
                    rows = versions.find_children(hop, rows, wide=is_wide)
                for row in rows:
                    affected[row[:size]] = is_written or affected.get(row[:size], False)
                    unwritten[row[:size]] = [row, row]
        own = versions.written[watch.table]
        found = ((own.get(key) or unwritten[key], flag) for key, flag in affected.items())
        return [_Affected(old, new, is_written) for (old, new), is_written in found]

    def _build_events(
        self,
        watch: Watch,
        affected: list[_Affected],
        skips: Callable[[Watch, Key], bool] | None,
        *,
        with_fields: bool,
    ) -> Iterator[Event]:
        if not affected:
            return iter(())
        warn_about_shared_channels(self.database, watch)
        location = locate_rows(self.database, watch)
        changes = models.ChangeSet(watch.events, summarize=self.summarizes)
        sources = watch.sources
        if not with_fields:
            routing = {*watch.events.keys, *watch.events.channel_fields}
            sources = {name: source for name, source in sources.items() if name in routing}
        affected, surplus = self._set_surplus_aside(watch, affected)
        for version in OLD, NEW:
            self._load_paths(watch, [row for one in affected if (row := one[version])], version)  # type: ignore[misc]
        for index, (old_row, new_row, is_written) in enumerate(affected):
            old = old_row and self._read_values(watch, sources, old_row, OLD, location)
            new = new_row and self._read_values(watch, sources, new_row, NEW, location)
            if not (values := new or old):
                continue
            key = tuple(values[name] for name in watch.events.keys)
            if old and new and skips is not None and skips(watch, key):
                continue
            is_move = bool(old and new and not is_written)
            (changes.add_move if is_move else changes.add)(old or None, new or None, key)  # type: ignore[arg-type]
            if index in surplus:
                changes.count(old or None, new or None, surplus[index], moved=is_move)
        if with_fields:
            self._read_fields(watch, changes.list_sent_rows())
        frames = changes.build_frames(with_fields=with_fields)
        return (Event(watch, *built) for built in frames)

    def _set_surplus_aside(
        self, watch: Watch, affected: list[_Affected]
    ) -> tuple[list[_Affected], dict[int, int]]:
        """Drop the rows that only add to a summary's count, so that they need no decoding.

        Returns the others, and by position how many dropped rows have the same channels as one.
        """
        limit = models.MAX_ROW_EVENTS + 1
        if not self.summarizes or len(affected) <= limit:
            return affected, {}
        starts = [
            (*one.hops[0].columns, *one.hops[0].source_guards) if one.hops else (one.column,)
            for one in watch.channel_sources
        ]
        pick = watch.table.pick(tuple(column for columns in starts for column in columns))
        groups: defaultdict[object, list[_Affected]] = defaultdict(list)
        try:
            for one in affected:
                old, new, is_written = one
                groups[old and pick(old), new and pick(new), is_written].append(one)
        except TypeError:  # a value such as an array cannot be hashed
            return affected, {}
        kept: list[_Affected] = []
        surplus = {}
        for group in groups.values():
            kept += group[:limit]
            if len(group) > limit:
                surplus[len(kept) - 1] = len(group) - limit
        return kept, surplus

    def _load_paths(self, watch: Watch, rows: list[Row], version: int) -> None:
        sent = {watch.sources[name].hops for name in watch.events.sent}
        reached: dict[tuple[Any, ...], list[Row]] = {(): rows}
        for source in *watch.sources.values(), *watch.channel_sources:
            for depth, hop in enumerate(source.hops):
                if (hops := source.hops[: depth + 1]) not in reached:
                    children = reached[hops[:-1]]
                    self._versions.load(hop, children, version, wide=hops in sent)
                    parents = (self._versions.follow(hop, row, version) for row in children)
                    reached[hops] = [row for row in parents if row is not None]

    def _read_values(
        self, watch: Watch, sources: Mapping[str, Source], row: Row, version: int, location: _Values
    ) -> _Values | None:
        """Return a row's values by name, or ``None`` if it belongs to another class."""
        if watch.discriminator is not None:
            identity = self._read_value(watch.table, watch.discriminator, row, version)
            if identity not in watch.identities:
                return None
        values = location | {
            name: self._read_value(watch.table, source, row, version)
            for name, source in sources.items()
        }
        if "pk" in watch.events.needed and "pk" not in values:  # Django's composite key
            values["pk"] = tuple(values[name] for name in watch.events.keys)
        return values

    def _read_value(self, table: Table, source: Source, row: Row, version: int) -> Any:
        for hop in source.hops:
            if (parent := self._versions.follow(hop, row, version)) is None:
                return None
            table, row = hop.table, parent
        stored = table.pick((source.column,))(row)
        return self._decode(source, stored[0]) if stored else _Unread(table, row[: len(table.key)])

    def _decode(self, source: Source, stored: Any) -> Any:
        if is_out_of_range(stored):
            return _Unreadable("infinity")
        try:
            return source.decode(self.database, stored)
        except Exception:  # noqa: BLE001 - a custom type may raise anything, as for a retired enum
            return _Unreadable(stored)

    def _read_fields(self, watch: Watch, rows: Iterable[Any]) -> None:
        """Replace each `_Unread` in these rows."""
        wanted = defaultdict(list)
        for values in rows:
            for name, value in values.items():
                if type(value) is _Unread:
                    wanted[value.table].append((values, name, value.key))
        for table, fields in wanted.items():
            keys = [key for _, _, key in fields]
            found = self.database.read(table, table.columns, table.key, keys)
            by_key = {row[: len(table.key)]: row for row in found}
            for values, name, key in fields:
                source, row = watch.sources[name], by_key.get(key)
                if row is None and self.database.get_facts(table).has_row_security:
                    values.pop(name, None)  # the write has hidden the row; omit the field
                    continue
                stored = table.pick((source.column,))(row or ())
                values[name] = self._decode(source, stored[0]) if stored else _Unreadable("")
