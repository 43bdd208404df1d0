"""Keeps Tidegate's connections from harming the application after a file's replacement or a fork.

Test suites replace the file while the relay runs. An old connection finds the new journal by its
name, but looks for the writer's lock on the old file. So even a read takes the journal for that of
a crashed process and deletes it, and the application's commit fails with "disk I/O error".

A transaction that is already running cannot be stopped, and its commit deletes the journal by name
too. So new connections in this process, the application's included, wait until it has ended.

A fork also waits, and the child then closes the idle connections (see ``forking.py``). Otherwise
its own would take no lock on a file in WAL mode, and the parent's last one would delete their WAL.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.util import await_only

from tidegate.forking import ForkGuard

FILE: Final = "tidegate.file"  # a key of a pooled connection's `record_info`
_FORK_WAIT_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.001
_in_use: Final[set[OpenedFile]] = set()
_fork_lock: Final = threading.RLock()  # held during a fork, so that no pool starts another use


class OpenedFile:
    """The file that a connection leads to. Create it before connecting."""

    def __init__(self, path: str) -> None:
        self.path, self.identity, self.pid = path, _identify_file(path), os.getpid()
        self.thread: int | None = None  # of the current use; `None` once a fork has given up on it

    def is_old(self) -> bool:
        """Return whether the path has since lost its file, or got another."""
        return _identify_file(self.path) != self.identity

    def acquire(self) -> bool:
        """Return whether the connection may be used. If so, call `release` afterwards."""
        self.thread = threading.get_ident()
        _in_use.add(self)  # before the check, so that a connection to a newer file waits
        if is_old := self.is_old():
            self.release()
        return not is_old

    def release(self) -> None:
        """End a use."""
        _in_use.discard(self)


class _Connection(sqlite3.Connection):
    """A connection that a forked process closes."""

    def __init__(self, path: str, *args: Any, **options: Any) -> None:
        self._path = path
        guard = ForkGuard(Path(path), self._close_in_child)
        self._guard: ForkGuard | None = guard
        with guard.lock:
            try:
                super().__init__(path, *args, **options)
            except BaseException:
                guard.remove()
                raise

    def close(self) -> None:
        if guard := self._guard:
            with guard.lock:
                super().close()
                self._guard = None
                guard.remove()

    def _close_in_child(self) -> None:
        self._guard = None
        # Closing one that is in use would roll back the parent's transaction.
        if not any(file.path == self._path for file in _in_use):
            with suppress(sqlite3.Error):  # it was not open yet
                super().close()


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
        options.update(factory=_Connection, check_same_thread=False)
        release(None, record)
        file = record.record_info[FILE] = OpenedFile(path)
        if existed and file.identity is None:
            raise FileNotFoundError("the file was deleted")
        if is_old_file_in_use(path):
            raise OSError("the file was replaced")
        existed = file.identity is not None

    @sa.event.listens_for(engine, "checkout")
    def acquire(_connection: object, record: Any, _proxy: object) -> None:
        while not _fork_lock.acquire(blocking=False):
            await_only(asyncio.sleep(_RETRY_SECONDS))  # the fork may be waiting for this loop
        try:
            if not record.record_info[FILE].acquire():
                raise sa.exc.DisconnectionError
        finally:
            _fork_lock.release()

    @sa.event.listens_for(engine, "checkin")
    def release(_connection: object, record: Any) -> None:
        if file := record.record_info.get(FILE):
            file.release()

    sa.event.listen(engine, "detach", release)  # a connection that was never returned


@cache
def _register_fork_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        release = _fork_lock.release
        os.register_at_fork(
            before=_wait_until_idle, after_in_parent=release, after_in_child=release
        )


def _wait_until_idle() -> None:
    _fork_lock.acquire()
    deadline = time.monotonic() + _FORK_WAIT_SECONDS
    for file in _in_use.copy():
        if file.pid == os.getpid() and file.thread not in (None, threading.get_ident()):
            while file in _in_use and time.monotonic() < deadline:
                time.sleep(_RETRY_SECONDS)
            file.thread = None  # it may be waiting for the caller, who may fork many times


def _identify_file(path: str) -> tuple[int, int] | None:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
