"""The writer and reader that run in the two threads of a SQLite broker."""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import GatewayError
from tidegate.gateway.brokers.sqlite.schema import FileLock, create_file, open_reader, open_writer
from tidegate.gateway.brokers.sqlite.space import DiskSpace
from tidegate.gateway.brokers.sqlite.store import ITEM_ERRORS, SqliteStore
from tidegate.gateway.brokers.sqlite.thread import Job, JobThread

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence
    from pathlib import Path

    from tidegate.gateway.brokers.sqlite.schema import Synchronous


_logger = logging.getLogger(__name__)

_SWEEP_SECONDS: Final = 10.0
_SWEEP_STEP_SECONDS: Final = 0.1
_FULL_SWEEP_SECONDS: Final = 1.0
_REOPEN_SECONDS: Final = 1.0
_LOG_SECONDS: Final = 10.0


class Writer:
    """Commits queued jobs in groups and deletes expired data between them.

    After an I/O error the writer closes the file and rejects jobs until it can reopen it.

    Args:
        path: the history file.
        synchronous: see `SqliteBroker`.
        clock: returns Unix time.
        random_bytes: returns the given number of random bytes.
        subscribed: channels whose epoch and head must not expire.
        on_availability: called with `False` when the file fails and `True` when it is reopened.
    """

    _payload_copies = 1

    def __init__(
        self,
        path: Path,
        synchronous: Synchronous,
        *,
        clock: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        subscribed: Container[str],
        on_availability: Callable[[bool], None],
    ) -> None:
        self._path = path
        self._subscribed = subscribed
        self._on_availability = on_availability
        self._synchronous = synchronous
        self._clock = clock
        self._random_bytes = random_bytes
        self._lock: FileLock | None = None
        self._store: SqliteStore | None = None
        self._problem = ""
        self._identity: tuple[int, int] | None = None
        self._next_sweep = 0.0
        self._next_open = 0.0
        self._next_log = 0.0
        self._space = DiskSpace(path)
        self._failing_until = 0.0

    @property
    def writable(self) -> bool:
        """Whether a publish is expected to succeed. Safe to read from any thread."""
        return (
            self._store is not None and not self._space.full and monotonic() >= self._failing_until
        )

    def open(self) -> None:
        """Create, lock and open the file; see `SqliteBroker.start`."""
        create_file(self._path)
        self._lock = FileLock(self._path)
        self._space.refresh(self._open_store())
        self._next_sweep = monotonic() + _SWEEP_STEP_SECONDS

    def close(self) -> None:
        """Close the file and release its lock."""
        if self._store is not None:
            self._store.close()
        if self._lock is not None:
            self._lock.release()

    def do(self, jobs: Sequence[Job]) -> list[Any]:
        """Call `work(store, now)` for each job, in one transaction if disk space allows."""
        self._disconnect_if_lost()
        if self._store is None and not self._try_reopen():
            return self._failed(jobs, certain=True)
        try:
            fits = self._fits(jobs)
        except sqlite3.Error as error:
            self._handle_error(error)
            return self._failed(jobs, certain=True)
        if not fits and len(jobs) > 1:
            # Some of the jobs may fit. The halves run one after the other, which keeps the order.
            middle = len(jobs) // 2
            return self.do(jobs[:middle]) + self.do(jobs[middle:])
        if not fits:
            self._report_full()
            return self._failed(jobs, certain=True)
        try:
            return self._transaction(jobs, isolated=False)
        except ITEM_ERRORS:
            # Retry with savepoints, so only the invalid item fails.
            return self._transaction(jobs, isolated=True)

    def idle(self) -> float:
        """Run a cleanup step or try to reopen the file, if either is due."""
        now = monotonic()
        if self._store is None:
            return _REOPEN_SECONDS if self._try_reopen() else max(self._next_open - now, 0.01)
        if now >= self._next_sweep:
            self._next_sweep = now + self._sweep(self._store)
        return self._next_sweep - now

    def _fits(self, jobs: Sequence[Job]) -> bool:
        """Check for disk space. Jobs without a size, such as deletes, are always attempted."""
        assert self._store is not None  # noqa: S101 - opened by do()
        size = self._payload_copies * sum(job.size for job in jobs)
        return not size or self._space.admit(self._store, sum(job.items for job in jobs), size)

    def _report_full(self) -> None:
        self._log_failure("the disk is full; free some space or delete channel histories")
        self._next_sweep = min(self._next_sweep, monotonic() + _FULL_SWEEP_SECONDS)

    def _sweep(self, store: SqliteStore) -> float:
        """Run one cleanup step and return the seconds until the next."""
        try:
            self._space.refresh(store)
            if self._space.full:
                return self._reclaim(store)
            swept = store.sweep(self._clock(), keep=self._subscribed)
            done = store.vacuum() and swept
        except sqlite3.Error as error:
            self._handle_error(error)
            return _SWEEP_SECONDS
        return _SWEEP_SECONDS if done else _SWEEP_STEP_SECONDS

    def _reclaim(self, store: SqliteStore) -> float:
        """Clean up a full disk without pausing, in transactions small enough to fit."""
        self._report_full()
        done = store.vacuum(disk_full=True) and store.sweep(
            self._clock(), keep=self._subscribed, limit=32, rows=16
        )
        return _FULL_SWEEP_SECONDS if done else 0.0

    def _transaction(self, jobs: Sequence[Job], *, isolated: bool) -> list[Any]:
        store = self._store
        assert store is not None  # noqa: S101 - opened by do()
        now = self._clock()
        committing = False
        try:
            store.begin(isolated=isolated)
            try:
                outcomes = [_run_job(job, store, now, isolated=isolated) for job in jobs]
                store.flush()
                committing = True
                store.commit()
            except BaseException:
                store.rollback()
                raise
        except ITEM_ERRORS:
            raise
        except sqlite3.Error as error:
            self._handle_error(error)
            # A commit that reports an error may still have reached the disk, unless the error is
            # that it did not get the lock.
            wrote_nothing = not committing or _code(error) == sqlite3.SQLITE_BUSY
            return self._failed(jobs, certain=wrote_nothing)
        # Jobs without a size can succeed on a full disk, so only the others show a recovery.
        if any(job.size for job in jobs):
            self._failing_until = 0.0
        return outcomes

    def _failed(self, jobs: Sequence[Job], *, certain: bool) -> list[Any]:
        return [JobThread.failure(self._problem, certain=certain)] * len(jobs)

    def _handle_error(self, error: sqlite3.Error) -> None:
        """Log the error, and close the connection unless the error is temporary."""
        # A full disk or another program's lock is temporary and leaves the connection usable.
        if _code(error) in {sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
            self._log_failure(str(error))
            # This expires because a node that is not ready may get no publish that clears it.
            self._failing_until = monotonic() + _SWEEP_SECONDS
            self._next_sweep = min(self._next_sweep, monotonic() + _FULL_SWEEP_SECONDS)
        else:
            self._disconnect(str(error))

    def _log_failure(self, reason: str) -> None:
        problem = f"the history file {self._path} cannot be written: {reason}"
        now = monotonic()
        # Every publish hits the same error, so rate-limit the log.
        if problem != self._problem or now >= self._next_log:
            self._next_log = now + _LOG_SECONDS
            _logger.error("%s", problem)
        self._problem = problem

    def _disconnect_if_lost(self) -> None:
        if self._store is not None and _is_lost(self._path, self._identity):
            # Writes to an unlinked file would be lost when the process exits.
            self._disconnect("it was removed, replaced or emptied")

    def _disconnect(self, reason: str) -> None:
        self._log_failure(reason)
        if self._store is not None:
            self._store.close()
            self._store = None
            self._next_open = monotonic() + _REOPEN_SECONDS
            self._on_availability(False)

    def _try_reopen(self) -> bool:
        now = monotonic()
        if now < self._next_open:
            return False
        try:
            self._open_store().probe()
        except (sqlite3.Error, GatewayError, ValueError) as error:
            self._problem = f"the history file {self._path} cannot be written: {error}"
            if self._store is not None:
                self._store.close()
                self._store = None
            self._next_open = monotonic() + _REOPEN_SECONDS
            return False
        _logger.info("the history file %s can be written again", self._path)
        self._on_availability(True)
        return True

    def _open_store(self) -> SqliteStore:
        self._space.release_reserve_if_needed()
        connection = open_writer(self._path, self._synchronous)
        self._identity = _identity(self._path)
        self._store = self._create_store(connection)
        with contextlib.suppress(sqlite3.DatabaseError):  # a full or damaged file may be readable
            self._store.read_checkpoint("")
        return self._store

    def _create_store(self, connection: sqlite3.Connection) -> SqliteStore:
        return SqliteStore(connection, random_bytes=self._random_bytes)


class Reader:
    """Runs each read job in its own transaction."""

    def __init__(self, path: Path, clock: Callable[[], float]) -> None:
        self._path = path
        self._clock = clock
        self._next_log = 0.0
        self._connection: sqlite3.Connection | None = None
        self._identity: tuple[int, int] | None = None

    def open(self) -> None:
        """Open the file, which the writer has created."""
        self._connect()

    def close(self) -> None:
        """Close the file."""
        self._disconnect()

    def _connect(self) -> None:
        self._connection = open_reader(self._path)
        self._identity = _identity(self._path)

    def _disconnect(self) -> None:
        if self._connection is not None:
            with contextlib.suppress(sqlite3.Error):
                self._connection.close()
            self._connection = None

    def idle(self) -> float:
        """Do nothing."""
        return 3600.0

    def do(self, jobs: Sequence[Job]) -> list[Any]:
        """Call `work(connection, now)` for each job."""
        return [self._read(job) for job in jobs]

    def _read(self, job: Job) -> Any:
        try:
            if self._connection is not None and _is_lost(self._path, self._identity):
                # Follow the writer to the file that is now at this path.
                self._disconnect()
            if self._connection is None:
                self._connect()
            connection = self._connection
            assert connection is not None  # noqa: S101 - just opened
            connection.execute("BEGIN")
            try:
                return job.work(connection, self._clock())
            finally:
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
        except ITEM_ERRORS as error:
            return error
        except sqlite3.Error as error:
            problem = f"the history file {self._path} cannot be read: {error}"
            if monotonic() >= self._next_log:  # periodic jobs repeat the error
                self._next_log = monotonic() + _LOG_SECONDS
                _logger.error("%s", problem)  # noqa: TRY400 - a traceback adds nothing
            self._disconnect()
            return JobThread.failure(problem, certain=True)


def _run_job(job: Job, store: SqliteStore, now: float, *, isolated: bool) -> Any:
    try:
        if not isolated:
            return job.work(store, now)
        with store.savepoint():
            return job.work(store, now)
    except GatewayError as error:
        return error
    except ITEM_ERRORS as error:
        if not isolated:
            raise
        return error


def _identity(path: Path) -> tuple[int, int] | None:
    """Return the device and inode, or `None` if the file is missing."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _is_lost(path: Path, identity: tuple[int, int] | None) -> bool:
    """Check whether an open file was deleted, replaced or truncated."""
    try:
        found = path.stat()
    except OSError:
        return True
    # An initialized database is never empty.
    return (found.st_dev, found.st_ino) != identity or found.st_size == 0


def _code(error: sqlite3.Error) -> int:
    """Return the primary SQLite result code, or 0 if the error has none."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF
