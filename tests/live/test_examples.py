"""The README's example, the tutorials and `examples/fastapi_orders`, in Chromium."""

import asyncio
import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Annotated

import httpx
import pytest
from fastapi import Depends, FastAPI
from fastapi.responses import HTMLResponse
from playwright.async_api import expect
from sqlalchemy.orm import Session

from tests.browser.conftest import browser, page  # noqa: F401 - fixtures
from tests.live.helpers import async_url, on_sqlite
from tests.support.manual import ROOT, TUTORIALS, fences, run
from tests.support.ports import free_port
from tests.support.servers import serve_app, serve_command, wait_until
from tests.support.wheels import build_wheel, create_environment

pytestmark = [pytest.mark.browser, pytest.mark.timeout(600)]

TIMEOUT_MS = 120_000
PAGE = """<!doctype html><output></output><script type="module">
const fetchItems = async () => (await fetch("/count")).json();
const showItems = (count) => { document.querySelector("output").value = count; };
%s</script>"""


@on_sqlite
async def test_readme(page, engine, models):  # noqa: F811
    code = {fence.name or fence.language: fence.text for fence in fences(ROOT / "README.md")}
    app, user = FastAPI(), Annotated[object, Depends(lambda: models.User(id=7))]
    own_names = {"engine": engine, "Item": models.Item, "app": app, "CurrentUser": user}
    exec(code["live_list.py"], own_names)
    models.Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(models.User(id=7))
    app.get("/", response_class=HTMLResponse)(lambda: PAGE % code["js"])

    @app.get("/count")
    def count():
        with Session(engine) as session:
            return session.query(models.Item).count()

    with serve_app(app) as url:
        await page.goto(url)
        for expected in "012":
            await expect(page.locator("output")).to_have_text(expected, timeout=TIMEOUT_MS)
            with Session(engine) as session, session.begin():
                session.add(models.Item(owner_id=7))
        await page.close()


