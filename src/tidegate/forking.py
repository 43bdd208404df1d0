"""Keeps `os.fork` from copying a SQLite connection that a background thread is using.

SQLite records a process's file locks in memory. A child inherits that record, but neither the locks
nor the thread that would release them. Its own connections would then find the file locked forever.
"""

from __future__ import annotations

import os
import threading
import time
from functools import cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_WAIT_SECONDS: Final = 1.0
_guards: Final[list[ForkGuard]] = []
_forking: Final = threading.local()  # `held` has the guards that this thread's fork has locked


class ForkGuard:
    """Hold `lock` while using a connection. A fork waits up to a second for it.

    Args:
        path: the connection's file.
        close_in_child: closes the idle connection in a forked process.
    """

    def __init__(self, path: Path, close_in_child: Callable[[], None] = lambda: None) -> None:
        self.lock = threading.RLock()
        self.path, self.pid, self.close_in_child = path, os.getpid(), close_in_child
        _register_hooks()
        _guards.append(self)

    def remove(self) -> None:
        """Call it once, after closing the connection."""
        _guards.remove(self)


def is_inherited(path: Path) -> bool:
    """Return whether a parent's connection is still open, as after a fork by a server's C code."""
    return any(guard.path == path and guard.pid != os.getpid() for guard in _guards.copy())


@cache
def _register_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_lock_all, after_in_parent=_unlock, after_in_child=_close)


def _lock_all() -> None:
    deadline, held = time.monotonic() + _WAIT_SECONDS, vars(_forking).setdefault("held", [])
    for guard in _guards.copy():
        seconds = max(0.0, deadline - time.monotonic())
        if guard.pid == os.getpid() and guard not in held and guard.lock.acquire(timeout=seconds):
            held.append(guard)


def _unlock() -> None:
    for guard in vars(_forking).pop("held", ()):
        guard.lock.release()


def _close() -> None:
    for guard in vars(_forking).pop("held", ()):
        if guard in _guards:
            guard.close_in_child()
            guard.remove()
