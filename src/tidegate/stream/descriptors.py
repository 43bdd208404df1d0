"""How many file descriptors this process may have, and how many are left."""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["RESERVE", "DescriptorCount", "FdBudget", "descriptors_left", "raise_limit"]

_log = logging.getLogger("tidegate.stream")

_OPEN_FILES: Final = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
RESERVE: Final = 64
"""Descriptors that no stream gets: those who publish, ask or are refused need some too."""

# Counting by listing takes a part of the time that is no more than one in so many.
_PAUSE: Final = 100
_FEW: Final = 4096
_RECOUNT_AFTER: Final = 256


def raise_limit() -> int | None:
    """Raise the soft limit of open files to the hard one, and tell the log what it is.

    A stream is a descriptor, and the soft limit is 1024 on most systems for the sake of
    programs that use ``select``. It is the process's: only a program that is a server by
    itself should do this.

    Returns:
        The soft limit; ``None``: there is none, or none that this system tells.
    """
    if sys.platform == "win32":
        return None
    import resource  # noqa: PLC0415 - not on every platform

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError) as error:
            # macOS has a lower limit than the one it tells.
            _log.warning("open files: limited to %d, which cannot be raised: %s", soft, error)
            return soft
    if hard == resource.RLIM_INFINITY:
        return None
    # Where it is enough that is no news for a terminal, where a server says one line: where it is.
    level = logging.WARNING if hard < _FEW else logging.DEBUG
    advice = "; each stream takes one: raise the hard limit" if hard < _FEW else ""
    _log.log(level, "open files: limited to %d, which was %d%s", hard, soft, advice)
    return hard


class DescriptorCount:
    """Counts this process's open files, cheaply.

    Linux tells since 6.2, in a few microseconds. Elsewhere they are listed, which takes longer the
    more there are, and is done so seldom that it takes 1 % of the time; what was counted
    last is told between.

    Args:
        folder: where the system shows them.
        clock: a time in seconds that never goes back.
    """

    __slots__ = ("_clock", "_count", "_due", "_folder")

    def __init__(
        self, folder: str = _OPEN_FILES, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._folder = folder
        self._clock = clock
        self._count: int | None = None
        self._due = 0.0

    def __call__(self) -> int | None:
        """Return how many are open; ``None`` where that cannot be known. Never raises."""
        try:
            if count := self.size():
                return count
            began = self._clock()
            if self._count is None or began >= self._due:
                # The folder's own is among them.
                self._count = len(os.listdir(self._folder)) - 1  # noqa: PTH208 - names are enough
                ended = self._clock()
                self._due = ended + _PAUSE * (ended - began)
        except OSError:
            # Not shown here, or no descriptor left to look with: then the last one counts.
            return self._count
        return self._count

    def size(self) -> int:
        """Return how many the system says there are; 0 if it does not."""
        return os.stat(self._folder).st_size if sys.platform == "linux" else 0  # noqa: PTH116 - a Path for each?


_count: Final = DescriptorCount()


def descriptors_left() -> int | None:
    """Estimate how many more descriptors this process may open; from any thread.

    Others may open and close some meanwhile, and the whole system has a limit too: opening
    one can fail all the same.

    Returns:
        The number, 0 or more; ``None``: there is no limit, or the system does not tell.
    """
    if sys.platform == "win32":
        return None
    import resource  # noqa: PLC0415 - not on every platform

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    count = _count()
    if soft == resource.RLIM_INFINITY or count is None:
        return None
    return max(0, soft - count)


class FdBudget:
    """Tells whether the process has a descriptor for one stream more. It belongs to one thread.

    It looks again when half of what was left the last time has been given: a stream may need two
    for a moment, and others open some as well.

    Args:
        left: how many descriptors are left; ``None``: as many as one likes.
        reserve: how many of them no stream gets.
    """

    __slots__ = ("_granted", "_left", "_reserve")

    def __init__(
        self, left: Callable[[], int | None] = descriptors_left, reserve: int = RESERVE
    ) -> None:
        self._left = left
        self._reserve = reserve
        self._granted = 0

    def take(self) -> bool:
        """Tell whether a stream may begin, and count it."""
        if self._granted <= 0:
            left = self._left()
            if left is not None and left <= self._reserve:
                return False
            self._granted = _RECOUNT_AFTER
            if left is not None:
                self._granted = min(_RECOUNT_AFTER, (left - self._reserve + 1) // 2)
        self._granted -= 1
        return True
