"""Locks that belong to an open file, and end when it is closed or its process exits."""

from __future__ import annotations

import struct
import sys
from contextlib import suppress
from typing import Final

with suppress(ImportError):  # Windows lacks it
    import fcntl


_LOCKFILE_FAIL_IMMEDIATELY: Final = 1
_LOCKFILE_EXCLUSIVE_LOCK: Final = 2
_ERROR_LOCK_VIOLATION: Final = 33
_LOCKED_OFFSET: Final = 1 << 30
"""Windows denies access to a locked byte, so the lock covers one far beyond the file's contents."""


def lock_file(descriptor: int, *, shared: bool = False) -> None:
    """Take the lock without waiting. Raises `BlockingIOError` if another lock conflicts."""
    if sys.platform == "win32":
        mode = 0 if shared else _LOCKFILE_EXCLUSIVE_LOCK
        _call_kernel("LockFileEx", descriptor, mode | _LOCKFILE_FAIL_IMMEDIATELY)
    else:
        mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)


def unlock_file(descriptor: int) -> None:
    """Release the lock, even if a child process has inherited the descriptor."""
    if sys.platform == "win32":
        _call_kernel("UnlockFileEx", descriptor)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


if sys.platform == "win32":

    def _call_kernel(function: str, descriptor: int, *flags: int) -> None:
        """Lock or unlock through the Windows API, because `msvcrt.locking` has no shared locks."""
        import ctypes  # noqa: PLC0415 - only a process that takes a lock needs these
        import msvcrt  # noqa: PLC0415

        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        # The fields of OVERLAPPED are Internal, InternalHigh, Offset, OffsetHigh and hEvent.
        overlapped = ctypes.create_string_buffer(struct.pack("PPIIP", 0, 0, _LOCKED_OFFSET, 0, 0))
        # After the flags come a reserved zero, and the low and high halves of the length.
        if not kernel[function](handle, *flags, 0, 1, 0, overlapped):
            code = ctypes.get_last_error()
            if code == _ERROR_LOCK_VIOLATION:
                raise BlockingIOError
            raise ctypes.WinError(code)
