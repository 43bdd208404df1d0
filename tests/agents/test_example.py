"""examples/ai_sdk_chat in Chromium, on two workers that share Redis and a database."""

import json
import shutil

import httpx
import pytest
from playwright.async_api import expect

from tests.agents.support import EXAMPLE, bundle, serve
from tests.integration.followers import PROGRAMS

pytestmark = [pytest.mark.server, pytest.mark.browser, pytest.mark.timeout(240)]

SLOW = {"timeout": 30_000}


@pytest.fixture
def workers(tmp_path, redis_url):
    folder = tmp_path / "chat"
    shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("node_modules", "chat.db*"))
    bundle(folder / "chat.jsx", folder / "page" / "chat.js")
    command = "app:app", "--app-dir", str(folder)
    options = {"BROKER_URL": redis_url, "CHAT_DATABASE": str(folder / "chat.db"), "MODEL": ""}
    with serve(*command, alive="/", **options) as a, serve(*command, alive="/", **options) as b:
        yield a, b


def test_the_example_pins_the_tested_packages():
    example, tested = (
        json.loads((folder / "package.json").read_text())["dependencies"]
        for folder in (EXAMPLE, PROGRAMS)
    )
    assert example.items() <= tested.items()


async def test_a_chat_moves_between_workers(page, workers):
    a, b = workers
    answers = page.locator(".assistant")

    async def click(name):
        await page.get_by_role("button", name=name).click()

    async def send(text):
        await page.get_by_label("Message").fill(text)
        await click("Send")

    await page.goto(f"{a}/?chat=1")
    await send("count")
    await expect(answers).to_contain_text("1 2 3 ", **SLOW)
    await page.goto(f"{b}/?chat=1")
    await expect(answers).to_contain_text("1 2 3 ", **SLOW)
    count = len((await answers.inner_text()).split())
    await expect(answers).to_contain_text(f" {count + 2} ", **SLOW)
    async with page.expect_response(lambda response: "/stop" in response.url):
        await click("Stop")

    async with httpx.AsyncClient(base_url=str(b), timeout=30, trust_env=False) as http:
        # The stream ends once the first worker has cancelled the model and saved the answer.
        assert '"type":"abort"' in (await http.get("/api/chat/1/stream")).text
        _, answer = (await http.get("/api/chat/1")).json()
        numbers = answer["parts"][-1]["text"].split()
        assert numbers == [str(number + 1) for number in range(len(numbers))]
        assert len(numbers) >= count + 2
        assert (await http.post("/api/chat", json={})).status_code == 422

    await page.reload()
    await expect(answers).to_have_text(" ".join(numbers), **SLOW)
    await send("delete notes.txt")
    await expect(page.get_by_role("button", name="Approve")).to_be_visible(**SLOW)
    await page.goto(f"{a}/?chat=1")
    await page.wait_for_load_state("networkidle")
    await click("Approve")
    result = 'delete_file({"name":"notes.txt"}) The tool says: pretended to delete notes.txt'
    await expect(answers.last).to_have_text(result, **SLOW)
    await send("hi")
    await expect(answers.last).to_have_text("You said: hi", **SLOW)
    await page.goto(f"{b}/?chat=1")
    await expect(answers).to_have_text([" ".join(numbers), result, "You said: hi"], **SLOW)
    await expect(page.get_by_role("alert")).to_have_count(0)
    async with httpx.AsyncClient(base_url=str(a), timeout=30, trust_env=False) as http:
        assert (await http.delete("/api/chat/1")).status_code == 204
        assert (await http.get(f"{b}/api/chat/1/stream")).status_code == 204
        assert (await http.get("/api/chat/1")).json() == []
    assert "Traceback" not in a.output + b.output
