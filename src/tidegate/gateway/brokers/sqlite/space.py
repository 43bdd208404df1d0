"""Free-space checks that keep a history file recoverable when its disk fills up.

In WAL mode a delete needs room in the log, and emptying the log needs room in the database. A
database that has taken the last block can do neither, so publishes stop shortly before that.
"""

from __future__ import annotations

import math
import os
import shutil
import sqlite3
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

    from tidegate.gateway.brokers.sqlite.store import SqliteStore


_MIB: Final = 1024 * 1024
_AMPLE_BYTES: Final = 256 * _MIB
"""With this much available, writes rely on the last periodic measurement."""

_ITEM_BYTES: Final = 16 * 1024
"""Log space for the table and index pages that one event can modify."""


class DiskSpace:
    """Decides whether a write fits on the disk. Used by the writer thread only.

    Another program can fill the disk too. A `.reserve` file is then deleted, which frees enough
    space to open the database and delete expired events.

    Attributes:
        full: writes that add data are rejected until space is freed.
    """

    def __init__(self, path: Path) -> None:
        self.full = True  # until the first measurement shows enough space
        self._path = path
        self._reserve = path.with_name(path.name + ".reserve")
        self._reserve_bytes = _MIB
        self._available = 0.0

    def admit(self, store: SqliteStore, items: int, size: int) -> bool:
        """Check that `size` bytes fit in both the log and the database."""
        if self.full:
            return False
        needed = 2 * size + items * _ITEM_BYTES
        if self._available - needed < _AMPLE_BYTES:
            self.refresh(store, needed)
        if self._available < needed:
            return False
        self._available -= needed
        return True

    def refresh(self, store: SqliteStore, needed: int = 0) -> None:
        """Measure free space and update `full`, truncating the log if space is short."""
        self._measure(store)
        # The margin keeps readiness from flapping, and one huge write from failing it.
        margin = 3 * self._reserve_bytes
        if self._available < (margin if self.full else needed):
            self.release_reserve_if_needed()
            with suppress(sqlite3.OperationalError):  # the database may have no room to grow
                store.checkpoint("TRUNCATE")
            self._measure(store)
        if self._available >= margin:
            self.full = False
            self._create_reserve()
        elif self._available < needed:
            self.full = True

    def release_reserve_if_needed(self) -> None:
        """Delete the reserve file if the disk has almost no space left."""
        with suppress(OSError):
            if self._free_bytes() < self._reserve_bytes:
                self._reserve.unlink()

    def _measure(self, store: SqliteStore) -> None:
        try:
            checkpoint_growth = max(store.size() - self._path.stat().st_size, 0)
            self._available = self._free_bytes() - checkpoint_growth - 2 * self._reserve_bytes
        except OSError:
            self._available = math.inf  # the write itself will report what is wrong

    def _free_bytes(self) -> float:
        if sys.platform == "win32":
            return shutil.disk_usage(self._path.parent).free
        disk = os.statvfs(self._path.parent)
        if not disk.f_blocks:  # the file system does not report a size
            return math.inf
        self._reserve_bytes = min(_MIB, disk.f_blocks * disk.f_frsize // 16)
        return (disk.f_bavail if os.geteuid() else disk.f_bfree) * disk.f_frsize

    def _create_reserve(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with suppress(OSError), os.fdopen(os.open(self._reserve, flags, 0o600), "wb") as file:
            file.write(os.urandom(self._reserve_bytes))  # a file system may compress zeros
