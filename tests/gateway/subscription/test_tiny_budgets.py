"""However small the budgets are, every event arrives without a further publish."""

import pytest

from tests.chaos.tiny_budgets import run_crowded_node, run_with_tiny_budgets

QUICK_SEEDS = range(20)
LONG_SEEDS = [pytest.param(seed, marks=pytest.mark.long) for seed in range(20, 1000)]


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *LONG_SEEDS])
def test_every_event_arrives_with_tiny_budgets(seed):
    outcome = run_with_tiny_budgets(seed)
    assert not outcome.problems, str(outcome)
    assert outcome.events


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *LONG_SEEDS])
def test_queued_streams_keep_the_promises_of_open_streams(seed):
    run = run_crowded_node(seed)
    assert not run.problems, "\n".join(run.problems[:10])
    assert run.early_heads
