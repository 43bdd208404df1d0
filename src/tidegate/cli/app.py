"""Command registration, and conversion of errors to messages and exit statuses."""

from __future__ import annotations

import inspect
import sys
from importlib import metadata
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate.cli.commands import (
    config,
    db,
    demo,
    dlq,
    doctor,
    drain,
    events,
    outbox,
    pipe,
    publish,
    relay,
    serve,
    tail,
    token,
    worker,
)
from tidegate.cli.commands.pipe import PassthroughCommand
from tidegate.cli.console import (
    BROKEN_PIPE,
    CommandFailed,
    ReaderGone,
    complain,
    flush_streams,
)
from tidegate.cli.requirements import add_command_extras
from tidegate.errors import MissingExtra, TidegateError

if TYPE_CHECKING:
    from collections.abc import Sequence


app = typer.Typer(
    name="tidegate",
    help="Ordered, resumable event streams over SSE.",
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
_COMMANDS = (
    demo.demo,
    serve.serve,
    relay.relay,
    worker.worker,
    drain.drain,
    doctor.doctor,
    pipe.pipe,
    publish.publish,
    tail.tail,
    token.token,
)
for _command in _COMMANDS:
    # Unwrap each docstring paragraph so that the help can be wrapped to the terminal width.
    _paragraphs = inspect.cleandoc(_command.__doc__ or "").split("\n\n")
    app.command(
        _command.__name__,
        cls=PassthroughCommand if _command is pipe.pipe else None,
        help="\n\n".join(" ".join(text.split()) for text in _paragraphs),
    )(_command)
app.add_typer(config.config, name="config")
app.add_typer(events.events, name="events")
app.add_typer(db.db, name="db")
app.add_typer(outbox.outbox, name="outbox")
app.add_typer(dlq.dlq, name="dlq")


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"tidegate {metadata.version('tidegate')}")
        raise typer.Exit


@app.callback(invoke_without_command=True)
def _top(
    context: typer.Context,
    _version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    if context.invoked_subcommand is None:
        typer.echo(context.get_help(), nl=False)
        raise typer.Exit(2)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status. User errors are printed, not raised.

    `arguments` defaults to ``sys.argv[1:]``.
    """
    try:
        status = app(args=arguments, prog_name="tidegate", standalone_mode=False)
        status = status if isinstance(status, int) else 0
    except CommandFailed as error:
        complain(str(error))
        status = error.exit_code
    except MissingExtra as error:
        complain(str(add_command_extras(error, sys.argv[1:] if arguments is None else arguments)))
        status = 1
    except TidegateError as error:
        complain(str(error))
        status = 1
    except ReaderGone, BrokenPipeError:
        status = BROKEN_PIPE
    except KeyboardInterrupt, typer.Abort:
        status = 130
    except typer.TyperException as error:
        context = getattr(error, "ctx", None)
        where = context.command_path if context else "tidegate"
        complain(f"{' '.join(error.format_message().split())} (see: {where} --help)")
        status = error.exit_code
    except OSError as error:
        # A traceback adds nothing to errors such as a full disk or too many open files.
        where = "" if error.filename is None else f"{error.filename!a}: "
        complain(f"{where}{error.strerror or error}")
        status = 1
    return flush_streams(status)
