"""Watching a SQLAlchemy model changes no write, and misses none silently. See twins.py."""

import pytest

from tests.capture.cases import list_cases
from tests.capture.sqlalchemy_twin import run_twin
from tests.capture.twins import Job, check_twins, list_faults

pytestmark = pytest.mark.timeout(600)

DRIVERS = {
    "sqlite": ["pysqlite", "aiosqlite"],
    "postgresql": ["psycopg", "psycopg2", "asyncpg"],
    "mysql": ["pymysql", "asyncmy"],
}


@pytest.mark.parametrize(("server", "driver", "job"), list_cases(DRIVERS))
def test_twins_agree(create_database, server, driver, job):
    plain = run_twin(create_database(server), driver, job, watched=False)
    watched = run_twin(create_database(server), driver, job, watched=True)
    check_twins(plain, watched, job)


def test_each_write_once(create_database):
    test_twins_agree(create_database, "sqlite", "pysqlite", Job(seed=3))


@pytest.mark.parametrize(
    ("driver", "scenario", "write"),
    [
        ("asyncpg", "row_security", "write_insert_many"),  # hidden rows, and no row count
        ("psycopg", "row_security", "write_update_all"),  # rows that the update hides
        ("psycopg", "soft_delete", "write_delete_parent"),  # a trigger keeps a cascade's rows
    ],
)
def test_rare_combinations(create_database, driver, scenario, write):
    job = Job(scenario, seed=2, rounds=20, only=(write,))
    test_twins_agree(create_database, "postgres", driver, job)


def test_unwatched_twins_lack_only_events(create_database):
    first, second = (
        run_twin(create_database("sqlite"), "pysqlite", Job(), watched=False) for _ in range(2)
    )
    faults = list_faults(first, second, Job())
    assert len(faults) == sum(bool(step.changed) for steps in first for step in steps) > 0
    assert all("no event and no reported miss" in fault for fault in faults)
