"""The tables of a shared history file, and the log through which its processes notify each other.

The ``events`` table cannot serve as that log. Its rowids are reused, and an event can leave it in
the transaction that added it, or never enter it if the channel keeps no history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tidegate.checkpoints import LOG_SOURCE, build_log_checkpoint
from tidegate.gateway.brokers.base import PAGE_BYTES, Head, Publication
from tidegate.gateway.brokers.sqlite.store import SqliteStore

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Container

    from tidegate.checkpoints import Checkpoint
    from tidegate.gateway.brokers.base import PublishRequest, PublishResult
    from tidegate.gateway.cluster.base import Revocation


# Versioned by name, so that the file's schema version stays.
SHARED_TABLES: Final = """
CREATE TABLE IF NOT EXISTS log_v1 (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    expires REAL NOT NULL,
    channel TEXT NOT NULL,
    body BLOB NOT NULL
);
CREATE TABLE IF NOT EXISTS nodes_v1 (
    id TEXT PRIMARY KEY, expires REAL NOT NULL, info BLOB NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS members_v1 (
    grp TEXT, member TEXT, user TEXT, owner TEXT NOT NULL, PRIMARY KEY (grp, member)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS members_v1_owner ON members_v1 (owner);
CREATE TABLE IF NOT EXISTS values_v1 (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
"""

_LOG_SECONDS: Final = 30.0
"""A process that is further behind reads what it has missed from the channels' histories."""

_PRUNE_EVERY: Final = 64
_PAGE_ENTRIES: Final = 1000
_SELECT_END: Final = """
SELECT (SELECT value FROM checkpoints_v1 WHERE source = ''),
    coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'log_v1'), 0)"""


class LogEntry(msgspec.Struct, omit_defaults=True):
    """One of an event, the head of a new epoch, and a message to a node."""

    event: Publication | None = None
    reset: Head | None = None
    message: bytes = b""


class LogCursor(NamedTuple):
    """The file's store id, and the number of an entry. Numbers follow commit order without gaps."""

    store: str
    number: int


class LogPage(NamedTuple):
    """The result of `read_log`."""

    entries: list[tuple[str, LogEntry]]  # each with its channel
    cursor: LogCursor
    complete: bool
    lost: bool = False  # entries have expired, or the file was replaced


def select_checkpoints(connection: sqlite3.Connection, _now: float = 0.0) -> dict[str, str]:
    """Return the checkpoints by source. The empty source has the store id."""
    return dict(connection.execute("SELECT source, value FROM checkpoints_v1"))


def read_log_end(connection: sqlite3.Connection) -> LogCursor:
    """Return the cursor after the newest entry."""
    return LogCursor(*connection.execute(_SELECT_END).fetchall()[0])


def read_log(
    connection: sqlite3.Connection, after: LogCursor, is_wanted: Callable[[str], bool]
) -> LogPage:
    """Read the next entries of the wanted channels. Call it in a transaction."""
    end = read_log_end(connection)
    last = min(end.number, after.number + _PAGE_ENTRIES)
    query = "SELECT number, channel FROM log_v1 WHERE number > ? AND number <= ? ORDER BY number"
    rows = connection.execute(query, (after.number, last)).fetchall()
    # Numbers have no gaps, so a missing row has expired before this process could read it.
    if end.store != after.store or len(rows) != last - after.number:
        return LogPage([], end, complete=True, lost=True)
    entries = []
    size = 0
    for number, channel in rows:
        if is_wanted(channel):
            ((body,),) = connection.execute("SELECT body FROM log_v1 WHERE number = ?", (number,))
            entries.append((channel, msgspec.msgpack.decode(body, type=LogEntry)))
            if (size := size + len(body)) >= PAGE_BYTES:
                last = number
                break
    return LogPage(entries, LogCursor(end.store, last), complete=last == end.number)


class SharedStore(SqliteStore):
    """A store that other processes write to as well."""

    @property
    def connection(self) -> sqlite3.Connection:
        """For statements on tables that the store does not buffer."""
        return self._connection

    def begin(self, *, isolated: bool = False) -> None:
        """Also drop the cached channels, which another process may have changed."""
        self._channels.clear()
        super().begin(isolated=isolated)

    def read_checkpoint(self, source: str) -> Checkpoint:
        """Also know the checkpoints of a `LogStore`."""
        if source.startswith(LOG_SOURCE):
            return build_log_checkpoint(select_checkpoints(self._connection), source)
        return super().read_checkpoint(source)

    def send(self, channels: list[str], message: bytes, now: float) -> None:
        """Pass a control message to the processes that follow the channels."""
        for channel in channels:
            self._log(channel, LogEntry(message=message), now)

    def _log(self, channel: str, entry: LogEntry, now: float) -> None:
        number = self._connection.execute(
            "INSERT INTO log_v1 (expires, channel, body) VALUES (?, ?, ?)",
            (now + _LOG_SECONDS, channel, msgspec.msgpack.encode(entry)),
        ).lastrowid
        if number and number % _PRUNE_EVERY == 0:  # sweeps cannot keep up with a fast publisher
            self._prune_log(now, 2 * _PRUNE_EVERY)

    def remove_history(self, channel: str, now: float) -> Head:
        """Also log the new epoch."""
        head = super().remove_history(channel, now)
        self._log(channel, LogEntry(reset=head), now)
        return head

    def add_revocation(self, revocation: Revocation, now: float) -> None:
        """Also change the value that other processes poll."""
        super().add_revocation(revocation, now)
        self._connection.execute("REPLACE INTO values_v1 VALUES ('revocations', randomblob(8))")

    def clear(self) -> None:
        """Delete all channels and checkpoints, and take a new store id. Revocations stay."""
        self.flush()
        self._channels.clear()
        for table in "channels", "events", "keys", "snapshots", "checkpoints_v1", "log_v1":
            self._connection.execute(f"DELETE FROM {table}")  # noqa: S608 - constants only
        self.read_checkpoint("")

    def _append(
        self, request: PublishRequest, now: float
    ) -> tuple[PublishResult, Publication | None]:
        result, event = super()._append(request, now)
        if event is not None:
            self._log(request.channel, LogEntry(event), now)
        # This process's streams also get it from the log, in order with the others' events.
        return result, None

    def _sweep(self, now: float, keep: Container[str], limit: int, rows: int) -> bool:
        pruned = self._prune_log(now, rows)
        return super()._sweep(now, keep, limit, rows) and pruned < rows

    def _prune_log(self, now: float, rows: int) -> int:
        # An expiry too far ahead is from before the clock was set back.
        return self._connection.execute(
            "DELETE FROM log_v1 WHERE number < (SELECT min(number) FROM log_v1) + ?"
            " AND expires NOT BETWEEN ? AND ?",
            (rows, now, now + 2 * _LOG_SECONDS),
        ).rowcount
