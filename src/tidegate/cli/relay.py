"""``tidegate relay``: run the outbox relay as a process of its own."""

from __future__ import annotations

import asyncio
import logging
import signal
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate.cli.console import CommandFailed, write_line
from tidegate.cli.operations import ConfigOption, UrlOption, load_database_config
from tidegate.errors import ConfigError, TransportNotFound

if TYPE_CHECKING:
    from tidegate.events import EventBus

__all__ = ["relay"]


def relay(
    config: ConfigOption = None,
    url: UrlOption = None,
    metrics_port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Serve Prometheus metrics on this port.")
    ] = None,
    metrics_host: Annotated[str, typer.Option(help="The address for metrics.")] = "127.0.0.1",
) -> None:
    """Forward committed outbox rows to their transports until SIGINT or SIGTERM.

    Several relays can run at once and share the work.
    """
    from tidegate.events import EventBus, transports  # noqa: PLC0415 - needs extras
    from tidegate.events.standalone import check_standalone_relay  # noqa: PLC0415

    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("tidegate").setLevel(logging.INFO)
    settings = load_database_config(config, url)
    try:
        outbox = transports.OutboxTransport.from_config(settings.events)
        bus = EventBus.from_config(settings, transports=[outbox], relay=True)
        if not any(route.relay for route in bus.inspector.routes):
            raise CommandFailed("No route uses the outbox. Pass the application's --config.", 2)
        check_standalone_relay(bus)
        if metrics_port is not None:
            from tidegate.metrics import Metrics  # noqa: PLC0415, I001 - names the missing extra
            from prometheus_client import REGISTRY, start_http_server  # noqa: PLC0415

            REGISTRY.register(Metrics(outbox.readings))
            start_http_server(metrics_port, metrics_host)
        asyncio.run(_run(bus))
    except (ConfigError, TransportNotFound) as error:
        raise CommandFailed(str(error), 2) from None


async def _run(bus: EventBus) -> None:
    stop = asyncio.Event()
    async with bus:
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        write_line("The outbox relay is running.")
        await stop.wait()
