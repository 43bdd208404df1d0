"""Creates the files of a shared history, which processes of several users may open at once."""

from __future__ import annotations

import os
import stat
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.file_locks import lock_file, unlock_file
from tidegate.errors import BrokerUnavailable, ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator


_SETUP_SECONDS: Final = 10.0
_MOUNTS: Final = Path("/proc/self/mounts")
_NETWORK_FILE_SYSTEMS: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "sshfs", "gcsfuse", "s3fs", "litefs"}
)


def require_local_disk(path: Path) -> None:
    """Raise `ConfigError` on a network file system, where SQLite's WAL mode fails silently."""
    kinds: dict[Path, str] = {}
    with suppress(OSError):  # only Linux has this list
        for line in _MOUNTS.read_bytes().splitlines():
            _, folder, kind, *_ = os.fsdecode(line).split(" ")
            kinds[Path(folder.replace(r"\040", " "))] = kind.removeprefix("fuse.")
    kind = next((kinds[folder] for folder in path.parents if folder in kinds), "")
    if kind in _NETWORK_FILE_SYSTEMS:
        raise ConfigError(f"{path} is on a network file system ({kind}); use a local disk")


@contextmanager
def lock_for_setup(path: Path, database: Path | None) -> Iterator[None]:
    """Create the missing files, and let one process at a time create or migrate the tables.

    Raises:
        BrokerUnavailable: another process takes too long. The cause is a `TimeoutError`.
        ConfigError: a file cannot be created or locked.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        setup = Path(f"{path}.setup")
        _create(setup, database)
        with setup.open("r+b") as file:
            _wait_for_lock(file.fileno())
            try:
                if not path.exists():
                    # Those of a deleted file, which other processes may still have mapped.
                    Path(f"{path}-wal").unlink(missing_ok=True)
                    Path(f"{path}-shm").unlink(missing_ok=True)
                _create(Path(f"{path}.lock"), database)
                _create(path, database)
                yield
            finally:
                unlock_file(file.fileno())  # a child may have inherited the descriptor
    except TimeoutError as error:
        raise BrokerUnavailable(f"another process is still opening the file {path}") from error
    except OSError as error:
        raise ConfigError(f"the history file {path} cannot be opened: {error.strerror}") from error


def _wait_for_lock(descriptor: int) -> None:
    deadline = monotonic() + _SETUP_SECONDS
    while monotonic() < deadline:
        with suppress(BlockingIOError):
            lock_file(descriptor)
            return
        time.sleep(0.01)
    raise TimeoutError


def _create(path: Path, database: Path | None) -> None:
    """Create a missing file, with access for those who may write to the database."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return
    try:
        if database is not None:
            with suppress(OSError):  # then only this user has access
                model = database.stat()
                # A command that root runs must not lock the server out.
                os.fchown(descriptor, -1 if os.geteuid() else model.st_uid, model.st_gid)
                write_bits = model.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
                os.fchmod(descriptor, 0o600 | write_bits | write_bits << 1)
    finally:
        os.close(descriptor)
