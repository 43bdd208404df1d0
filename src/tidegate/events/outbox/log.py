"""The log: how events leave a SQLite database that only the application writes.

With the default broker and no routes, a writer inserts an event straight into
``tidegate_outbox_history``, and starts its ``targets`` with a space. ``relay/log_reader.py`` copies
such rows to the history file, and stores its `Position` there. Nothing marks a row as delivered.

The first writer also adds the row ``@log`` to ``tidegate_outbox_target``:

- ``destination``: a random id of the database, which a restored backup shares.
- ``batch``: the floor. No row up to this id has to be read; see also ``relay/adoption.py``.
- ``source``: the name of the position's checkpoint.
- ``partitions``: the relative path of the history file, if that belongs to another database.

A relay that always runs deletes old rows itself, by its own ``completed_ttl`` and only once they
are delivered. Writers do not prune until the Unix time that it stores in the row ``@cleanup``.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

import os
import secrets
import sqlite3
import time
import zlib
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tidegate.backends.sql.sqlite_process import is_busy
from tidegate.backends.sql.sqlite_watcher import read_row
from tidegate.checkpoints import LOG_SOURCE, Checkpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Execute = Callable[[str, Sequence[Any]], Sequence[Any]]
    """Runs a statement on the application's database, and returns its rows."""


TARGET: Final = "live"
LOGGED_TARGETS: Final = f" {TARGET}"
"""The ``targets`` of a logged row. A split at spaces ignores the leading one."""

IS_LOGGED: Final = f"targets = '{LOGGED_TARGETS}'"
FROM_LOG_ROW: Final = "FROM main.tidegate_outbox_target WHERE name = '@log'"
SELECT_END: Final = """SELECT max(
    coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'tidegate_outbox_history'), 0),
    coalesce((SELECT max(id) FROM tidegate_outbox_history), 0))"""
"""The last id that was assigned. Its row may have been deleted."""

MIN_RETENTION: Final = 3600.0
"""Seconds for which a row that may be unread is kept, whatever ``completed_ttl`` is."""

_CLEANUP_SECONDS: Final = 7 * 86400
"""How long a relay that has stopped stays in charge. By then, its clients' cursors have expired."""

_PRUNE_EVERY: Final = 64
_POSITION_PREFIX: Final = "0:0:::"
"""Starts every stored position. It has the format of a relay's checkpoint for an empty batch."""

_STORE_LOG_ROW: Final = """
INSERT INTO main.tidegate_outbox_target (name, source, destination, batch, partitions)
VALUES ('@log', ?, ?, ?, ?)
ON CONFLICT (name) DO UPDATE SET source = excluded.source, partitions = excluded.partitions"""
_PRUNE: Final = """
DELETE FROM main.tidegate_outbox_history
WHERE id IN (SELECT id FROM main.tidegate_outbox_history ORDER BY id LIMIT ?) AND id < ?
AND completed_at < strftime('%Y-%m-%d %H:%M:%f', 'now', ?)
AND NOT EXISTS (SELECT 1 FROM main.tidegate_outbox_target
    WHERE name = '@cleanup' AND batch > CAST(strftime('%s', 'now') AS INTEGER))"""
_CLAIM_CLEANUP: Final = """
REPLACE INTO tidegate_outbox_target (name, source, destination, batch, partitions)
VALUES ('@cleanup', '@cleanup', '', strftime('%s', 'now') + ?, x'')"""
_COLUMNS: Final = "slot, event_id, event_type, event_key, frame, channels, created_at"
_LOGGED_RANGE: Final = f"FROM main.tidegate_outbox_history WHERE id > ? AND id <= ? AND {IS_LOGGED}"
_SELECT_HISTORY_FILE: Final = """
SELECT (SELECT value FROM checkpoints_v1 WHERE source = ''),
    (SELECT value FROM checkpoints_v1 WHERE source = :source),
    (SELECT json_group_array(json(CAST(info AS TEXT))) FROM nodes_v1 WHERE expires > :now)"""


class Log(NamedTuple):
    """A database, and the history file that receives its logged events. Paths are absolute."""

    database: str
    history: str

    @classmethod
    def beside(cls, database: str, first: str | None = None) -> Log:
        """Return a database's log. A Django project's databases share the ``first`` one's file."""
        return cls(database, f"{first or database}-tidegate-history")

    @property
    def relative_history(self) -> str:
        """The history file's path from the database's folder; empty if it is the database's own."""
        if self == Log.beside(self.database):
            return ""
        return os.path.relpath(self.history, Path(self.database).parent)

    @property
    def source(self) -> str:
        """The name of the position's checkpoint."""
        if not self.relative_history:
            return LOG_SOURCE
        path = os.path.relpath(self.database, Path(self.history).parent)
        return f"{LOG_SOURCE}-{zlib.crc32(os.fsencode(path)):x}"


