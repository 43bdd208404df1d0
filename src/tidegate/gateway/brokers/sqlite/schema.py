"""The history file: schema, migration, connection settings and ownership lock."""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
import sys
import threading
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, Literal, get_args

from tidegate._internal.extras import is_installed
from tidegate._internal.file_locks import lock_file, unlock_file
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway.brokers.base import SNAPSHOT_TTL

if TYPE_CHECKING:
    from pathlib import Path
    from typing import Self


_logger = logging.getLogger(__name__)
_creating = threading.Lock()

Synchronous = Literal["full", "normal"]
"""Commits survive a power failure with ``full``, but only a process crash with ``normal``."""

APPLICATION_ID: Final = 0x54494445  # "TIDE"
"""Identifies a Tidegate history file."""

SCHEMA_VERSION: Final = 2
"""The version of the tables, in ``PRAGMA user_version``."""

# A rowid table keeps payloads out of the b-tree that lookups search. Without a rowid, rows spill
# to overflow pages at about 1 kB, and each key comparison reads the whole row.
_EVENTS: Final = """
CREATE TABLE events (
    id INTEGER PRIMARY KEY,
    channel INTEGER NOT NULL,
    position TEXT NOT NULL,
    prev TEXT NOT NULL,
    type TEXT NOT NULL,
    tags TEXT,
    version INTEGER,
    payload BLOB NOT NULL
);
CREATE UNIQUE INDEX events_position ON events (channel, position);
"""

_REVOCATIONS: Final = """
CREATE TABLE revocations (
    kind TEXT NOT NULL,
    name TEXT NOT NULL,
    until REAL NOT NULL,
    revoked_at INTEGER NOT NULL,
    lifted_before INTEGER NOT NULL,
    PRIMARY KEY (kind, name)
) WITHOUT ROWID;
CREATE INDEX revocations_until ON revocations (until);
"""

CHECKPOINTS: Final = (
    "CREATE TABLE IF NOT EXISTS checkpoints_v1 (source TEXT PRIMARY KEY, value TEXT NOT NULL)"
)
"""Versioned by name, so the file's schema version stays. The empty source has the store id."""

# Columns of `channels`:
#   last          position of the newest event in any epoch
#   prev          position before `last`
#   since         last position of earlier epochs; the head is empty while it equals `last`
#   floor         events up to this position are hidden and deleted incrementally
#   count, stale  number of rows above the floor, and up to it
#   expires       Unix time at which all events expire
#   used          Unix time of the last use
#   keep          seconds that the row is kept after `used`
#   snapshot_ttl  extends `keep` if the channel has a snapshot or a version
_SCHEMA: Final = f"""
BEGIN IMMEDIATE;
CREATE TABLE channels (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    name TEXT NOT NULL UNIQUE,
    epoch TEXT NOT NULL,
    last TEXT NOT NULL,
    prev TEXT NOT NULL,
    since TEXT NOT NULL,
    floor TEXT NOT NULL,
    version INTEGER,
    count INTEGER NOT NULL,
    stale INTEGER NOT NULL,
    expires REAL NOT NULL,
    used REAL NOT NULL,
    keep REAL NOT NULL,
    snapshot_ttl REAL NOT NULL DEFAULT {SNAPSHOT_TTL}
);
{_EVENTS}
{_REVOCATIONS}
CREATE TABLE keys (
    channel INTEGER NOT NULL,
    key TEXT NOT NULL,
    expires REAL NOT NULL,
    epoch TEXT NOT NULL,
    position TEXT NOT NULL,
    prev TEXT NOT NULL,
    suppressed INTEGER NOT NULL,
    PRIMARY KEY (channel, key)
) WITHOUT ROWID;
CREATE INDEX keys_expires ON keys (expires);
CREATE TABLE snapshots (
    channel INTEGER PRIMARY KEY,
    epoch TEXT NOT NULL,
    position TEXT NOT NULL,
    state BLOB NOT NULL
);
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {SCHEMA_VERSION};
COMMIT;
"""

# One transaction, so a crash at any point leaves an intact version 1 file.
_MIGRATE_FROM_1: Final = f"""
BEGIN IMMEDIATE;
ALTER TABLE events RENAME TO events_v1;
{_EVENTS}
INSERT INTO events (channel, position, prev, type, tags, version, payload)
    SELECT channel, position, prev, type, tags, version, payload FROM events_v1;
DROP TABLE events_v1;
ALTER TABLE channels ADD COLUMN snapshot_ttl REAL NOT NULL DEFAULT {SNAPSHOT_TTL};
{_REVOCATIONS}
PRAGMA user_version = 2;
COMMIT;
"""  # noqa: S608 - constants only

_BUSY_SECONDS: Final = 5.0
_WAL_BYTES: Final = 64 * 1024 * 1024


def checked_synchronous(value: str) -> Synchronous:
    """Validate the `synchronous` option, raising `ConfigError` for an unknown value."""
    for choice in get_args(Synchronous):
        if value == choice:
            return choice  # type: ignore[no-any-return]
    raise ConfigError(f"synchronous is full or normal, not {value[:80]!a}")


def require_posix_files(feature: str) -> None:
    """Raise `ConfigError` on a platform without POSIX file locks, owners or file system status."""
    has_calls = all(hasattr(os, name) for name in ("geteuid", "statvfs"))
    if not has_calls or not is_installed("fcntl") or sys.platform == "win32":
        others = "SQLite, PostgreSQL" if sys.platform == "win32" else "PostgreSQL"
        raise ConfigError(
            f"{feature} needs POSIX file locks and owners, which this platform lacks; "
            f"use memory:, {others}, Redis or NATS as the broker"
        )


