"""Write the manual's tables of settings, commands and exceptions from the source.

A page marks each generated part, so that the rest stays hand-written and GitHub shows all of it:

    <!-- generated: settings server -->
    <!-- end of generated text -->

The marker's first word selects a function in `GENERATORS`, and the other words are its arguments.
`make reference` rewrites the pages. With `--check`, as in `make check`, an outdated page fails.
"""

import argparse
import ast
import inspect
import itertools
import json
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec
import typer.main

from tidegate import Live, errors
from tidegate.cli.app import app
from tidegate.config import AccessConfig, EventsConfig, GatewayConfig, ServerConfig
from tidegate.config.field_types import duration
from tidegate.config.section import get_field_types, sections_in
from tidegate.config.sections import NamespaceOptions
from tidegate.django.conf import Settings

REFERENCE = Path(__file__).parents[1] / "docs/reference"
GENERATED_PART = re.compile(
    r"^<!-- generated: ([^>]*) -->\n.*?^<!-- end of generated text -->$", re.MULTILINE | re.DOTALL
)
SECTIONS: dict[str, type[msgspec.Struct]] = {
    "server": ServerConfig,
    "gateway": GatewayConfig,
    "access": AccessConfig,
    "namespaces.NAME": NamespaceOptions,
    **sections_in("events", EventsConfig),
}
# The page explains the syntax of a duration once.
DURATIONS = {duration().allowed: "a duration", duration(zero=True).allowed: "a duration or 0"}
SECONDS_BY_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}


def format_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows]
    escaped = ([cell.replace("|", r"\|") for cell in line] for line in lines)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in escaped)


def unwrap(text: str) -> str:
    """Turn the lines of a docstring into one line of Markdown."""
    return " ".join(text.replace("``", "`").split())


def read_docstring(cls: type) -> str:
    return inspect.getdoc(cls) or ""


def read_field_docstrings(struct: type) -> dict[str, str]:
    """Return the string below each field. Python does not keep those, so this reads the source."""
    definition = cast("ast.ClassDef", ast.parse(inspect.getsource(struct)).body[0])
    docstrings = {}
    for statement, following in itertools.pairwise(definition.body):
        if isinstance(statement, ast.AnnAssign) and isinstance(following, ast.Expr):
            docstrings[ast.unparse(statement.target)] = unwrap(ast.literal_eval(following.value))
    return docstrings


def format_duration(seconds: float) -> str:
    for unit, size in SECONDS_BY_UNIT.items():
        if seconds >= size and seconds % size == 0:
            return f"{seconds / size:g}{unit}"
    return f"{seconds:g}s"


def describe_settings(name: str) -> str:
    """Describe one section of tidegate.toml."""
    section = SECTIONS[name]
    docstrings = read_field_docstrings(section)
    rows = []
    for key, field_type in get_field_types(section).items():
        default = getattr(section(), key)
        if default is None:
            shown = "unset"
        elif field_type.allowed in DURATIONS:
            shown = f'`"{format_duration(default)}"`'
        else:
            shown = f"`{json.dumps(default)}`"
        values = DURATIONS.get(field_type.allowed, field_type.allowed)
        rows.append((f"`{key}`", shown, values, docstrings[key]))
    return format_table(("Key", "Default", "Values", "Meaning"), rows)


def format_python_default(value: object) -> str:
    if isinstance(value, float):
        return f"`{value:g}`"
    return f"`{value!r}`"


def describe_django_settings() -> str:
    docstrings = read_field_docstrings(Settings)
    rows = []
    for field in msgspec.structs.fields(Settings):
        default = format_python_default(getattr(Settings(), field.name))
        rows.append((f"`{field.encode_name}`", default, docstrings[field.name]))
    return format_table(("Key", "Default", "Meaning"), rows)


def describe_live_arguments() -> str:
    """Describe the arguments of `Live` from the section `Args` of its docstring."""
    section = read_docstring(Live).partition("\nArgs:\n")[2].partition("\n\n")[0]
    descriptions = dict(re.findall(r"^    (\w+): (.*(?:\n        .*)*)", section, re.MULTILINE))
    rows = []
    for name, parameter in inspect.signature(Live).parameters.items():
        text = unwrap(descriptions[name])
        sentence = text[0].upper() + text[1:]
        if parameter.kind is parameter.VAR_KEYWORD:
            rows.append((f"`**{name}`", "", sentence))
        elif parameter.default is parameter.empty:
            rows.append((f"`{name}`", "required", sentence))
        else:
            rows.append((f"`{name}`", format_python_default(parameter.default), sentence))
    return format_table(("Argument", "Default", "Meaning"), rows)


def describe_exceptions() -> str:
    """Show the hierarchy. The meaning of each exception stays in the API reference."""
    exceptions = [value for name, value in vars(errors).items() if name in errors.__all__]
    rows = []
    for base in exceptions:
        names = [f"`{child.__name__}`" for child in exceptions if base in child.__bases__]
        if names:
            rows.append((f"`{base.__name__}`", ", ".join(names)))
    return format_table(("Base class", "Subclasses"), rows)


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


GENERATORS: dict[str, Callable[..., str]] = {
    "settings": describe_settings,
    "django-settings": describe_django_settings,
    "live-arguments": describe_live_arguments,
    "exceptions": describe_exceptions,
    "commands": describe_commands,
}


def generate_part(match: re.Match[str]) -> str:
    marker = match[1]
    name, *arguments = marker.split()
    text = GENERATORS[name](*arguments)
    return f"<!-- generated: {marker} -->\n\n{text}\n\n<!-- end of generated text -->"


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the manual's generated tables.")
    parser.add_argument("--check", action="store_true", help="only report outdated pages")
    options = parser.parse_args()
    for page in sorted(REFERENCE.glob("*.md")):
        stored = page.read_text("utf-8")
        current = GENERATED_PART.sub(generate_part, stored)
        if current == stored:
            continue
        if options.check:
            sys.exit(f"docs/reference/{page.name} differs from the source. Run `make reference`.")
        page.write_text(current, "utf-8")


if __name__ == "__main__":
    main()
