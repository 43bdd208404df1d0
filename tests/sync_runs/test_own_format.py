"""With ``media_type``, a converted view sends the bytes that it sent before its conversion."""

import signal
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command
from tests.sync_runs.format_site import ITEMS, build_question, encode, read_fence, write_site
from tests.sync_runs.running import HELD, SERVERS, UVICORN, run_python

pytestmark = [pytest.mark.linux, pytest.mark.timeout(400)]

COMMANDS = SERVERS | {
    "uvicorn": UVICORN + " main:app",
    "uvicorn-workers": UVICORN + " --workers 2 --timeout-worker-healthcheck 60 main:app",
}


@contextmanager
def serve(folder, server, *arguments, **env):
    port = free_port()
    command = COMMANDS[server].format(app="main:app", port=port).split()
    with serve_command("env", "-C", str(folder), *command, *arguments, port=port, env=env) as url:
        try:
            yield url
        except BaseException as error:
            error.add_note(url.output)
            raise


def create_site(folder, framework):
    write_site(folder, framework)
    run_python(folder, "main.py")


def list_workers(server):
    """Return the ids of a server's workers, without the helper that `multiprocessing` starts."""
    master = server.process.pid
    workers = set()
    for child in Path(f"/proc/{master}/task/{master}/children").read_text().split():
        with suppress(OSError):  # it has just exited
            if b"resource_tracker" not in Path(f"/proc/{child}/cmdline").read_bytes():
                workers.add(child)
    return workers


def build_cookie(media_type):
    return "type=" + media_type.replace("/", ":")


@pytest.mark.parametrize(
    ("framework", "server"),
    [
        ("flask", "sync"),
        ("django", "sync"),
        ("django", "tidegate-asgi"),
        ("fastapi", "uvicorn"),
        pytest.param("django", "asgi", marks=pytest.mark.backends),
        pytest.param("flask", "gthread", marks=pytest.mark.backends),
        pytest.param("flask", "uwsgi", marks=pytest.mark.backends),
    ],
)
def test_the_body_is_what_the_generator_yields(tmp_path, framework, server):
    create_site(tmp_path, framework)
    with (
        serve(tmp_path, server) as url,
        httpx.Client(base_url=str(url), timeout=60, trust_env=False) as http,
    ):
        for media_type, items in ITEMS.items():
            http.headers.update({"cookie": build_cookie(media_type), "connection": "close"})
            question = build_question(media_type)
            assert http.post("/plain/c", json=question).content == encode(items)
            answer = http.post("/chat/c", json=question)
            replay = http.get("/chat/c/answer", headers={"last-event-id": "end"})
            for response in answer, replay:
                assert response.content == encode(items)
                assert response.headers["content-type"].partition(";")[0] == media_type
                assert response.headers["x-content-type-options"] == "nosniff"
            with pytest.raises(httpx.TransportError):
                http.post("/chat/c", json=build_question(media_type, fails=True))
            with pytest.raises(httpx.TransportError):
                http.get("/chat/c/answer")
        assert http.get("/chat/c/answer", headers={"cookie": "user=8"}).status_code == 404
        assert HELD not in url.output


def test_a_hook_that_reads_the_body_gets_no_probe_and_no_partial_answer(tmp_path):
    create_site(tmp_path, "flask")
    headers = {"cookie": build_cookie("text/plain")}
    with (
        serve(tmp_path, "sync") as url,
        httpx.Client(base_url=str(url), headers=headers, timeout=60, trust_env=False) as http,
    ):
        response = http.post("/chat/c?read", json=build_question("text/plain"))
        assert response.content == encode(ITEMS["text/plain"])
        failing = build_question("text/plain", fails=True)
        for view in "plain", "chat":
            assert http.post(f"/{view}/c?read", json=failing).status_code == 500


# A reload's GET goes to the second server, so it always reaches another worker.
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    types { text/html html; }
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    proxy_http_version 1.1;
    server {
        listen 127.0.0.1:%d; root .;
        location ~ /answer$ { proxy_pass %s; }
        location /chat/ { proxy_pass %s; }
        location /plain/ {
            proxy_pass %s; proxy_buffering off; proxy_set_header Accept-Encoding "";
        }
    }
}
"""
PAGE = """
<button id="stopButton">Stop</button>
<script>
const chatId = location.search.slice(1), hasLastAnswer = false;
let answer = { bytes: [], end: null };

