"""The process's file descriptor limit and remaining budget."""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import TYPE_CHECKING, Final

from tidegate._internal.throttle import Throttle

if TYPE_CHECKING:
    from collections.abc import Callable


_log = logging.getLogger("tidegate.stream")

_OPEN_FILES: Final = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
RESERVE: Final = 64
"""Descriptors withheld from streams, for publishes, other requests and refusals."""

# Wait this multiple of a directory listing's duration before listing again.
_PAUSE: Final = 100
_FEW: Final = 4096
_RECOUNT_AFTER: Final = 256
_WARNING_SECONDS: Final = 60.0


def raise_limit() -> int | None:
    """Raise the soft open-file limit to the hard limit, and log it.

    Each stream needs a descriptor, and most systems default to 1024 for the sake of ``select``. The
    limit is process-wide, so only a standalone server should call this.

    Returns:
        The soft limit, or ``None`` if it is unlimited or unknown.
    """
    if sys.platform == "win32":
        return None
    import resource  # noqa: PLC0415 - not on every platform

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError) as error:
            # macOS enforces a lower limit than it reports.
            _log.warning("cannot raise the open-file limit from %d: %s", soft, error)
            return soft
    if hard == resource.RLIM_INFINITY:
        return None
    # Stay quiet if the limit is sufficient: a normal start prints only the URL.
    level = logging.WARNING if hard < _FEW else logging.DEBUG
    advice = "; each stream needs one, so raise the hard limit" if hard < _FEW else ""
    _log.log(level, "open files: limited to %d (was %d)%s", hard, soft, advice)
    return hard


class DescriptorCount:
    """Counts this process's open descriptors cheaply.

    Linux 6.2 and later report the count in a few microseconds. Elsewhere `folder` is listed, which
    takes linear time, so the result is cached to keep listing below 1% of elapsed time. `clock`
    must be monotonic.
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
        """Return the count, or ``None`` if it is unknown. Never raises."""
        try:
            if count := self.size():
                return count
            began = self._clock()
            if self._count is None or began >= self._due:
                # Exclude the descriptor used for the listing.
                self._count = len(os.listdir(self._folder)) - 1  # noqa: PTH208 - names are enough
                ended = self._clock()
                self._due = ended + _PAUSE * (ended - began)
        except OSError:
            # No such directory, or no descriptor left to open it. Use the last count.
            return self._count
        return self._count

    def size(self) -> int:
        """Return the count reported by the kernel, or 0 if unsupported."""
        return os.stat(self._folder).st_size if sys.platform == "linux" else 0  # noqa: PTH116 - avoids allocating a Path


_count: Final = DescriptorCount()


def descriptors_left() -> int | None:
    """Estimate how many more descriptors this process can open. Thread-safe.

    Opening one can still fail, because of concurrent use or the system-wide limit. Returns ``None``
    if the limit is infinite or unknown.
    """
    limit = _read_limit()
    if limit is None:
        return None
    count = _count()
    return None if count is None else max(0, limit - count)


def _read_limit() -> int | None:
    if sys.platform == "win32":
        return None
    import resource  # noqa: PLC0415 - not on every platform

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


class RefusalWarning:
    """Tells the operator that streams are refused for lack of descriptors."""

    def __init__(self) -> None:
        self._warnings = Throttle(_WARNING_SECONDS)

    def log(self) -> None:
        """Log the warning, at most once a minute."""
        if self._warnings.allow():
            _log.warning(
                "Streams are refused, because this process is near its limit of %s open files. "
                "Each stream needs one. Raise the limit with ulimit -n or systemd's LimitNOFILE.",
                _read_limit(),
            )


class FdBudget:
    """Decides whether enough descriptors remain for another stream. Not thread-safe.

    It recounts after granting at most half of the remainder, because a stream may briefly need two
    descriptors and other code opens files too.

    Args:
        left: returns the remaining descriptors, or ``None`` for unlimited.
        reserve: descriptors withheld from streams.
    """

    __slots__ = ("_granted", "_left", "_reserve")

    def __init__(
        self, left: Callable[[], int | None] = descriptors_left, reserve: int = RESERVE
    ) -> None:
        self._left = left
        self._reserve = reserve
        self._granted = 0

    def take(self) -> bool:
        """Account for one more stream. Return false if the budget is exhausted."""
        if self._granted <= 0:
            left = self._left()
            if left is not None and left <= self._reserve:
                return False
            self._granted = _RECOUNT_AFTER
            if left is not None:
                self._granted = min(_RECOUNT_AFTER, (left - self._reserve + 1) // 2)
        self._granted -= 1
        return True
