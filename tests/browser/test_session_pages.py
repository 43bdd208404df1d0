"""The sessions guide's page, and clients that get their position before any event."""

import sys
from contextlib import asynccontextmanager, contextmanager

import pytest
from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse
from playwright.async_api import expect
from starlette.staticfiles import StaticFiles

from tests.browser.examples import TIMEOUT_MS
from tests.integration.proxy import cursors, proxy_to
from tests.support.manual import ROOT, lay_out
from tests.support.servers import eventually, serve_app, serve_command
from tidegate.sessions import Sessions

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]

HTMX_PAGE = """
<script src="/static/dist/htmx.js"></script>
<script src="/static/dist/ext/hx-sse.js"></script>
<ul hx-sse:connect="/events" hx-swap="{swap} swapEmpty:true"><li>first</li></ul>
"""

# Replaces the export's pause, so that the test decides when a step happens.
GATE = """
import queue, types
steps = queue.Queue()
time = types.SimpleNamespace(sleep=lambda _: steps.get(timeout=120))

@app.post("/step")
def step(count: int):
    for _ in range(count):
        steps.put(None)
"""


async def test_the_guides_export_survives_a_reload_a_cut_and_a_restart(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lay_out(ROOT / "docs/guides/sessions.md", tmp_path)
    program = tmp_path / "export.py"
    program.write_text(program.read_text() + GATE)

    def serve():
        command = sys.executable, "-m", "uvicorn", "export:app", "--port", "0"
        return serve_command(*command, alive="/openapi.json")

    async def advance(server, count):
        assert (await page.request.post(f"{server}/step?count={count}")).ok

    async def expect_text(text):
        await expect(page.locator("output")).to_have_text(text, timeout=TIMEOUT_MS)

    with serve() as first, proxy_to(first.address) as proxy:
        await page.goto(proxy.url)
        await expect_text("No export is running.")
        await page.get_by_role("button").click()
        await advance(first, 2)
        await expect_text("20 %")
        await page.reload()
        await expect_text("20 %")

        proxy.down()
        await advance(first, 1)
        proxy.up()
        await expect_text("30 %")

        first.process.kill()
        with serve() as second:
            proxy.target = second.address
            await expect_text("No export is running.")
            await page.get_by_role("button").click()
            await advance(second, 10)
            await expect_text("completed")


@contextmanager
def serve_htmx(swap):
    sessions = Sessions(retry_ms=100, max_age=0.3)

    @asynccontextmanager
    async def lifespan(_):
        async with sessions:
            sessions.create("job").publish("message", "<li>before the page</li>")
            yield

    app = FastAPI(lifespan=lifespan)
    app.mount("/static", StaticFiles(directory=ROOT / "tests/interop/node_modules/htmx.org"))

    @app.get("/")
    async def show_page():
        return HTMLResponse(HTMX_PAGE.format(swap=swap))

    @app.get("/events")
    async def follow(request: Request):
        return sessions.stream("job", request, format="raw", from_beginning=False)

    with serve_app(app) as url:
        yield url, sessions.get("job")


@pytest.mark.parametrize(
    ("swap", "expected"), [("beforeend", ["first", "missed"]), ("innerHTML", ["missed"])]
)
async def test_htmx_resumes_from_the_opening_id_and_does_not_swap_it(page, swap, expected):
    with serve_htmx(swap) as (url, session), proxy_to(url.address) as proxy:
        await page.goto(proxy.url)
        await eventually(lambda: any(cursors(proxy)))  # it has reconnected at `max_age`
        proxy.down()
        assert await page.locator("li").all_inner_texts() == ["first"]
        url.call(lambda: session.publish("message", "<li>missed</li>"))
        proxy.up()
        await expect(page.locator("li")).to_have_text(expected, timeout=TIMEOUT_MS)
