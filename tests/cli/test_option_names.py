"""Options have the same names on every version of Typer."""

from typing import get_args, get_type_hints

from typer.models import OptionInfo

from tidegate.cli.app import app


def list_options(group):
    for command in group.registered_commands:
        for name, annotation in get_type_hints(command.callback, include_extras=True).items():
            for option in get_args(annotation):
                if isinstance(option, OptionInfo):
                    yield name, option
    for subgroup in group.registered_groups:
        yield from list_options(subgroup.typer_instance)


def test_an_option_that_is_named_like_its_metavar_declares_its_name():
    """Otherwise Typer 0.27 uses the metavar's spelling, as in ``--HOST``."""
    alike = [(name, option) for name, option in list_options(app) if option.metavar == name.upper()]
    assert alike
    # In `Annotated`, Typer reads the first argument as a name.
    assert [name for name, option in alike if option.default is ...] == []
