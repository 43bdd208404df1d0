"""Keeps Tidegate from using a connection whose SQLite file was deleted or replaced.

Test suites do that while the relay runs. Such a connection finds the new database's journal by its
name, but looks for the writer's lock on the old file. So even a read takes the journal for that of
a crashed process and deletes it, and the application's commit fails with "disk I/O error".

A transaction that is already running cannot be stopped, and its commit deletes the journal by name
too. So new connections in this process, the application's included, wait until it has ended.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa

FILE: Final = "tidegate.file"  # a key of a pooled connection's `record_info`
_in_use: Final[set[OpenedFile]] = set()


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


def is_old_file_in_use(path: str) -> bool:
    """Return whether this process is still working on an earlier file of this absolute path."""
    own = (file for file in _in_use.copy() if file.path == path and file.pid == os.getpid())
    return any(file.is_old() for file in own)


def follow_file(engine: sa.Engine, path: str) -> None:
    """Make a pool reconnect when its file is replaced, and never create a deleted one again."""
    existed = False

    @sa.event.listens_for(engine, "do_connect")
    def identify(_dialect: object, record: Any, *_: object) -> None:
        nonlocal existed
        release(None, record)
        file = record.record_info[FILE] = OpenedFile(path)
        if existed and file.identity is None:
            raise FileNotFoundError("the file was deleted")
        if is_old_file_in_use(path):
            raise OSError("the file was replaced")
        existed = file.identity is not None

    @sa.event.listens_for(engine, "checkout")
    def acquire(_connection: object, record: Any, _proxy: object) -> None:
        if not record.record_info[FILE].acquire():
            raise sa.exc.DisconnectionError

    @sa.event.listens_for(engine, "checkin")
    def release(_connection: object, record: Any) -> None:
        if file := record.record_info.get(FILE):
            file.release()

    sa.event.listen(engine, "detach", release)  # a connection that was never returned


def _identify_file(path: str) -> tuple[int, int] | None:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
