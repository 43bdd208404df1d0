"""Options and output shared by the commands that operate on the event bus's storage."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from tidegate.cli.console import CommandFailed, as_usage_error, bold, styled, write_line
from tidegate.config import load_config
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidegate.config import Config


ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config", metavar="FILE", help="A tidegate.toml. Environment variables override it."
    ),
]
UrlOption = Annotated[
    str | None,
    typer.Option("--url", metavar="URL", help="The database URL; overrides events.database.url."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON.")]


def load_database_config(path: Path | None, url: str | None, schema: str | None = None) -> Config:
    """Load a configuration that must name a database."""
    with as_usage_error(ConfigError):
        overrides = {"events": {"database": {"url": url, "schema": schema}}}
        config = load_config(path, overrides=overrides)
    if config.events.database.url is None:
        raise CommandFailed(
            "No database is configured. Pass --url, or --config with url in [events.database].", 2
        )
    return config


def print_json(value: object) -> None:
    """Print one line of JSON."""
    write_line(msgspec.json.encode(value).decode())


def print_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print aligned columns. Control characters are escaped."""
    lines = [[_cell(value) for value in row] for row in (header, *rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        text = "  ".join(map(str.ljust, line, widths)).rstrip()
        write_line(bold(text, line is lines[0] and styled(sys.stdout)))


def _cell(value: object) -> str:
    text = "-" if value is None else str(value)
    return text if text.isprintable() else repr(text)[1:-1]
