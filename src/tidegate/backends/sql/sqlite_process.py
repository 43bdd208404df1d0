"""Reads a SQLite database in WAL mode from a child process.

POSIX drops all of a process's locks on a file when it closes any descriptor for it, as a view that
serves the database does. If a read is running then, another process deletes the WAL that is in use,
and the application loses commits. A child process has locks of its own.

The child imports this module and `sqlite_wal`, and otherwise only the standard library.
"""

from __future__ import annotations

import marshal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from tidegate.backends.sql.sqlite_wal import close_connection, close_read_only, has_unlocked_wal

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_ATTEMPTS: Final = 50
_RETRY_SECONDS: Final = 0.001
_TIMEOUT: Final = 30.0
_READONLY_ROLLBACK: Final = 776  # pysqlite3, which can stand in for `sqlite3`, lacks the constant
_SEND_FLAGS: Final = getattr(socket, "MSG_NOSIGNAL", 0)
"""If the child has died, SIGPIPE would end an application that does not ignore it."""

_PACKAGE: Final = str(Path(__file__).parents[2])
# An empty package stands in for `tidegate`, whose ``__init__`` has dependencies.
_PROGRAM: Final = """
import sys, types
sys.modules["tidegate"] = package = types.ModuleType("tidegate")
package.__path__ = [sys.argv[1]]
from tidegate.backends.sql.sqlite_process import serve
serve(sys.argv[2])
"""
_OLDER_SQLITE: Final = ("malformed database schema", "no such function", "no such table: json")
"""The child has Python's own SQLite, which may be older than that of the application's driver."""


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
                self._process = subprocess.Popen(  # noqa: S603 - this module, in this interpreter
                    [_find_python(), "-I", "-S", "-B", "-c", _PROGRAM, _PACKAGE, path],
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
        if problem.startswith(_OLDER_SQLITE):
            raise OSError(problem)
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
    path: str,
    query: str,
    values: Mapping[str, Any],
    is_replaced: Callable[[], bool],
    *,
    connect: Callable[..., sqlite3.Connection] = sqlite3.Connection,
    options: Literal["mode=ro", "mode=ro&readonly_shm=1", "mode=rw"] = "mode=ro",
) -> Any:
    """Open an existing file, return the first row of a query or ``None``, and close the file.

    Select only one row: each further one holds the read lock while it waits for the GIL.

    Args:
        path: the database.
        query: one statement.
        values: its parameters.
        is_replaced: returns whether the path leads to another file by now.
        connect: the connection class of a copy of SQLite.
        options: those of the URI. A writable connection rolls back a journal that no process has
            locked. If its process has only lost its locks, that undoes half of an open
            transaction. So use ``mode=rw`` only for Tidegate's own files.

    Raises:
        sqlite3.Error: the file is unusable, or it stayed locked for about 50 ms; see `is_busy`.
    """
    connection = connect(f"{Path(path).as_uri()}?{options}", timeout=0, uri=True)
    try:
        connection.execute("PRAGMA query_only = ON")
        # SQLite's own wait backs off, and would miss the gaps in a burst of commits.
        for attempts_left in reversed(range(_ATTEMPTS)):
            if is_replaced():  # ``sqlite_file.py`` explains the danger
                raise sqlite3.OperationalError("the file was replaced")
            try:
                rows = connection.execute(query, values).fetchall()
                return rows[0] if rows else None
            except connection.Error as error:
                if attempts_left == 0 or not is_busy(error) or is_journal_pending(error):
                    raise
            time.sleep(_RETRY_SECONDS)
        return None
    finally:
        if is_replaced():  # the path leads to another file's WAL
            connection.close()
        elif options == "mode=ro":
            close_read_only(path, connection, connection.close, connect)
        elif options == "mode=rw":
            close_connection(path, connection.close, connect)
        else:
            connection.close()  # it has not used the ``-shm`` file, and must leave the WAL alone


def is_busy(error: BaseException | None) -> bool:
    """Return whether an error comes from another connection's lock or transaction."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_PROTOCOL} or is_journal_pending(error)


def is_journal_pending(error: BaseException | None) -> bool:
    """Return whether a read-only connection has found a journal that no process has locked."""
    return getattr(error, "sqlite_errorcode", 0) == _READONLY_ROLLBACK


def serve(path: str) -> None:
    """In the child, answer the parent's queries until it closes the socket."""
    response: tuple[Any, str | None, int]  # a row, or an error's text and code
    with suppress(EOFError):
        while True:
            query, values = marshal.load(sys.stdin.buffer)  # noqa: S302 - from the parent
            try:
                response = _read_in_child(path, query, values), None, 0
            except (sqlite3.Error, OSError) as error:
                response = None, str(error), getattr(error, "sqlite_errorcode", 0)
            sys.stdout.buffer.write(marshal.dumps(response))
            sys.stdout.buffer.flush()


def _read_in_child(path: str, query: str, values: Mapping[str, Any]) -> Any:
    inode = Path(path).stat().st_ino

    def is_replaced() -> bool:
        try:
            return Path(path).stat().st_ino != inode
        except OSError:
            return True

    if has_unlocked_wal(path):
        # A usual connection would reset the ``-shm`` file and delete the WAL, although both may be
        # in use. This one builds an index of the WAL in its own memory.
        try:
            return fetch_row(path, query, values, is_replaced, options="mode=ro&readonly_shm=1")
        except sqlite3.Error:
            if has_unlocked_wal(path):
                raise
    return fetch_row(path, query, values, is_replaced)
