"""What all benchmarks share: options, alternating passes, reports and the machine's description.

A machine's speed drifts. So each pass runs every case once, the next pass reverses the order, and
reports compare medians.
"""

from __future__ import annotations

import multiprocessing
import os
import platform
import statistics
import subprocess
import time
from dataclasses import asdict, dataclass, field
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

Figures = dict[str, float]


@dataclass(frozen=True)
class Options:
    """How much to measure.

    Attributes:
        passes: how often each case is measured; odd, so that the median is a measured value.
        quick: small numbers, to see that a benchmark runs; its figures mean nothing.
        baseline: a commit to compare with.
    """

    passes: int
    quick: bool
    baseline: str | None = None

    def size(self, full: int, quick: int) -> int:
        """``full``, or ``quick`` where only a run is wanted."""
        return quick if self.quick else full


@dataclass(frozen=True)
class Summary:
    """Median, lowest and highest of one figure over the passes."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Summary:
        return cls(median=statistics.median(values), low=min(values), high=max(values))

    @classmethod
    def of_ratios(cls, values: Sequence[float], to: Sequence[float]) -> Summary:
        """How many times one figure the other is, pass by pass: those had the same machine."""
        return cls.of([one / other for one, other in zip(values, to, strict=True)])


@dataclass(frozen=True)
class Table:
    """Rows of text and figures under column heads."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str | int | float | Summary]]


@dataclass(frozen=True)
class Goal:
    """A measured figure and its bound."""

    what: str
    measured: float
    at_most: float | None = None
    at_least: float | None = None

    @property
    def met(self) -> bool:
        if self.at_most is not None:
            return self.measured <= self.at_most
        return self.measured >= (self.at_least or 0)

    @property
    def bound(self) -> str:
        return f"at least {self.at_least:g}" if self.at_least else f"at most {self.at_most:g}"


@dataclass(frozen=True)
class Report:
    """A benchmark's results. Goals depend on the machine's speed; failures are faults."""

    tables: Sequence[Table] = ()
    goals: list[Goal] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def limit(self, what: str, figure: float, at_most: float, unit: str = "s") -> None:
        self.goals.append(Goal(f"{what}, {unit}", figure, at_most))

    def check(self, what: str, *, good: bool) -> None:
        (self.notes if good else self.failures).append(what)

    def as_json(self) -> dict[str, object]:
        return {
            **asdict(self),
            "goals": [{**asdict(goal), "met": goal.met} for goal in self.goals],
        }


@dataclass(frozen=True)
class Benchmark:
    """One name for ``bench.run --only``. ``run`` measures and prints nothing."""

    name: str
    about: str
    run: Callable[[Options], Report]


def interleave[T](
    cases: Mapping[str, Callable[[], T]], *, passes: int, warm_up: bool = True
) -> dict[str, list[T]]:
    """Measure every case ``passes`` times, all in turn, every other pass in the opposite order.

    Args:
        cases: by name, a function that does one pass and says what it took.
        passes: at least 1.
        warm_up: one pass before, which does not count.
    """
    samples: dict[str, list[T]] = {name: [] for name in cases}
    order = list(cases)
    if warm_up:
        for name in order:
            cases[name]()
    for _ in range(passes):
        for name in order:
            samples[name].append(cases[name]())
        order.reverse()
    return samples


def compare[T](
    options: Options,
    sides: Mapping[str, T],
    scenarios: Sequence[Callable[[T], Figures]],
    targets: Mapping[str, float],
) -> Report:
    """Run each scenario for all sides, and tabulate the ratios of the first to the second.

    A target is a minimum for a figure whose name ends in ``/s``, and otherwise a maximum.
    """
    rows: list[Sequence[str | float | Summary]] = []
    goals = []
    for scenario in scenarios:
        cases = {name: partial(scenario, side) for name, side in sides.items()}
        samples = interleave(cases, passes=options.passes, warm_up=False).values()
        for name in next(iter(samples))[0]:
            summaries = [Summary.of([one[name] for one in passes]) for passes in samples]
            first, second = summaries[:2]
            ratio, bound = first.median / max(second.median, 1e-3), ""
            if name in targets:
                kind = "at_least" if name.endswith("/s") else "at_most"
                goals.append(Goal(f"{name}, ratio", ratio, **{kind: targets[name]}))
                bound = goals[-1].bound
            rows.append([name, *summaries, ratio if second.median else "", bound])
    return Report([Table(" / ".join(sides), ["", *sides, "ratio", "target"], rows)], goals)


