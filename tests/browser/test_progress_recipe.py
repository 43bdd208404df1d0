"""The manual's listing for a job's progress."""

import asyncio
import json
import runpy
import sys

import httpx
import pytest

from tests.integration.proxy import proxy_to
from tests.support.manual import ROOT, lay_out
from tests.support.servers import eventually, open_stream, read_until, serve_command
from tidegate.sse import Decoder

pytestmark = [pytest.mark.browser, pytest.mark.server]


def serve_recipe(folder):
    lay_out(ROOT / "docs/guides/raw-streams.md", folder)
    command = [sys.executable, "-m", "uvicorn", "progress:app", "--port", "0"]
    return serve_command(*command, "--app-dir", str(folder), alive="/openapi.json")


def update(url, step, done=False):
    httpx.put(f"{url}/jobs/7", json={"step": step, "done": done}, timeout=60).raise_for_status()


def read_job(url, cursor):
    response = httpx.get(f"{url}/jobs/7/events", params={"lastEventId": cursor}, timeout=20)
    return Decoder().feed(response.content)


@pytest.mark.backends
async def test_the_progress_recipe_starts_resumes_and_ends(page, tmp_path):
    logged = []
    page.on("console", lambda message: message.type == "log" and logged.append(message.text))
    with serve_recipe(tmp_path) as url, proxy_to(url.address) as proxy:
        update(url, 1)
        update(url, 2)
        await page.goto(f"{proxy.url}/openapi.json")
        await page.add_script_tag(path=tmp_path / "progress.js")
        await eventually(lambda: logged)
        proxy.down()
        update(url, 3)
        update(url, 4)
        proxy.up()
        await eventually(lambda: "step 4" in logged)
        update(url, 5, done=True)
        await page.wait_for_function("source.readyState === EventSource.CLOSED")
        assert logged == ["step 2", "step 3", "step 4", "step 5"]

        (last,) = read_job(url, "")
        assert json.loads(last.data) == {"step": 5, "done": True}
        for cursor in last.id, "invalid":
            assert [event.data for event in read_job(url, cursor)] == [last.data]

    # After a restart, the stored state replaces the lost history.
    with serve_recipe(tmp_path) as url:
        update(url, 6)
        update(url, 7)
        with open_stream(url.address, "/jobs/7/events", f"Last-Event-ID: {last.id}") as stream:
            received = read_until(stream, b'"step":7')
            update(url, 8)
            assert b'"step":6' not in received + read_until(stream, b'"step":8')
            url.terminate()


@pytest.mark.backends
async def test_the_progress_recipe_reads_an_update_whose_publish_was_lost(tmp_path):
    lay_out(ROOT / "docs/guides/raw-streams.md", tmp_path)
    listing = tmp_path / "progress.py"
    listing.write_text(listing.read_text().replace("timeout(15)", "timeout(0.02)"))
    recipe = runpy.run_path(str(listing))
    steps = []

    async def read_steps():
        async for frame in recipe["report"](7, None):
            assert frame["id"]
            steps.append(json.loads(frame["data"])["step"])

    async with recipe["gateway"], asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        await recipe["update"](7, recipe["Job"](step=1))
        tasks.create_task(read_steps())
        await eventually(lambda: steps)
        await asyncio.sleep(0.1)  # an unchanged state must not be sent again
        recipe["jobs"][7] = recipe["Job"](step=2, done=True)
    assert steps == [1, 2]
