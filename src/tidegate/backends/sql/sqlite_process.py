"""Reads a SQLite database in WAL mode from a child process.

POSIX drops all of a process's locks on a file when it closes any descriptor for it, as a view that
serves the database does. If a read is running then, another process deletes the WAL that is in use,
and the application loses commits. A child process has locks of its own.

The child runs this file as a script, so it imports only the standard library.
"""

from __future__ import annotations

import marshal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_ATTEMPTS: Final = 50
_RETRY_SECONDS: Final = 0.001
_TIMEOUT: Final = 30.0
_SEND_FLAGS: Final = getattr(socket, "MSG_NOSIGNAL", 0)
"""If the child has died, SIGPIPE would end an application that does not ignore it."""


class ReadingProcess:
    """A child that exits with its parent. One thread uses it. Raises `OSError` without Python.

    Keep other threads from forking while it is created. `subprocess.Popen` waits for a pipe to
    close, and a forked process would hold a copy for as long as it runs.
    """

    def __init__(self, path: str) -> None:
        self._socket, childs_socket = socket.socketpair()
        with childs_socket:
            childs_socket.settimeout(None)  # the application may have set a default
            try:
                self._process = subprocess.Popen(  # noqa: S603 - this file, in this interpreter
                    [_find_python(), "-I", "-S", __file__, path],
                    stdin=childs_socket.fileno(),
                    stdout=childs_socket.fileno(),
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,  # a terminal's signals are for the server
                )
            except BaseException:
                self._socket.close()
                raise
        self._socket.settimeout(_TIMEOUT)
        self._responses = self._socket.makefile("rb")

    def read_row(self, query: str, values: Mapping[str, Any]) -> Any:
        """See `fetch_row`. Raises `OSError` if the child has failed."""
        self._socket.sendall(marshal.dumps((query, dict(values))), _SEND_FLAGS)
        try:
            row, problem, code = marshal.load(self._responses)  # noqa: S302 - from our own child
        except (EOFError, ValueError) as error:
            raise OSError("the reading process has exited or does not respond") from error
        if problem is None:
            return row
        failure = sqlite3.OperationalError(problem)
        failure.sqlite_errorcode = code
        raise failure

    def close(self) -> None:
        """End the child. A fork may have copied the socket, so closing that is not enough."""
        self._responses.close()
        self._socket.close()
        # A server that has dropped its privileges may not signal it.
        with suppress(PermissionError, subprocess.TimeoutExpired):
            self._process.kill()
            self._process.wait(_TIMEOUT)


def _find_python() -> Path:
    """Return an interpreter. Under uWSGI or PyInstaller, `sys.executable` is not one."""
    executable = Path(sys.executable or "")
    if executable.name.startswith("python") and not getattr(sys, "frozen", False):
        return executable
    return Path(sys.base_exec_prefix, "bin", f"python3.{sys.version_info.minor}")


def fetch_row(
    path: str, query: str, values: Mapping[str, Any], is_replaced: Callable[[], bool]
) -> Any:
    """Open an existing file, return the first row of a query or ``None``, and close the file.

    Select only one row: each further one holds the read lock while it waits for the GIL.

    Raises:
        sqlite3.Error: the file is unusable, or it stayed locked for about 50 ms; see `is_busy`.
    """
    # Not ``mode=ro``: if this connection closes last, it has to fold the WAL into the file.
    uri = f"{Path(path).as_uri()}?mode=rw"
    with closing(sqlite3.connect(uri, timeout=0, uri=True)) as connection:
        connection.execute("PRAGMA query_only = ON")
        # SQLite's own wait backs off, and would miss the gaps in a burst of commits.
        for attempts_left in reversed(range(_ATTEMPTS)):
            if is_replaced():  # ``sqlite_file.py`` explains the danger
                raise sqlite3.OperationalError("the file was replaced")
            try:
                return next(iter(connection.execute(query, values).fetchall()), None)
            except sqlite3.Error as error:
                if not (attempts_left and is_busy(error)):
                    raise
            time.sleep(_RETRY_SECONDS)
    return None


def is_busy(error: BaseException | None) -> bool:
    """Return whether an error comes from another connection's lock."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_PROTOCOL}


def _answer(path: str, query: str, values: Mapping[str, Any]) -> tuple[Any, str | None, int]:
    try:
        inode = Path(path).stat().st_ino
        return fetch_row(path, query, values, lambda: Path(path).stat().st_ino != inode), None, 0
    except (sqlite3.Error, OSError) as error:
        return None, str(error), getattr(error, "sqlite_errorcode", 0)


if __name__ == "__main__":
    with suppress(EOFError):
        while True:
            request = marshal.load(sys.stdin.buffer)  # noqa: S302 - from the parent
            sys.stdout.buffer.write(marshal.dumps(_answer(sys.argv[1], *request)))
            sys.stdout.buffer.flush()
