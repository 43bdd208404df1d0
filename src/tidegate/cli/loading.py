"""Imports the application's objects that a command names."""

from __future__ import annotations

import importlib
from operator import attrgetter

from tidegate.cli.console import CommandFailed


def load_object(target: str, form: str) -> object:
    """Import ``MODULE:NAME``, and call it if it is a function. ``form`` describes it in errors."""
    name, _, attribute = target.partition(":")
    if not name or not attribute or name.startswith("."):
        raise CommandFailed(f"{target!a} is not {form}.", 2)
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise  # the traceback shows which of the application's imports failed
        raise CommandFailed(f"No module is named {name!a}. Check --app-dir.", 2) from None
    try:
        found = attrgetter(attribute)(module)
    except AttributeError:
        raise CommandFailed(f"The module {name} has no attribute {attribute!a}.", 2) from None
    return found() if hasattr(found, "__name__") and callable(found) else found
