"""Notices other processes' commits on SQLite, which has no notifications.

A thread polls ``PRAGMA data_version``. That costs a small fraction of a statement through
SQLAlchemy and aiosqlite, and does not wake the event loop. It never writes or waits for a lock.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Final, NamedTuple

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
        self._version = None  # the `data_version` of `summary`
        threading.Thread(target=self._run, name="tidegate sqlite watcher", daemon=True).start()

    def set_interval(self, seconds: float | None) -> None:
        """Set the time between polls. ``None`` pauses them."""
        if seconds != self._interval:
            self._interval = seconds
            self._intervals.put(seconds)

    def stop(self) -> None:
        """Make the thread close its connection and exit."""
        self.set_interval(_STOP)

    def _run(self) -> None:
        guard, interval, uri = ForkGuard(self._path), None, f"{self._path.as_uri()}?mode=rw"
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, timeout=0, uri=True)) as file:
            while interval != _STOP and not self._loop.is_closed():
                with guard.lock, suppress(sqlite3.Error):
                    self._poll(file)
                with suppress(Empty):
                    interval = self._intervals.get(timeout=interval)
        guard.remove()

    def _poll(self, connection: sqlite3.Connection) -> None:
        ((version,),) = connection.execute("PRAGMA data_version")
        if version != self._version:
            (row,) = connection.execute(_SUMMARY)
            previous, self.summary, self._version = self.summary, Summary(*row), version
            if self.summary != previous:
                with suppress(RuntimeError):  # the loop has closed
                    self._loop.call_soon_threadsafe(self._on_change, previous, self.summary)
