"""Runs a bus as a process, with signals, health checks and metrics: ``relay`` and ``worker``."""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate.cli.console import CommandFailed, write_line

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tidegate.events import EventBus

__all__ = ["MetricsHostOption", "MetricsPortOption", "configure_logging", "run_service"]

MetricsPortOption = Annotated[
    int | None,
    typer.Option(min=1, max=65535, help="Serve /metrics, /healthz and /readyz on this port."),
]
MetricsHostOption = Annotated[str, typer.Option(help="The address for --metrics-port.")]


def configure_logging() -> None:
    """Log to stderr, unless the application has configured logging."""
    if not logging.getLogger().handlers:
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
        logging.getLogger("tidegate").setLevel(logging.INFO)


def run_service(
    bus: EventBus, banner: str, host: str, port: int | None, shutdown_timeout: float = 10.0
) -> None:
    """Run until SIGINT or SIGTERM. A second signal cancels the running handlers."""
    running = threading.Event()

    async def run() -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - for the type checker
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        try:
            with suppress(asyncio.CancelledError):
                await bus.start()
                running.set()
                write_line(banner)
                await asyncio.Event().wait()
            task.uncancel()
        finally:
            running.clear()
            await bus.stop(shutdown_timeout)

    with nullcontext() if port is None else _serve_probes(bus, host, port, running.is_set):
        try:
            asyncio.run(run())
        except asyncio.CancelledError:
            raise CommandFailed("A second signal cancelled the running handlers.", 130) from None


@contextmanager
def _serve_probes(
    bus: EventBus, host: str, port: int, is_running: Callable[[], bool]
) -> Iterator[None]:
    from tidegate.metrics import Metrics  # noqa: PLC0415, I001 - names the missing extra
    import socket  # noqa: PLC0415
    from http.server import ThreadingHTTPServer  # noqa: PLC0415
    from prometheus_client import REGISTRY, MetricsHandler  # noqa: PLC0415
    from tidegate.events.standalone import collect_readings  # noqa: PLC0415
    from tidegate.events.transports.hooks import is_healthy  # noqa: PLC0415

    class Handler(MetricsHandler):
        timeout = 10

        def do_GET(self) -> None:  # noqa: N802
            path = self.path.partition("?")[0]
            if path in ("/", "/metrics"):
                super().do_GET()
                return
            healthy = all(map(is_healthy, bus.transports.values()))
            ready = 200 if is_running() and healthy else 503
            self.send_response({"/healthz": 200, "/readyz": ready}.get(path, 404))
            self.end_headers()

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

    try:
        server = Server((host, port), Handler)
    except OSError as error:
        problem = f"Cannot listen on {host}:{port}: {error.strerror}. Change --metrics-port."
        raise CommandFailed(problem, 1) from None
    with server:
        REGISTRY.register(Metrics(*collect_readings(bus)))
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
