"""``tidegate events``: inspect routes and streams."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate.cli.console import CommandFailed, as_usage_error, write_line
from tidegate.cli.interrupts import run_command
from tidegate.cli.operations import (
    ConfigOption,
    JsonOption,
    print_json,
    print_table,
    suggest_schema,
)
from tidegate.config import load_config
from tidegate.errors import ConfigError, InvalidEventType, TransportNotFound
lazy from tidegate.events import EventBus, standalone
lazy from tidegate.events.configured import read_events_config
lazy from tidegate.events.transports import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidegate.events.inspector import Inspector


events = typer.Typer(help="Inspect the event bus's routes and streams.", no_args_is_help=True)

_Config = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="A tidegate.toml. Environment variables override it.",
    ),
]

_Given = Annotated[
    list[str] | None,
    typer.Option(
        "--transport",
        metavar="NAME",
        help="A transport that your code adds, which this command cannot see; repeatable.",
    ),
]


@events.command()
def routes(config: _Config = None, given: _Given = None) -> None:
    """List the routes in the order in which they are tried, each with its transports."""
    ways = _inspector(config, given or []).routes
    width = max(len(way.rule) for way in ways)
    for way in ways:
        write_line(f"{way.rule:{width}}  {', '.join(way.transports)}")


@events.command()
def explain(
    event_type: Annotated[str, typer.Argument(metavar="TYPE", help="Such as user.created.")],
    config: _Config = None,
    given: _Given = None,
) -> None:
    """Show where an event is published, with and without a transaction, and what delivers it."""
    inspector = _inspector(config, given or [])
    with as_usage_error(InvalidEventType):
        lines = inspector.explain(event_type).splitlines()
    unknown = [name for name in inspector.way(event_type).transports if name in (given or [])]
    if unknown:
        # After where a publish goes comes what the transports can do.
        lines[2:] = [
            f"only the program knows what {', '.join(unknown)} can do: bus.inspector.explain"
        ]
    write_line("\n".join(lines))


@events.command()
def streams(config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show each stream's consumer groups, pending entries and lag."""
    found = run_on_storage(config, lambda bus: bus.stream_inspector.streams(), outbox=False)
    if as_json:
        print_json(found)
        return
    rows: list[tuple[object, ...]] = []
    for info in found:
        stream = info["stream"], info["length"]
        rows += [
            (*stream, g["name"], g["consumers"], g["pending"], g["lag"]) for g in info["groups"]
        ]
        if not info["groups"]:
            rows.append((*stream, None, None, None, None))
    print_table(("STREAM", "LENGTH", "GROUP", "CONSUMERS", "PENDING", "LAG"), rows)
    if errors := [f"{info['stream']}: {info['error']}" for info in found if "error" in info]:
        raise CommandFailed("; ".join(errors), 1)


def run_on_storage[T](
    config: Path | None,
    operation: Callable[[EventBus], Awaitable[T]],
    *,
    outbox: bool = True,
    overrides: dict[str, object] | None = None,
) -> T:
    """Connect to the configured durable transports and run an operation."""
    with as_usage_error(ConfigError):
        settings = load_config(config, overrides={"events": overrides or {}})
        bus = standalone.build_admin_bus(settings.events, outbox=outbox)
    if not bus.dlq.enabled:
        kind = "durable" if outbox else "stream"
        raise CommandFailed(f"No {kind} transport is enabled. Pass the application's --config.", 2)

    async def run() -> T:
        async with bus:
            return await operation(bus)

    with suggest_schema(settings) if "outbox" in bus.transports else nullcontext():
        return run_command(run())


def _inspector(config: Path | None, given: list[str]) -> Inspector:
    with as_usage_error(ConfigError):
        # The error already names the file or the variable.
        settings = read_events_config(config)
    try:
        stand_ins = [MemoryTransport(name=name) for name in given]
        return EventBus(config=settings, transports=stand_ins).inspector
    except (ConfigError, TransportNotFound) as error:
        where = "" if config is None else f"{config}: "
        hint = ""
        if isinstance(error, TransportNotFound):
            hint = f"; if the program gives it to its bus, add --transport {error.name}"
        raise CommandFailed(f"{where}{error}{hint}", 2) from None
