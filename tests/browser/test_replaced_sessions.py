"""Browsers read a session whose second run has replaced its first."""

from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI
from starlette.staticfiles import StaticFiles

from tests.support.manual import ROOT, fences
from tests.support.servers import serve_app
from tidegate.sessions import Sessions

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
    (load,) = (
        fence for fence in fences(ROOT / "docs/reference/sessions.md") if fence.name == "load.js"
    )
    sessions = Sessions(allow_unauthenticated=True)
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
    with serve_second_run(Sessions(ring_size=ring_size, allow_unauthenticated=True)) as url:
        await page.goto(f"{url}/capabilities")
        await page.add_script_tag(content='const load = () => ({ state: "new", position: 0 });')
        assert await page.evaluate(READ_WITH_CLIENT, {"lastEventId": "2"}) == seen
