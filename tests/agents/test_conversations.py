"""Real clients in two tabs keep the saved messages through reloads, deploys and killed tasks."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.agents.support import EXAMPLE, NO_TELEMETRY, bundle
from tests.integration.followers import NODE, PROGRAMS
from tests.support.postgres_servers import postgres_broker
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually, serve_command

pytestmark = [pytest.mark.server, pytest.mark.browser, pytest.mark.timeout(400)]

SLOW = {"timeout": 90_000}
ROOT = Path(__file__).parents[2]
APP = "tests.agents.conversation_app"
RESUME = "**/stream?*"


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "chat"
    shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("node_modules", "chat.db*"))
    bundle(folder / "chat.jsx", folder / "page" / "chat.js")
    return folder


def build_env(folder, **env):
    path = os.pathsep.join(map(str, [ROOT / "src", ROOT, folder]))
    database = str(folder / "chat.db")
    return NO_TELEMETRY | {"PYTHONPATH": path, "CHAT_DATABASE": database, "MODEL": ""} | env


@contextmanager
def serve(folder, workers, **env):
    options = f"-w {workers} -b 127.0.0.1:0 --preload --no-control-socket --timeout 120"
    command = f"-m gunicorn {APP}:app -k tidegate.stream.GunicornWorker {options}"
    env = build_env(folder, **env)
    with serve_command(sys.executable, *command.split(), alive="/", env=env) as server:
        yield server
    assert "Traceback" not in server.output


@pytest.fixture(
    params=[redis_server, pytest.param(postgres_broker, marks=pytest.mark.long)],
    ids=["redis", "postgres"],
)
def site(request, folder):
    with request.param() as broker, serve(folder, 2, BROKER_URL=broker.url) as server:
        yield server


async def wait_for_deploy(site):
    await eventually(lambda: site.output.count("Shutting down") >= 2, 120)


async def click(tab, name):
    await tab.get_by_role("button", name=name).click()


async def send(tab, text):
    await expect(tab.get_by_role("button", name="Send")).to_be_enabled(**SLOW)
    await tab.get_by_label("Message").fill(text)
    await click(tab, "Send")


async def expect_texts(tabs, texts):
    for tab in tabs:
        await expect(tab.locator(".user, .assistant")).to_have_text(texts, **SLOW)


async def expect_saved(site, tabs, texts):
    """Check that the tabs are idle, and that they and the database have these messages."""
    await expect_texts(tabs, texts)
    for tab in tabs:
        await expect(tab.get_by_role("button", name="Send")).to_be_enabled(**SLOW)
        await expect(tab.get_by_role("alert")).to_have_count(0, **SLOW)
    async with httpx.AsyncClient(timeout=30, trust_env=False) as http:
        messages = (await http.get(f"{site}/api/chat/1")).json()
    saved = ["".join(map(render_part, message["parts"])) for message in messages]
    assert saved == texts


def render_part(part):
    if "toolCallId" in part:
        return f"{part['type'][5:]}({json.dumps(part['input'], separators=(',', ':'))}) "
    return part.get("text", "")


async def open_tabs(page, site):
    tabs = [page, await page.context.new_page()]
    for tab in tabs:
        await tab.goto(f"{site}/?chat=1")
    return tabs


async def test_use_chat_in_two_tabs(page, site, folder):
    a, b = tabs = await open_tabs(page, site)
    questions = []
    page.context.on(
        "response", lambda r: r.url.endswith("/api/chat") and questions.append(r.status)
    )
    await send(a, "one")
    texts = ["one", "You said: one"]
    await expect_saved(site, tabs, texts)

    await send(b, "hold stop")
    texts += ["hold stop", "Before"]
    await expect_texts(tabs, texts)
    await a.reload()
    await expect_texts(tabs, texts)
    await click(a, "Stop")
    await expect_saved(site, tabs, texts)

    # One tab approves, and the other loses its buttons.
    await send(a, "delete a")
    await expect(a.get_by_role("button", name="Approve")).to_be_visible(**SLOW)
    await click(b, "Approve")
    texts += ["delete a", 'delete_file({"name":"a"}) The tool says: deleted a']
    await expect_saved(site, tabs, texts)

    # Both approve, before either request arrives.
    await send(b, "delete b")
    held = []
    await page.context.route("**/api/chat", lambda route: held.append(route), times=2)  # noqa: PLW0108
    for tab in tabs:
        await click(tab, "Approve")
    await eventually(lambda: len(held) == 2)
    await asyncio.gather(*(route.continue_() for route in held))
    texts += ["delete b", 'delete_file({"name":"b"}) The tool says: deleted b']
    await expect_saved(site, tabs, texts)

    await send(a, "hold deploy")
    await expect_texts(tabs, [*texts, "hold deploy", "Before"])
    site.process.send_signal(signal.SIGHUP)
    await wait_for_deploy(site)
    (folder / "deploy").touch()
    texts += ["hold deploy", "Before and after"]
    await expect_saved(site, tabs, texts)
    await send(b, "two")
    await expect_saved(site, tabs, [*texts, "two", "You said: two"])
    assert (folder / "calls").read_text() == "a\nb\n"
    assert questions == [200] * 9


async def hold_first(page, pattern):
    """Hold back the first matching request. Return the list that will contain its route."""
    held = []
    await page.route(pattern, lambda route: route.continue_() if held else held.append(route))
    return held


async def ask_and_leave(page, site, question, answer):
    await page.goto(f"{site}/?chat=1")
    await send(page, question)
    await expect(page.locator(".assistant")).to_contain_text(answer, **SLOW)
    await expect(page.get_by_role("button", name="Send")).to_be_enabled(**SLOW)
    await page.goto("about:blank")


async def open_with_pending_resume(page, site):
    """Return the route of the resume."""
    resumes = await hold_first(page, RESUME)
    await page.goto(f"{site}/?chat=1")
    await eventually(lambda: resumes)
    return resumes[0]


async def end_resume(page, resume):
    async with page.expect_response("**/api/chat/1", **SLOW):
        await resume.fulfill(status=204)
    await asyncio.sleep(0.5)  # The page must not apply what it has loaded.


async def test_a_failed_question_survives_a_pending_resume(page, site):
    await ask_and_leave(page, site, "one", "You said: one")
    posts = await hold_first(page, "**/api/chat")
    resume = await open_with_pending_resume(page, site)
    await send(page, "two")
    await eventually(lambda: posts)
    await end_resume(page, resume)
    await posts[0].fulfill(status=502, body="Bad Gateway")

    await click(page, "Retry")
    await expect_saved(site, [page], ["one", "You said: one", "two", "You said: two"])


async def test_an_approval_survives_a_pending_resume(page, site):
    await ask_and_leave(page, site, "delete a", "Approve")
    posts = await hold_first(page, "**/api/chat")
    resume = await open_with_pending_resume(page, site)
    await click(page, "Approve")
    await eventually(lambda: posts)
    await end_resume(page, resume)
    assert await page.get_by_role("button", name="Deny").count() == 0
    await posts[0].continue_()
    result = 'delete_file({"name":"a"}) The tool says: deleted a'
    await expect_saved(site, [page], ["delete a", result])


async def test_one_of_two_approvals_survives_a_pending_resume(page, site):
    call = {"type": "tool-delete", "input": {}, "state": "approval-requested"}
    parts = [call | {"toolCallId": name, "approval": {"id": name}} for name in "ab"]
    saved = [{"id": "1", "role": "assistant", "parts": parts}]
    await page.route("**/api/chat/1", lambda route: route.fulfill(json=saved))
    resume = await open_with_pending_resume(page, site)
    await page.get_by_role("button", name="Approve").first.click()
    await end_resume(page, resume)
    assert await page.get_by_role("button", name="Approve").count() == 1


async def test_the_answer_of_another_tab_appears_with_its_question(page, site):
    resume = await open_with_pending_resume(page, site)
    other = await page.context.new_page()
    await other.goto(f"{site}/?chat=1")
    await send(other, "hold stop")
    await expect_texts([other], ["hold stop", "Before"])
    await resume.continue_()
    await expect_texts([page], ["hold stop", "Before"])
    await click(page, "Stop")
    await expect_saved(site, [page, other], ["hold stop", "Before"])


async def test_retry_keeps_an_answer_whose_stream_and_resume_have_failed(page, site):
    posts = []

    async def break_stream(route):
        posts.append(route)
        chunks = (await (await route.fetch()).text()).split("\n\n")
        start = [chunk for chunk in chunks if '"finish' not in chunk and "[DONE]" not in chunk]
        error = 'data: {"type":"error","errorText":"reconnect"}\n\n'
        await route.fulfill(body="\n\n".join([*start, error]), content_type="text/event-stream")

    await page.route(RESUME, lambda route: route.fulfill(status=502, body="Bad Gateway"))
    await page.route("**/api/chat", break_stream)
    await page.goto(f"{site}/?chat=1")
    await send(page, "one")
    await click(page, "Retry")
    await page.unroute(RESUME)
    await expect_saved(site, [page], ["one", "You said: one"])
    assert len(posts) == 1


async def test_ag_ui_in_two_tabs(site, folder):
    arguments = PROGRAMS / "ag_ui_tabs.mjs", site, folder, str(site.process.pid)
    client = await asyncio.create_subprocess_exec(NODE, *arguments, stdout=subprocess.PIPE)
    try:
        await eventually(lambda: "Shutting down" in site.output or client.returncode, 200)
        assert client.returncode is None
        await wait_for_deploy(site)
        (folder / "agent-deploy").touch()
        output, _ = await client.communicate()
    finally:
        if client.returncode is None:
            client.kill()
    result = json.loads(output)
    assert result["errors"] == []
    assert [content for content in result["contents"] if content] == [
        *("one", "You said: one", "hold agent-stop", "Before"),
        *("delete agent.txt", "deleted agent.txt", "The tool says: deleted agent.txt"),
        *("hold agent-deploy", "Before and after", "two", "You said: two"),
    ]
    assert (folder / "calls").read_text() == "agent.txt\n"


@contextmanager
def start_celery(folder, broker):
    command = f"-m celery -A {APP}:celery worker -c 1 --without-mingle --without-gossip"
    env = os.environ | build_env(folder, TASK_BROKER=broker)
    with subprocess.Popen([sys.executable, *command.split()], env=env, process_group=0) as worker:
        try:
            yield worker
        finally:
            if worker.poll() is None:
                os.killpg(worker.pid, signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("target", ["pool process", "main process"])
async def test_a_following_tab_shows_the_answers_of_celery_tasks(page, folder, redis_url, target):
    def find_producer():
        return int((folder / "producer.pid").read_text())

    with serve(folder, 1, BROKER_URL=redis_url, TASK_BROKER=redis_url) as site:
        a, b = tabs = await open_tabs(page, site)
        await send(a, "queued")
        await b.wait_for_function("async () => (await (await fetch('/api/chat/1')).json()).length")
        await a.reload()
        with start_celery(folder, redis_url) as worker:
            texts = ["queued", "You said: queued"]
            await expect_saved(site, tabs, texts)

            await send(a, "hold killed")
            await expect_texts(tabs, [*texts, "hold killed", "Before"])
            os.kill(find_producer(), signal.SIGKILL)
            (folder / "killed").touch()
            texts += ["hold killed", "Before and after"]
            await expect_saved(site, tabs, texts)

            await send(b, "hold terminated")
            await expect_texts(tabs, [*texts, "hold terminated", "Before"])
            producer = find_producer()
            os.kill(producer if target == "pool process" else worker.pid, signal.SIGTERM)
            (folder / "terminated").touch()
            await expect_saved(site, tabs, [*texts, "hold terminated", "Before and after"])
            assert find_producer() == producer
