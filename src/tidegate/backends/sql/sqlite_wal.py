"""Closes a SQLite connection without deleting a WAL that another process uses.

The connection that closes last folds the WAL into the database and deletes it. SQLite decides who
is last by the locks on the database file. But POSIX drops all of a process's locks on a file when
it closes any descriptor for it, as a view that serves the database does. That process would go on
writing to the deleted WAL, and lose those commits.

It still has its lock on the ``-shm`` file, so this module also asks there. If that lock is held, a
read-only connection closes last. It cannot lock the database for writing, and so deletes nothing.

For the same reason, a read-only connection that really was the last leaves the WAL unfolded, and a
copy of the file would lack its commits. So a writable connection follows it if nobody else remains.

The reading process imports this module, which therefore needs only the standard library.
"""

from __future__ import annotations

import os
import struct
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if sys.platform != "win32":
    import fcntl

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

_IN_USE_BYTE: Final = 128
"""Each process that uses the WAL has a shared lock here; see https://sqlite.org/walformat.html."""

_ATTACH_SECONDS: Final = 1.0
_FOLD_ATTEMPTS: Final = 5
"""Each fails only if another process opens and closes the database during the attempt."""


class _FileId(NamedTuple):
    device: int
    inode: int


# Descriptors of ``-shm`` files. Closing one would drop this process's own locks, so it stays open
# until SQLite has deleted its file.
_descriptors: Final[dict[_FileId, int]] = {}
# Guards them. By process id, because a fork may copy a lock that another thread holds.
_locks: Final[dict[int, threading.Lock]] = {}


def close_connection(
    path: str, close: Callable[[], None], connect: Callable[..., sqlite3.Connection]
) -> None:
    """Close a connection, and keep the WAL if another process uses it.

    Args:
        path: the absolute path of the database.
        close: closes the connection.
        connect: opens another one with the same copy of SQLite.
    """
    if _close_keeping_wal(path, close, connect):
        _fold_unused_wal(path, connect, close)


def close_read_only(
    path: str,
    connection: sqlite3.Connection,
    close: Callable[[], None],
    connect: Callable[..., sqlite3.Connection],
) -> None:
    """Like `close_connection`, for a connection that was opened with ``mode=ro``."""
    journal_mode = None
    # Each copy of SQLite has its own exceptions. If the file is locked, its user closes later.
    with suppress(Exception):
        connection.execute("PRAGMA busy_timeout = 0").fetchall()
        ((journal_mode,),) = connection.execute("PRAGMA journal_mode").fetchall()
    if journal_mode == "wal":
        if is_used_elsewhere(path):
            close()  # that process may leave before this has returned, so the next line asks again
        _fold_unused_wal(path, connect, close)
    close()
    with _get_lock():
        _close_deleted_files()


def is_used_elsewhere(path: str) -> bool:
    """Return whether another process has the database's WAL open. If in doubt, it has."""
    if sys.platform == "win32":  # its locks belong to a handle, so no process loses them
        return False
    with _get_lock():
        try:
            return _is_locked(_open_shared_memory(path))
        except FileNotFoundError:
            return False
        except OSError:
            return True


def has_unlocked_wal(path: str) -> bool:
    """Return whether a ``-shm`` file exists that no other process has locked.

    Either its last user was killed, or that process has opened and closed this file too, as a view
    does that archives the whole folder. Nothing tells these cases apart.
    """
    return Path(f"{path}-shm").exists() and not is_used_elsewhere(path)


def _fold_unused_wal(
    path: str, connect: Callable[..., sqlite3.Connection], close_previous: Callable[[], None]
) -> None:
    """Close a writable connection last. It opens first, so that the WAL never looks abandoned."""
    uri = f"{Path(path).as_uri()}?mode=rw"
    with suppress(Exception):  # the file is locked or gone, so it is not ours to fold
        for _ in range(_FOLD_ATTEMPTS):
            if is_used_elsewhere(path):
                return  # that process closes later
            last = connect(uri, timeout=0, uri=True)
            try:
                last.execute("PRAGMA schema_version").fetchall()
                close_previous()
            finally:
                has_kept_wal = _close_keeping_wal(path, last.close, connect)
            if not has_kept_wal:
                return


def _close_keeping_wal(
    path: str, close: Callable[[], None], connect: Callable[..., sqlite3.Connection]
) -> bool:
    """Close a writable connection. Return whether a read-only one has closed after it."""
    try:
        return is_used_elsewhere(path) and _close_beside_reader(path, close, connect)
    finally:
        close()
        with _get_lock():
            _close_deleted_files()


def _close_beside_reader(
    path: str, close: Callable[[], None], connect: Callable[..., sqlite3.Connection]
) -> bool:
    uri = f"{Path(path).as_uri()}?mode=ro"
    # Each copy of SQLite has its own exceptions. A file that cannot be read has no WAL to keep.
    with suppress(Exception), closing(connect(uri, timeout=_ATTACH_SECONDS, uri=True)) as reader:
        reader.execute("PRAGMA schema_version").fetchall()  # the first read opens the WAL
        if is_used_elsewhere(path):  # otherwise the caller closes last, and folds the WAL
            close()
            return True
    return False


def _get_lock() -> threading.Lock:
    return _locks.setdefault(os.getpid(), threading.Lock())


def _open_shared_memory(path: str) -> int:
    name = f"{path}-shm"
    identity = _identify(Path(name).stat())
    descriptor = _descriptors.get(identity)
    if descriptor is None or not _leads_to(descriptor, identity):
        descriptor = os.open(name, os.O_RDONLY)
        _descriptors[_identify(os.fstat(descriptor))] = descriptor  # the file may be a newer one
    return descriptor


def _close_deleted_files() -> None:
    for identity, descriptor in list(_descriptors.items()):
        if not _leads_to(descriptor, identity):
            del _descriptors[identity]
        elif os.fstat(descriptor).st_nlink == 0:
            os.close(_descriptors.pop(identity))


def _identify(status: os.stat_result) -> _FileId:
    return _FileId(status.st_dev, status.st_ino)


def _leads_to(descriptor: int, identity: _FileId) -> bool:
    """Return false after a daemon has closed all descriptors, or reused this number."""
    try:
        return _identify(os.fstat(descriptor)) == identity
    except OSError:
        return False


def _is_locked(descriptor: int) -> bool:
    """Ask with ``F_GETLK``, which takes no lock and ignores those of this process."""
    if sys.platform == "linux":
        layout = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
        request = layout.pack(fcntl.F_WRLCK, os.SEEK_SET, _IN_USE_BYTE, 1, 0)
        response = fcntl.fcntl(descriptor, fcntl.F_GETLK, request)
        lock_type, _whence, _start, _length, _pid = layout.unpack(response)
    else:
        layout = struct.Struct("qqihh8x")  # macOS and BSD: start, length, pid, type, whence
        request = layout.pack(_IN_USE_BYTE, 1, 0, fcntl.F_WRLCK, os.SEEK_SET)
        response = fcntl.fcntl(descriptor, fcntl.F_GETLK, request)
        _start, _length, _pid, lock_type, _whence = layout.unpack(response)
    return bool(lock_type != fcntl.F_UNLCK)
