"""Compare the cost of streams in the working tree with an earlier commit (``--baseline``)."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from bench.harness import Benchmark, Goal, Options, Report, Summary, Table, interleave
from bench.streams.competitors import Competitor, competitors
from bench.streams.measure import MeasureFailed, measure
from bench.streams.place import raise_open_files
from bench.streams.plan import Load, steady
from bench.streams.programs import HERE, build

if TYPE_CHECKING:
    from bench.streams.place import Cores

__all__ = ["BENCHMARK", "at_commit", "measure_streams", "select_cores"]

_FIGURES = {
    "KiB per idle stream": ("memory", "uss_kb_per_conn"),
    "µs CPU per delivery": ("run", "cpu_s_per_million"),
    "µs CPU per connection": ("connect", "server_us_per_conn"),
    "connections/s": ("connect", "per_s"),
}


def select_cores() -> Cores:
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


def measure_streams(server: Competitor, streams: int, rate: int, shape: str) -> dict[str, float]:
    """Open streams on a new server and deliver `rate` events per second for two seconds."""
    runs = (steady(streams, rate, 2, each=shape == "private"),)
    load = Load(shape, streams, {server.name: runs}, shape, idle=0.2 if shape == "private" else 2)
    records = measure(server, load, client=build().load, cores=select_cores())
    phases = {record["phase"]: record for record in reversed(records)}
    if phases["connect"]["failed"] or phases["run"]["delivered"] != phases["run"]["expected"]:
        raise MeasureFailed(f"{server.name} lost streams or events: {phases}")
    return {name: phases[phase][key] for name, (phase, key) in _FIGURES.items()}


def _run(options: Options) -> Report:
    current = competitors(build(), raise_open_files())["tidegate"]
    earlier = at_commit(current, options.baseline or "HEAD")
    streams = options.size(5000, 200)
    cases = {
        server.name: partial(measure_streams, server, streams, 5 * streams, "shared")
        for server in (current, earlier)
    }
    samples = interleave(cases, passes=options.passes, warm_up=False)
    rows, goals = [], []
    for figure in _FIGURES:
        new, old = (Summary.of([one[figure] for one in samples[name]]) for name in cases)
        ratio = new.median / max(old.median, 0.01)
        rows.append((figure, new, old, ratio))
        if figure != "connections/s":
            goals.append(Goal(f"{figure}, relative to {earlier.name}", ratio, 1.1))
    columns = ["", "working tree", earlier.name, "ratio"]
    return Report([Table(f"{streams:,} streams on one channel", columns, rows)], goals)


BENCHMARK = Benchmark("baseline", "memory, fan-out and connection cost against a commit", _run)
