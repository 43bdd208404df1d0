"""From what the load client reported to figures, ratios, tables and goals. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING, Any

from bench.harness import Goal, Summary, Table
from bench.streams.plan import ALONE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from bench.streams.plan import Load


_FAULTS = ("lost", "gaps", "dup", "late", "misrouted", "closed", "pub_errors")


@dataclass
class Figures:
    """Every figure of every pass.

    ``values[server, key]`` has one entry for each pass, NaN where it was not measured. A key is
    ``scenario/streams/figure``, such as ``shared/1000/20000/cpu``.
    """

    passes: int
    values: dict[tuple[str, str], list[float]] = field(default_factory=dict)

    def put(self, server: str, key: str, one_pass: int, value: float) -> None:
        """Note a figure of one pass, counted from 0."""
        self.values.setdefault((server, key), [math.nan] * self.passes)[one_pass] = value

    def get(self, server: str, key: str) -> list[float]:
        """One entry for each pass."""
        return self.values.get((server, key), [math.nan] * self.passes)

    def summary(self, server: str, key: str) -> Summary | None:
        """Median, lowest, highest of the passes in which it was measured."""
        return _summary(self.get(server, key))

    def ratio(self, ratio: Ratio) -> Summary | None:
        """The same of the ratios, each made within a pass: what slows both does not count."""
        return _summary(
            [
                above / below if below else math.nan
                for above, below in zip(self.get(*ratio.above), self.get(*ratio.below), strict=True)
            ]
        )

    def as_json(self) -> dict[str, dict[str, list[float | None]]]:
        """By key and server; null where it was not measured."""
        found: dict[str, dict[str, list[float | None]]] = {}
        for (server, key), values in sorted(self.values.items(), key=lambda item: item[0][::-1]):
            found.setdefault(key, {})[server] = [
                None if math.isnan(value) else value for value in values
            ]
        return found


def _summary(values: Iterable[float]) -> Summary | None:
    there = [value for value in values if not math.isnan(value)]
    return Summary.of(there) if there else None


@dataclass(frozen=True)
class Ratio:
    """One figure over another: each is a server and a key."""

    above: tuple[str, str]
    below: tuple[str, str]


@dataclass(frozen=True)
class Held:
    """A bound to hold a figure or a ratio against.

    Attributes:
        what: as a phrase.
        of: what is measured.
        at_most: the bound of its median.
        apart: the ratio's distance from 1 counts, whichever side it is on.
    """

    what: str
    of: Ratio | tuple[str, str]
    at_most: float
    apart: bool = False

    @property
    def servers(self) -> frozenset[str]:
        """Those that it takes."""
        if isinstance(self.of, Ratio):
            return frozenset({self.of.above[0], self.of.below[0]})
        return frozenset({self.of[0]})

    def goal(self, figures: Figures) -> Goal | None:
        """What came of it; None if it was not measured."""
        of = self.of
        found = figures.ratio(of) if isinstance(of, Ratio) else figures.summary(*of)
        if found is None:
            return None
        measured = found.median
        if self.apart and measured:
            measured = max(measured, 1 / measured)
        return Goal(what=self.what, measured=measured, at_most=self.at_most)


def rotated(names: Sequence[str], one_pass: int) -> list[str]:
    """The order of a pass: each begins with another server, every other one goes backwards.

    Who stands before whom changes with it, so that what one leaves behind does not always fall on
    the same one.
    """
    if not names:
        return []
    start = one_pass % len(names)
    order = [*names[start:], *names[:start]]
    return order[::-1] if one_pass % 2 else order


def figures_of(load: Load, server: str, records: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """What one load on one server showed, by key."""
    found: dict[str, float] = {}
    runs = iter(load.who[server])
    run = None
    idle_probe = math.nan
    opened: list[Mapping[str, Any]] = []
    for record in records:
        phase = record["phase"]
        if phase == "connect":
            opened.append(record)
        elif phase == "memory":
            name = "memory/kib" if record["when"] == "idle" else "memory-after/kib"
            found[name] = record["pss_kb_per_conn"]
            if name == "memory-after/kib":
                found["memory-after/mib"] = record["pss_mb"] - record["base_pss_mb"]
        elif phase == "idle":
            found["idle/cpu"] = record["server_util"]
            found["idle/reads"] = record["reads"] / max(1, record["open"])
        elif phase == "run":
            run = next(runs)
            found |= {f"{run.name}/{name}": value for name, value in _of_run(record).items()}
        elif phase == "probe":
            latency = record["lat_ms"]
            if record["when"] == "idle":
                idle_probe = latency["p50"]
                found["idle/probe_p50"] = latency["p50"]
                found["idle/probe_p99"] = latency["p99"]
            elif run is not None:
                found[f"{run.name}/probe_p99"] = latency["p99"]
                found[f"{run.name}/probe_delay"] = latency["p99"] - idle_probe
        elif phase == "stalled":
            found["woken/unwarned"] = record["woken"] - record["warned"]
            found["woken/unevicted"] = record["woken"] - record["evicted"]
            found["asleep/not_reset"] = record["asleep"] - record["asleep_reset"]
    found |= _of_opening(opened)
    return {f"{load.key}/{name}": value for name, value in found.items()}


def put_further(figures: Figures, loads: Sequence[Load], one_pass: int) -> None:
    """Note what a further stream's delivery takes, where an event with a single one was measured.

    That is without the request that publishes the event: an application pays for its own routing
    and middleware there, with streams or without.
    """
    for load in loads:
        for server, runs in load.who.items() if load.scenario == "shared" else ():
            alone = figures.get(server, ALONE)[one_pass]
            for run in runs:
                each = figures.get(server, f"{load.key}/{run.name}/cpu")[one_pass]
                if run.name.isdigit() and not math.isnan(alone + each):
                    further = (load.streams * each - alone) / (load.streams - 1)
                    figures.put(server, f"{load.key}/{run.name}/further", one_pass, further)


def _of_opening(records: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """What it took to open all streams, in the middle of the times that this was done."""
    return {
        "connect/us": median(record["server_us_per_conn"] for record in records),
        "connect/per_s": median(record["per_s"] for record in records),
        "connect/failed": sum(record["failed"] + record["headless"] for record in records),
    }


def _of_run(record: Mapping[str, Any]) -> dict[str, float]:
    return {
        "cpu": record["cpu_s_per_million"],
        "per_s": record["deliveries_per_s"],
        "p50": record["lat_ms"]["p50"],
        "p99": record["lat_ms"]["p99"],
        "busy": record["server_util"],
        "faults": float(sum(abs(record[name]) for name in _FAULTS)),
    }


# -- tables ------------------------------------------------------------------------------------

_Cell = str | int | float | Summary
_Row = tuple[str, str, list[str]]
"""A label, a server, and the keys of its figures."""


def _table(
    figures: Figures, title: str, rows: Sequence[_Row], heads: Sequence[str]
) -> Table | None:
    """A table of those rows that have a figure."""
    made: list[list[_Cell]] = []
    for label, server, keys in rows:
        cells = [figures.summary(server, key) for key in keys]
        if any(cell is not None for cell in cells):
            made.append([label, *("" if cell is None else _cell(cell) for cell in cells)])
    return Table(title=title, columns=["", *heads], rows=made) if made else None


def _cell(summary: Summary) -> _Cell:
    return summary.median if summary.low == summary.high else summary


def tables(figures: Figures, loads: Sequence[Load]) -> list[Table]:
    """All that was measured, by scenario."""
    memory: list[_Row] = []
    fan_out: list[_Row] = []
    probes: list[_Row] = []
    stalls: list[_Row] = []
    for load in loads:
        for server, runs in load.who.items():
            at = f"{load.scenario} {load.streams:,}, {server}"

            def row(label: str, *names: str, of: str = server, key: str = load.key) -> _Row:
                return label, of, [f"{key}/{name}" for name in names]

            memory.append(
                row(
                    at,
                    "memory/kib",
                    "memory-after/kib",
                    "connect/us",
                    "connect/per_s",
                    "idle/cpu",
                )
            )
            for run in runs:
                place, name = f"{at}, {_run_name(run.name)}", run.name
                figures_of_it = ("cpu", "further", "per_s", "p50", "p99", "busy", "faults")
                fan_out.append(row(place, *(f"{name}/{figure}" for figure in figures_of_it)))
                if load.probe:
                    probes.append(
                        row(
                            place,
                            "idle/probe_p50",
                            f"{name}/probe_p99",
                            f"{name}/probe_delay",
                        )
                    )
            if load.stall:
                stalls.append(
                    row(
                        at,
                        "woken/unwarned",
                        "woken/unevicted",
                        "asleep/not_reset",
                        "memory-after/mib",
                    )
                )
    made = [
        _table(
            figures,
            "Idle streams: memory (PSS of all processes of the server), CPU of one accepted stream,"
            " CPU while nothing is published",
            memory,
            ["KiB a stream", "after the runs", "µs to accept", "accepted/s", "of a core, idle"],
        ),
        _table(
            figures,
            "Deliveries: CPU time of the server for each, latency from the time a publish was due",
            fan_out,
            [
                "CPU µs",
                "without publishing",
                "deliveries/s",
                "p50 ms",
                "p99 ms",
                "of a core",
                "faults",
            ],
        ),
        _table(
            figures,
            "Other work of the server: a small request, every 20 ms, while all streams are written",
            probes,
            ["idle p50 ms", "p99 ms", "p99 - idle p50"],
        ),
        _table(
            figures,
            "Readers that stand still",
            stalls,
            ["woken, no warning", "woken, no eviction", "asleep, no reset", "server's MiB more"],
        ),
    ]
    return [table for table in made if table is not None]


def _run_name(name: str) -> str:
    if name.isdigit():
        return f"{int(name):,}/s"
    return name.replace("window", "saturated, window ")


def ratio_table(figures: Figures, held: Sequence[Held]) -> Table | None:
    """Every ratio that a goal is about: made within each pass, then their median."""
    rows: list[list[_Cell]] = []
    for one in held:
        found = figures.ratio(one.of) if isinstance(one.of, Ratio) else None
        if found is not None:
            rows.append([one.what, _cell(found), one.at_most])
    title = "Ratios, each made within a pass"
    return Table(title=title, columns=["", "ratio", "goal at most"], rows=rows) if rows else None
