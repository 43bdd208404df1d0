"""The manual's listings for a job's progress and a session's state, and replaced runs."""

import asyncio
import json
import runpy
import sys
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI
from starlette.staticfiles import StaticFiles

from tests.integration.proxy import proxy_to
from tests.support.manual import ROOT, fences, lay_out
from tests.support.servers import eventually, open_stream, read_until, serve_app, serve_command
from tidegate.sessions import Sessions
from tidegate.sse import Decoder

pytestmark = [pytest.mark.browser, pytest.mark.server]

READ_WITH_EVENT_SOURCE = """(query) => new Promise((resolve) => {
  const seen = [];
  const source = new EventSource(`/session/build/events?format=raw&${query}`);
  source.addEventListener("token", (event) => seen.push(event.data));
  source.addEventListener("state_resync_required", () => seen.push("resync"));
  source.addEventListener("session_closed", () => { source.close(); resolve(seen); });
})"""

READ_WITH_CLIENT = """async (options) => {
  const { connect } = await import("/client/index.js");
  const seen = [];
  const onError = (error) => { seen.push(error.code); stream.close(); };
  const stream = connect("/session/build/events", { ...options, load, onError });
  for await (const { type, data } of stream) {
    if (type === "token") seen.push(data);
    if (type === "channel_snapshot") seen.push(`state ${data.state}`);
  }
  return seen;
}"""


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


def serve_second_run(sessions):
    async def tokens(words):
        for word in words:
            yield "token", word

    @asynccontextmanager
    async def lifespan(_):
        async with sessions:
            for words in "ab", "cdefg":
                await sessions.run("build", tokens(words), close=True)
            yield

    app = FastAPI(lifespan=lifespan)
    app.mount("/client", StaticFiles(directory=ROOT / "src/tidegate/web/client"))
    app.mount("/", sessions)
    return serve_app(app)


async def test_browsers_read_a_whole_second_run(page):
    (load,) = (fence for fence in fences(ROOT / "docs/reference/sessions.md") if fence.name)
    sessions = Sessions()
    with serve_second_run(sessions) as url:
        await page.goto(f"{url}/capabilities")
        await page.add_script_tag(content=load.text)
        for query in "lastEventId=0", "lastEventId=3", "from=beginning":
            assert await page.evaluate(READ_WITH_EVENT_SOURCE, query) == [*"cdefg"]
        assert await page.evaluate(READ_WITH_EVENT_SOURCE, "lastEventId=2") == ["resync", *"cdefg"]
        for options in {"lastEventId": "0"}, {"lastEventId": "3"}, {"from": "beginning"}:
            assert await page.evaluate(READ_WITH_CLIENT, options) == [*"cdefg"]
        stale = {"lastEventId": "2"}
        assert await page.evaluate(READ_WITH_CLIENT, stale) == ["state null", *"cdefg"]
        url.call(lambda: sessions.get("build").put_snapshot("cd", 5))
        assert await page.evaluate(READ_WITH_CLIENT, stale) == ["state cd", *"efg"]


@pytest.mark.parametrize(
    ("ring_size", "seen"), [(6, ["state new", *"cdefg"]), (5, ["load_failed"])]
)
async def test_position_0_of_a_pages_own_load_is_the_runs_start(page, ring_size, seen):
    with serve_second_run(Sessions(ring_size=ring_size)) as url:
        await page.goto(f"{url}/capabilities")
        await page.add_script_tag(content='const load = () => ({ state: "new", position: 0 });')
        assert await page.evaluate(READ_WITH_CLIENT, {"lastEventId": "2"}) == seen
