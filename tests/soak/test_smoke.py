"""A few seconds of the soak, so that its driver and its applications keep working."""

import pytest

from tests.soak.run import run_scenarios
from tests.soak.soak import Plan

pytestmark = [pytest.mark.slow, pytest.mark.linux]

# One scenario for each application. No retention passes and no cache fills in this time.
NAMES = ["sessions", "serve-redis", "live-sqlite", "django-push", "bus-redis"]
PLAN = Plan(
    load=4, warm_up=0, census_interval=4, restart_interval=3, absence=1, checks_growth=False
)


@pytest.mark.timeout(600)
async def test_each_application_serves_visits_across_a_kill(tmp_path):
    soaks = await run_scenarios(NAMES, PLAN, tmp_path, at_once=len(NAMES))
    assert {name: soak.faults for name, soak in soaks.items()} == {name: [] for name in NAMES}
    for name, soak in soaks.items():
        assert soak.tally["events"] or soak.tally["jobs"]
        assert soak.tally["kills"] or name == "sessions"
        assert soak.censuses[0]["objects"]
