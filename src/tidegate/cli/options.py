"""The options and arguments that several commands share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tidegate.cli.console import CommandFailed, as_usage_error
from tidegate.cli.names import BadName, Target, parse_base_url, parse_target
from tidegate.config.secrets import strip_file_artifacts

if TYPE_CHECKING:
    from collections.abc import Sequence


def _clean_token(token: str | None) -> str | None:
    """Remove the byte order mark and line ending that ``$(cat token.txt)`` can leave."""
    return token and strip_file_artifacts(token)


def _check_encoding(name: str | None) -> str | None:
    try:
        if name is not None:
            b"\n".decode(name, "replace")
    except LookupError, ValueError:
        raise CommandFailed(
            f"--encoding {name!a} is not a text encoding; use a name such as cp1252 or utf-16", 2
        ) from None
    return name


Encoding = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        callback=_check_encoding,
        show_default="utf-8",
        help="The encoding of the lines, such as cp1252 or utf-16. It is never detected.",
    ),
]

TargetName = Annotated[
    str,
    typer.Argument(
        metavar="TARGET",
        help="A channel name, or session/ID.",
        show_default=False,
    ),
]

Url = Annotated[
    str,
    typer.Option("--url", envvar="TIDEGATE_URL", metavar="URL", help="The server's base URL."),
]

Token = Annotated[
    str | None,
    typer.Option(
        "--token",
        envvar="TIDEGATE_TOKEN",
        metavar="TOKEN",
        callback=_clean_token,
        show_default=False,
        help="Bearer token. Prefer the environment variable: other users can see command lines.",
    ),
]

DEFAULT_URL = "http://127.0.0.1:8765"


def parse_target_argument(name: str) -> Target:
    """Parse a target argument, failing with exit status 2 if it is invalid."""
    with as_usage_error(BadName):
        return parse_target(name)


def parse_tags(texts: Sequence[str]) -> dict[str, str]:
    """Parse ``--tags KEY:VALUE``, failing with exit status 2 on a malformed or repeated tag."""
    tags: dict[str, str] = {}
    for text in texts:
        key, colon, value = text.partition(":")
        if not colon or not key or key in tags:
            why = ("repeats a key") if key in tags else "must have the form KEY:VALUE"
            raise CommandFailed(f"--tags {text[:80]!a} {why}", 2)
        tags[key] = value
    return tags


def base_url(url: str) -> str:
    """Validate ``--url``, failing with exit status 2 if it is invalid."""
    with as_usage_error(BadName):
        return parse_base_url(url)
