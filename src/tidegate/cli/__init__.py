"""The entry point of the ``tidegate`` command. It imports no optional package until it runs."""

from __future__ import annotations

import codecs
import gc
import io
import json
import os
import sys
from typing import NoReturn

from tidegate.cli.requirements import add_command_extras
from tidegate.errors import MissingExtra

_ESCAPING = "tidegate.escaping"
_EXTRA_PACKAGES = {"typer", "rich", "httpx"}
_GC_THRESHOLD = 10_000  # with the default, collections take a fifth of the startup time


def main() -> None:
    """Run the command in ``sys.argv`` and exit.

    Errors are printed as one line on stderr. The status is 2 for invalid arguments or input, 130
    after Ctrl-C, and 1 for other failures.
    """
    gc.set_threshold(_GC_THRESHOLD)
    try:
        prepare_standard_streams()
        status = _run()
    except KeyboardInterrupt:  # interrupted during imports
        status = 130
    sys.exit(status)


def _run() -> int:
    try:
        from tidegate.cli.app import run  # noqa: PLC0415 - optional extra
    except MissingExtra as error:
        _exit_missing_extra(error.package)
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in _EXTRA_PACKAGES:
            raise
        _exit_missing_extra(package)
    gc.freeze()
    return run()


def _exit_missing_extra(package: str) -> NoReturn:
    extras = "cli,server" if sys.argv[1:2] in (["serve"], ["token"]) else "cli"
    error = add_command_extras(MissingExtra(package, extras), sys.argv[1:])
    sys.stderr.write(f"tidegate: {error}\n")
    sys.exit(1)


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
