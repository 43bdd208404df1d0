"""Runs a bus as a process, with signals, health checks and metrics: ``relay`` and ``worker``."""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate._internal.clock import monotonic
from tidegate._internal.loop_signals import call_on_stop_signals
from tidegate.backends.startup import start_when_reachable
from tidegate.cli.console import CommandFailed, write_line
lazy from tidegate.cli.probes import serve_probes

if TYPE_CHECKING:
    from tidegate.events import EventBus


MetricsPortOption = Annotated[
    int | None,
    typer.Option(min=1, max=65535, help="Serve /metrics, /healthz and /readyz on this port."),
]
MetricsHostOption = Annotated[str, typer.Option(help="The address for --metrics-port.")]
WaitOption = Annotated[
    float,
    typer.Option(
        min=0, metavar="SECONDS", help="How long to wait at startup for an unreachable backend."
    ),
]


def configure_logging(level: str | None = None) -> None:
    """Log to stderr, unless the application has configured logging.

    ``level`` applies to the root logger in either case.
    """
    if not logging.getLogger().handlers:
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
        if level is None:
            logging.getLogger("tidegate").setLevel(logging.INFO)
    if level is not None:
        logging.getLogger().setLevel(level.upper())


def run_service(
    bus: EventBus,
    banner: str,
    host: str,
    port: int | None,
    shutdown_timeout: float = 10.0,
    *,
    wait: float = 0.0,
) -> None:
    """Run until SIGINT or SIGTERM. A second signal cancels the running handlers."""
    running = threading.Event()
    ticked = monotonic()

    def tick() -> None:
        nonlocal ticked
        ticked = monotonic()
        asyncio.get_running_loop().call_later(1, tick)

    async def run() -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - for the type checker
        call_on_stop_signals(task.cancel)
        tick()
        try:
            with suppress(asyncio.CancelledError):
                await start_when_reachable(bus.start, monotonic() + wait)
                running.set()
                write_line(banner)
                await asyncio.Event().wait()
            task.uncancel()
        finally:
            running.clear()
            await bus.stop(shutdown_timeout)

    with ExitStack() as stack:
        if port is not None:
            stack.enter_context(
                serve_probes(bus, host, port, running.is_set, lambda: monotonic() - ticked)
            )
        try:
            asyncio.run(run())
        except asyncio.CancelledError:
            raise CommandFailed("A second signal cancelled the running handlers.", 130) from None
