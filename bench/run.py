"""Run the benchmarks and print their tables: ``python -m bench.run --help``."""

from __future__ import annotations

import argparse
import json
import sys
import time
import traceback
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from bench.harness import Benchmark, Options, Report, environment, render
from bench.streams.place import raise_open_files

if TYPE_CHECKING:
    from collections.abc import Sequence

MODULES = """
    live_cost publish asgi runs live_flush live_django live_pages baseline centrifugo scale cluster
    wsgi_polls nats_broker postgres_broker outbox consumers scenarios.storm scenarios.refused
    wsgi_push audience queries response_model new_viewers live_sqlite scenarios.catch_up
    scenarios.churn scenarios.drain scenarios.proxies scenarios.slow_clients scenarios.dashboard
    wsgi_runs job_queues bus_peers deduplicate unwatched scenarios.busy_channel
"""
DEFAULT = (
    "live_cost",
    "publish",
    "publish_brokers",
    "asgi",
    "runs",
    "live_flush",
    "audience_query",
)
LATEST = Path(__file__).resolve().parent / "results" / "latest.json"


def load_benchmarks() -> dict[str, Benchmark]:
    """Import the benchmarks. Doing so at the top would add to every child process's memory."""
    modules = [import_module(f"bench.{name}") for name in MODULES.split()]
    values = [value for module in modules for value in vars(module).values()]
    return {value.name: value for value in values if isinstance(value, Benchmark)}


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, print and write the JSON. Return 1 for a failure or an enforced, missed goal."""
    parser = argparse.ArgumentParser(prog="bench", description="Side-by-side benchmarks.")
    parser.add_argument("--quick", action="store_true", help="small numbers: does it run")
    parser.add_argument("--passes", type=int, default=3, help="passes of each case (default 3)")
    parser.add_argument("--only", action="append", help="a name, or a prefix of names")
    parser.add_argument("--all", action="store_true", help="run every benchmark")
    parser.add_argument("--baseline", metavar="COMMIT", help="a commit to compare with")
    parser.add_argument("--json", type=Path, default=LATEST, help="where the figures go")
    parser.add_argument("--enforce", action="store_true", help="exit 1 when a goal is missed")
    parser.add_argument("--list", action="store_true", help="list the benchmarks and stop")
    asked = parser.parse_args(arguments)

    benchmarks = load_benchmarks()
    if asked.list:
        for benchmark in benchmarks.values():
            print(f"{benchmark.name:22} {benchmark.about}")
        return 0
    passes = 1 if asked.quick else asked.passes
    if passes < 1:
        parser.error("--passes must be at least 1")
    selected: list[str] = []
    for word in benchmarks if asked.all else asked.only or DEFAULT:
        names = [word] if word in benchmarks else [n for n in benchmarks if n.startswith(word)]
        selected += names or parser.error(f"no benchmark starts with {word!r}; see --list")

    raise_open_files()
    options = Options(passes=passes, quick=asked.quick, baseline=asked.baseline)
    place = environment()
    print(
        f"{place['python']} on {place['cpu']}, {place['cores']} cores, load {place['load']}, "
        f"{passes} interleaved passes; m (a to b) = median, lowest, highest"
    )
    reports: dict[str, object] = {}
    failed = False
    for benchmark in map(benchmarks.__getitem__, dict.fromkeys(selected)):
        print(f"\n== {benchmark.name}: {benchmark.about}\n", flush=True)
        started = time.monotonic()
        try:
            report = benchmark.run(options)
        except Exception:  # noqa: BLE001 - keep the other benchmarks' results
            report = Report(failures=[traceback.format_exc()])
        print(f"{render(report)}\n\ntook {time.monotonic() - started:.0f} s", flush=True)
        reports[benchmark.name] = report.as_json()
        failed |= bool(report.failures) or (asked.enforce and not all(g.met for g in report.goals))

    asked.json.parent.mkdir(parents=True, exist_ok=True)
    text = json.dumps(
        {"environment": place, "passes": passes, "quick": asked.quick, "reports": reports},
        indent=2,
        ensure_ascii=False,
    )
    asked.json.write_text(text + "\n", encoding="utf-8")
    print(f"\nfigures written to {asked.json}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
