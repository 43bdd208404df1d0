"""``useChat`` in Chromium, behind nginx, with the guide's views on two sync workers."""

import json
import signal
from pathlib import Path

import pytest

from tests.agents.support import bundle
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command
from tests.sync_runs.running import HELD, read_text, run_site, write_words

pytestmark = [
    pytest.mark.backends,
    pytest.mark.browser,
    pytest.mark.linux,
    pytest.mark.timeout(300),
]

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    types { text/html html; text/javascript js; }
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; root .; location /api/ { proxy_pass %s; } }
}
"""
LAST_TEXT = "window.chat?.messages.at(-1)?.parts.map(part => part.text).join('')"


@pytest.mark.parametrize(
    ("framework", "server", "store"),
    [
        ("flask", "sync", "sqlite"),
        pytest.param("django", "sync", "postgres", marks=pytest.mark.long),
        pytest.param("django", "uwsgi", "sqlite", marks=pytest.mark.long),
        pytest.param("flask", "sync", "redis", marks=pytest.mark.long),
    ],
)
async def test_use_chat_ends_equal_to_the_database(
    page, tmp_path, request, framework, server, store
):
    async def ask(name):
        text = json.dumps({"name": name, "hold": 1})
        await page.evaluate("text => void chat.sendMessage({text})", text)
        await wait_for_text(f"{name}-0 ")

    async def wait_for_text(text):
        await page.wait_for_function(f"text => {LAST_TEXT} === text", arg=text, timeout=60_000)

    async def finish(name):
        site.release(name)
        await wait_for_text(write_words(name, 3))

    async def compare():
        await page.wait_for_function("chat.status === 'ready'", timeout=60_000)
        assert json.loads(await page.evaluate("JSON.stringify(chat.messages)")) == site.load("c")

    options = {}
    if store == "postgres":
        options["url"] = request.getfixturevalue("postgres_url")
    elif store == "redis":
        options["broker"] = request.getfixturevalue("redis_url")
    bundle(Path(__file__).with_name("chat_page.mjs"), tmp_path / "page.js")
    (tmp_path / "index.html").write_text('<body><script type="module" src="page.js"></script>')
    port = free_port()
    nginx = "nginx", "-e", "stderr", "-p", str(tmp_path), "-c", "nginx.conf"
    with run_site(tmp_path, framework, server, "--workers=2", **options) as site:
        (tmp_path / "nginx.conf").write_text(NGINX % (port, site.server))
        with serve_command(*nginx, port=port, alive="/") as url:
            await page.goto(f"{url}/?id=c")
            await page.wait_for_function("!!window.chat")

            await ask("reloaded")
            await page.reload()
            await wait_for_text("reloaded-0 ")
            other_user = {"Cookie": "user=8"}
            assert site.http.get("/api/chat/c", headers=other_user).json() == []
            assert site.http.get("/api/chat/c/stream", headers=other_user).status_code == 204
            site.http.post("/api/chat/c/stop", headers=other_user)
            await finish("reloaded")
            await compare()

            await ask("stopped")
            await page.evaluate("stopAnswer()")
            await compare()

            await ask("deployed")
            await page.reload()  # either worker may stream it now
            await wait_for_text("deployed-0 ")
            workers = site.list_workers()
            site.server.process.send_signal(signal.SIGHUP)
            await page.wait_for_timeout(3000)  # a worker that did not wait would be gone
            await finish("deployed")
            await eventually(lambda: not workers & site.list_workers(), 60)
            await compare()

            await ask("last")
            await finish("last")
            await compare()
        assert [read_text(message) for message in site.load("c")[1::2]] == [
            write_words("reloaded", 3),
            "stopped-0 ",
            write_words("deployed", 3),
            write_words("last", 3),
        ]
    assert HELD not in site.server.output
