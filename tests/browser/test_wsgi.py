"""Pages under WSGI servers, on PostgreSQL with no other process, set up as the manual says."""

import asyncio
import os
import shutil
import signal
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import httpx
import psycopg
import pytest
from playwright.async_api import expect

from tests.django_live.project import SET_UP, Project, apply_diffs
from tests.support.manual import ROOT
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command
from tests.support.wheels import build_wheel, create_environment

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(900)]

TIMEOUT = 180
USERS = ("ada", "bob")
SERVERS = {
    "gunicorn": "wsgi:application --bind 127.0.0.1:{port} --workers 2 --max-requests {requests}"
    " --max-requests-jitter 10 --timeout 120",
    "uwsgi": "--module wsgi:application --http-socket 127.0.0.1:{port} --master --processes 2"
    " --enable-threads --max-requests {requests} --die-on-term --disable-logging --home {home}",
}
SET_UP_FLASK = """
from models import User, db
from wsgi import application
with application.app_context():
    db.create_all()
    db.session.add_all([User(id=1, name="ada"), User(id=2, name="bob")])
    db.session.commit()
"""


@pytest.fixture(scope="module")
def wheel_python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    wheel = f"{build_wheel(folder)}[django,flask,postgres]"
    own = "flask-sqlalchemy", "flask-login", "psycopg[binary]", "gunicorn"
    return create_environment(folder / "venv", wheel, *own) / "python"


def set_up(framework, url, python):
    """Lay out the application in the working directory. Return its environment and books' table."""
    project = Project(url)
    if python is not None:
        project.python, project.env["PYTHONPATH"] = python, ""
    if framework == "django":
        project.adopt()
        project.execute(SET_UP)
        return project, "catalog_bookinstance"
    shutil.copytree(ROOT / "tests/live/loans", ".", dirs_exist_ok=True)
    apply_diffs(ROOT / "docs/start/flask.md")
    if framework != "flask with push":
        models = Path("models.py")
        models.write_text(models.read_text().replace(", wsgi_push=True", ""))
    project.env["DATABASE_URL"] = url.replace("postgresql:", "postgresql+psycopg:")
    project.run("-c", SET_UP_FLASK)
    return project, "book"


def list_workers(server):
    workers = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        with suppress(OSError):  # it has exited
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            if fields[1:2] == [b"%d" % server.process.pid]:
                workers.add(int(pid))
    return workers


async def post(client, path, **data):
    """Repeat the request if its worker exits. All of them are idempotent."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with suppress(httpx.TransportError):
                await client.get("/login")
                headers = {"X-CSRFToken": client.cookies.get("csrftoken", "")}
                response = await client.post(path, data=data, headers=headers)
                assert response.status_code in (204, 302), response.text
                return
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("size", ["small", pytest.param("wheel", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("framework", "server"),
    [
        ("flask", "gunicorn --preload"),
        pytest.param("flask with push", "gunicorn", marks=pytest.mark.long),
        pytest.param("django", "gunicorn", marks=pytest.mark.long),
        pytest.param("django", "uwsgi", marks=pytest.mark.backends),
    ],
)
async def test_pages_equal_the_database_through_recycling_and_kills(
    request, browser, postgres, tmp_path, monkeypatch, framework, server, size
):
    monkeypatch.chdir(tmp_path)
    python = request.getfixturevalue("wheel_python") if size == "wheel" else None
    tabs, database_url, port = 4 if python else 1, postgres.create_database(), free_port()
    project, table = set_up(framework, database_url, python)
    name, *options = server.split()
    home = Path(project.python).parents[1]
    # An embedded interpreter needs no other build for the wheel's environment.
    program = (Path(sys.executable) if name == "uwsgi" else Path(project.python)).with_name(name)
    options += SERVERS[name].format(port=port, requests=40 * tabs, home=home).split()

    async with AsyncExitStack() as stack:
        url = stack.enter_context(
            serve_command(str(program), *options, port=port, alive="/login", env=project.env)
        )
        database = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        pages, requests = {}, []
        for number, user in enumerate(USERS, 1):
            client = httpx.AsyncClient(base_url=str(url), timeout=TIMEOUT)
            await stack.enter_async_context(client)
            await post(client, "/login", username=user, password="password")
            context = await browser.new_context()
            stack.push_async_callback(context.close)
            cookies = client.cookies.items()
            await context.add_cookies([{"name": k, "value": v, "url": url} for k, v in cookies])
            context.on("request", lambda sent: requests.append("/live" in sent.url))
            for _ in range(tabs):
                pages[await context.new_page()] = number
        for page in pages:
            await page.goto(url, timeout=1000 * TIMEOUT)

        async def lend(*titles):
            for title in titles:
                await post(client, "/lend", title=title, to=USERS[len(requests) % 2])

        async def compare():
            query = f"SELECT title FROM {table} WHERE borrower_id = %s ORDER BY title"
            for page, number in pages.items():
                titles = [title for (title,) in database.execute(query, [number])]
                await expect(page.locator("li")).to_have_text(titles, timeout=1000 * TIMEOUT)

        await post(client, "/lend", title="Emma", to="ada")
        await post(client, "/lend", title="Dune", to="bob")
        await compare()

        first = list_workers(url)
        async with asyncio.timeout(TIMEOUT):
            while first & list_workers(url):
                await lend("Emma", "Ivanhoe")
                await asyncio.sleep(0.1)
        await lend("Ulysses")
        await compare()

        for count in 1, 2:
            await lend("Dune", f"Walden {count}")
            for pid in sorted(list_workers(url))[:count]:
                with suppress(ProcessLookupError):  # it was being recycled
                    os.kill(pid, signal.SIGKILL)
            await lend(f"Beloved {count}")
            await compare()

        # The pages go on polling, and stop loading.
        if framework != "flask with push":
            polls = 2 * len(pages)
            requests.clear()
            await eventually(lambda: requests[-polls:] == [True] * polls, TIMEOUT)
        assert "Traceback" not in url.output
        for page in pages:
            await page.close()
        assert await asyncio.to_thread(url.terminate, TIMEOUT) == 0