def in_new_process[T](function: Callable[..., T], *arguments: object) -> T:
    """Call `function` in a new interpreter, whose memory and global state are its own."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply_async(function, arguments).get(timeout=1000)


def read_peak_mib() -> float:
    """Return this process's peak resident memory."""
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def _list_children(pid: int) -> list[int]:
    return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


def read_resident_kib(pid: int) -> int:
    """Return the resident memory of a process and its children."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    own = int(status.partition("VmRSS:")[2].split()[0])
    return own + sum(map(read_resident_kib, _list_children(pid)))


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its children."""
    clock = ~pid << 3 | 2  # clock_getcpuclockid(3), which Python does not expose
    return time.clock_gettime(clock) + sum(map(read_cpu_seconds, _list_children(pid)))


def measure_cpu_percent(pid: int, seconds: float) -> float:
    before = read_cpu_seconds(pid)
    time.sleep(seconds)
    return 100 * (read_cpu_seconds(pid) - before) / seconds


def environment() -> dict[str, object]:
    """Where it was measured: without this a figure says nothing."""
    packages = {}
    for name in ("tidegate", "msgspec", "uvicorn", "uvloop", "httptools", "starlette"):
        try:
            packages[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            packages[name] = "absent"
    return {
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "build": platform.python_compiler(),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "load": [round(load, 2) for load in os.getloadavg()],
        "packages": packages,
        "commit": _commit(),
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def _cpu_model() -> str:
    try:
        with Path("/proc/cpuinfo").open(encoding="utf-8") as lines:
            for line in lines:
                if line.startswith("model name"):
                    return line.partition(":")[2].strip()
    except OSError:
        pass
    return platform.processor() or "unknown"


def _commit() -> str:
    try:
        done = subprocess.run(
            ["git", "describe", "--always", "--dirty"],
            capture_output=True,
            text=True,
            timeout=10,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return "unknown"
    return done.stdout.strip() or "unknown"


def _number(value: float) -> str:
    if isinstance(value, int):
        return f"{value:,}"
    if abs(value) >= 1000:
        return f"{value:,.0f}"
    if 0 < abs(value) < 0.1:
        return f"{value:.2g}"
    return f"{value:.3g}" if abs(value) >= 10 else f"{value:.2f}"


def _cell(value: str | float | Summary) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, Summary):
        if value.low == value.high:
            return _number(value.median)
        return f"{_number(value.median)} ({_number(value.low)} to {_number(value.high)})"
    return _number(value)


def render(report: Report) -> str:
    """Tables, notes and goals as text. A cell ``m (a to b)`` is median, lowest, highest."""
    parts = []
    for table in report.tables:
        rows = [list(table.columns), *([_cell(value) for value in row] for row in table.rows)]
        widths = [max(len(row[column]) for row in rows) for column in range(len(table.columns))]
        lines = [
            "  ".join(
                text.ljust(width) if column == 0 else text.rjust(width)
                for column, (text, width) in enumerate(zip(row, widths, strict=True))
            ).rstrip()
            for row in rows
        ]
        lines.insert(1, "-" * max(map(len, lines)))
        parts.append("\n".join([table.title, "", *lines]))
    if report.notes:
        parts.append("\n".join(report.notes))
    for goal in report.goals:
        word = "met   " if goal.met else "MISSED"
        parts.append(f"{word}  {goal.what}: {goal.measured:.2f}, goal {goal.bound}")
    parts += [f"FAILED  {failure}" for failure in report.failures]
    return "\n\n".join(parts)
