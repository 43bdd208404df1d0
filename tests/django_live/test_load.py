"""The Django app stays within its connections, and reports an unattended outbox."""

import re
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.django_live.clients import WRITE, connect
from tests.django_live.project import TIMEOUT, Project, find_stream, log_in, post
from tests.support.postgres_servers import create_owned_database, query
from tests.support.servers import read_until

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]


def test_a_burst_of_streams_fits_a_small_database(postgres, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    project = Project(database := create_owned_database(postgres))
    project.configure('TIDEGATE = {"OPTIONS": {"max_connections": 3}}')
    project.set_up()
    postgres.execute(f"ALTER ROLE {database.rpartition('/')[2]} CONNECTION LIMIT 20")
    with project.serve("asgi") as url, log_in(url, "ada") as ada, ExitStack() as stack:
        path = find_stream(ada)
        streams = [stack.enter_context(connect(url, ada, path)) for _ in range(90)]
        assert post(ada, "/lend", title="Emma", to="bob") == 204
        for stream in streams:
            read_until(stream, b"stream_open", TIMEOUT)
        assert "too many connections" not in url.output


OWN_VIEW = """
import asyncio
from django.db import transaction
from django.http import HttpResponse
barriers = {}

@transaction.non_atomic_requests
async def meet(request, count):
    await barriers.setdefault(count, asyncio.Barrier(count)).wait()
    return HttpResponse("data: met", content_type="text/event-stream")

urlpatterns.append(path("meet/<int:count>", meet))
"""


def test_the_applications_own_streams_take_no_turns(create_project):
    """With turns, the last requests would be refused before all are in the view."""
    project = create_project("sqlite")
    project.set_up()
    with Path("urls.py").open("a") as urls:
        urls.write(OWN_VIEW)
    with project.serve("tidegate") as url, log_in(url, "ada") as ada, ExitStack() as stack:
        for count in 1, 80:
            request = url, ada, f"/meet/{count}", "Accept: text/event-stream"
            for stream in [stack.enter_context(connect(*request)) for _ in range(count)]:
                read_until(stream, b"data: met", TIMEOUT)


@pytest.mark.parametrize(
    "database", ["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.backends)]
)
def test_the_warnings_command_empties_the_outbox(create_project, database):
    project = create_project(database)
    project.set_up()
    assert "outbox" not in project.execute(WRITE)
    (command,) = re.findall("`(.+)`", project.execute(WRITE))
    assert project.run("-m", *command.split()) == ""
    assert "outbox" not in project.execute(WRITE)


def test_notify_off(create_project):
    project = create_project("postgres")
    project.configure('TIDEGATE = {"OPTIONS": {"notify": "off"}}')
    project.set_up()
    with psycopg.connect(url := project.env["DATABASE_URL"], autocommit=True) as listener:
        listener.execute("LISTEN tidegate_outbox")
        project.execute(WRITE)
        query(url, "NOTIFY tidegate_outbox, 'end'")
        assert [
            notification.payload
            for notification in listener.notifies(timeout=TIMEOUT, stop_after=1)
        ] == ["end"]


def test_no_login_runs_for_a_client_that_has_left(create_project):
    project = create_project("sqlite")
    project.set_up()
    project.execute(
        f"import asyncio, sys; sys.path.append({str(Path(__file__).parents[2])!r})\n"
        "from tests.django_live.login_queue import main\n"
        "asyncio.run(main())"
    )
