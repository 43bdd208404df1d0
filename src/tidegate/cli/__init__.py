"""The ``tidegate`` command."""

from __future__ import annotations

import gc
import sys
from typing import NoReturn

from tidegate.cli.requirements import add_command_extras
from tidegate.cli.streams import prepare_standard_streams
from tidegate.errors import MissingExtra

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
