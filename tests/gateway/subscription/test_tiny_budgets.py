"""However small the budgets are, every event arrives without a further publish."""

import pytest

from tests.chaos.tiny_budgets import run_with_tiny_budgets

QUICK_SEEDS = range(20)
LONG_SEEDS = [pytest.param(seed, marks=pytest.mark.long) for seed in range(20, 1000)]


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *LONG_SEEDS])
def test_every_event_arrives_with_tiny_budgets(seed):
    outcome = run_with_tiny_budgets(seed)
    assert not outcome.problems, str(outcome)
    assert outcome.events
