"""PID files, which record the process id and URL of each local server.

A server locks its file, and the kernel releases the lock when the process exits. A stale file is
therefore never mistaken for a server, even if its PID was reused.
"""

from __future__ import annotations

import logging
import os
import stat
import sys
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

if sys.platform != "win32":
    import fcntl

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


_log = logging.getLogger("tidegate.server")

_RUN: Final = Path("/run")
_TMP: Final = Path("/tmp")  # noqa: S108 - only a private subdirectory is used


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A running server, as described by the PID file at `path`.

    Attributes:
        seconds: the maximum time that it needs to shut down.
    """

    pid: int
    url: str
    seconds: float
    path: Path

    @property
    def port(self) -> int:
        """The port that it listens on."""
        return int(self.url.rpartition(":")[2])

    @property
    def alive(self) -> bool:
        """Whether the server is still running."""
        try:
            return RunningServer.read(self.path) == self
        except OSError:
            return False

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Read a PID file. Return ``None`` if it is stale or invalid.

        Raises:
            OSError: it cannot be read.
        """
        with path.open("rb") as file:
            if not _is_locked(file.fileno()):
                return None
            lines = file.read(4096).decode("utf-8", "replace").splitlines()
            owner = os.fstat(file.fileno()).st_uid
        try:
            found = cls(int(lines[0]), lines[1], float(lines[2]), path)
            whole = found.pid > 1 and found.port > 0
        except IndexError, ValueError:
            return None
        # The file's owner could name any PID, so require that they own the process too.
        return found if whole and _owner_of(found.pid) in {owner, None} else None


def default_folders() -> list[Path]:
    """Return this user's PID directories, in order of preference.

    They depend only on the user id, because a service and a shell have different environments.
    """
    if sys.platform == "win32":
        return []
    uid = os.getuid()
    run = _RUN if uid == 0 else _RUN / "user" / str(uid)
    return [run / "tidegate", _TMP / f"tidegate-{uid}"]


@contextmanager
def held_pid_file(
    url: str, *, seconds: float, path: Path | None = None, folders: Sequence[Path] | None = None
) -> Iterator[Path | None]:
    """Hold a locked PID file for this process while the context is active.

    Args:
        url: the server's URL, ending in its port.
        seconds: the maximum time that the server needs to shut down.
        path: defaults to ``PORT-PID.pid`` in the first usable folder. If none is usable, a warning
            is logged and no file is written.
        folders: defaults to `default_folders`.

    Raises:
        FileExistsError: another server holds `path`.
        OSError: `path` cannot be written.
    """
    if sys.platform == "win32":
        yield None
        return
    text = f"{os.getpid()}\n{url}\n{seconds:g}\n"
    if path is not None:
        if path.exists() and RunningServer.read(path) is not None:
            raise FileExistsError(f"{path} belongs to a running server")
        written = path, _write(path, text)
    else:
        name = f"{url.rpartition(':')[2]}-{os.getpid()}.pid"
        found = _write_in(default_folders() if folders is None else folders, name, text)
        if found is None:
            yield None
            return
        written = found
    try:
        yield written[0]
    finally:
        with suppress(OSError):
            written[0].unlink()
        os.close(written[1])


def running_servers(folders: Sequence[Path] | None = None) -> list[RunningServer]:
    """Return this user's running servers, sorted by port. Searches `default_folders` by default."""
    found = []
    for folder in default_folders() if folders is None else folders:
        if _is_ours(folder):
            for path in folder.glob("*.pid"):
                with suppress(OSError):
                    found.append(RunningServer.read(path))
    return sorted(
        (server for server in found if server is not None),
        key=lambda server: (server.port, server.url),
    )


def _write_in(folders: Sequence[Path], name: str, text: str) -> tuple[Path, int] | None:
    """Write a file in the first private folder, creating it and removing stale files."""
    for folder in folders:
        with suppress(OSError):
            folder.mkdir(mode=0o700, exist_ok=True)
            if _is_ours(folder):
                _remove_stale(folder)
                return folder / name, _write(folder / name, text)
    _log.warning(
        "no PID file can be written in %s: tidegate drain will not find this server",
        " or ".join(map(str, folders)),
    )
    return None


def _write(path: Path, text: str) -> int:
    """Write a file and return the descriptor that holds its lock."""
    # Lock and write before renaming, so that readers never see a partial file.
    new = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(new, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o644)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.write(descriptor, text.encode())
        new.rename(path)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _remove_stale(folder: Path) -> None:
    for path in folder.glob("*.pid"):
        with suppress(OSError), path.open("rb") as file:
            if not _is_locked(file.fileno()):
                path.unlink()


def _is_ours(folder: Path) -> bool:
    """Return whether only this user can write to the directory."""
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022


def _is_locked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _owner_of(pid: int) -> int | None:
    """Return the process owner's user id, or ``None`` if it is unavailable."""
    try:
        return Path(f"/proc/{pid}").stat().st_uid
    except OSError:
        return None
