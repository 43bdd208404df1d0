"""``tidegate outbox flush``: run the relay of `Live` or the Django app once."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tidegate.cli.console import CommandFailed
from tidegate.cli.interrupts import run_command
from tidegate.cli.loading import load_object
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from tidegate.live.service import LiveService


def flush(
    live: Annotated[
        str | None, typer.Argument(metavar="MODULE:LIVE", help="The application's Live.")
    ] = None,
    *,
    flask: Annotated[
        str | None,
        typer.Option(metavar="MODULE:APP", help="For Live(db): the application or its factory."),
    ] = None,
    django: Annotated[
        str | None, typer.Option(metavar="SETTINGS", help="A Django project's settings module.")
    ] = None,
    app_dir: Annotated[Path, typer.Option(metavar="DIR", help="Where to find modules.")] = Path(),
    timeout: Annotated[
        float, typer.Option(min=1, metavar="SECONDS", help="When to give up.")
    ] = 1800,
) -> None:
    """Relay the waiting events of Live or the Django app, delete expired ones, and exit.

    It uses the application's own broker and settings, and prints nothing if it succeeds.
    """
    sys.path.insert(0, str(app_dir.resolve()))
    if live and not django:
        service = _load_live(live, flask)
    elif django and not (live or flask):
        service = _load_django(django)
    else:
        raise CommandFailed("Pass either MODULE:LIVE, such as shop:live, or --django SETTINGS.", 2)
    try:
        run_command(asyncio.wait_for(service.flush(), timeout))
    except TimeoutError:
        problem = (
            f"Rows still wait after {timeout:g} s. "
            "See `tidegate outbox list --url URL` for the cause."
        )
        raise CommandFailed(problem, 1) from None


def _load_live(target: str, flask: str | None) -> LiveService:
    from tidegate.live.live import Live  # noqa: PLC0415 - needs an extra

    app: Any = flask and load_object(flask, "MODULE:APP, such as shop:create_app")
    if flask and not hasattr(app, "app_context"):
        raise CommandFailed(f"{flask} is a {type(app).__name__}, not a Flask application.", 2)
    live = load_object(target, "MODULE:LIVE, such as shop:live")
    if not isinstance(live, Live):
        raise CommandFailed(f"{target} is a {type(live).__name__}, not a Live.", 2)
    try:
        with app.app_context() if flask else nullcontext():
            return live._get_service()  # noqa: SLF001 - applications have no use for it
    except ConfigError:
        if flask:
            raise
        raise CommandFailed(f"{target} has no engine yet. Pass --flask MODULE:APP.", 2) from None


def _load_django(settings: str) -> LiveService:
    os.environ["DJANGO_SETTINGS_MODULE"] = settings
    try:
        import django  # noqa: PLC0415 - needs an extra

        django.setup()
    except ModuleNotFoundError as error:
        raise CommandFailed(f"No module is named {error.name!a}. Check --app-dir.", 2) from None
    from tidegate.django.service import ProjectService  # noqa: PLC0415 - needs the settings

    return ProjectService()
