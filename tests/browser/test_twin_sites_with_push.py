"""The twin test, for sites whose WSGI workers stream with ``wsgi_push``."""

import pytest

from tests.browser.twins.comparison import compare_with_twin
from tests.browser.twins.running import Setup

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.linux, pytest.mark.timeout(600)]

SETUPS = [
    Setup("django", "postgresql", "gunicorn", "limit", sessions="db", atomic=True, push=True),
    *(
        pytest.param(setup, marks=pytest.mark.long)
        for setup in (
            Setup("django", "wal", "gunicorn", "signal", push=True),
            Setup("django", "postgresql", "uwsgi", "signal", push=True),
            Setup("django", "wal", "uwsgi", "limit", sessions="db", atomic=True, push=True),
            Setup("flask", "sqlite", "gunicorn", "limit", push=True),
            Setup("flask", "sqlite", "uwsgi", "signal", push=True),
            Setup("flask", "postgresql", "gunicorn", "signal", push=True),
            Setup("flask", "postgresql", "uwsgi", "limit", push=True),
        )
    ),
]


@pytest.mark.parametrize("setup", SETUPS, ids=str)
async def test_a_site_with_push_equals_its_twin(browser, postgres, tmp_path, setup):
    """A fallback to polls would log a warning, which the twin lacks."""
    await compare_with_twin(browser, postgres, tmp_path, setup)
