"""Notices other processes' commits on SQLite, which has no notifications.

A thread polls ``PRAGMA data_version``. That costs a small fraction of a statement through
SQLAlchemy and aiosqlite, and does not wake the event loop. It never writes or waits for a lock.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.backends.sql.sqlite_file import OpenedFile, is_old_file_in_use
from tidegate.forking import ForkGuard

if TYPE_CHECKING:
    from collections.abc import Callable


_SUMMARY: Final = """
SELECT (SELECT max(id) FROM tidegate_outbox WHERE status = 'pending'),
    (SELECT max(id) FROM tidegate_outbox WHERE status = 'delayed'),
    (SELECT group_concat(relay || name || slots || role || destination) FROM tidegate_outbox_claim)
"""
_STOP: Final = 0.0


class Summary(NamedTuple):
    """The parts of the database whose changes give a relay work."""

    last_pending: int | None = None
    last_delayed: int | None = None
    claims: str | None = None


class SqliteWatcher:
    """Calls ``on_change`` in the event loop, with the old and the new summary. It starts paused.

    It ignores errors. The relay's slower polls report them, and find whatever it misses.
    """

    def __init__(self, path: str, on_change: Callable[[Summary, Summary], None]) -> None:
        self.summary = Summary()
        self._path = Path(path)
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._interval: float | None = None
        self._intervals: SimpleQueue[float | None] = SimpleQueue()  # its changes, for the thread
        self._stopped = asyncio.Event()
        self._connection: sqlite3.Connection | None = None
        self._file = OpenedFile(path)  # the connection's
        self._version = None  # the connection's `data_version` of `summary`
        threading.Thread(target=self._run, name="tidegate sqlite watcher", daemon=True).start()

    def set_interval(self, seconds: float | None) -> None:
        """Set the time between polls. ``None`` pauses them."""
        if seconds != self._interval:
            self._interval = seconds
            self._intervals.put(seconds)

    async def stop(self) -> None:
        """Close the connection, so that the caller may copy or delete the database's files."""
        self.set_interval(_STOP)
        await self._stopped.wait()

    def _run(self) -> None:
        guard, interval = ForkGuard(self._path, self._disconnect), None
        while interval != _STOP and not self._loop.is_closed():
            with guard.lock, suppress(sqlite3.Error):
                self._poll_current_file()
            with suppress(Empty):
                interval = self._intervals.get(timeout=interval)
        with guard.lock:
            self._disconnect()
            guard.remove()
        self._call_on_loop(self._stopped.set)

    def _poll_current_file(self) -> None:
        """Poll the file that is at the path now; see ``sqlite_file.py``."""
        if not self._file.acquire():
            self._disconnect()
            if not is_old_file_in_use(self._file.path):
                self._file = OpenedFile(self._file.path)  # for the next poll
            return
        try:
            if self._connection is None:
                uri = f"{self._path.as_uri()}?mode=rw"
                self._connection = sqlite3.connect(
                    uri, timeout=0, uri=True, check_same_thread=False
                )
            self._poll(self._connection)
        finally:
            self._file.release()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = self._version = None

    def _poll(self, connection: sqlite3.Connection) -> None:
        ((version,),) = connection.execute("PRAGMA data_version")
        if version != self._version:
            (row,) = connection.execute(_SUMMARY)
            previous, self.summary, self._version = self.summary, Summary(*row), version
            if self.summary != previous:
                self._call_on_loop(self._on_change, previous, self.summary)

    def _call_on_loop(self, function: Callable[..., None], *args: Summary) -> None:
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(function, *args)
