"""Keeps Tidegate's connections from harming the application after a file's replacement or a fork.

Test suites replace the file while the relay runs. An old connection finds the new journal by its
name, but looks for the writer's lock on the old file. So even a read takes the journal for that of
a crashed process and deletes it, and the application's commit fails with "disk I/O error".

A transaction that is already running cannot be stopped, and its commit deletes the journal by name
too. So new connections in this process, the application's included, wait until it has ended.

A fork also waits until Tidegate's connections have closed; ``_internal/forking.py`` explains why.
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast
from weakref import WeakSet

from tidegate._internal.clock import monotonic
from tidegate._internal.forking import warn_of_open_connection
from tidegate.backends.sql.sqlite_library import find_library
from tidegate.backends.sql.sqlite_wal import close_connection, close_read_only

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterator

    from sqlalchemy import Engine

FILE: Final = "tidegate.file"  # a key of a pooled connection's `record_info`
_FORK_WAIT_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.001
_in_use: Final[set[OpenedFile]] = set()
_connections: Final[WeakSet[_Connection]] = WeakSet()  # grows under `_fork_lock`
_fork_lock: Final = threading.RLock()  # held during a fork, so that no connection opens
_read_only: Final = ContextVar("tidegate_read_only", default=False)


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


class _Connection:
    """A connection that does not open during a fork, and that a fork can wait for.

    `build_factory` combines it with the connection class of a copy of SQLite.
    """

    def __init__(
        self, file: OpenedFile, thread: int, name: str, *args: Any, **options: Any
    ) -> None:
        self.file = file
        self._is_read_only = str(name).endswith("?mode=ro")
        self.is_closed = False
        self.thread: int | None = thread  # of its event loop; `None` once a fork has given up on it
        with _fork_lock:
            super().__init__(name, *args, **options)  # type: ignore[call-arg]
            _connections.add(self)

    def close(self) -> None:
        close = super().close  # type: ignore[misc]
        _, connection_class = type(self).__bases__  # see `_combine`
        if self.is_closed or self.file.is_old():  # the path leads to another file's WAL
            close()
        elif self._is_read_only:
            connection = cast("sqlite3.Connection", self)
            close_read_only(self.file.path, connection, close, connection_class)
        else:
            close_connection(self.file.path, close, connection_class)
        self.is_closed = True


def build_factory(file: OpenedFile) -> Callable[..., sqlite3.Connection]:
    """Return the ``factory`` argument of `sqlite3.connect` for an application's database."""
    base: type = find_library(file.path).connection_class
    return partial(_combine(base), file, threading.get_ident())


@cache
def _combine(connection_class: type) -> type:
    return type("Connection", (_Connection, connection_class), {})


def is_old_file_in_use(path: str) -> bool:
    """Return whether this process is still working on an earlier file of this absolute path."""
    own = (file for file in _in_use.copy() if file.path == path and file.pid == os.getpid())
    return any(file.is_old() for file in own)


def open_with_library(engine: Engine, path: str) -> None:
    """Make a synchronous engine use the application's copy of SQLite, and keep others' WALs."""
    import sqlalchemy as sa  # noqa: PLC0415 - see `follow_file`

    @sa.event.listens_for(engine, "do_connect")
    def choose(_dialect: object, _record: object, _args: object, options: dict[str, Any]) -> None:
        options["factory"] = build_factory(OpenedFile(path))


@contextmanager
def request_read_only() -> Iterator[None]:
    """Make the engines of `follow_file` open read-only connections; `fetch_row` says why."""
    token = _read_only.set(True)
    try:
        yield
    finally:
        _read_only.reset(token)


def is_read_only_requested() -> bool:
    """Return whether the caller runs inside `request_read_only`."""
    return _read_only.get()


def follow_file(engine: Engine, path: str) -> None:
    """Keep an unpooled engine off a replaced file, and never create a deleted one again."""
    import sqlalchemy as sa  # noqa: PLC0415 - a Django process that only writes needs none

    existed = False
    _register_fork_hooks()

    @sa.event.listens_for(engine, "do_connect")
    def identify(_dialect: object, record: Any, args: list[Any], options: dict[str, Any]) -> None:
        nonlocal existed
        release(None, record)
        file = record.record_info[FILE] = OpenedFile(path)
        options.update(factory=build_factory(file), check_same_thread=False)
        if existed and file.identity is None:
            raise FileNotFoundError("the file was deleted")
        if is_old_file_in_use(path):
            raise OSError("the file was replaced")
        existed = file.identity is not None
        if existed:  # it may be deleted before the connection's thread opens it
            mode = "ro" if is_read_only_requested() else "rw"
            args[0] = f"{Path(path).as_uri()}?mode={mode}"
            options["uri"] = True

    @sa.event.listens_for(engine, "checkout")
    def acquire(_connection: object, record: Any, _proxy: object) -> None:
        if not record.record_info[FILE].acquire():
            raise sa.exc.DisconnectionError

    @sa.event.listens_for(engine, "checkin")
    @sa.event.listens_for(engine, "detach")  # a connection that was never returned
    def release(_connection: object, record: Any) -> None:
        if file := record.record_info.get(FILE):
            file.release()


@cache
def _register_fork_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        release = _fork_lock.release
        os.register_at_fork(before=_wait_for_all, after_in_parent=release, after_in_child=release)


def _wait_for_all() -> None:
    _fork_lock.acquire()
    deadline = monotonic() + _FORK_WAIT_SECONDS
    for connection in [opened for opened in _connections if opened.file.pid == os.getpid()]:
        if connection.thread not in (None, threading.get_ident()):
            while not connection.is_closed and monotonic() < deadline:
                time.sleep(_RETRY_SECONDS)
            connection.thread = None  # it may be waiting for the caller, who may fork many times
        if not connection.is_closed:
            warn_of_open_connection(connection.file.path)


def _identify_file(path: str) -> tuple[int, int] | None:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
