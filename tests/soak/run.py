"""Checks that nothing leaks while names never repeat, clients vanish and processes restart."""

import argparse
import asyncio
import resource
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from tests.soak import judge, shortened
from tests.soak.scenarios import SCENARIOS
from tests.soak.soak import Plan, Soak


async def run_scenarios(names, plan, folder, *, at_once, report=lambda name, soak: None):
    """Return the finished soaks by name. Each has its logs and counts in ``folder``."""
    package = folder / "package"
    shortened.copy_package(package)
    soaks = {name: Soak(SCENARIOS[name], plan, folder / name, package) for name in names}
    turns = asyncio.Semaphore(at_once)

    async def run(name, soak):
        async with turns:
            try:
                await soak.run()
            except Exception:  # noqa: BLE001 - the other scenarios go on
                soak.faults.append(traceback.format_exc())
        report(name, soak)

    async with asyncio.TaskGroup() as tasks:
        for name, soak in soaks.items():
            tasks.create_task(run(name, soak))
    return soaks


def write(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def print_result(name, soak):
    write(f"\n{name}: {'FAILED' if soak.faults else 'passed'}")
    for label, counts in ("Counted", soak.tally), ("Kept", soak.kept):
        parts = [f"{count:,} {what}" for what, count in sorted(counts.items()) if count]
        write(f"  {label}: {', '.join(parts) or 'nothing'}")
    for fault in soak.faults:
        write(f"  Fault: {fault}")


def print_table(soaks):
    write("\n| Scenario | Visits | Events | Jobs | Restarts | Memory growth, MiB | Object growth |")
    write("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
    for name, soak in soaks.items():
        if len(soak.censuses) >= judge.MIN_SAMPLES:
            cells = [f"{soak.tally[what]:,}" for what in ("visits", "events", "jobs", "restarts")]
            cells.append(f"{soak.measure_growth('memory') / 2**20:+.1f}")
            cells.append(f"{soak.measure_growth('objects'):+,.0f}")
            write(f"| {name} | {' | '.join(cells)} |")


def parse_arguments():
    shortest = (Plan.warm_up + (judge.MIN_SAMPLES - 1) * Plan.census_interval) / 60
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="the scenarios")
    add("--minutes", type=float, default=Plan.load / 60, help="of load per scenario")
    add("--speed", type=float, default=1, help="multiplies the rate of visits")
    add("--at-once", type=int, default=2, help="scenarios, which need about a core each")
    add("--plant-leak", action="store_true", help="keep a string per visit, which must fail")
    arguments = parser.parse_args()
    if arguments.minutes < shortest:
        parser.error(f"--minutes must be at least {shortest:g}, to leave censuses to compare")
    return arguments


async def main():
    arguments = parse_arguments()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    for number in signal.SIGTERM, signal.SIGHUP:
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
    plan = Plan(
        load=60 * arguments.minutes, speed=arguments.speed, plants_leak=arguments.plant_leak
    )
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    write(f"The logs and counts are in {folder}.")
    soaks = await run_scenarios(
        arguments.only, plan, folder, at_once=arguments.at_once, report=print_result
    )
    print_table(soaks)
    return 1 if any(soak.faults for soak in soaks.values()) else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
