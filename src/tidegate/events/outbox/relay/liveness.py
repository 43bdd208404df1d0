"""Tells whether the process behind a relay's registration still runs, without the database."""

from __future__ import annotations

import os
import socket
import sys
import uuid
from contextlib import suppress
from pathlib import Path

if sys.platform != "win32":
    import fcntl


def read_pid_namespace() -> str:
    """Identify the set of processes whose ids this process can check."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{socket.gethostname():.128} {boot} {Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return f"{socket.gethostname():.128} {uuid.getnode():x}"


def is_running(pid: int) -> bool:
    """Return whether a process of this namespace exists."""
    try:
        if os.name == "posix":
            os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


class SleepLock:
    """A locked file beside a SQLite database, which stands in for a sleeping relay's renewals.

    Unlike a process id, it also works between containers, after a reboot and for a restored copy of
    the database. It cannot be the database itself: closing that file would drop SQLite's locks.
    """

    def __init__(self, database: str) -> None:
        self._path = Path(f"{database}-tidegate")
        self._file: int | None = None

    def acquire(self) -> bool:
        """Hold the lock until `release` or the process's end, and return whether that worked."""
        if self._file is not None and not os.fstat(self._file).st_nlink:
            self.release()  # somebody has deleted it
        if self._file is None and sys.platform != "win32":
            with suppress(OSError):
                self._file = os.open(self._path, os.O_RDONLY | os.O_CREAT, 0o644)
                try:
                    fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except OSError:
                    os.close(self._file)
                    self._file = None
        return self._file is not None

    def release(self) -> None:
        """Delete the file, if this object holds the lock."""
        file = self._file
        self._file = None
        if file is not None:
            with suppress(OSError):
                if os.fstat(file).st_nlink:
                    self._path.unlink()
            os.close(file)

    def is_held(self) -> bool:
        """Return whether any process holds the lock."""
        with suppress(OSError), self._path.open("rb") as file:
            try:
                if sys.platform != "win32":
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False
