"""Closes the SQLite connections of background threads before `os.fork` can copy them.

SQLite records a process's file locks in memory. A child inherits that record, but neither the locks
nor the thread that would release them. Its own connections would then find the file locked forever,
or take no lock at all, so that the parent's last connection would delete their WAL.

The child cannot do the closing. Any SQLite call hangs there if one of the application's threads
held a global mutex of SQLite at the fork.
"""

from __future__ import annotations

import logging
import os
import threading
from functools import cache
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_LOG: Final = logging.getLogger("tidegate.events")
_WAIT_SECONDS: Final = 1.0
_guards: Final[list[ForkGuard]] = []
_forking: Final = threading.local()  # `held` has the guards that this thread's fork has locked


class ForkGuard:
    """Hold `lock` while using a connection. A fork waits up to a second for it.

    Args:
        path: the connection's file.
        disconnect: closes the idle connection before a fork. The next use must open another.
    """

    def __init__(self, path: Path, disconnect: Callable[[], None]) -> None:
        self.lock = threading.RLock()
        self.path, self.pid, self.disconnect = path, os.getpid(), disconnect
        _register_hooks()
        _guards.append(self)

    def remove(self) -> None:
        """Call it once, after closing the connection."""
        _guards.remove(self)


def is_inherited(path: Path) -> bool:
    """Return whether a parent's connection is still open, as after a fork by a server's C code."""
    return any(guard.path == path and guard.pid != os.getpid() for guard in _guards.copy())


@cache  # once for each file
def warn_of_open_connection(path: str) -> None:
    """Log that a fork has copied a connection, because that was still in use."""
    _LOG.warning(
        "This process forked while Tidegate was using %s. That is harmless if the child runs "
        "another program. If it writes to that file itself, it can be locked out or lose commits, "
        'so start it with the method "spawn" or "forkserver".',
        path,
    )


@cache
def _register_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_disconnect_all, after_in_parent=_unlock, after_in_child=_forget)


def _disconnect_all() -> None:
    deadline = monotonic() + _WAIT_SECONDS
    held = vars(_forking).setdefault("held", [])
    for guard in _guards.copy():
        if guard.pid != os.getpid() or guard in held:
            continue
        if guard.lock.acquire(timeout=max(0.0, deadline - monotonic())):
            held.append(guard)
            guard.disconnect()
        else:
            warn_of_open_connection(str(guard.path))


def _unlock() -> None:
    for guard in vars(_forking).pop("held", ()):
        guard.lock.release()


def _forget() -> None:
    for guard in vars(_forking).pop("held", ()):
        if guard in _guards:
            guard.remove()
