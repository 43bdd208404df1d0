"""Compares watched rows before and after a statement, and publishes the differences."""

from __future__ import annotations

import itertools
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from tidegate.django.keys import StoredKeys
from tidegate.django.publishing import write_frames
from tidegate.django.raw_sql import in_orm
from tidegate.django.rows import Reader, Snapshot
from tidegate.django.watches import Role
from tidegate.live.models import MAX_ROW_EVENTS, ChangeSet

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from tidegate.django.keys import Keys
    from tidegate.django.origins import Origin
    from tidegate.django.rows import Row
    from tidegate.django.watches import Link, Watch

    _Values = dict[str, Any]
    _Pair = tuple[Row, Row, bool]
    """A row before and after a statement, and whether the row itself has changed."""
    _Doomed = dict[tuple[str, ...], _Values | None]


_shared: Final[ContextVar[Batch | None]] = ContextVar("tidegate batch", default=None)
_times: Final = itertools.count()


@dataclass
class _Change:
    time: int
    """When ``old`` was read."""
    old: _Values | None
    new: _Values | None
    written: bool
    """False if only a row on the channel's path was written, or only ignored columns changed."""


class Batch:
    """The changes that are published together, with at most one for each row.

    Attributes:
        merges: whether a row may be added twice. Every row then stays in memory.
    """

    def __init__(self, connection: Any, *, summarize: bool, merges: bool = False) -> None:
        self.connection, self.summarize, self.merges = connection, summarize, merges
        self._sets: dict[Watch, ChangeSet] = {}
        self._merged: dict[tuple[Watch, Row], _Change] = {}

    @contextmanager
    def share(self) -> Iterator[None]:
        """Collect the block's statements, which write the tables of one inherited model."""
        self.merges, token = True, _shared.set(self)
        try:
            yield
        finally:
            _shared.reset(token)

    def add(self, watch: Watch, key: Row, change: _Change) -> None:
        """Add a row's change. Merged changes lead from the earliest values to the latest."""
        if not self.merges:
            self._apply(watch, change)
        elif (known := self._merged.setdefault((watch, key), change)) is not change:
            if change.time < known.time:
                known.time, known.old = change.time, change.old
            known.new, known.written = change.new, known.written or change.written

    def get_changes(self, watch: Watch) -> ChangeSet:
        """Return the changes of one model."""
        if watch not in self._sets:
            self._sets[watch] = ChangeSet(watch.events, summarize=self.summarize)
        return self._sets[watch]

    def publish(self) -> None:
        """Insert the events into the outbox."""
        for (watch, _), change in self._merged.items():
            self._apply(watch, change)
        frames = [built[1:] for one in self._sets.values() for built in one.build_frames()]
        token = in_orm.set(True)  # these events are not published by hand
        try:
            write_frames(self.connection.alias, frames)
        finally:
            in_orm.reset(token)

    def _apply(self, watch: Watch, change: _Change) -> None:
        if change.written or change.old is None or change.new is None:
            self.get_changes(watch).add(change.old, change.new)
        else:
            self.get_changes(watch).add_move(change.old, change.new)


@contextmanager
def collect_changes(connection: Any, origin: Origin) -> Iterator[Tracker]:
    """Yield a tracker, and publish what it finds unless the caller shares a `Batch`."""
    shared = _shared.get()
    if shared is not None and shared.connection is connection and not origin.maintenance:
        yield Tracker(shared, origin)
    else:
        batch = Batch(connection, summarize=origin.instance is None and origin.collector is None)
        yield Tracker(batch, origin)
        batch.publish()


@dataclass
class _Reading:
    """The rows of one link, between `Tracker.read_before` and `Tracker.read_after`."""

    link: Link
    keys: Keys
    reader: Reader
    deleting: bool
    time: int = 0
    old: Snapshot | None = None
    """Not read if the statement can change neither the rows' channels nor which rows these are."""
    uncounted: list[Row] | None = None
    """For such a statement with stored keys, the rows that no summary will replace."""


