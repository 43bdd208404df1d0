"""Finds the extras that a command line needs, so that one error can name them all."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from tidegate._internal.extras import add_extras, list_url_extras
from tidegate.errors import MissingExtra

if TYPE_CHECKING:
    from collections.abc import Sequence

_COMMANDS: Final[dict[str, list[str]]] = {
    "serve": ["server"],
    "db": ["sql"],
    "outbox": ["sql"],
    "relay": ["sql"],
    "dlq": [],
    "worker": [],
}


def add_command_extras(error: MissingExtra, arguments: Sequence[str]) -> MissingExtra:
    """Add the extras of the command, and of the URLs in its options and the environment."""
    command = arguments[0] if arguments else ""
    if command == "demo":
        return MissingExtra(error.package, "all")
    if command not in _COMMANDS:
        return error
    urls = [
        argument.partition("=")[2] if argument.startswith("--") else argument
        for argument in arguments
    ]
    urls += [value for name, value in os.environ.items() if name.startswith("TIDEGATE_")]
    return add_extras(error, *_COMMANDS[command], *list_url_extras(*urls))
