"""The htmx, Datastar, Django, Flask with Celery and sse-starlette examples in Chromium."""

import json
import re
import runpy
import secrets
import subprocess
import sys
import threading
from contextlib import contextmanager

import httpx
import pytest
from playwright.async_api import expect

from tests.browser.examples import TIMEOUT_MS, copy_example, run_python
from tests.integration.proxy import proxy_to
from tests.support.manual import ROOT
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_app, serve_command, serve_process
from tidegate.runs import RunFailed

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]

MARKUP = "<b>bold</b>\nselector body\n\nevent: other"


@pytest.fixture(autouse=True)
async def isolate(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("BROKER_URL", raising=False)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    page.set_default_timeout(TIMEOUT_MS)
    await page.route("https://cdn.jsdelivr.net/npm/**", serve_installed_script)


async def serve_installed_script(route):
    name, version, path = re.search(r"/npm/(.+)@([^/]+)/(.+)", route.request.url).groups()
    package = ROOT / "tests/interop/node_modules" / name
    assert json.loads((package / "package.json").read_text())["version"] == version
    await route.fulfill(path=package / path)


def load_app(path):
    return runpy.run_path(str(ROOT / "examples" / path))["app"]


def post(url, **body):
    httpx.post(url, timeout=60, **body).raise_for_status()


async def send(page, text):
    await page.get_by_label("Message").fill(text)
    await page.get_by_role("button").click()


async def expect_texts(page, selector, *texts):
    await expect(page.locator(selector)).to_have_text(list(texts), timeout=TIMEOUT_MS)


async def test_htmx_escapes_resumes_and_reloads_after_a_gap(page):
    with serve_app(load_app("htmx_chat/app.py")) as url, proxy_to(url.address) as proxy:
        await page.goto(proxy.url)
        await send(page, MARKUP)
        await expect_texts(page, "li", MARKUP)

        proxy.down()
        missed = [str(n) for n in range(55)]  # More than a new stream's tail.
        for text in missed:
            post(f"{url}/messages", data={"text": text})
        proxy.up()
        await expect_texts(page, "li", MARKUP, *missed)

        with serve_app(load_app("htmx_chat/app.py")) as restarted:
            post(f"{restarted}/messages", data={"text": "new history"})
            proxy.target = restarted.address
            proxy.cut()
            await expect_texts(page, "li", "new history")
            await page.close()


@pytest.mark.parametrize("end", ["finished", "stopped", "failed", "expired"])
async def test_htmx_keeps_whitespace_resumes_and_stops_at_the_end(page, end):
    example = runpy.run_path(str(ROOT / "examples/htmx_chat/answers.py"))
    generate, release = example["generate"], threading.Event()

    async def generate_and_end(question):
        async for token in generate(question):
            yield token
        await eventually(release.is_set)
        yield " "
        if end != "finished":
            raise RunFailed(end, "on purpose")

    example["start_answer"].__globals__["generate"] = generate_and_end
    with serve_app(example["app"]) as url, proxy_to(url.address) as proxy:
        await page.goto(proxy.url)
        await page.evaluate("addEventListener('htmx:sse:close', () => (window.ended = true))")
        await page.get_by_label("Question").fill(MARKUP)
        await page.get_by_role("button").click()
        await page.wait_for_function(
            "(text) => document.querySelector('p')?.textContent === text", arg=MARKUP
        )
        if end == "expired":
            await page.route("**/answers/*", lambda route: route.fulfill(status=404))
        proxy.cut()
        release.set()
        await page.wait_for_function("window.ended")
        rest = {"failed": "  [The answer is incomplete.]", "expired": ""}.get(end, " ")
        assert await page.locator("p").text_content() == MARKUP + rest


async def test_datastar_escapes_and_recovers_from_outages_and_drain(page):
    with serve_app(load_app("datastar_status/app.py")) as url, proxy_to(url.address) as proxy:
        await page.goto(proxy.url)
        await send(page, MARKUP)
        await expect_texts(page, "#status", MARKUP)

        proxy.down()
        for text in ("outdated", "latest"):
            post(f"{url}/status", json={"text": text})
        proxy.up()
        await expect_texts(page, "#status", "latest")

        example = runpy.run_path(str(ROOT / "examples/datastar_status/app.py"))
        with serve_app(example["app"]) as other:
            post(f"{other}/status", json={"text": "new history"})
            proxy.target = other.address
            proxy.cut()
            await expect_texts(page, "#status", "new history")
            proxy.target = url.address
            other.call(example["gateway"].drain)
        await expect_texts(page, "#status", "latest")
        await page.close()


CREATE_USERS = """
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate")
for name in ("first", "second"):
    User.objects.create_user(name, password="password")
"""


async def test_django_streams_only_the_logged_in_users_notes(page):
    copy_example("django_stream")
    run_python(f"manage.py shell -c '{CREATE_USERS}'")
    command = ["uvicorn", "asgi:application", "--http", "tidegate.stream:DetachProtocol"]
    with serve_command(sys.executable, "-m", *command, "--port", "0", alive="/login") as url:
        for name in ("first", "second"):
            await page.context.clear_cookies()
            assert (await page.request.get(f"{url}/events", max_redirects=0)).status == 302
            await page.goto(url)
            await page.get_by_label("Username").fill(name)
            await page.get_by_label("Password").fill("password")
            await page.get_by_role("button").click()
            await send(page, name + MARKUP)
            await expect_texts(page, "li", name + MARKUP)
    assert "Application shutdown complete" in url.output
    assert "Traceback" not in url.output


@contextmanager
def run_celery_worker():
    command = ["celery", "-A", "app.celery", "worker", "--concurrency", "2", "--without-mingle"]
    with subprocess.Popen([sys.executable, "-m", *command]) as worker:
        try:
            yield
        finally:
            worker.terminate()
            try:
                worker.wait(60)
            finally:
                worker.kill()


@pytest.mark.backends
async def test_flask_shows_the_progress_of_a_celery_task(page, redis_url, tmp_path, monkeypatch):
    copy_example("flask_celery")
    port = free_port()
    config = tmp_path / "tidegate.toml"
    config.write_text(config.read_text().replace(":5000", f":{port}"))
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url)
    monkeypatch.setenv("PUBLISH_KEY", secrets.token_hex())
    flask = [sys.executable, "-m", "flask", "run", "--port", str(port)]
    with serve_process("--config", "tidegate.toml", "--data", "history") as gateway:
        monkeypatch.setenv("GATEWAY_URL", str(gateway))
        with run_celery_worker(), serve_command(*flask, port=port, alive="/") as url:
            await page.goto(url)
            await page.get_by_role("button").click()
            await expect_texts(page, "li", "queued", "reading", "writing", "done")
            await page.reload()
            await expect_texts(page, "li", "queued", "reading", "writing", "done")
        event = {"channel": "job:1", "type": "message"}
        assert (await page.request.post(f"{gateway}/v1/publish", data=event)).status == 401


LISTEN = """() => new Promise((resolve) => {
  window.prices = [];
  const source = new EventSource("/prices");
  source.addEventListener("price", (event) => prices.push(JSON.parse(event.data).cents));
  source.onopen = () => resolve();
})"""


@pytest.mark.parametrize("version", [pytest.param("before", marks=pytest.mark.backends), "after"])
async def test_migration_keeps_the_front_end_and_adds_resume(page, version):
    # A separate process, because importing sse-starlette patches uvicorn.
    copy_example("sse_starlette_migration")
    command = [sys.executable, "-m", "uvicorn", f"{version}:app", "--port", "0"]
    with serve_command(*command, alive="/openapi.json") as url, proxy_to(url.address) as proxy:
        await page.goto(f"{proxy.url}/openapi.json")
        await page.evaluate(LISTEN)
        post(f"{url}/prices/1")
        await page.wait_for_function("prices.join() === '1'")
        if version == "after":
            proxy.down()
            post(f"{url}/prices/2")
            proxy.up()
            await page.wait_for_function("prices.join() === '1,2'")
