"""Watching a Django model changes no write, and misses none silently. See twins.py."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from tests.capture.cases import list_cases
from tests.capture.twins import check_twins

pytestmark = pytest.mark.timeout(1200)

DRIVERS = {
    "sqlite": ["sqlite3"],
    "postgresql": ["psycopg", "server_side_binding"],
    "mysql": ["pymysql"],
}


def run_twin(url, driver, job, *, watched):
    """Use a new process, so that the unwatched twin has no trace of Tidegate."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.capture.kanban"],
        input=pickle.dumps((url, driver, job, watched)),
        cwd=Path(__file__).parents[2],
        capture_output=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return pickle.loads(done.stdout)


@pytest.mark.parametrize(("server", "driver", "job"), list_cases(DRIVERS))
def test_twins_agree(create_database, server, driver, job):
    plain = run_twin(create_database(server), driver, job, watched=False)
    watched = run_twin(create_database(server), driver, job, watched=True)
    check_twins(plain, watched, job)
