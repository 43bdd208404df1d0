"""A Flask server whose write finds overdue rows starts its relay. A task never does."""

import flask
import pytest
import sqlalchemy as sa

from tests.live.helpers import count_waiting, on_sqlite
from tests.live.old_rows import OLD, REMEDY, leave_row
from tests.live.routes import publish
from tests.support.servers import wait_until
from tidegate import Live

pytestmark = pytest.mark.slow

SERVER = {"SERVER_SOFTWARE": "gunicorn"}


@pytest.fixture
def write(engine):
    """Returns a new process's `Live`, after a write in a request with this environment."""
    sites = []

    def write(environ, **options):
        site = Live(engine, metadata=sa.MetaData(), **options)
        sites.append(site)
        with flask.Flask(__name__).test_request_context(environ_overrides=environ):
            publish(site, engine, "news")
        return site

    yield write
    for site in sites:
        site.close()


def test_a_server_relays_overdue_rows(live, engine, write, caplog):
    leave_row(live, engine, created_at=OLD)
    site = write(SERVER)
    wait_until(lambda: count_waiting(engine) == 0, 60)
    assert REMEDY not in caplog.text
    if engine.name == "mysql":  # the clients may be on another host
        wait_until(lambda: not site.gateway.is_running, 60)


@on_sqlite
def test_recent_rows_start_nothing(live, engine, write, caplog):
    publish(live, engine, "news")
    caplog.set_level("INFO", "tidegate.live")
    write(SERVER)
    assert caplog.text == ""


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("environ", "options"), [({}, {}), (SERVER, {"broker": "memory:"})], ids=["task", "unshared"]
)
def test_others_only_warn(live, engine, write, caplog, environ, options):
    leave_row(live, engine, created_at=OLD)
    site = write(environ, **options)
    assert caplog.text.count(REMEDY) == 1
    assert (site.gateway.is_running, count_waiting(engine)) == (False, 2)
