"""The JavaScript client and its React hook read runs in Chromium."""

import subprocess
import threading
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import expect
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tests.browser.support import wait_for
from tests.integration.proxy import proxy_to
from tests.support.manual import ROOT, fences
from tests.support.servers import eventually, serve_app
from tests.web.support import PACKAGE
from tidegate import Gateway
from tidegate.runs import RunFailed, Runs
from tidegate.web import build_client_routes

pytestmark = [pytest.mark.browser, pytest.mark.timeout(180)]

TOKENS = ["42", " ", "\n", "[1]", '{"v":1,"type":"stream_error"}']
READ = """async () => {
  const { connect } = await import("/v1/client.js");
  Object.assign(window, { seen: [], run: connect("/runs/a") });
  (async () => {
    for await (const { type, data } of run) seen.push([type, data]);
    window.ended = true;
  })();
}"""
COMPONENT = """
import { createElement, StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { useRun } from "./src/react.ts";

function Answer({ url }) {
  window.state = useRun(url);
}
const root = createRoot(document.createElement("div"));
window.show = (url) => root.render(createElement(StrictMode, {}, createElement(Answer, { url })));
"""


@pytest.fixture
def site():
    gateway, release = Gateway("memory:"), threading.Event()
    runs = Runs(gateway, shutdown_timeout=0)

    @asynccontextmanager
    async def lifespan(_):
        async with gateway, runs:
            yield

    async def stream(request):
        run = await runs.get(request.path_params["key"], user=None)
        return Response(status_code=404) if run is None else run.stream(request, retry_ms=10)

    async def generate(code):
        for token in TOKENS:
            yield token
        await eventually(release.is_set)
        yield "usage", {"tokens": 5}
        if code:
            raise RunFailed(code, "on purpose")

    app = Starlette(
        routes=[Route("/runs/{key}", stream), *build_client_routes()], lifespan=lifespan
    )
    with serve_app(app) as url, proxy_to(url.address) as proxy:
        proxy.release = release.set
        proxy.run = lambda key, code=None: url.call(
            lambda: runs.start(key, generate(code), user=None)
        )
        yield proxy


@pytest.mark.parametrize(
    ("code", "status"), [(None, "finished"), ("stopped", "stopped"), ("quota", "failed")]
)
async def test_connect_resumes_a_run_and_ends_with_its_outcome(page, site, code, status):
    site.run("a", code)
    await page.goto(f"{site.url}/v1/client.js")
    await page.evaluate(READ)
    await wait_for(page, f"seen.length === {len(TOKENS)}")
    site.cut()
    site.release()
    await wait_for(page, "window.ended")
    reason = {"code": code, "error": "on purpose"} if code else {}
    assert await page.evaluate("seen") == [
        *(["message", token] for token in TOKENS),
        ["usage", '{"tokens":5}'],
        [f"run_{status}", reason],
    ]
    assert await page.evaluate("run.outcome") == {"status": status, **reason}
    assert await page.evaluate("run.status") == "closed"


@pytest.fixture
def bundle():
    command = [PACKAGE / "node_modules/.bin/esbuild", "--bundle"]
    return subprocess.check_output(command, input=COMPONENT, cwd=PACKAGE, text=True, timeout=60)


async def test_use_run_follows_its_url_in_strict_mode(page, site, bundle):
    text = "".join(TOKENS)
    site.run("a")
    site.run("b", "quota")
    await page.goto(f"{site.url}/v1/client.js")
    await page.add_script_tag(content=bundle)
    await page.evaluate("show('/runs/a')")
    await wait_for(page, f"window.state?.text === {text!r}")
    site.cut()
    site.release()
    for url, condition, expected in (
        ("/runs/a", "state.outcome?.status === 'finished' && !state.error", text),
        ("/runs/b", "state.outcome?.code === 'quota'", text),
        ("/runs/missing", "state.error?.status === 404 && !state.outcome", ""),
        (None, "state.status === 'idle' && !state.error", ""),
    ):
        await page.evaluate("(url) => show(url)", url)
        await wait_for(page, condition)
        assert await page.evaluate("state.text") == expected


@pytest.mark.parametrize(
    ("last_event", "shown"),
    [
        (None, "Hello [The answer is incomplete.]"),
        ("run_failed", "Hello [The answer is incomplete.]"),
        ("run_finished", "Hello"),
        ("run_stopped", "Hello"),
        ("no answer", ""),
    ],
)
async def test_the_guides_page_marks_an_incomplete_answer(page, site, last_event, shown):
    guide = fences(ROOT / "docs/guides/runs.md")
    (script,) = [fence.text for fence in guide if "new EventSource" in fence.text]
    html = f'<p id="output"></p><button id="askButton"></button><script>key = 1; {script}</script>'
    stream = "retry: 10\ndata: Hello\n\n"
    if last_event:
        stream += f"event: {last_event}\ndata: {{}}\n\n"
    responses = [{"body": stream, "content_type": "text/event-stream"}, {"status": 502}]
    if last_event == "no answer":
        responses = [{"status": 404}]

    await page.route("**/chat", lambda route: route.fulfill(body=html, content_type="text/html"))
    await page.route("**/answers/1", lambda route: route.fulfill(**responses.pop(0)))
    await page.goto(f"{site.url}/chat")
    await page.wait_for_function("source.readyState === EventSource.CLOSED")
    await expect(page.locator("#output")).to_have_text(shown)
