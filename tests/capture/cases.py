"""The matrix of twin jobs: their servers, drivers and tiers."""

import pytest

from tests.capture.database import SCENARIOS
from tests.capture.twins import Job

VENDORS = {
    "sqlite": "sqlite",
    "postgres": "postgresql",
    "postgres18": "postgresql",
    "mariadb": "mysql",
    "mysql": "mysql",
}
TIERS = {"postgres18": "backends", "mariadb": "backends", "mysql": "long"}
FOR_ALL_DRIVERS = {"plain", "after_trigger", "row_security"}
# A channel gets single events for up to 100 rows, and batches often hold 1,000 or 10,000. SQLite
# accepts 32,766 parameters and asyncpg 32,767; `bulk_update_by_keys` has one more than its rows.
SIZES = [100, 101, 1000, 1001]
LONG_SIZES = [10_000, 10_001, 32_765, 32_766, 32_767]


def list_cases(drivers):
    """Return the parameters `server, driver, job`, given the drivers of each vendor."""
    cases = []
    for server, vendor in VENDORS.items():
        for driver in drivers[vendor]:
            # Outside `long`, a vendor's other drivers get fewer scenarios, rounds and sizes.
            is_main = driver == drivers[vendor][0]
            jobs = {}
            for scenario in (name for name in SCENARIOS if vendor in SCENARIOS[name]):
                rounds = (2 if scenario == "plain" else 1) * (2 if is_main else 1)
                is_long = not is_main and scenario not in FOR_ALL_DRIVERS
                jobs[scenario] = Job(scenario, rounds=rounds), is_long
                jobs[f"{scenario}-many"] = Job(scenario, seed=2, rounds=20), True
            for size in SIZES + LONG_SIZES:
                is_long = size not in (SIZES if is_main else SIZES[-1:])
                jobs[f"{size}_rows"] = Job(size=size), is_long
            for name, (job, is_long) in jobs.items():
                tier = "long" if is_long else TIERS.get(server, "slow")
                marks, label = getattr(pytest.mark, tier), f"{server}-{driver}-{name}"
                cases.append(pytest.param(server, driver, job, marks=marks, id=label))
    return cases
