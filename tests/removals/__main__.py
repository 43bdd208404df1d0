"""Simulates removals of members, and fails on a disclosure that the guarantee does not allow.

python -m tests.removals --seeds 60
python -m tests.removals --seed 7 --verbose
python -m tests.removals --surface live --without history_search    # must fail
"""

import argparse
import asyncio
import gc
import logging
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.removals.defects import DEFECTS
from tests.removals.judge import Surface
from tests.removals.report import Report, judge_request
from tests.removals.scenario import Scenario
from tests.removals.simulation import Simulation
from tidegate.events.sql import upgrade


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="python -m tests.removals",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--seeds", type=int, default=60, help="run the seeds below this number")
    selection.add_argument(
        "--seed", type=int, nargs="+", help="run these, even if a stage is empty"
    )
    parser.add_argument("--surface", choices=list(map(str, Surface)), help="omit the others' seeds")
    parser.add_argument("--without", choices=DEFECTS, help="disable a part of Tidegate")
    parser.add_argument("--verbose", action="store_true", help="list what each removal met")
    arguments = parser.parse_args()
    if arguments.seed and arguments.surface:
        parser.error("a seed determines its surface; omit --surface")
    return arguments


def describe_removals(simulation):
    yield f"{simulation.scenario.surface}, {simulation.scenario}"
    for visit in simulation.visits:
        if visit.removal is not None:
            verdict, disclosure = judge_request(visit.disclosures)
            outcome = f"{verdict}, {disclosure}" if verdict else "no disclosure"
            client = f"{visit.user.channel} {'with' if visit.has_cursor else 'without'} a cursor"
            channel = visit.removal.mark.channel
            yield f"  {client} at {visit.find_stage()}, mark on {channel}: {outcome}"


def print_lines(lines):
    sys.stdout.writelines(f"{line}\n" for line in lines)


def main():
    arguments = parse_arguments()
    logging.disable(logging.WARNING)  # the faults cause many warnings
    surfaces = [Surface(arguments.surface)] if arguments.surface else list(Surface)
    seeds = arguments.seed or range(arguments.seeds)
    report = Report()
    gc.disable()  # a run creates many objects, so one collection after it is much cheaper
    with ExitStack() as stack:
        database = Path(stack.enter_context(tempfile.TemporaryDirectory()), "app.db")
        asyncio.run(upgrade(f"sqlite:///{database}"))
        if arguments.without:
            stack.enter_context(DEFECTS[arguments.without])
        for seed in seeds:
            if Scenario(seed).surface not in surfaces:
                continue
            simulation = Simulation(seed, database).run()
            report.add(simulation)
            if arguments.verbose:
                print_lines(describe_removals(simulation))
            del simulation
            gc.collect()
            gc.freeze()
    if not arguments.seed:
        report.require_every_stage(surfaces)
    print_lines([report.format_table(), *report.failures, f"{len(report.failures)} failures"])
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
