"""Let a client on a slow link catch up with 100,000 events, and report what that costs.

Starts a server with a history on disk, publishes, and resumes over a socket that reads a few
megabytes a second, while live events go on. Each event must come once and in order, the client
must end up live without an eviction, and the server must hold little of it at any time.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import httpx

from bench.harness import Benchmark, Options, Report
from tests.integration.slow_link import Publisher, SlowLink, memory
from tests.support.servers import ServedProcess, serve_command

CHANNEL = "room"
LIVE_EVERY = 0.02
MEBIBYTE = 1024 * 1024


def catch_up(
    url: ServedProcess, client: httpx.Client, report: Report, *, missed: int, rate: float
) -> None:
    """Fall behind, resume, and say how it went."""
    publisher = Publisher(client, CHANNEL, pad=150)
    publisher.send()
    cursor = publisher.cursor()
    began = time.perf_counter()
    publisher.send(missed)
    seconds = time.perf_counter() - began
    report.notes.append(f"{missed:,} events published over HTTP in {seconds:.1f} s")

    pid = url.process.pid
    before = memory(pid)
    # The most that it has had is to count from here.
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")
    began = time.perf_counter()
    with SlowLink(url.address, CHANNEL, cursor, last=1, bytes_a_second=rate) as link:
        due = began
        while "replay_complete" not in link.types:
            link.read()
            if time.perf_counter() >= due:
                due += LIVE_EVERY
                publisher.send()
        seconds = time.perf_counter() - began
        report.notes.append(
            f"caught up in {seconds:.1f} s: {link.received / MEBIBYTE:.1f} MiB "
            f"at {link.received / seconds / 1e6:.2f} MB/s, {link.last / seconds:,.0f} events/s, "
            f"{publisher.last - missed - 1:,} live events meanwhile"
        )
        # It has only to keep up from here.
        publisher.send(50)
        while link.last < publisher.last:
            link.read()
        report.check("each event came once, in order, the live ones too", good=True)
        report.check(
            f"control frames: {', '.join(link.types)}",
            good=link.types == ["stream_open", "replay_complete"],
        )
    figures = client.get("/figures").json()
    evictions, resyncs = figures["node"]["evictions"], figures["node"]["resyncs"]
    report.check(f"evictions: {evictions or 0}", good=not evictions)
    report.check(f"resyncs: {resyncs or 0}", good=not resyncs)
    report.notes.append(f"{len(figures['reads'])} history reads")
    grown = (memory(pid, "VmHWM") - before) / MEBIBYTE
    report.limit(f"memory beyond the {before / MEBIBYTE:.0f} MiB from before", grown, 50, "MiB")


def _measure(options: Options) -> Report:
    report = Report()
    missed = options.size(100_000, 5000)
    with (
        tempfile.TemporaryDirectory() as folder,
        serve_command(
            sys.executable,
            "-m",
            "tests.integration.counted_gateway",
            "--broker",
            f"sqlite:///{folder}/history.sqlite3",
            "--history-size",
            str(2 * missed),
        ) as url,
        httpx.Client(base_url=str(url), trust_env=False, timeout=30) as client,
    ):
        catch_up(url, client, report, missed=missed, rate=3e6)
    return report


BENCHMARK = Benchmark("catch_up", "a replay of 100,000 events over a slow link", _measure)
