"""The table of commands, from their help texts."""

import re
from typing import Any
lazy from collections.abc import Iterable

import typer.main

from scripts.reference.markdown import format_table, unwrap
from tidegate.cli.app import app


def format_help(text: str) -> str:
    """Turn a paragraph of `--help` into Markdown, which would hide or misread some characters."""
    text = unwrap(text).replace("\\[", "[")  # the escape is for the terminal's markup
    return re.sub(r"(?<![\w`-])(--[a-z][\w-]*|TIDEGATE_\w+|'[^' ]*[*{][^' ]*')", r"`\1`", text)


def walk_commands(name: str, command: Any) -> Iterable[tuple[str, str]]:
    """Yield the full name and the purpose of a command, or of each command in a group."""
    if hasattr(command, "commands"):
        for child_name, child in command.commands.items():
            yield from walk_commands(f"{name} {child_name}", child)
    else:
        yield name, format_help(command.help.partition("\n\n")[0])


def describe_commands() -> str:
    rows = []
    for name, command in typer.main.get_group(app).commands.items():
        anchor = f'<a id="{name}"></a>'
        for full_name, purpose in walk_commands(name, command):
            rows.append((f"{anchor}`{full_name}`", purpose))
            anchor = ""  # a link to a group leads to its first row
    return format_table(("Command", "Purpose"), rows)
