"""``tidegate dlq``: inspect, requeue and purge dead letters."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from tidegate.cli.commands.events import run_on_storage
from tidegate.cli.console import CommandFailed, write_line
from tidegate.cli.operations import (
    ConfigOption,
    JsonOption,
    SchemaOption,
    UrlOption,
    print_json,
    print_table,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from tidegate.events import EventBus

dlq = typer.Typer(help="Inspect, requeue and purge dead letters.", no_args_is_help=True)

_Ids = Annotated[list[str] | None, typer.Argument(help="Ids from `dlq list`.")]
_All = Annotated[bool, typer.Option("--all", help="Every dead letter.")]
_Type = Annotated[str | None, typer.Option("--type", metavar="TYPE", help="Only this event type.")]
_Group = Annotated[str | None, typer.Option(help="Only this consumer group.")]
_NO_SELECTION = "Select dead letters by id, or with --type, --group or --all."


@dlq.command("list")
def list_letters(
    *,
    event_type: _Type = None,
    group: _Group = None,
    after: Annotated[str | None, typer.Option(metavar="ID", help="Start after this id.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=100_000, help="The most letters to show.")] = 50,
    config: ConfigOption = None,
    url: UrlOption = None,
    schema: SchemaOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the dead letters of the relay and of handlers, and quarantined entries."""
    letters = _run(
        config,
        url,
        schema,
        lambda bus: bus.dlq.list(event_type=event_type, group=group, after=after, limit=limit),
    )
    if as_json:
        print_json(letters)
        return
    print_table(
        ("ID", "TYPE", "EVENT", "GROUP", "ATTEMPTS", "TIME (UTC)", "ERROR"),
        [
            (d.id, d.type, d.event_id, d.group, d.attempts, f"{d.time:%F %T}", d.error)
            for d in letters
        ],
    )
    if len(letters) == limit:
        write_line(f"For the next page, pass --after {letters[-1].id}.")


@dlq.command()
def show(
    letter_id: Annotated[str, typer.Argument(metavar="ID", help="An id from `dlq list`.")],
    config: ConfigOption = None,
    url: UrlOption = None,
    schema: SchemaOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show a dead letter with its event."""
    letter = _run(config, url, schema, lambda bus: bus.dlq.show(letter_id))
    if letter is None:
        raise CommandFailed(f"No dead letter has id {letter_id!a}. Check `tidegate dlq list`.", 1)
    write_line(json.dumps(msgspec.to_builtins(letter), indent=None if as_json else 2))


@dlq.command()
def requeue(
    ids: _Ids = None,
    *,
    everything: _All = False,
    event_type: _Type = None,
    group: _Group = None,
    config: ConfigOption = None,
    url: UrlOption = None,
    schema: SchemaOption = None,
    as_json: JsonOption = False,
) -> None:
    """Deliver dead letters again, only to the group or transport that failed."""
    if not (ids or everything or event_type or group):
        raise CommandFailed(_NO_SELECTION, 2)
    count = _run(
        config,
        url,
        schema,
        lambda bus: bus.dlq.requeue(ids or None, event_type=event_type, group=group),
    )
    _report("requeued", count, ids, as_json=as_json)


@dlq.command()
def purge(
    ids: _Ids = None,
    *,
    everything: _All = False,
    event_type: _Type = None,
    group: _Group = None,
    config: ConfigOption = None,
    url: UrlOption = None,
    schema: SchemaOption = None,
    as_json: JsonOption = False,
) -> None:
    """Permanently delete dead letters."""
    if not (ids or everything or event_type or group):
        raise CommandFailed(_NO_SELECTION, 2)
    count = _run(
        config,
        url,
        schema,
        lambda bus: bus.dlq.purge(ids or None, event_type=event_type, group=group),
    )
    _report("purged", count, ids, as_json=as_json)


def _run[T](
    config: Path | None,
    url: str | None,
    schema: str | None,
    operation: Callable[[EventBus], Awaitable[T]],
) -> T:
    overrides: dict[str, object] = {"database": {"url": url, "schema": schema}}
    if url is not None and config is None:  # as for a bus of `EventBus.durable` or `Live`
        overrides["transports"] = {"outbox": {"enabled": True}}
    return run_on_storage(config, operation, overrides=overrides)


def _report(verb: str, count: int, ids: list[str] | None, *, as_json: bool) -> None:
    if as_json:
        print_json({verb: count})
    else:
        write_line(f"{verb.capitalize()} {count} dead letter{'' if count == 1 else 's'}.")
    if (missing := len(set(ids or ())) - count) > 0:
        raise CommandFailed(f"{missing} of the ids matched nothing. Check `tidegate dlq list`.", 1)