async function showAnswer(response) {
  const shown = (answer = { bytes: [], end: null });
  try {
    for await (const piece of response.body) shown.bytes.push(...piece);
    shown.end = "complete";
  } catch {
    shown.end = "broken";
  }
}

async function ask(view, question) {
  const headers = { "content-type": "application/json" };
  const options = { method: "POST", headers, body: JSON.stringify(question) };
  showAnswer(await fetch(`/${view}/${chatId}`, options));
}
%s
</script>
"""


@pytest.mark.backends
@pytest.mark.browser
@pytest.mark.parametrize(
    ("framework", "server"),
    [
        ("flask", "sync"),
        ("fastapi", "uvicorn-workers"),
        pytest.param("django", "sync", marks=pytest.mark.long),
    ],
)
async def test_a_fetch_reader_behind_nginx(page, tmp_path, redis_url, framework, server):
    async def wait_for_first_item():
        await page.wait_for_function("answer.bytes.length && !answer.end", timeout=60_000)

    async def ask(view, gate, *, fails=False):
        """Ask in a new chat. Return the file whose creation lets the answer continue."""
        chat = f"{gate}-{media_type.replace('/', '-')}"
        await page.goto(f"{proxy}/?{chat}")
        question = build_question(media_type, chat, fails=fails)
        await page.evaluate("([view, question]) => ask(view, question)", [view, question])
        await wait_for_first_item()
        return tmp_path / chat

    async def read_result():
        await page.wait_for_function("answer.end", timeout=60_000)
        answer = await page.evaluate("answer")
        return bytes(answer["bytes"]), answer["end"]

    async def finish(gate):
        gate.touch()
        return await read_result()

    async def reload():
        await page.reload()
        await wait_for_first_item()

    async def wait_until_replaced(workers):
        await eventually(lambda: not workers & (list_workers(first) | list_workers(second)), 120)

    create_site(tmp_path, framework)
    (tmp_path / "index.html").write_text(PAGE % read_fence("resume.js"))
    port = free_port()
    nginx = "nginx", "-e", "stderr", "-p", str(tmp_path), "-c", "nginx.conf"
    with ExitStack() as stack:
        first = stack.enter_context(serve(tmp_path, server, SITE_BROKER=redis_url))
        second = stack.enter_context(serve(tmp_path, server, SITE_BROKER=redis_url))
        (tmp_path / "nginx.conf").write_text(NGINX % (port, second, first, first))
        proxy = stack.enter_context(serve_command(*nginx, port=port, alive="/"))
        for media_type, items in ITEMS.items():
            await page.goto(f"{proxy}/?none")
            await page.evaluate("text => { document.cookie = text }", build_cookie(media_type))
            whole = await finish(await ask("plain", "plain"))
            broken = await finish(await ask("plain", "plain-failed", fails=True))
            assert (whole, broken) == ((encode(items), "complete"), (encode(items[:1]), "broken"))

            assert await finish(await ask("chat", "whole")) == whole
            assert await finish(await ask("chat", "failed", fails=True)) == broken

            gate = await ask("chat", "reloaded")
            await reload()
            assert await finish(gate) == whole

            gate = await ask("chat", "stopped")
            await page.click("#stopButton")
            assert await read_result() == (encode(items[:1]), "complete")
            await eventually(gate.with_name(f"{gate.name}.closed").exists, 60)

            gate = await ask("chat", "deployed")
            await reload()
            old_workers = list_workers(first) | list_workers(second)
            first.process.send_signal(signal.SIGHUP)
            second.process.send_signal(signal.SIGHUP)
            await page.wait_for_timeout(3000)  # a worker that did not wait would be gone
            assert await finish(gate) == whole
            # uvicorn replaces its workers one by one, and one that is stopping refuses a question.
            await wait_until_replaced(old_workers)
        assert HELD not in first.output + second.output
