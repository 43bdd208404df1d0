"""Handling of closed or non-Unicode standard streams. Imports no optional packages."""

from __future__ import annotations

import codecs
import io
import json
import os
import sys
from typing import Final

_ESCAPING: Final = "tidegate.escaping"


def prepare_standard_streams() -> None:
    r"""Open the null device on any closed descriptor from 0 to 2. Call before opening files.

    Otherwise a socket could get that number and receive the output. ``sys.stdout`` and
    ``sys.stderr`` are never ``None`` afterwards. A closed ``sys.stdin`` stays ``None``, so commands
    can distinguish it from empty input.

    Also makes stdout write unencodable characters as ``\uXXXX``.
    """
    # open() returns the lowest free descriptor.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    codecs.register_error(_ESCAPING, _escaped)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_ESCAPING)


def _escaped(error: UnicodeError) -> tuple[str, int]:
    """Use JSON escapes, because Python's would corrupt JSON output."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end