class Tracker:
    """Reads the rows around one statement. The caller locks the written rows and executes it."""

    def __init__(self, batch: Batch, origin: Origin) -> None:
        self.batch, self.origin = batch, origin
        self._readings: list[_Reading] = []

    def read_before(
        self, links: Sequence[Link], keys: Keys, changed: Collection[str] | None
    ) -> None:
        """Prepare for an update of the ``changed`` columns in these rows, or for their deletion."""
        batch, meta = self.batch, keys.fields[0].model._meta
        watches = [one.watch for one in (*links, *(reading.link for reading in self._readings))]
        batch.merges |= len(set(watches)) < len(watches)
        for link in links if keys else ():
            watch, columns = link.watch, set(changed or ())
            compared: Collection[str] = ()
            if watch.ignored and link.role in {Role.OWN, Role.PART}:
                compared = [one for one in columns if (meta.db_table, one) not in watch.ignored]
            reader = Reader(batch.connection, link, compared, deleting=changed is None)
            reading = _Reading(link, keys, reader, changed is None, next(_times))
            rekeyed = any(one.column in columns for one in keys.fields)
            whole = changed is None or rekeyed or bool(self._list_doomed(watch))
            moving = any(one.watch is watch and one.columns & columns for one in links)
            if whole or moving or compared or (link.hops and link.hops[-1].target in columns):
                may_stream = batch.summarize and not batch.merges and not whole
                reading.old = Snapshot(reader, keys, may_stream=may_stream)
            elif isinstance(keys, StoredKeys) and not batch.merges:
                # Counting is much faster before the statement doubles the table's row versions.
                reading.uncounted = self._count_unmoved(reading, reader.stream(keys))
            self._readings.append(reading)

    def read_after(self, *, gone: Keys | None = None) -> None:
        """Add the changes to the batch. The rows in ``gone`` are known to have been deleted."""
        readings, self._readings = self._readings, []
        for reading in readings:
            if reading.old is None:
                self._add_touched(reading)
            else:
                deleted = reading.keys is gone and reading.link.role is Role.OWN
                self._add_compared(reading, reading.old, deleted=deleted)

    def read_arrivals(self, links: Sequence[Link], keys: Keys) -> None:
        """Add the changes that these rows cause by being new, or by having new keys."""
        watches = [link.watch for link in links]
        self.batch.merges |= len(set(watches)) < len(watches)
        for link in sorted(links, key=lambda link: link.role is not Role.OWN) if keys else ():
            reader, time = Reader(self.batch.connection, link), next(_times)
            for row in reader.read(keys):
                new = reader.decode(row)
                # Deferred constraints let a child exist before its parent, without a channel.
                old = None if link.role is Role.OWN else new | dict.fromkeys(link.fields)
                change = _Change(time, old, new, link.role is not Role.PATH)
                self.batch.add(link.watch, reader.identify(row), change)

    def _add_touched(self, reading: _Reading) -> None:
        reader, batch = reading.reader, self.batch
        reading.time = next(_times)
        rows, partial = reading.uncounted, True
        if rows is None:
            now = Snapshot(reader, reading.keys, may_stream=batch.summarize and not batch.merges)
            rows, partial = self._count_unmoved(reading, now.chunks), now.streamed
        for row in reader.read_again(rows) if partial else rows:
            values = reader.decode(row)
            self._add(reading, row, values, values, written=True)

    def _count_unmoved(self, reading: _Reading, chunks: Iterable[list[Row]]) -> list[Row]:
        pairs = ((row, row, True) for chunk in chunks for row in chunk)
        return [row for row, _, _ in self._count_large_groups(reading, pairs)]

    def _add_compared(self, reading: _Reading, before: Snapshot, *, deleted: bool) -> None:
        reader, role = reading.reader, reading.link.role

        def list_pairs() -> Iterator[_Pair]:
            for chunk in before.chunks:
                current = () if deleted else reader.read_again(chunk)
                after = {reader.identify(row): row for row in current}
                for old in chunk:
                    new = after.get(reader.identify(old))
                    if new is not None and role is Role.PATH and not reading.deleting:
                        # The row was not locked. If its own values differ, their writer has
                        # published that move, with the old path.
                        yield reader.rebase(old, new), new, False
                    elif new is not None:
                        yield old, new, role is not Role.PATH and reader.differs(old, new)
                    elif reading.deleting or role is Role.OWN:
                        # Any other row was not locked, and its deleter has published that.
                        self._add(reading, old, reader.decode(old), None, written=True)

        for old, new, written in self._count_large_groups(reading, list_pairs()):
            self._add(reading, old, reader.decode(old), reader.decode(new), written=written)

    def _count_large_groups(self, reading: _Reading, pairs: Iterable[_Pair]) -> Iterable[_Pair]:
        """Return the rows that need adding, and only count those that a summary will replace.

        Rows with the same old and new channels form a group. One row stands for a large group, so
        the others are neither kept nor decoded.
        """
        if not self.batch.summarize or self.batch.merges:
            return pairs
        reader, kept = reading.reader, []
        sizes: dict[tuple[str, str, bool], int] = {}
        for pair in pairs:
            old, new, written = pair
            group = (
                before := reader.sign(old),
                before if new is old else reader.sign(new),
                written,
            )
            size = sizes[group] = sizes.get(group, 0) + 1
            if size <= MAX_ROW_EVENTS:
                kept.append((group, pair, size == 1))
        for group, (old, new, written), first in kept:
            if first and sizes[group] > MAX_ROW_EVENTS:
                changes = self.batch.get_changes(reading.link.watch)
                values = reader.decode(old), reader.decode(new)
                (changes.add if written else changes.add_move)(*values)
                changes.count(*values, sizes[group] - 1, moved=not written)
        return [pair for group, pair, _ in kept if sizes[group] <= MAX_ROW_EVENTS]

    def _add(
        self, reading: _Reading, row: Row, old: _Values, new: _Values | None, *, written: bool
    ) -> None:
        watch = reading.link.watch
        doomed, channels = self._list_doomed(watch), watch.events.list_channels
        if doomed and (key := _name_key(old, watch.events.keys)) in doomed:
            # Django clears a row's relations before it deletes the row, and may delete its parent
            # first. Only the first of these statements still knows the row's path.
            first = doomed[key] = doomed[key] or old
            if new is not None:
                return
            old = old | {name: first[name] for name in old if "." in name and old[name] is None}
            if not set(channels(old)) <= set(channels(first)):  # it has moved meanwhile
                self.batch.get_changes(watch).add(old, None)
            old = first
        elif self.origin.collector and not watch.bulk and not reading.deleting:
            return  # SET_NULL
        change = _Change(reading.time, old, new, written)
        self.batch.add(watch, reading.reader.identify(row), change)

    def _list_doomed(self, watch: Watch) -> _Doomed:
        """Return the rows that the running ``delete()`` removes, with their first values read."""
        if (collector := self.origin.collector) is None:
            return {}
        known: dict[Watch, _Doomed] = vars(collector).setdefault("_tidegate_doomed", {})
        if watch not in known:
            names = [one.attname for one in watch.model._meta.pk_fields]
            known[watch] = {
                _name_key(vars(instance), names): None
                for model, instances in collector.data.items()
                if model._meta.concrete_model is watch.model
                for instance in instances
            }
        return known[watch]


def _name_key(values: _Values, names: Sequence[str]) -> tuple[str, ...]:
    """Return a key as text, because an instance's may not have been converted."""
    return tuple(str(values.get(name)) for name in names)
