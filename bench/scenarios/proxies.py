"""Hold streams behind nginx and Caddy for two idle minutes, and report how they fared.

Starts ``tidegate serve``, and each configuration of ``examples/`` in front of it. Behind each, over
HTTP/1.1 and over HTTP/2, both with TLS, the first byte of a stream must come within 200 ms, and a
stream to which nobody publishes must live for two minutes and then get the next event.
"""

from __future__ import annotations

import statistics
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import httpx

from bench.harness import Benchmark, Options, Report
from tests.integration.reverse_proxies import CONFIGURATIONS, run_proxy
from tests.support.servers import ServedProcess, serve_process, wait_until

ROUNDS = 20
FIRST_BYTE = 0.2
VERSIONS = ("HTTP/1.1", "HTTP/2")
STREAM = "/v1/stream?channel=quiet"


def client_of(url: str, version: str) -> httpx.Client:
    """Return a client that speaks one version of HTTP, and trusts any certificate."""
    http2 = version == "HTTP/2"
    # No time-out: how long a stream may be silent is what is asked here.
    return httpx.Client(
        base_url=url, http1=not http2, http2=http2, verify=False, trust_env=False, timeout=None
    )


def first_byte(url: str, version: str) -> list[float]:
    """Return how long new clients waited for their first byte, the handshake included."""
    times = []
    for _ in range(ROUNDS):
        with client_of(url, version) as client:
            began = time.perf_counter()
            with client.stream("GET", STREAM) as response:
                next(response.iter_raw())
                times.append(time.perf_counter() - began)
            assert response.http_version == version, response.http_version
    return times


class Held(threading.Thread):
    """One client that waits for one event.

    Attributes:
        is_open: the stream's first bytes have come.
        heartbeats: how many have come.
        outcome: how the wait ended; ``None`` while it lasts, ``""`` with the event.
    """

    def __init__(self, name: str, url: str, version: str) -> None:
        super().__init__(name=name, daemon=True)
        self._url = url
        self._version = version
        self.is_open = False
        self.heartbeats = 0
        self.outcome: str | None = None

    def run(self) -> None:
        """Read until the event has come, or the stream has ended."""
        began = time.monotonic()
        try:
            self.outcome = self._read()
        except httpx.TransportError as error:
            self.outcome = f"cut after {time.monotonic() - began:.0f} s: {error!r}"

    def _read(self) -> str:
        with client_of(self._url, self._version) as client, client.stream("GET", STREAM) as answer:
            for piece in answer.iter_bytes():
                self.is_open = True
                self.heartbeats += piece.count(b": hb\n")
                if b"event: wake\n" in piece:
                    return ""
        return "ended without the event"


def hold(node: ServedProcess, clients: list[Held], seconds: float, report: Report) -> None:
    """Let all wait for so long, then publish, and say who was still there."""
    for client in clients:
        client.start()
    wait_until(lambda: all(client.is_open or client.outcome for client in clients))
    until = time.monotonic() + seconds
    while time.monotonic() < until and any(client.outcome is None for client in clients):
        time.sleep(0.1)
    event = {"channel": "quiet", "type": "wake"}
    httpx.post(f"{node}/v1/publish", json=event, trust_env=False).raise_for_status()
    for client in clients:
        client.join(20)
        what = client.outcome or f"{client.heartbeats} heartbeats, then the event"
        report.check(f"{client.name}, {seconds:g} idle seconds: {what}", good=client.outcome == "")


def _measure(options: Options) -> Report:
    report = Report()
    clients = []
    with ExitStack() as stack:
        node = stack.enter_context(serve_process("--dev"))
        for configuration in CONFIGURATIONS:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            proxy = stack.enter_context(run_proxy(configuration, folder, node.address))
            for version in VERSIONS:
                name = f"{configuration}, {version}"
                times = first_byte(proxy.url, version)
                what = f"{name}, first byte, median (worst {max(times):.3f} s)"
                report.limit(what, statistics.median(times), FIRST_BYTE)
                clients.append(Held(name, proxy.url, version))
        hold(node, clients, options.size(120, 2), report)
    return report


BENCHMARK = Benchmark(
    "proxies", "time to first byte and idle streams behind nginx and Caddy", _measure
)
