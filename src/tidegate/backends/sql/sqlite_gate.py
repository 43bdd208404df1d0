"""Keeps the relay's SQLite writes out of the application's deferred transactions.

A transaction that starts with a plain ``BEGIN`` and reads cannot wait for the write lock. If
another connection writes meanwhile, its own write fails with "database is locked". An application
with one writer never sees that error until the relay becomes the second.

So such a transaction holds a shared lock on a file beside the database, the gate, and the relay
writes under an exclusive one. The gate is advisory: each side waits briefly, then goes on without.
The first deferred transaction creates the file, so other applications have none. Nor has Windows.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
import time
import weakref
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.backends.sql.drivers import CONNECT_TIMEOUT

if sys.platform != "win32":
    import fcntl

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from sqlalchemy.ext.asyncio import AsyncConnection

_WAIT_SECONDS: Final = 2.0
_NO_WAIT_SECONDS: Final = 30.0
_RETRY_SECONDS: Final = 0.005


class Gate:
    """One use of a database's gate. Raises `OSError` if the file cannot be opened."""

    def __init__(self, database: str, *, create: bool = False) -> None:
        if sys.platform == "win32":
            raise OSError("Windows has no shared file locks")
        path = f"{database}-tidegate-gate"
        if create and not os.access(path, os.F_OK):
            _create_file(path, database)
        self._file: int = os.open(path, os.O_RDONLY)
        self._finalize: Any = weakref.finalize(self, _close_file, self._file, os.getpid())

    def try_lock(self, *, exclusive: bool) -> bool:
        """Return whether the caller may proceed. On a file system without locks, it always may."""
        try:
            if sys.platform != "win32":
                mode = fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH
                fcntl.flock(self._file, mode | fcntl.LOCK_NB)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def request(self) -> None:
        """Signal through the file's modification time that the relay is waiting."""
        with suppress(OSError):
            os.utime(self._file)

    def is_requested(self) -> bool:
        """Return whether the relay has just been waiting."""
        try:
            return abs(time.time() - os.fstat(self._file).st_mtime) < 10 * _RETRY_SECONDS
        except OSError:
            return False

    def unlock(self) -> None:
        """Release the lock, if this object holds it."""
        _unlock_file(self._file)

    def close(self) -> None:
        """Unlock and close the file. Garbage collection does that too."""
        self._finalize()


class GatedWriter:
    """The relay's side of the gate."""

    # Monotonic. After a timeout, the relay does not wait again until then, or until it finds the
    # gate free. Otherwise one transaction that stays open would delay every event.
    _no_wait_until = 0.0
    _free_at = 0.0  # when one transaction last found the gate free, which restarts all waits

    @asynccontextmanager
    async def begin(self, connection: AsyncConnection, database: str) -> AsyncIterator[None]:
        """Run a write transaction, between the application's deferred ones if possible."""
        with ExitStack() as stack:
            try:
                gate = stack.enter_context(closing(Gate(database)))
            except OSError:
                gate = None
            async with connection.begin():
                driver: Any = (await connection.get_raw_connection()).driver_connection
                if driver.in_transaction:  # the application sends BEGIN for all engines
                    await driver.rollback()
                if gate is None:
                    # Upgrading a read lock later would fail at once instead of waiting.
                    await connection.exec_driver_sql("BEGIN IMMEDIATE")
                else:
                    await self._begin_inside(gate, driver)
                yield

    async def _begin_inside(self, gate: Gate, driver: Any) -> None:
        """Poll for the write lock. SQLite's own wait would end inside the next transaction."""
        started = monotonic()
        while True:
            now = monotonic()
            if is_inside := gate.try_lock(exclusive=True):
                self._no_wait_until = 0.0
                self._free_at = now
            elif now >= max(started, self._free_at) + _WAIT_SECONDS:
                self._no_wait_until = now + _NO_WAIT_SECONDS
            if is_inside or now < self._no_wait_until:
                try:
                    await _begin_at_once(driver)
                except sqlite3.Error as error:
                    is_busy = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
                    if not is_busy or now >= started + _WAIT_SECONDS + CONNECT_TIMEOUT:
                        raise OSError(str(error)) from error
                else:
                    return
                gate.unlock()  # readers must not wait with us for another writer
            gate.request()
            await asyncio.sleep(_RETRY_SECONDS)


async def _begin_at_once(driver: Any) -> None:
    try:
        await driver.executescript("PRAGMA busy_timeout = 0; BEGIN IMMEDIATE")
    finally:
        await driver.execute_fetchall(f"PRAGMA busy_timeout = {CONNECT_TIMEOUT * 1000}")


def _create_file(path: str, database: str) -> None:
    """Copy the database's owner and permissions, so that root's script locks no server out."""
    model = Path(database).stat()
    with suppress(OSError):  # another process was faster, or this user may not set the group
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            if sys.platform != "win32":
                os.fchmod(file, model.st_mode & 0o666)
                os.fchown(file, -1 if os.geteuid() else model.st_uid, model.st_gid)
        finally:
            os.close(file)


def _unlock_file(file: int) -> None:
    if sys.platform != "win32":
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_UN)


def _close_file(file: int, owner: int) -> None:
    if os.getpid() == owner:
        _unlock_file(file)  # a forked process's copy of the descriptor would keep the lock
    os.close(file)
