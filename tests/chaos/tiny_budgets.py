"""The gateway's simulation with pages, batches and caches so small that a few events fill them."""

import math
import random

import pytest

from tests.chaos.crowded_node import CrowdedNode
from tests.chaos.gateway_chaos import KEPT, NAMES, Chaos, bad_day, bad_relay
from tests.support.faulty_store import StoreFaults
from tidegate.gateway.node.reader import ChannelReader

FEW = (1, 8)
SOME = (2, 40)
BYTES = (300, 20_000)

# The range of each constant, under every module of `tidegate.gateway` that has a copy of it.
BUDGETS = {
    ("brokers.memory.PAGE_BYTES",): BYTES,
    ("node.hub.BATCH", "node.node.BATCH"): FEW,
    ("node.hub.MAX_SUBSCRIBING",): FEW,
    ("node.hub._BOUNDED_BATCH",): FEW,
    ("node.idle._CHANNELS_PER_TURN",): FEW,
    ("node.joins.MAX_JOINS",): FEW,
    ("node.local.MAX_UNLINKED",): FEW,
    ("node.page_cache._MAX_BYTES",): BYTES,
    ("node.page_cache._MAX_PAGES",): FEW,
    ("node.reader._YIELD_EVERY",): FEW,
    ("node.ring.BURST", "node.node.BURST"): FEW,
    ("node.ring.RING_BYTES",): BYTES,
    ("node.ring.RING_EVENTS",): SOME,
    ("subscription.delivery._PAGES_BYTES",): BYTES,
}


def shrink_budgets(patch, rng):
    """Shrink about two thirds of the budgets, because a small budget can hide another."""
    for names, (low, high) in BUDGETS.items():
        if rng.random() < 2 / 3:
            value = round(math.exp(rng.uniform(math.log(low), math.log(high))))
            for name in names:
                patch.setattr(f"tidegate.gateway.{name}", value)
    if rng.random() < 2 / 3:  # READ_LIMIT is a default argument
        patch.setitem(ChannelReader._fetch_page.__kwdefaults__, "limit", rng.randint(*SOME))


def run_crowded_node(seed):
    """Return a finished `CrowdedNode`, whose budgets depend on the seed."""
    rng = random.Random(f"budgets {seed}")
    with pytest.MonkeyPatch.context() as patch:
        shrink_budgets(patch, rng)
        patch.setattr("tidegate.gateway.node.joins.MAX_JOINS", rng.randint(1, 2))
        return CrowdedNode(seed).run()


def run_with_tiny_budgets(seed):
    """Return the `Outcome` of a short run, whose budgets and faults depend on the seed."""
    rng = random.Random(f"budgets {seed}")
    faults = rng.choice([StoreFaults, bad_relay, bad_day])
    is_intact = faults is not bad_day
    names = rng.choice([KEPT, (*NAMES, "big:3", "snap:2", "snap:3")])
    chaos = Chaos(
        seed,
        faults=faults(),
        publishes=rng.choice([40, 150]),
        late_clients=4,
        names=names,
        channels_per_client=rng.randint(3, len(names)),
        paddings=rng.choice([(0,), (1000,), (0, 0, 100, 300, 3000)]),
        restarts=not is_intact,
        joins_may_fail=not is_intact,
    )
    with pytest.MonkeyPatch.context() as patch:
        shrink_budgets(patch, rng)
        outcome = chaos.run()
    if is_intact and names == KEPT and outcome.resyncs:
        outcome.problems.append("a resync, although the history has every event")
    return outcome
