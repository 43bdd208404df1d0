"""Inject faults into a whole deployment, and check the guarantee from commit to client.

The seed fixes the sequence of faults; the load and the timing vary. A leg stops at its first
violation and keeps its logs.
"""

# ruff: noqa: T201

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from multiprocessing import get_context
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

from tests.chaos.checker import Checker
from tests.chaos.faults import (
    ClusterFaults,
    NatsFaults,
    PostgresFaults,
    RedisFaults,
    SentinelFaults,
    SeparatePostgresFaults,
    SqliteFaults,
)
from tests.chaos.oracle import Loss
from tests.chaos.programs.defects import DEFECTS
from tests.chaos.push_faults import PushFaults
from tests.chaos.sleep_faults import PostgresSleepFaults, SqliteSleepFaults
from tests.chaos.worker_faults import (
    PollingWorkerFaults,
    UnpooledPollingWorkerFaults,
    UnpooledWorkerFaults,
    WorkerFaults,
)

LEGS = {
    "postgres": PostgresFaults,
    "postgres-separate": SeparatePostgresFaults,
    "redis": RedisFaults,
    "sentinel": SentinelFaults,
    "cluster": ClusterFaults,
    "nats": NatsFaults,
    "sqlite": SqliteFaults,
    "sqlite-streams": WorkerFaults,
    "sqlite-polls": PollingWorkerFaults,
    "wsgi-push": PushFaults,
    "sqlite-streams-unpooled": UnpooledWorkerFaults,
    "sqlite-polls-unpooled": UnpooledPollingWorkerFaults,
    "sleep-postgres": PostgresSleepFaults,
    "sleep-sqlite": SqliteSleepFaults,
}
SLEEP_SIZE = {"sleep-postgres": 24, "sleep-sqlite": 10}
"""These legs mostly wait, so they run beside the others and do not count as jobs."""
FULL_SIZE = SLEEP_SIZE | {
    "sentinel": 100,
    "cluster": 100,
    "nats": 100,
    "postgres": 100,
    "sqlite": 30,
    "sqlite-streams": 20,
    "sqlite-polls": 20,
    "wsgi-push": 20,
    "sqlite-streams-unpooled": 20,
    "sqlite-polls-unpooled": 20,
}


class Round(NamedTuple):
    """Faults that follow each other without time to recover. See `Faults.quiet`."""

    faults: list[str]
    quiet: bool = False


def plan_rounds(leg, count, seed, only=None):
    """Deal every kind of fault once, and then by weight.

    Up to three lossless faults share a round. Some follow a lost tail, to interrupt its repair.
    """
    rng, members = (
        random.Random(f"{seed} {leg}"),
        {n: getattr(LEGS[leg], n) for n in dir(LEGS[leg])},
    )
    kinds = only or [name for name, member in members.items() if hasattr(member, "weight")]
    deck = [name for name in kinds for _ in range(members[name].weight)]
    names = rng.sample(kinds, len(kinds))
    while len(names) < count:
        names += rng.sample(deck, len(deck))
    rounds, room = [], 0
    for name in names[:count]:
        loss = members[name].loss
        if room and not loss:
            rounds[-1].faults.append(name)
            room -= 1
        else:
            rounds.append(Round([name], quiet=loss is Loss.TAIL and rng.random() < 0.4))
            room = {Loss.NONE: 2, Loss.TAIL: rng.choice([0, 0, 1]), Loss.ANY: 0}[loss]
    return rounds


def run_rounds(leg, rounds, folder, *, seed=0, without=None):
    """Return the checker with its totals, or raise `Violation`."""
    rng = random.Random(seed)
    with LEGS[leg].run_broker() as broker, ExitStack() as stack:
        deployment = LEGS[leg].deployment_class(stack, folder, broker, without=without)
        faults = LEGS[leg](deployment, rng)
        checker = Checker(deployment, rng)
        for number, (names, faults.quiet) in enumerate(rounds, 1):
            title = f"{leg} {number}/{len(rounds)}: {', '.join(names)}{' (quiet)' * faults.quiet}"
            print(time.strftime("%X"), title, flush=True)
            faults.run_round(checker, names)
        if checker.member_oracle:
            checker.member_oracle.check_coverage()
        return checker


def describe(counts):
    return ", ".join(f"{count:,} {name}" for name, count in sorted(counts.items())) or "none"


def describe_members(oracle):
    return (
        f"\n  removals: {describe(oracle.removals)}"
        f"\n  additions: {oracle.additions:,}, and {oracle.messages:,} messages to members"
        f"\n  disclosures, all allowed: {describe(oracle.disclosures)}"
    )


def run_leg(leg, options):
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers too.
    count = options.faults or FULL_SIZE.get(leg, 100)
    rounds = plan_rounds(leg, count, options.seed, options.fault)
    folder, started = Path(tempfile.mkdtemp(prefix=f"chaos-{leg}-")), time.monotonic()
    try:
        checker = run_rounds(leg, rounds, folder, seed=options.seed, without=options.without)
    except Exception:
        print(f"{leg} FAILED. Logs and records: {folder}", flush=True)
        raise
    shutil.rmtree(folder)
    members = describe_members(checker.member_oracle) if checker.member_oracle else ""
    print(
        f"{leg} passed: {count} faults in {time.monotonic() - started:.0f} s\n"
        f"  faults: {describe(Counter(name for each in rounds for name in each.faults))}\n"
        f"  rounds by active relay: {describe(checker.active_relays)}\n"
        f"  events: {describe(checker.oracle.totals)}\n"
        f"  resyncs, all after lost data: {describe(checker.oracle.resyncs)}{members}"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, help="per leg; by default up to 100")
    parser.add_argument("--only", choices=LEGS, action="append", help="run these legs")
    parser.add_argument("--fault", action="append", help="inject only these faults")
    parser.add_argument("--without", choices=DEFECTS, help="disable a feature; the run must fail")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="legs that run at once")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    legs = [
        get_context("fork").Process(target=run_leg, args=(leg, options), name=leg, daemon=True)
        for leg in options.only or FULL_SIZE
    ]
    jobs = [leg for leg in legs if leg.name not in SLEEP_SIZE]
    for leg in legs:
        while len(running := [job.sentinel for job in jobs if job.is_alive()]) >= options.jobs:
            wait(running)
        leg.start()
    for leg in legs:
        leg.join()
    print(", ".join(f"{leg.name} {'FAILED' if leg.exitcode else 'passed'}" for leg in legs))
    return any(leg.exitcode for leg in legs)


if __name__ == "__main__":
    sys.exit(main())
