"""The README's example and `examples/fastapi_orders`, in Chromium."""

import shutil
import sys
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI
from fastapi.responses import HTMLResponse
from playwright.async_api import expect
from sqlalchemy.orm import Session

from tests.browser.conftest import browser, page  # noqa: F401 - fixtures
from tests.live.helpers import async_url, on_sqlite
from tests.servers import serve_app, serve_command
from tests.test_readme import ROOT, fences

pytestmark = [pytest.mark.browser, pytest.mark.timeout(600)]

TIMEOUT_MS = 120_000
PAGE = """<!doctype html><output></output><script type="module">
const fetchItems = async () => (await fetch("/count")).json();
const showItems = (count) => { document.querySelector("output").value = count; };
%s</script>"""


@on_sqlite
async def test_readme(page, engine, models):  # noqa: F811
    code = {fence.language: fence.text for fence in fences(ROOT / "README.md")}
    app, user = FastAPI(), Annotated[object, Depends(lambda: models.User(id=7))]
    exec(code["python"], {"engine": engine, "Item": models.Item, "app": app, "CurrentUser": user})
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
        await page.context.clear_cookies()
        assert (await page.request.get(f"{url}/live")).status == 401
