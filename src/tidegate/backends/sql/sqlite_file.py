"""Keeps Tidegate from using a connection whose SQLite file was deleted or replaced.

Test suites do that while the relay runs. Such a connection finds the new database's journal by its
name, but looks for the writer's lock on the old file. So even a read takes the journal for that of
a crashed process and deletes it, and the application's commit fails with "disk I/O error".
"""

from __future__ import annotations

import os
from typing import Any, Final

import sqlalchemy as sa

_IDENTITY: Final = "tidegate.file"  # a key of a pooled connection's `info`


def identify_file(path: str | os.PathLike[str]) -> tuple[int, int] | None:
    """Return the device and inode, or `None` if the file is missing."""
    try:
        found = os.stat(path)  # noqa: PTH116 - also takes a string
    except OSError:
        return None
    return found.st_dev, found.st_ino


def follow_file(engine: sa.Engine, path: str) -> None:
    """Make a pool reconnect when its file is replaced, and never create a deleted one again."""
    opened = False

    @sa.event.listens_for(engine, "do_connect")
    def require_file(*_: object) -> None:
        if opened and identify_file(path) is None:
            raise FileNotFoundError("the file was deleted")

    @sa.event.listens_for(engine, "connect", insert=True)
    def identify(_connection: object, record: Any) -> None:
        nonlocal opened
        opened, record.info[_IDENTITY] = True, identify_file(path)

    @sa.event.listens_for(engine, "checkout")
    def check(_connection: object, record: Any, _proxy: object) -> None:
        if record.info[_IDENTITY] != identify_file(path):
            raise sa.exc.DisconnectionError
