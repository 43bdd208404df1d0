"""Run the benchmarks and print their tables: ``python -m bench.run --help``."""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from bench import (
    baseline,
    channel_fanout,
    channel_publish,
    cluster,
    cursor,
    events_codec,
    events_memory,
    gateway_fanout,
    gateway_latency,
    gateway_publish,
    nats_broker,
    postgres_broker,
    publish,
    runs,
)
from bench.harness import Benchmark, Options, environment, render

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["BENCHMARKS", "main"]

BENCHMARKS: tuple[Benchmark, ...] = (
    channel_publish.BENCHMARK,
    channel_fanout.BENCHMARK,
    cursor.BENCHMARK,
    gateway_publish.BENCHMARK,
    gateway_latency.BENCHMARK,
    gateway_fanout.BENCHMARK,
    publish.TARGETS,
    publish.BROKERS,
    baseline.BENCHMARK,
    cluster.BENCHMARK,
    nats_broker.BENCHMARK,
    postgres_broker.BENCHMARK,
    runs.BENCHMARK,
    events_codec.BENCHMARK,
    events_memory.BENCHMARK,
)

ON_REQUEST = {
    baseline.BENCHMARK,
    cluster.BENCHMARK,
    nats_broker.BENCHMARK,
    postgres_broker.BENCHMARK,
}
"""These run only when selected with ``--only``."""

LATEST = Path(__file__).resolve().parent / "results" / "latest.json"


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, print, write the JSON, and return the exit status.

    1 only with ``--enforce`` and a missed goal: a busy machine is no reason for a red build.
    """
    parser = argparse.ArgumentParser(prog="bench", description="Side-by-side benchmarks.")
    parser.add_argument("--quick", action="store_true", help="small numbers: does it run")
    parser.add_argument("--passes", type=int, default=3, help="passes of each case (default 3)")
    parser.add_argument("--only", action="append", choices=[b.name for b in BENCHMARKS])
    parser.add_argument("--baseline", metavar="COMMIT", help="a commit to compare with")
    parser.add_argument("--json", type=Path, default=LATEST, help="where the figures go")
    parser.add_argument("--enforce", action="store_true", help="exit 1 when a goal is missed")
    parser.add_argument("--list", action="store_true", help="list the benchmarks and stop")
    asked = parser.parse_args(arguments)

    if asked.list:
        for benchmark in BENCHMARKS:
            print(f"{benchmark.name:18} {benchmark.about}")
        return 0
    passes = 1 if asked.quick else asked.passes
    if passes < 1:
        parser.error("--passes must be at least 1")

    options = Options(passes=passes, quick=asked.quick, baseline=asked.baseline)
    place = environment()
    print(
        f"{place['python']} on {place['cpu']}, {place['cores']} cores, load {place['load']}, "
        f"{passes} interleaved passes; m (a to b) = median, lowest, highest"
    )
    reports: dict[str, object] = {}
    missed = 0
    selected = asked.only or [b.name for b in BENCHMARKS if b not in ON_REQUEST]
    for benchmark in BENCHMARKS:
        if benchmark.name not in selected:
            continue
        print(f"\n== {benchmark.name}: {benchmark.about}\n", flush=True)
        started = time.monotonic()
        report = benchmark.run(options)
        print(f"{render(report)}\n\ntook {time.monotonic() - started:.0f} s", flush=True)
        reports[benchmark.name] = report.as_json()
        missed += sum(not goal.met for goal in report.goals)

    asked.json.parent.mkdir(parents=True, exist_ok=True)
    text = json.dumps(
        {"environment": place, "passes": passes, "quick": asked.quick, "reports": reports},
        indent=2,
        ensure_ascii=False,
    )
    asked.json.write_text(text + "\n", encoding="utf-8")
    print(f"\nfigures written to {asked.json}")
    return int(missed > 0 and asked.enforce)


if __name__ == "__main__":
    sys.exit(main())