def follow_tutorial(framework, folder, wheel=None):
    """Write a tutorial's files in ``folder`` and run its commands, except the last.

    Without a wheel, this environment stands in for the installation.

    Returns:
        The last command, which starts the server, and the variables that it needs.
    """
    install, *steps = TUTORIALS[framework]
    pip, *commands = install.text.splitlines()
    programs, env = Path(sys.executable).parent, {}
    if wheel is not None:
        requirements = shlex.split(pip.replace("/path/to/tidegate", str(wheel)))[2:]
        programs, env["PYTHONPATH"] = create_environment(wheel.parent / "venv", *requirements), ""
    env["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
    for fence in steps:
        if fence.language == "sh":
            commands += fence.text.splitlines()
            continue
        while commands:
            run(shlex.split(commands.pop(0)), folder, **env)
        with (folder / fence.name).open("a" if "Append" in fence.before else "w") as file:
            file.write(fence.text)
    for command in commands[:-1]:
        run(shlex.split(command), folder, **env)
    return shlex.split(commands[-1]), env


@pytest.mark.server
@pytest.mark.parametrize("source", ["checkout", pytest.param("wheel", marks=pytest.mark.long)])
@pytest.mark.parametrize("framework", TUTORIALS)
async def test_tutorial(page, tmp_path_factory, tmp_path, monkeypatch, framework, source):  # noqa: F811
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    wheel = build_wheel(tmp_path_factory.mktemp("wheel")) if source == "wheel" else None
    command, env = await asyncio.to_thread(follow_tutorial, framework, tmp_path, wheel)
    port, notes = free_port(), []
    command.append(str(port) if framework == "django" else f"--port={port}")
    monkeypatch.chdir(tmp_path)
    page.context.set_default_timeout(TIMEOUT_MS)
    windows = [page, await page.context.new_page()]

    # The second round restarts the server under the open pages.
    for added in ["one", "<b>two</b>"], ["three"]:
        with serve_command(*command, port=port, alive="/", env=env) as url:
            for window in [] if notes else windows:
                await window.goto(url)
            for note in added:
                await page.get_by_label("Note").fill(note)
                await page.get_by_role("button").click()
                notes.append(note)
                for window in windows:
                    await expect(window.locator("li")).to_have_text(notes, timeout=TIMEOUT_MS)
            await page.wait_for_load_state()


@pytest.mark.server
def test_the_stream_in_how_it_works_has_the_fields_of_a_real_one(tmp_path, monkeypatch):
    def list_fields(lines):
        """Return the type and the JSON keys, at any depth, of the next frame."""
        data = next(line for line in lines if line.startswith("data: "))
        return json.loads(data[6:])["type"], sorted(re.findall(r'"(\w+)":', data))

    shown = (fence for fence in fences(ROOT / "docs/how-it-works.md") if fence.language == "text")
    documented = iter(next(shown).text.splitlines())
    command, env = follow_tutorial("fastapi", tmp_path)
    monkeypatch.chdir(tmp_path)
    with (
        serve_command(*command, "--port=0", alive="/", env=env) as url,
        httpx.Client(base_url=str(url), timeout=TIMEOUT_MS / 1000) as client,
        client.stream("GET", "/live") as response,
    ):
        received = response.iter_lines()
        assert list_fields(received) == list_fields(documented)
        assert client.post("/notes", json={"text": "one"}).status_code == 204
        assert list_fields(received) == list_fields(documented)


@on_sqlite
def test_the_documented_handler_runs_after_the_commit(engine, models):
    def open_session():
        with Session(engine) as session:
            yield session

    guide = ROOT / "docs/guides/events.md"
    (source,) = (fence.text for fence in fences(guide) if "live.bus.on" in fence.text)
    # A declaration lasts as long as the process, and other tests publish "order.paid" without one.
    source = source.replace('"order.paid"', '"documented.paid"')
    app, sent = FastAPI(), []
    names = {
        "app": app,
        "engine": engine,
        "SessionDep": Annotated[Session, Depends(open_session)],
        "send_email": lambda order_id, idempotency_key: sent.append(order_id),
    }
    exec(source, names)
    models.Base.metadata.create_all(engine)
    with serve_app(app) as url:
        assert httpx.post(f"{url}/orders/7/pay", timeout=TIMEOUT_MS / 1000).is_success
        wait_until(lambda: sent, TIMEOUT_MS / 1000)
    assert sent == [7]


@pytest.mark.server
@pytest.mark.parametrize(
    "database_url",
    ["sqlite", pytest.param("postgresql", marks=pytest.mark.backends)],
    indirect=True,
)
async def test_fastapi_orders(page, database_url, tmp_path):  # noqa: F811
    page.set_default_timeout(TIMEOUT_MS)
    ignore = shutil.ignore_patterns("*.db*", "__pycache__")
    folder = shutil.copytree(ROOT / "examples/fastapi_orders", tmp_path / "shop", ignore=ignore)
    command = sys.executable, "-m", "uvicorn", "app:app", "--port=0", f"--app-dir={folder}"
    env = {"DATABASE_URL": async_url(database_url).render_as_string(hide_password=False)}
    with serve_command(*command, alive="/", env=env) as url:
        await page.goto(url)
        for item, status in (("rope", 201), ("anchor", 409), ("<b>chart</b>", 201)):
            await page.get_by_label("Item").fill(item)
            async with page.expect_response(lambda got: got.request.method == "POST") as response:
                await page.get_by_role("button").click()
            assert (await response.value).status == status
        await expect(page.locator("li")).to_have_text(["rope", "<b>chart</b>"], timeout=TIMEOUT_MS)
        await expect(page.locator("#total")).to_have_text("2", timeout=TIMEOUT_MS)
        await page.context.clear_cookies()
        assert (await page.request.get(f"{url}/live")).status == 401
