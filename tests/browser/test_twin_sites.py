"""An application cannot tell that Tidegate is running, or that a page is open.

The same users visit a small site with Tidegate and its twin without. See twins/script.py.
"""

import itertools

import pytest

from tests.browser.twins.comparison import compare_with_twin
from tests.browser.twins.running import Setup

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.linux, pytest.mark.timeout(600)]


# For Django, these have every pair of database, interface, session store and ATOMIC_REQUESTS.
PAIRS = [
    Setup("django", "wal", "gunicorn", "limit", sessions="db", atomic=True),
    Setup("django", "sqlite", "uvicorn", "limit"),
    Setup("django", "postgresql", "gunicorn", "signal"),
    Setup("django", "postgresql", "uvicorn_worker", "limit", atomic=True, lifespan=True),
    Setup("django", "postgresql", "uvicorn", "signal", sessions="db"),
    Setup("flask", "sqlite", "gunicorn", "signal"),
    Setup("flask", "postgresql", "gunicorn", "limit"),
    Setup("fastapi", "sqlite", "uvicorn_worker", "limit"),
    Setup("fastapi", "postgresql", "uvicorn", "signal"),
]


def list_other_setups():
    """Vary every setting. The way to stop and the kind of expiry take turns."""
    turns = itertools.cycle(
        [("limit", True), ("signal", True), ("limit", False), ("signal", True), ("signal", False)]
    )
    for database in "sqlite", "wal", "postgresql":
        for _ in range(2):
            yield Setup("flask", database, "gunicorn", *next(turns))
        for server in "uvicorn", "uvicorn_worker":
            yield Setup("fastapi", database, server, *next(turns))
        servers = ("gunicorn", False), ("uvicorn", False), ("uvicorn_worker", True)
        for (server, lifespan), sessions, atomic in itertools.product(
            servers, ("db", "signed_cookies"), (False, True)
        ):
            yield Setup("django", database, server, *next(turns), sessions, atomic, lifespan)


OTHERS = [
    pytest.param(setup, marks=pytest.mark.long)
    for setup in list_other_setups()
    if setup not in PAIRS
]


@pytest.mark.parametrize("setup", PAIRS + OTHERS, ids=str)
async def test_a_site_equals_its_twin(browser, postgres, tmp_path, setup):
    await compare_with_twin(browser, postgres, tmp_path, setup)
