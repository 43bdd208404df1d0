"""The writer and reader of a history file that several processes have open."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.forking import ForkGuard, is_inherited
from tidegate.errors import BrokerUnavailable, ConfigError, GatewayError
from tidegate.gateway.brokers.sqlite.schema import FileLock, create_file, read_pragma
from tidegate.gateway.brokers.sqlite.shared_files import lock_for_setup, require_local_disk
from tidegate.gateway.brokers.sqlite.shared_store import SHARED_TABLES, SharedStore, read_log_end
from tidegate.gateway.brokers.sqlite.workers import Reader, Writer

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from tidegate.gateway.brokers.sqlite.shared_store import LogCursor
    from tidegate.gateway.brokers.sqlite.store import SqliteStore
    from tidegate.gateway.brokers.sqlite.thread import Job


_UNTIL_NEXT_JOB: Final = 3600.0


class SharedWriter(Writer):
    """Also creates the file again if it is deleted.

    Attributes:
        database: the application's database, if the file belongs to one. Set it before `open`.
        asleep: whether sweeps are paused.
    """

    database: Path | None = None
    asleep = False
    _closed_for_fork = False
    _payload_copies = 2  # one is in the log

    def open(self) -> None:
        """See `Writer.open`."""
        self._guard = ForkGuard(self._path, self._close_for_fork)
        if is_inherited(self._path):
            raise ConfigError(
                f"this process was forked while its parent used the history file {self._path}; "
                "start Tidegate only in the workers, as with uWSGI's lazy-apps"
            )
        require_local_disk(self._path)
        with self._guard.lock:
            self._space.refresh(self._open_store())

    def close(self) -> None:
        """See `Writer.close`."""
        with self._guard.lock:
            super().close()
            self._guard.remove()

    def do(self, jobs: Sequence[Job]) -> list[Any]:
        """See `Writer.do`."""
        with self._guard.lock:
            self._reopen_after_fork()
            return super().do(jobs)

    def idle(self) -> float:
        """See `Writer.idle`."""
        if self.asleep:
            return _UNTIL_NEXT_JOB
        with self._guard.lock:
            self._reopen_after_fork()
            return super().idle()

    def _close_for_fork(self) -> None:
        """Keep the closed store in place, because the file stays `writable`."""
        if self._store is not None:
            self._store.close()
            self._closed_for_fork = True

    def _reopen_after_fork(self) -> None:
        if self._closed_for_fork:
            self._closed_for_fork = False
            self._disconnect_if_lost()
            if (closed := self._store) is not None:
                try:
                    # Starting over after each fork, a sweep might never reach the last channels.
                    self._open_store().sweep_position = closed.sweep_position
                except (sqlite3.Error, GatewayError, ValueError) as error:
                    self._disconnect(str(error))

    def _open_store(self) -> SqliteStore:
        # A deleted file is created again, but not once what it belongs to has been deleted too.
        was_opened = self._identity is not None
        if was_opened and not (self.database or self._path.parent).exists():
            raise BrokerUnavailable("its database or folder was deleted")
        with lock_for_setup(self._path, self.database):
            # Again after each failure, because the lock file may have been deleted too.
            previous = self._lock
            self._lock = FileLock(self._path, shared=True)
            if previous is not None:
                previous.release()
            create_file(self._path)  # reports a lack of permissions
            return super()._open_store()

    def _create_store(self, connection: sqlite3.Connection) -> SqliteStore:
        try:
            connection.executescript(SHARED_TABLES)
        except BaseException:
            connection.close()
            raise
        return SharedStore(connection, random_bytes=self._random_bytes)


class SharedReader(Reader):
    """Polls for new log entries between its jobs, so an idle event loop is not woken.

    Args:
        path: the history file.
        clock: returns Unix time.
        interval: returns the seconds between polls. A new value applies after the next job.
        on_entries: called in the reader's thread.
    """

    def __init__(
        self,
        path: Path,
        clock: Callable[[], float],
        interval: Callable[[], float],
        on_entries: Callable[[], None],
    ) -> None:
        super().__init__(path, clock)
        self._interval = interval
        self._on_entries = on_entries
        self._version: tuple[sqlite3.Connection, int] | None = None  # each counts on its own
        self._end: LogCursor | None = None  # as last reported
        self._closed_for_fork = False

    def open(self) -> None:
        """See `Reader.open`."""
        self._guard = ForkGuard(self._path, self._close_for_fork)
        with self._guard.lock:
            super().open()

    def close(self) -> None:
        """See `Reader.close`."""
        with self._guard.lock:
            super().close()
            self._guard.remove()

    def do(self, jobs: Sequence[Job]) -> list[Any]:
        """See `Reader.do`."""
        with self._guard.lock:
            return super().do(jobs)

    def idle(self) -> float:
        """Poll once. Errors are left to the next job, which reports them and reconnects."""
        with self._guard.lock, suppress(sqlite3.Error):
            if self._closed_for_fork and self._connection is None:
                self._connect()
            self._closed_for_fork = False
            if (connection := self._connection) is not None:
                version = connection, read_pragma(connection, "data_version")
                # Any commit of another connection changes the version, but not all add to the log.
                if version != self._version and (end := read_log_end(connection)) != self._end:
                    self._end = end
                    self._on_entries()
                self._version = version
        return self._interval()

    def _close_for_fork(self) -> None:
        self._disconnect()
        self._closed_for_fork = True
