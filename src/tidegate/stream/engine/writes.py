"""Writes the same bytes to many sockets, using the C extension if it is available."""

from __future__ import annotations

import os
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from array import array
    from collections.abc import Callable


def write_each_in_python(
    fds: array[int], begin: int, stop: int, data: bytes
) -> tuple[int, int, int]:
    """Write `data` to the non-blocking sockets ``fds[begin:stop]`` until a write falls short.

    `fds` is an ``array("i")``. Negative descriptors are skipped.

    Returns:
        The index at which it stopped (`stop` on success), the bytes sent there (0 if blocked, -1 if
        disconnected) and the number of complete writes.
    """
    size = len(data)
    write = os.write
    written = 0
    for at in range(begin, stop):
        fd = fds[at]
        if fd < 0:
            continue
        try:
            sent = write(fd, data)
        except BlockingIOError:
            return at, 0, written
        except OSError:
            return at, -1, written
        if sent != size:
            return at, sent, written
        written += 1
    return stop, size, written


COMPILED: bool
"""Whether `write_each` is the C version, which is faster."""

try:
    # Imported by name, because import linters resolve an extension module to a parent package.
    _writes = import_module("tidegate.stream.engine._writes")
except ImportError:
    write_each: Callable[[array[int], int, int, bytes], tuple[int, int, int]] = write_each_in_python
    COMPILED = False
else:
    write_each = _writes.write_each
    COMPILED = True
