"""The file by which a server of this machine is found: its process, and where it listens.

It is locked as long as the process lives, and the kernel unlocks it however that ends. So a file
that was left behind is never taken for a server, whoever has its number by now.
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

__all__ = ["RunningServer", "default_folders", "held_pid_file", "running_servers"]

_log = logging.getLogger("tidegate.server")

_RUN: Final = Path("/run")
_TMP: Final = Path("/tmp")  # noqa: S108 - a folder of ours in it, which nobody else can write to


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A server as its PID file tells.

    Attributes:
        pid: its process.
        url: where it listens.
        seconds: how long it may take to end when it is told to.
        path: the file.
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
        """Whether it runs still."""
        try:
            return RunningServer.read(self.path) == self
        except OSError:
            return False

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Read a PID file; ``None`` if its server has ended, or if it is none.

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
        except (IndexError, ValueError):
            return None
        # Who may write the file could name any process in it.
        return found if whole and _owner_of(found.pid) in {owner, None} else None


def default_folders() -> list[Path]:
    """Return where this user's PID files are: the first one that can be used has new ones.

    It depends on the user alone: a service and a shell have different environments.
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
    """Say that this process serves a URL, as long as the context lasts.

    Args:
        url: where it listens; it ends with the port.
        seconds: how long it may take to end when it is told to.
        path: of the file. By default it is ``PORT-PID.pid`` in the first of ``folders`` that can
            be used; if there is none, the log says so, and there is no file.
        folders: by default `default_folders`.

    Raises:
        FileExistsError: another server holds the file at ``path``.
        OSError: the file at ``path`` cannot be written.
    """
    if sys.platform == "win32":
        yield None
        return
    text = f"{os.getpid()}\n{url}\n{seconds:g}\n"
    if path is not None:
        if path.exists() and RunningServer.read(path) is not None:
            raise FileExistsError(f"{path} belongs to a server that runs")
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
    """Return the servers of this user that run on this machine, by port.

    Args:
        folders: where to look; by default `default_folders`.
    """
    found = []
    for folder in default_folders() if folders is None else folders:
        if _is_ours(folder):
            for path in folder.glob("*.pid"):
                with suppress(OSError):
                    found.append(RunningServer.read(path))
    return sorted((one for one in found if one is not None), key=lambda one: (one.port, one.url))


def _write_in(folders: Sequence[Path], name: str, text: str) -> tuple[Path, int] | None:
    """Write a file in the first folder that is ours alone, made if need be; what is stale goes."""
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
    """Write a file and return its descriptor, which has the lock."""
    # Locked before it has its name: who finds it finds it whole.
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
    """Tell whether nobody else can put files there."""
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
    """Return whose process it is; ``None`` where that cannot be seen."""
    try:
        return Path(f"/proc/{pid}").stat().st_uid
    except OSError:
        return None
