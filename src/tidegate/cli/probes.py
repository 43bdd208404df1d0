"""The ``--metrics-port`` of ``relay`` and ``worker``. It has no authentication."""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.health import Health, Problems
from tidegate.cli.console import CommandFailed
from tidegate.events.standalone import collect_readings
from tidegate.metrics import Metrics

# isort: split
# After tidegate.metrics, which names the missing extra.
from prometheus_client import REGISTRY, MetricsHandler

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tidegate.events import EventBus


_UNREADY_SECONDS: Final = 10.0
_DEAD_SECONDS: Final = 60.0


@contextmanager
def serve_probes(
    bus: EventBus, host: str, port: int, is_running: Callable[[], bool], lag: Callable[[], float]
) -> Iterator[None]:
    """Serve from a thread. ``lag`` returns the seconds since the bus's event loop last ran."""

    def check_process() -> Problems:
        if lag() > _UNREADY_SECONDS:
            return {"process": "The event loop is stuck."}
        return {"process": None if is_running() else "Unavailable while it starts or stops."}

    health = Health(check_process, bus.inspector.health.find_problems)

    class Handler(MetricsHandler):
        timeout = 10

        def do_GET(self) -> None:  # noqa: N802
            path = self.path.partition("?")[0]
            if path in ("/", "/metrics"):
                super().do_GET()
                return
            found = health.faults(include_stalled=True)
            faults = [{"part": fault.part, "reason": fault.cause} for fault in found]
            statuses = {
                "/healthz": 503 if lag() > _DEAD_SECONDS else 200,
                "/readyz": 503 if health.faults() else 200,
                "/v1/health": 200,
            }
            self.send_response(statuses.get(path, 404))
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            body = {"streams": False, "faults": faults} if path in statuses else {}
            self.wfile.write(msgspec.json.encode(body))

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = sys.platform != "win32"  # there, two servers could bind one port

    try:
        server = Server((host, port), Handler)
    except OSError as error:
        problem = f"Cannot listen on {host}:{port}: {error.strerror}. Change --metrics-port."
        raise CommandFailed(problem, 1) from None
    with server:
        REGISTRY.register(Metrics(health.readings, *collect_readings(bus)))
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
