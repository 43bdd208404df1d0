"""Notices commits to a SQLite file, and reads it without keeping a connection.

A connection that stays open keeps the WAL from being folded into the file, so copies miss commits.
And if the application opens and closes that file itself, the process loses its POSIX locks, and
another process deletes the WAL that is in use. So every read here opens, reads and closes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate._internal.forking import ForkGuard
from tidegate.backends.sql.sqlite_file import OpenedFile, is_old_file_in_use
from tidegate.backends.sql.sqlite_library import find_library, translate_error
from tidegate.backends.sql.sqlite_process import ReadingProcess, fetch_row

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


_LOG: Final = logging.getLogger("tidegate.events")

_SLOWEST_SECONDS: Final = 5.0
_MAX_FAILURES: Final = 10


class _FileState(NamedTuple):
    inode: int
    size: int
    changed_ns: int


class SqliteWatcher:
    """Calls ``on_change`` in the event loop whenever the database may have a new commit.

    It polls the file's metadata, which takes no lock and does not wake the event loop. A commit
    becomes visible some time after it has changed the file, so each change is reported again at
    doubling intervals. That ends after 5 s, unless a WAL remains: its writer may be suspended.
    It never ends on Windows, which may update a file's timestamp only when the writer closes it.

    Args:
        path: the database.
        on_change: see above.
        interval: the seconds between polls.
        polls_itself: if false, one other thread calls `poll`. A wakeup costs more than a poll.
        isolates: in WAL mode, read from a child process; see ``sqlite_process.py``.
    """

    def __init__(
        self,
        path: str,
        on_change: Callable[[], None],
        interval: float,
        *,
        polls_itself: bool,
        isolates: bool = False,
    ) -> None:
        # Windows' locks belong to a handle, so a process cannot lose them and needs no child.
        self._isolates = isolates and sys.platform != "win32"  # cleared after `_MAX_FAILURES`
        self._failures = 0  # children that have failed since the last response from any
        self._child: ReadingProcess | None = None  # from the first read that has found WAL mode
        self._interval = interval
        self._polls_itself = polls_itself
        self._path = path
        self._wal = f"{path}-wal"
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._paused = self._stopping = False
        self._stopped = asyncio.Event()
        self._seen: object = None  # the state of both files at the last poll
        self._changed_at = self._report_at = self._poll_at = self._rest_until = 0.0  # monotonic
        threading.Thread(target=self._run, name="tidegate sqlite watcher", daemon=True).start()

    def set_paused(self, *, paused: bool) -> None:
        """Stop or continue polling. `read` works either way."""
        if paused != self._paused:
            self._paused = paused
            self._jobs.put(lambda: None)

    def rest(self, seconds: float) -> None:
        """Report changes only after this time."""
        self._rest_until = monotonic() + seconds

    def poll(self) -> float:
        """Poll if that is due, and return the seconds until the next time."""
        if self._paused:
            return math.inf
        if (now := monotonic()) >= self._poll_at:
            self._poll_at = now + self._interval
            if now >= self._rest_until:
                self._compare(now)
        return self._poll_at - now

    async def read(self, query: str, values: Mapping[str, Any]) -> Any:
        """Run `read_row` in the watcher's thread, which never needs the application's loop."""
        future: Future[Any] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(self._read(query, values))
                except Exception as error:  # noqa: BLE001 - raised in the caller
                    future.set_exception(error)

        self._jobs.put(run)
        return await asyncio.wrap_future(future)

    async def stop(self) -> None:
        """Wait for a read in progress, so that the caller may copy or delete the files."""
        self._stopping = True
        self._jobs.put(lambda: None)
        await self._stopped.wait()

    def _run(self) -> None:
        while not (self._stopping or self._loop.is_closed()):
            seconds = self.poll() if self._polls_itself else math.inf
            try:
                job = self._jobs.get(timeout=None if seconds == math.inf else seconds)
            except Empty:
                continue
            job()
        if self._child is not None:
            self._child.close()
        self._call_on_loop(self._stopped.set)

    def _read(self, query: str, values: Mapping[str, Any]) -> Any:
        if not self._isolates:
            return read_row(self._path, query, values)
        if (child := self._child) is not None:
            try:
                response = child.read_row(query, values)
            except OSError as error:
                self._child = None
                self._count_failure(error)
                child.close()
            else:
                self._failures = 0
                return response
        query = f"SELECT *, (SELECT * FROM pragma_journal_mode) FROM ({query})"  # noqa: S608
        *row, journal_mode = read_row(self._path, query, values)
        if journal_mode == "wal" and self._isolates:
            try:
                with _get_fork_guard(os.getpid()).lock:
                    self._child = ReadingProcess(self._path)
            except OSError as error:  # perhaps only a passing lack of memory or descriptors
                self._count_failure(error)
        return row

    def _count_failure(self, error: OSError) -> None:
        self._failures += 1
        if self._failures >= _MAX_FAILURES:
            self._isolates = False
            _LOG.warning(
                "Tidegate cannot run its Python child process (%s), so it reads %r from this "
                "process. If your application also opens that file with open(), SQLite can lose "
                "commits. Serve a copy from VACUUM INTO instead, or fix the cause and restart.",
                error,
                self._path,
            )

    def _compare(self, now: float) -> None:
        wal = _read_state(self._wal, is_wal=True)
        if (state := (_read_state(self._path, is_wal=False), wal)) != self._seen:
            self._seen = state
            self._changed_at = now
            self._report_at = now
        if now < self._report_at:
            return
        age = now - self._changed_at
        if age > _SLOWEST_SECONDS and wal is None and sys.platform != "win32":
            self._report_at = math.inf
        else:
            self._report_at = now + min(age, _SLOWEST_SECONDS)
        self._call_on_loop(self._on_change)

    def _call_on_loop(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(function)


def read_row(
    path: str,
    query: str,
    values: Mapping[str, Any],
    options: Literal["mode=ro", "mode=rw"] = "mode=ro",
) -> Any:
    """Run `fetch_row` in this process, where forks and connections to a newer file wait for it."""
    file = OpenedFile(path)

    def is_replaced() -> bool:
        return is_old_file_in_use(path) or not file.acquire()

    connect = find_library(path).connection_class
    with _get_fork_guard(os.getpid()).lock:
        try:
            return fetch_row(path, query, values, is_replaced, connect=connect, options=options)
        except Exception as error:  # noqa: BLE001 - each copy of SQLite has its own exceptions
            raise translate_error(error) from None
        finally:
            file.release()


@cache
def _get_fork_guard(_pid: int) -> ForkGuard:
    """Return the guard through which a fork waits for this process's read in progress."""
    return ForkGuard(Path("a SQLite database"), lambda: None)


def _read_state(path: str, *, is_wal: bool) -> _FileState | None:
    try:
        found = os.stat(path)  # noqa: PTH116 - half the cost of `Path.stat`
    except OSError:
        return None
    if not is_wal:  # unlike the modification time, no copy can preserve this one
        return _FileState(found.st_ino, found.st_size, max(found.st_ctime_ns, found.st_mtime_ns))
    # Any reader creates an empty WAL, and under root it sets the WAL's owner.
    return _FileState(found.st_ino, found.st_size, found.st_mtime_ns) if found.st_size else None
