"""Measure streams side by side with other servers: ``python -m bench.streams --help``."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from bench.harness import Goal, Report, render
from bench.streams.competitors import competitors
from bench.streams.figures import Figures, figures_of, put_further, ratio_table, rotated, tables
from bench.streams.goals import goals
from bench.streams.measure import MeasureFailed, measure
from bench.streams.place import (
    Processors,
    enter_namespace,
    environment,
    missing_tools,
    raise_open_files,
)
from bench.streams.plan import plan
from bench.streams.programs import BuildFailed, build

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bench.streams.competitors import Competitor
    from bench.streams.figures import Held
    from bench.streams.place import Cores
    from bench.streams.plan import Load


_STOLEN = 0.02
"""Below this it is not worth a word."""

LATEST = Path(__file__).resolve().parents[1] / "results" / "streams.json"
NAMES = (
    *("tidegate", "tidegate-jwt", "tidegate-asgi", "own-fastapi", "sse-starlette", "fastapi-sse"),
    *("granian", "nchan", "go", "floor"),
)
QUICK = ("tidegate", "tidegate-asgi", "sse-starlette", "nchan", "floor")
"""Without ``--only``."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, print, write the JSON, and return the exit status.

    1 only with ``--enforce`` and a missed goal or a load that failed, and where nothing could be
    measured.
    """
    given = list(sys.argv[1:] if arguments is None else arguments)
    parser = _parser()
    asked = parser.parse_args(given)
    passes = asked.passes if asked.passes is not None else (1 if asked.quick else 5)
    if passes < 1:
        parser.error("--passes must be at least 1")
    missing = missing_tools()
    if missing:
        print(f"bench.streams needs {', '.join(missing)}; nothing is measured", file=sys.stderr)
        return 1
    network = enter_namespace(given)
    open_files = raise_open_files()
    cores = _cores()
    try:
        programs = build()
    except BuildFailed as error:
        print(f"bench.streams: {error}", file=sys.stderr)
        return 1

    place = environment(network=network, cores=cores, open_files=open_files)
    there = competitors(programs, open_files)
    chosen = asked.only or (QUICK if asked.quick else NAMES)
    wanted = [name for name in NAMES if name in chosen]
    servers = {name: there[name] for name in wanted if name in there}
    loads = [
        load
        for load in plan(open_files=open_files, quick=asked.quick)
        if not asked.scenario or load.scenario in asked.scenario
        if not asked.streams or load.streams in asked.streams
    ]
    print(
        f"{place['python']} on {place['cpu']}, server on core {cores[0]}, client on {cores[1]}, "
        f"load {place['load']}\nover {network}\n{passes} passes; m (a to b) = median, lowest, "
        f"highest; open files {open_files:,}"
    )
    for name in wanted:
        print(f"  {name:14} {there[name].about if name in there else 'NOT HERE'}", flush=True)

    held = [one for one in goals(loads) if one.servers.issubset(wanted)]
    about = {
        "environment": place,
        "passes": passes,
        "quick": asked.quick,
        "servers": {name: server.about for name, server in servers.items()},
    }
    found = _Found(Figures(passes=passes))
    for one_pass in range(passes):
        before = Processors.now()
        _measure_pass(found, loads, servers, one_pass, client=programs.load, cores=cores)
        found.stolen.append(Processors.now().stolen_since(before))
        # After each: a run that is stopped has not been for nothing.
        _write(asked.json, about, found, *_reported(found, loads, held, quick=asked.quick))
    report, reached = _reported(found, loads, held, quick=asked.quick)
    print(f"\n{render(report)}\n\nfigures written to {asked.json}")
    if not found.records:
        return 1
    missed = found.failures or not all(goal.met for goal in reached)
    return 1 if missed and asked.enforce else 0


def _reported(
    found: _Found, loads: Sequence[Load], held: Sequence[Held], *, quick: bool
) -> tuple[Report, list[Goal]]:
    """Return what is shown of what was found so far, and every goal that was measured."""
    figures = found.figures
    reached = [goal for one in held if (goal := one.goal(figures)) is not None]
    unmeasured = [one.what for one in held if one.goal(figures) is None]
    ratios = ratio_table(figures, held)
    report = Report(
        tables=[*tables(figures, loads), *([] if ratios is None else [ratios])],
        # The many of nothing lost are told in a line, unless something was.
        goals=[goal for goal in reached if goal.at_most or not goal.met],
        notes=[
            *_notes(quick, reached),
            *_of_host(found.stolen),
            *found.failures,
            *(f"not measured: {what}" for what in unmeasured),
        ],
    )
    return report, reached


def _write(
    path: Path, about: dict[str, object], found: _Found, report: Report, reached: list[Goal]
) -> None:
    text = json.dumps(
        {
            **about,
            **Report(tables=report.tables, goals=reached, notes=report.notes).as_json(),
            "stolen": found.stolen,
            "figures": found.figures.as_json(),
            "records": found.records,
        },
        indent=1,
        ensure_ascii=False,
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n", encoding="utf-8")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="bench.streams", description="Streams side by side with other servers."
    )
    parser.add_argument("--quick", action="store_true", help="small numbers: does it run")
    parser.add_argument("--passes", type=int, default=None, help="of each load (default 5)")
    parser.add_argument("--only", action="append", choices=NAMES, help="a server; repeatable")
    parser.add_argument("--scenario", action="append", help="such as shared; repeatable")
    parser.add_argument("--streams", action="append", type=int, help="such as 1000; repeatable")
    parser.add_argument("--json", type=Path, default=LATEST, help="where the figures go")
    parser.add_argument("--enforce", action="store_true", help="exit 1 when a goal is missed")
    return parser


def _cores() -> Cores:
    allowed = sorted(os.sched_getaffinity(0))
    return allowed[0], allowed[1 % len(allowed)]


@dataclass
class _Found:
    """What the loads showed.

    Attributes:
        figures: of all passes.
        failures: a sentence for each load that did not go as it should.
        records: all that the load client reported.
        stolen: of each pass, the part of the processors' time that the host took.
    """

    figures: Figures
    failures: list[str] = field(default_factory=list)
    records: list[dict[str, object]] = field(default_factory=list)
    stolen: list[float] = field(default_factory=list)


def _measure_pass(
    found: _Found,
    loads: Sequence[Load],
    servers: Mapping[str, Competitor],
    one_pass: int,
    *,
    client: Path,
    cores: Cores,
) -> None:
    # Every other pass from behind: of two loads that are compared, each comes first as often.
    for load in loads[::-1] if one_pass % 2 else loads:
        for name in rotated([name for name in servers if name in load.who], one_pass):
            _measure_one(found, load, servers[name], one_pass, client=client, cores=cores)
    put_further(found.figures, loads, one_pass)


def _measure_one(
    found: _Found,
    load: Load,
    server: Competitor,
    one_pass: int,
    *,
    client: Path,
    cores: Cores,
) -> None:
    began = time.monotonic()
    line = f"pass {one_pass + 1}: {load.scenario} {load.streams:,}, {server.name}"
    try:
        reported = measure(server, load, client=client, cores=cores)
    except MeasureFailed as error:
        found.failures.append(f"FAILED  {line}: {error}")
        print(found.failures[-1], file=sys.stderr, flush=True)
        return
    connected = reported[0]
    if connected["open"] < load.streams:
        found.failures.append(f"NOT OPENED  {line}: {connected['open']:,} are open")
    if connected["headless"]:
        found.failures.append(f"NO HEADER  {line}: {connected['headless']:,} streams")
    found.records.append(
        {"pass": one_pass, "load": load.key, "server": server.name, "reported": reported}
    )
    for key, value in figures_of(load, server.name, reported).items():
        found.figures.put(server.name, key, one_pass, value)
    print(f"{line}: {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)


def _of_host(stolen: Sequence[float]) -> list[str]:
    """Say how much of the time the host of a virtual machine has taken, if it has."""
    if max(stolen, default=0.0) < _STOLEN:
        return []
    parts = ", ".join(f"{part:.0%}" for part in stolen)
    note = (
        f"the host took {parts} of the processors' time in the passes: whatever was running stood "
        "still then, and latencies tell more of that than of the servers."
    )
    return [note]


def _notes(quick: bool, reached: Sequence[Goal]) -> list[str]:
    notes = [
        (
            "faults: deliveries lost, doubled, out of order or of another channel, streams cut, "
            "POSTs refused; every delivery is checked by its number."
        ),
        (
            "sse-starlette and fastapi-sse cannot hold 20,000 deliveries/s on one core: they are "
            "measured at a rate that they hold, and tidegate at 20,000/s and at that rate too."
        ),
        (
            "saturated: tidegate writes in one piece what has piled up for a stream, the others "
            "one by one; at a steady rate nothing piles up."
        ),
    ]
    clean = [goal.met for goal in reached if not goal.at_most]
    if clean:
        notes.append(f"goals of nothing lost, nobody left over: {sum(clean)} of {len(clean)} met")
    if quick:
        notes.append("QUICK: these numbers show that it runs, and nothing else.")
    return notes


if __name__ == "__main__":
    sys.exit(main())
