"""Keeps Tidegate's connections from harming the application after a file's replacement or a fork.

Test suites replace the file while the relay runs. An old connection finds the new journal by its
name, but looks for the writer's lock on the old file. So even a read takes the journal for that of
a crashed process and deletes it, and the application's commit fails with "disk I/O error".

A transaction that is already running cannot be stopped, and its commit deletes the journal by name
too. So new connections in this process, the application's included, wait until it has ended.

A fork also waits for a pool's connections, and closes them; ``forking.py`` explains why.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from functools import cache, partial
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.util import await_only

from tidegate.forking import warn_of_open_connection

FILE: Final = "tidegate.file"  # a key of a pooled connection's `record_info`
_FORK_WAIT_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.001
_in_use: Final[set[OpenedFile]] = set()
_connections: Final[WeakSet[_Connection]] = WeakSet()  # changes under `_fork_lock`
_fork_lock: Final = threading.RLock()  # held during a fork, so that no pool starts another use


class OpenedFile:
    """The file that a connection leads to. Create it before connecting."""

    def __init__(self, path: str) -> None:
        self.path, self.identity, self.pid = path, _identify_file(path), os.getpid()

    def is_old(self) -> bool:
        """Return whether the path has since lost its file, or got another."""
        return _identify_file(self.path) != self.identity

    def acquire(self) -> bool:
        """Return whether the connection may be used. If so, call `release` afterwards."""
        _in_use.add(self)  # before the check, so that a connection to a newer file waits
        if is_old := self.is_old():
            self.release()
        return not is_old

    def release(self) -> None:
        """End a use."""
        _in_use.discard(self)


class _PooledFile(OpenedFile):
    """Also tells a fork about the state of the connection."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.is_idle = False  # the setup of a new connection counts as a use
        self.is_closed = False
        # The thread of the current use; `None` once a fork has given up on it.
        self.thread: int | None = threading.get_ident()


class _Connection(sqlite3.Connection):
    """A connection that neither opens nor closes during a fork."""

    def __init__(self, file: _PooledFile, *args: Any, **options: Any) -> None:
        self.file = file
        with _fork_lock:
            super().__init__(*args, **options)
            _connections.add(self)

    def close(self) -> None:
        self.file.is_idle = True  # a fork may be waiting for this with the lock
        with _fork_lock:
            super().close()
            self.file.is_closed = True
            _connections.discard(self)


def is_old_file_in_use(path: str) -> bool:
    """Return whether this process is still working on an earlier file of this absolute path."""
    own = (file for file in _in_use.copy() if file.path == path and file.pid == os.getpid())
    return any(file.is_old() for file in own)


def follow_file(engine: sa.Engine, path: str) -> None:
    """Make a pool reconnect when its file is replaced, and never create a deleted one again."""
    existed = False
    _register_fork_hooks()

    @sa.event.listens_for(engine, "do_connect")
    def identify(_dialect: object, record: Any, _args: object, options: dict[str, Any]) -> None:
        nonlocal existed
        release(None, record)
        file = record.record_info[FILE] = _PooledFile(path)
        options.update(factory=partial(_Connection, file), check_same_thread=False)
        if existed and file.identity is None:
            raise FileNotFoundError("the file was deleted")
        if is_old_file_in_use(path):
            raise OSError("the file was replaced")
        existed = file.identity is not None

    @sa.event.listens_for(engine, "checkout")
    def acquire(_connection: object, record: Any, _proxy: object) -> None:
        file = record.record_info[FILE]
        if file.is_idle:
            while not _fork_lock.acquire(blocking=False):
                await_only(asyncio.sleep(_RETRY_SECONDS))  # the fork may be waiting for this loop
            file.is_idle, file.thread = False, threading.get_ident()
            _fork_lock.release()
        if file.is_closed or not file.acquire():
            raise sa.exc.DisconnectionError

    @sa.event.listens_for(engine, "detach")  # a connection that was never returned
    def release(_connection: object, record: Any) -> None:
        if file := record.record_info.get(FILE):
            file.release()

    @sa.event.listens_for(engine, "checkin")
    def check_in(connection: object | None, record: Any) -> None:
        release(connection, record)
        if connection is not None:  # an invalidated one may still run a statement until it closes
            record.record_info[FILE].is_idle = True


@cache
def _register_fork_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        release = _fork_lock.release
        os.register_at_fork(before=_close_all, after_in_parent=release, after_in_child=release)


def _close_all() -> None:
    _fork_lock.acquire()
    deadline = time.monotonic() + _FORK_WAIT_SECONDS
    for connection in [one for one in _connections if one.file.pid == os.getpid()]:
        file = connection.file
        if file.thread not in (None, threading.get_ident()):
            while not file.is_idle and time.monotonic() < deadline:
                time.sleep(_RETRY_SECONDS)
            file.thread = None  # it may be waiting for the caller, who may fork many times
        if file.is_idle:
            connection.close()
        else:
            warn_of_open_connection(file.path)


def _identify_file(path: str) -> tuple[int, int] | None:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
