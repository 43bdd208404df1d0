"""Compare the cost of streams in the working tree with an earlier commit (``--baseline``)."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING

from bench.harness import Benchmark, Figures, Options, Report, compare
from bench.streams.competitors import Competitor, competitors
from bench.streams.measure import MeasureFailed, Record, measure
from bench.streams.place import raise_open_files
from bench.streams.plan import Load, Run, steady
from bench.streams.programs import HERE, build

if TYPE_CHECKING:
    from bench.streams.place import Cores

_FAULTS = ("failed", "lost", "gaps", "dup", "late", "misrouted", "closed", "pub_errors")
_FIGURES = {
    "KiB per idle stream": ("memory", "uss_kb_per_conn"),
    "µs CPU per delivery": ("run", "cpu_s_per_million"),
    "µs CPU per connection": ("connect", "server_us_per_conn"),
    "connections/s": ("connect", "per_s"),
}


@cache
def select_cores() -> Cores:
    """Return the server's core and the client's."""
    cores = sorted(os.sched_getaffinity(0))
    return cores[0], cores[-1]


def at_commit(server: Competitor, commit: str) -> Competitor:
    """Return `server` running the source of `commit`, with the installed dependencies."""
    root = HERE.parents[1]
    run = partial(subprocess.check_output, cwd=root, text=True, timeout=600)
    folder = root / "build" / "baselines" / run(["git", "rev-parse", "--verify", commit]).strip()
    if not (folder / "built").exists():
        folder.mkdir(parents=True, exist_ok=True)
        source = str(folder / "source.tar")
        run(["git", "archive", "--output", source, commit])
        install = ["pip", "install", "--no-deps", "--target", str(folder / "built"), source]
        run([sys.executable, "-m", *install])
    return replace(server, name=commit, environment={"PYTHONPATH": str(folder / "built")})


def measure_phases(server: Competitor, load: Load) -> dict[str, Record]:
    """Run a load on a new server, check its deliveries, and return each phase's last record."""
    records = measure(server, load, client=build(with_go=False).load, cores=select_cores())
    if any(record.get(fault) for record in records for fault in _FAULTS):
        raise MeasureFailed(f"{server.name} lost streams or events: {records}")
    return {record["phase"]: record for record in records}


def measure_streams(
    server: Competitor, streams: int, rate: int, shape: str, *, warm_up: bool = False
) -> Figures:
    """Open streams on a new server and deliver `rate` events per second for two seconds."""
    private = shape == "private"
    first = Run("warm-up", f"window=8,events={streams if private else 1}")
    runs = (*[first] * warm_up, steady(streams, rate, 2, each=private))
    load = Load(shape, streams, {server.name: runs}, shape, idle=0.2 if private else 2)
    phases = measure_phases(server, load)
    return {name: phases[phase][key] for name, (phase, key) in _FIGURES.items()}


def find_tidegate() -> Competitor:
    return competitors(build(with_go=False), raise_open_files())["tidegate"]


def _run(options: Options) -> Report:
    current, commit, streams = find_tidegate(), options.baseline or "HEAD", options.size(5000, 200)
    sides = {"working tree": current, commit: at_commit(current, commit)}
    scenario = partial(measure_streams, streams=streams, rate=5 * streams, shape="shared")
    return compare(options, sides, [scenario], {n: 1.1 for n in _FIGURES if n != "connections/s"})


BENCHMARK = Benchmark("baseline", "memory, fan-out and connection cost against a commit", _run)