class Position(NamedTuple):
    """The last row that a history file has received."""

    database_id: str
    row: int
    checksum: int  # of its event id, because a restored database assigns the same ids again

    @classmethod
    def at(cls, database_id: str, row: int, event_id: str | None) -> Position:
        """Return the position of a row. Without ``event_id``, that row has been deleted."""
        return cls(database_id, row, zlib.crc32((event_id or "").encode()))

    @classmethod
    def parse(cls, value: str | None) -> Position | None:
        """The inverse of `encode`. Returns ``None`` if no position has been stored."""
        if not (completed := Checkpoint("", value or "").completed):
            return None
        database_id, row, checksum = completed.removeprefix(_POSITION_PREFIX).split(":")
        return cls(database_id, int(row), int(checksum))

    def encode(self) -> str:
        """Return the checkpoint value."""
        return f"{_POSITION_PREFIX}{self.database_id}:{self.row}:{self.checksum}"

    def fits(self, database_id: str | None, end: int, event_id: str | None) -> bool:
        """Return whether a database has reached this position. ``event_id`` is that of `row`."""
        if database_id != self.database_id or end < self.row:
            return False
        return event_id is None or self == Position.at(database_id, self.row, event_id)


class LogWriter:
    """Maintains the log in the transactions that add to it, which already have the write lock."""

    def __init__(self, log: Log, completed_ttl: float) -> None:
        self._source = log.source
        self._history = os.fsencode(log.relative_history)
        self._age = f"-{max(completed_ttl, MIN_RETENTION):.3f} seconds"

    def finish_insert(self, execute: Execute, count: int, find_first: Callable[[int], int]) -> None:
        """Store the row ``@log`` if it is missing, and prune after every 64th row.

        Args:
            execute: uses the connection that has just inserted ``count`` rows.
            count: at least 1.
            find_first: takes the first of their ids, and returns the transaction's first.
        """
        ((last, source),) = execute(
            f"SELECT last_insert_rowid(), (SELECT source {FROM_LOG_ROW})", ()
        )
        before = last - count  # the id that precedes the new rows
        if source != self._source:
            execute(_STORE_LOG_ROW, (self._source, secrets.token_hex(8), before, self._history))
        # Pruning keeps this transaction's rows and the newest ones, whatever their age.
        first_kept = min(find_first(before + 1), last - _PRUNE_EVERY + 1)
        rounds = last // _PRUNE_EVERY - before // _PRUNE_EVERY  # the multiples among the new ids
        if rounds:
            # It deletes up to twice as many rows as were added, so that a backlog shrinks.
            execute(_PRUNE, (2 * _PRUNE_EVERY * rounds, first_kept, self._age))


class Process(msgspec.Struct, frozen=True):
    """A process that is awake and uses the history file. Its ``pid`` is 0 if none is stored."""

    host: str = ""
    pid: int = 0
    relay: bool = False


class HistoryFile(NamedTuple):
    """What a history file says about a log. Everything is empty if the file is unreadable."""

    store: str = ""
    position: Position | None = None
    processes: Sequence[Process] = ()


class Progress(NamedTuple):
    """How far a log has been delivered.

    Attributes:
        read: the logged rows above this id are waiting; ``None`` if nothing was ever logged.
        history: has no position if that does not fit the database.
    """

    read: int | None = None
    history: HistoryFile = HistoryFile()


def find_progress(execute: Execute, database: str) -> Progress:
    """Find the unread rows from outside the reader. The database must have all tables."""
    log = Log.beside(database)
    rows = execute(f"SELECT destination, batch, partitions {FROM_LOG_ROW}", ())
    if not rows:
        return Progress(None, read_history_file(log))
    ((database_id, floor, relative),) = rows
    if relative:  # the history file is that of another database
        log = Log(database, os.path.normpath(Path(database).parent / os.fsdecode(relative)))
    history = read_history_file(log)
    if (position := history.position) is not None:
        query = (
            f"SELECT ({SELECT_END}), (SELECT event_id FROM tidegate_outbox_history WHERE id = ?)"
        )
        ((end, event_id),) = execute(query, (position.row,))
        if position.fits(database_id, end, event_id):
            return Progress(max(floor, position.row), history)
    # The history file is new, or the database was restored.
    return Progress(floor, history._replace(position=None))


def read_history_file(log: Log) -> HistoryFile:
    """Read a history file without creating it. Raises `sqlite3.Error` only if it stays locked."""
    with suppress(OSError):
        Path(log.history).stat()
        try:
            values = {"source": log.source, "now": time.time()}
            store, value, nodes = read_row(log.history, _SELECT_HISTORY_FILE, values, "mode=rw")
        except sqlite3.Error as error:
            if is_busy(error):
                raise
        else:
            processes = msgspec.json.decode(nodes, type=list[Process])
            return HistoryFile(store or "", Position.parse(value), processes)
    return HistoryFile()


def claim_cleanup(execute: Execute, completed_ttl: float) -> None:
    """Keep scripts with default settings from pruning what a relay retains, or has yet to send."""
    execute(_CLAIM_CLEANUP, [round(max(completed_ttl, _CLEANUP_SECONDS))])


def move_to_outbox(execute: Execute, after: int, last: int) -> None:
    """Turn the logged rows in a range of ids into pending ones."""
    execute(
        f"INSERT INTO main.tidegate_outbox ({_COLUMNS}, targets, status) "
        f"SELECT {_COLUMNS}, '{TARGET}', 'pending' {_LOGGED_RANGE} ORDER BY id",
        (after, last),
    )
    execute(f"DELETE {_LOGGED_RANGE}", (after, last))
