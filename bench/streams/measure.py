"""Start a server, let the load client loose on it, and read what it says."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.streams.competitors import Competitor
    from bench.streams.place import Cores
    from bench.streams.plan import Load, Run


Record = dict[str, Any]
_ROOT = Path(__file__).resolve().parents[2]
_START_SECONDS = 30.0
_STOP_SECONDS = 10.0
_CONNECT_SECONDS = 180.0
_CLIENT_SECONDS = 600.0
_WARM = 50


class MeasureFailed(Exception):
    """A server did not start, or the load client had to give up; the message says why."""


def measure(competitor: Competitor, load: Load, *, client: Path, cores: Cores) -> list[Record]:
    """Do one load on a fresh server, and return what the load client reported, line by line.

    Raises:
        MeasureFailed: see there.
    """
    with run_server(competitor, cores[0], **load.environment) as (port, pid):
        command = client_command(competitor, load, client=str(client), port=port, pid=pid)
        try:
            done = subprocess.run(
                ["taskset", "-c", str(cores[1]), *command],
                capture_output=True,
                text=True,
                timeout=_CLIENT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise MeasureFailed(f"the load client took over {_CLIENT_SECONDS:g} s") from None
        records = [json.loads(line) for line in done.stdout.splitlines() if line]
        if done.returncode not in {0, 1} or not records:
            raise MeasureFailed(done.stderr.strip()[-500:] or f"status {done.returncode}")
        return records


def client_command(
    competitor: Competitor, load: Load, *, client: str, port: int, pid: int
) -> list[str]:
    """The load client's command line for one load."""
    urls = competitor.urls[load.shape]
    words: list[tuple[str, object]] = [
        ("--label", competitor.name),
        ("--port", port),
        ("--pid", pid),
        ("--path", urls.stream),
        ("--connections", load.streams),
        ("--connect-timeout", _CONNECT_SECONDS),
        ("--warm", min(_WARM, load.streams)),
        ("--again", load.again),
        ("--idle", load.idle),
        ("--payload", load.payload),
        ("--channels", 5 if load.shape == "five" else 1),
        ("--pub-body", urls.body),
        ("--patience", load.patience),
        *(("--pub-path", path) for path in urls.publish),
        *(("--pub-header", header) for header in (*urls.headers, *urls.credentials)),
        *(("--header", header) for header in urls.credentials),
        *(("--run", run.spec) for run in _runs(competitor, load)),
    ]
    if load.stall:
        words += [("--stall", load.stall), ("--wake", load.wake)]
    if load.probe:
        words.append(("--probe", competitor.ping))
    if competitor.expect is not None:
        words.append(("--expect", competitor.expect))
    flags = ["--private"] if load.shape == "private" else []
    return [client, *(str(part) for word in words for part in word), *flags]


def _runs(competitor: Competitor, load: Load) -> tuple[Run, ...]:
    return load.who[competitor.name]


@contextmanager
def run_server(competitor: Competitor, core: int, **environment: str) -> Iterator[tuple[int, int]]:
    """Run the server on its core; yields its port and its process id."""
    port = _free_port()
    with tempfile.TemporaryDirectory(prefix="bench-streams-") as name:
        folder = Path(name)
        # A worker that is not root goes through it.
        folder.chmod(0o755)
        log = folder / "log"
        with log.open("wb") as output:
            server = subprocess.Popen(
                ["taskset", "-c", str(core), *competitor.command(port, folder)],
                cwd=_ROOT,
                env=os.environ | {**competitor.environment, **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # Its children are stopped with it.
                start_new_session=True,
            )
        try:
            _wait_until_it_answers(server, port, competitor.ping, log)
            yield port, server.pid
            if server.poll() is not None:
                raise MeasureFailed(f"the server ended with {server.returncode}: {_end_of(log)}")
        finally:
            _stop(server)


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


def _wait_until_it_answers(
    server: subprocess.Popen[bytes], port: int, path: str, log: Path
) -> None:
    request = f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n"
    end = time.monotonic() + _START_SECONDS
    while time.monotonic() < end:
        if server.poll() is not None:
            raise MeasureFailed(f"the server ended with {server.returncode}: {_end_of(log)}")
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=5) as one:
            one.sendall(request.encode("ascii"))
            if one.recv(12).startswith(b"HTTP/1.1 2"):
                return
        time.sleep(0.05)
    raise MeasureFailed(f"the server did not answer within {_START_SECONDS:g} s: {_end_of(log)}")


def _end_of(log: Path) -> str:
    return log.read_text(encoding="utf-8", errors="replace").strip()[-500:]


def _stop(server: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        server.send_signal(signal.SIGTERM)
    try:
        server.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        pass
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait(_STOP_SECONDS)
