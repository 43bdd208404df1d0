"""Short runs of the multi-process chaos test."""

import pytest

from tests.chaos.cluster_chaos import DEPLOYMENTS, plan_faults, run_chaos

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_no_gaps_or_duplicates(deployment):
    totals = run_chaos(deployment, plan_faults(deployment, 25, seed=0), seed=0)
    assert totals["delivered"]
    assert (totals["silent gaps"], totals["duplicates"]) == (0, 0)


def test_gaps_are_found_without_the_continuity_check():
    totals = run_chaos("standalone", ["drop_pubsub"] * 20, seed=0, check_continuity=False)
    assert totals["silent gaps"]