class FileLock:
    """A lock on `<path>.lock`, held until released or the process exits.

    Raises:
        BrokerUnavailable: another broker, in any process, holds the lock, unless both share it.
        ConfigError: the lock file cannot be created.
    """

    def __init__(self, path: Path, *, shared: bool = False) -> None:
        lock = path.with_name(path.name + ".lock")
        try:
            descriptor = os.open(lock, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(f"the file {lock} cannot be opened: {error.strerror}") from error
        try:
            lock_file(descriptor, shared=shared)
            with suppress(OSError):  # the pid is only a diagnostic, and the disk may be full
                os.ftruncate(descriptor, 0)
                os.write(descriptor, f"{os.getpid()}\n".encode())
        except BlockingIOError:
            owner = os.read(descriptor, 20).decode("ascii", "replace").strip()
            os.close(descriptor)
            raise BrokerUnavailable(
                f"the history file {path} is in use by another broker"
                + (f" (process {owner})" if owner.isdigit() else "")
                + "; stop it, or add ?shared=true to the broker URL of every process"
            ) from None
        except OSError as error:
            os.close(descriptor)
            raise ConfigError(f"the file {lock} cannot be locked: {error.strerror}") from error
        self._descriptor = descriptor

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor >= 0:
            # Unlock explicitly, because a child process may have inherited the descriptor.
            # Deleting the file would let two processes lock different inodes.
            with suppress(OSError):
                unlock_file(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def create_file(path: Path) -> None:
    """Create a missing file and directory with owner-only access, or raise `ConfigError`."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"the folder {path.parent} of the history file cannot be created: {error.strerror}"
        ) from error
    try:
        # Never open an existing database here: closing any descriptor for it drops all POSIX
        # locks that SQLite holds on it in this process.
        with _creating:
            if not (path.is_file() and os.access(path, os.R_OK | os.W_OK)):
                os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    except OSError as error:
        raise ConfigError(f"the history file {path} cannot be opened: {error.strerror}") from error


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing file for the calling thread, with explicit transactions."""
    return sqlite3.connect(
        f"{path.absolute().as_uri()}?mode=rw",
        uri=True,
        timeout=_BUSY_SECONDS,
        isolation_level=None,
        cached_statements=256,
        check_same_thread=False,  # a thread that forks closes it; see `ForkGuard`
    )


def open_writer(path: Path, synchronous: Synchronous) -> sqlite3.Connection:
    """Open the file for writing, creating or migrating its tables.

    Raises:
        BrokerUnavailable: there is not enough disk space to migrate.
        ConfigError: the file belongs to another program or has a newer schema.
        sqlite3.Error: the file cannot be opened or read.
    """
    connection = connect(path)
    try:
        _identify(connection, path)
        version = read_pragma(connection, "user_version")
        if version == 0:  # on an existing file this pragma writes, which fails on a full disk
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        # On macOS a plain fsync leaves data in the drive's cache.
        connection.execute("PRAGMA fullfsync = ON")
        # Some builds zero freed pages, so a delete would need as much log space as it frees.
        connection.execute("PRAGMA secure_delete = FAST")
        _use_wal(connection, path)
        connection.execute(f"PRAGMA synchronous = {synchronous.upper()}")
        connection.execute(f"PRAGMA journal_size_limit = {_WAL_BYTES}")
        if version == 0:
            connection.executescript(_SCHEMA)
        elif version == 1:
            _migrate(connection, path)
    except BaseException:
        connection.close()
        raise
    return connection


def open_reader(path: Path) -> sqlite3.Connection:
    """Open a read-only connection to an initialized file."""
    connection = connect(path)
    connection.execute("PRAGMA query_only = ON")
    return connection


def _migrate(connection: sqlite3.Connection, path: Path) -> None:
    _logger.warning("migrating the history file %s to schema %d", path, SCHEMA_VERSION)
    # The copy is written to the log and then to the database. Both must fit.
    disk = shutil.disk_usage(path.parent)
    if disk.total and disk.free < 2 * path.stat().st_size:
        raise BrokerUnavailable(
            f"not enough disk space to migrate the history file {path}. The file is unchanged; "
            "free twice its size and start again."
        )
    connection.executescript(_MIGRATE_FROM_1)


def _identify(connection: sqlite3.Connection, path: Path) -> None:
    try:
        application = read_pragma(connection, "application_id")
        version = read_pragma(connection, "user_version")
        with closing(connection.execute("SELECT count(*) FROM sqlite_master")) as found:
            tables = found.fetchone()[0]
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_NOTADB:
            raise
        raise ConfigError(f"the file {path} is not a SQLite database; use another path") from error
    if application != APPLICATION_ID and (application or version or tables):
        raise ConfigError(f"the file {path} belongs to another program; use another path")
    if version > SCHEMA_VERSION:
        raise ConfigError(
            f"the history file {path} was written by a later version (schema {version}; this "
            f"version supports {SCHEMA_VERSION}); upgrade Tidegate or use another path"
        )


def _use_wal(connection: sqlite3.Connection, path: Path) -> None:
    with closing(connection.execute("PRAGMA journal_mode = WAL")) as rows:
        mode = rows.fetchone()[0]
    if mode != "wal":
        raise ConfigError(f"the file system of {path} does not support WAL mode; use a local disk")


def read_pragma(connection: sqlite3.Connection, pragma: str) -> int:
    """Return the value of an integer pragma."""
    with closing(connection.execute(f"PRAGMA {pragma}")) as found:
        return int(found.fetchone()[0])
