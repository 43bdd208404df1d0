"""The rows that a replay has selected, in their original order.

No id gives that order. The history numbers rows as they complete, which a slow target can reorder,
and rows that one target has accepted stay in the outbox while another needs them. Rows are
therefore sorted by the database's time of their insertion.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from datetime import datetime  # noqa: TC003 - msgspec reads it
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tidegate._internal.serialization import convert_to_base, decode_frozen_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


_SCHEMA: Final = """
PRAGMA cache_size = -32768;
PRAGMA journal_mode = OFF;
CREATE TABLE delivery (
    created, published, id, completed, body, PRIMARY KEY (created, published, id, completed)
) WITHOUT ROWID;
CREATE TABLE wanted (event, target, PRIMARY KEY (event, target)) WITHOUT ROWID;
CREATE TABLE sent (target, id, PRIMARY KEY (target, id)) WITHOUT ROWID;
"""


class ReplayRow(NamedTuple):
    """A row without its payload."""

    created_at: datetime
    published_at: datetime  # orders the rows of one statement
    id: int
    completed: bool  # the row is in the history
    requeued: bool  # a requeue put it there, so its id shows nothing about its delivery
    event_id: str
    event_type: str
    key: bytes | None
    channels: str
    targets: tuple[str, ...]  # those that have accepted it

    @property
    def event(self) -> str:
        """What all rows of an event share. Applications can reuse an id."""
        return f"{self.published_at.timestamp()} {self.event_type} {self.event_id}"


class Plan:
    """A temporary SQLite database, which moves from memory to a file when it exceeds 32 MiB."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Delete the database."""
        self._db.close()

    def add(self, row: ReplayRow, wanted: Iterable[str] = ()) -> None:
        """Add a row, and select its event for some targets."""
        times = row.created_at.timestamp(), row.published_at.timestamp()
        values = (
            *times,
            row.id,
            row.completed,
            msgspec.msgpack.encode(row, enc_hook=convert_to_base),
        )
        self._db.execute("INSERT OR IGNORE INTO delivery VALUES (?, ?, ?, ?, ?)", values)
        pairs = [(row.event, target) for target in wanted]
        self._db.executemany("INSERT OR IGNORE INTO wanted VALUES (?, ?)", pairs)

    def is_wanted(self, row: ReplayRow) -> bool:
        """Return whether a row's event has yet to be queued for some target."""
        query = "SELECT 1 FROM wanted WHERE event = ?"
        return self._db.execute(query, [row.event]).fetchone() is not None

    def take_targets(self, row: ReplayRow) -> list[str]:
        """Return the targets of a row that still want its event, and mark them as served."""
        delete = "DELETE FROM wanted WHERE event = ? AND target = ?"
        taken = []
        for target in row.targets:
            cursor = self._db.execute(delete, (row.event, target))
            if cursor.rowcount:
                taken.append(target)
        return taken

    def add_sent(self, target: str, ids: Iterable[int]) -> None:
        """Remember row ids from a target's journal."""
        pairs = ((target, row_id) for row_id in ids)
        self._db.executemany("INSERT OR IGNORE INTO sent VALUES (?, ?)", pairs)

    def was_sent(self, target: str, row_id: int) -> bool:
        """Return whether `add_sent` was given a row id."""
        query = "SELECT 1 FROM sent WHERE target = ? AND id = ?"
        return self._db.execute(query, (target, row_id)).fetchone() is not None

    def read(self) -> Iterator[ReplayRow]:
        """Yield the rows in order. Only those that one statement inserted are held in memory."""
        bodies = self._db.execute("SELECT body FROM delivery ORDER BY created, published, id")
        rows = (
            msgspec.msgpack.decode(body, type=ReplayRow, dec_hook=decode_frozen_time)
            for (body,) in bodies
        )
        for _, statement in groupby(rows, lambda row: row.created_at):
            yield from _sort_statement(list(statement))


def _sort_statement(rows: list[ReplayRow]) -> list[ReplayRow]:
    """Correct the order of publishing by the rows' ids, where those are reliable.

    One statement queues delayed rows by their due time, which their publish times do not show.
    Ids give the order of delivery among the rows in the outbox, and in the history if all rows had
    the same single target. Otherwise they do only for rows that had to wait for each other.
    """
    all_completed = all(row.completed and not row.requeued for row in rows)
    targets = {name for row in rows for name in row.targets}
    has_single_target = all_completed and len(targets) == 1

    # The ids within a group are comparable. Its rows are sorted among the places that they have.
    groups: defaultdict[object, list[int]] = defaultdict(list)
    for index, row in enumerate(rows):
        if has_single_target or not row.completed:
            groups[None].append(index)
        elif not row.requeued and (row.key is not None or len(row.targets) == 1):
            groups[row.targets, row.key or row.channels].append(index)
    for indexes in groups.values():
        by_id = sorted((rows[index] for index in indexes), key=lambda row: row.id)
        for index, row in zip(indexes, by_id, strict=True):
            rows[index] = row
    return rows
