"""The guides to sessions and the gateway work as printed, with only their ports replaced."""

import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from fastapi.testclient import TestClient

from tests.support.manual import ROOT, TIMEOUT, fences, lay_out, run
from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SESSIONS = ROOT / "docs/guides/sessions.md"

# Node has no page to resolve relative URLs against.
PAGE = """
class EventSource extends globalThis.EventSource {
  constructor(path) { super(process.argv[2] + path); }
}
"""


class Terminal:
    """A shell command that runs until it ends or `close` is called."""

    def __init__(self, command, env, log):
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(
                ["sh", "-c", command],
                env=os.environ | env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                start_new_session=True,
            )

    def read_until(self, *texts):
        """Return the output once it has all these texts."""

        def has_texts():
            return all(text in self.log.read_text() for text in texts)

        wait_until(lambda: has_texts() or self.process.poll() is not None, TIMEOUT, pause=0.05)
        assert has_texts(), self.log.read_text()
        return self.log.read_text()

    def close(self):
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(TIMEOUT)


class Guide(ExitStack):
    """Runs a page's shell lines in order, in the current directory."""

    def __init__(self, name, redis_port=None, *, folder="guides"):
        super().__init__()
        self.ports = {port: free_port() for port in (8000, 8001, 8002, 8765, 8766)}
        if redis_port is not None:
            self.ports[6379] = redis_port
        text = (ROOT / "docs" / folder / name).read_text("utf-8")
        pattern = "|".join(rf"\b{port}\b" for port in self.ports)
        page = Path(name)
        page.write_text(re.sub(pattern, lambda port: str(self.ports[int(port[0])]), text), "utf-8")
        lay_out(page, Path.cwd())
        self.fences = fences(page)
        self.outputs = self.find_listings("text")
        self.commands = "".join(self.find_listings("sh")).splitlines()
        if folder == "guides":
            install = self.commands.pop(0)
            assert install.startswith("pip install")  # this environment stands in for it
        self.terminals = 0
        self.env = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "no_proxy": "127.0.0.1",
            # For the commands that use a default port.
            "TIDEGATE__SERVER__PORT": str(self.ports[8765]),
            "TIDEGATE_URL": f"http://127.0.0.1:{self.ports[8765]}",
            "UVICORN_PORT": str(self.ports[8000]),
        }

    def find_listings(self, language):
        return [fence.text for fence in self.fences if fence.language == language]

    def open_terminal(self, command):
        self.terminals += 1
        terminal = Terminal(command, self.env, Path(f"terminal-{self.terminals}.log"))
        self.callback(terminal.close)
        return terminal

    def serve_next(self):
        command = shlex.split(self.commands.pop(0))
        alive = "/openapi.json" if command[0] == "uvicorn" else "/readyz"
        return self.enter_context(serve_command(*command, alive=alive, env=self.env))

    def start_next(self):
        return self.open_terminal(self.commands.pop(0))

    def run_next(self):
        assert self.start_next().process.wait(TIMEOUT) == 0

    def check_next_output(self, output):
        pattern = re.escape(self.outputs.pop(0).strip()).replace("…", ".*")
        assert re.search(pattern, output), output


@pytest.fixture(autouse=True)
def work_in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_sessions_guide():
    with Guide("sessions.md") as guide:
        export = guide.serve_next()
        httpx.post(f"{export}/exports/orders", timeout=TIMEOUT).raise_for_status()
        progress = httpx.get(f"{export}/exports/orders", timeout=TIMEOUT).text
        assert progress.count("event: progress") == 10
        assert '"reason":"completed"' in progress

        chat = guide.serve_next()
        answer = guide.start_next().read_until("event: done")
        assert re.findall(r'"data":"([^"]+)"', answer) == ["You", "asked:", "why"]
        assert guide.commands == ["pytest test_export.py"]  # which test_readme.py runs

        for method, url, status in [
            ("POST", f"{export}/exports/my chat", 400),
            ("GET", f"{export}/exports/my chat", 404),
            ("POST", f"{chat}/ask/my chat?question=why", 400),
            ("GET", f"{chat}/chats/my chat", 404),
        ]:
            assert httpx.request(method, url, timeout=TIMEOUT).status_code == status


def write_export(*replacements):
    """Write the guide's export.py with each (old, new) text replaced."""
    lay_out(SESSIONS, Path.cwd())
    program = Path("export.py")
    source = program.read_text("utf-8")
    for old, new in replacements:
        assert old in source
        source = source.replace(old, new)
    program.write_text(source, "utf-8")


def test_a_raw_session_sends_only_the_data():
    [raw_return] = [fence.text for fence in fences(SESSIONS) if 'format="raw"' in fence.text]
    write_export(
        ("return sessions.stream(name, request)\n", raw_return),
        ("time.sleep(0.5)", 'session.publish("message", "<b>busy</b>")'),
        ('"progress", percent', '"progress", {"percent": percent}'),
    )
    with TestClient(runpy.run_path("export.py")["app"]) as client:
        client.post("/exports/orders")
        stream = client.get("/exports/orders").text
    frames = re.sub(r"^id: .*\n", "", stream, flags=re.MULTILINE).split("\n\n")
    assert "data: <b>busy</b>" in frames  # without an event name, so `onmessage` receives it
    assert 'event: progress\ndata: {"percent":100}' in frames


@pytest.mark.parametrize(("options", "status"), [("", 404), ("idle_seconds=86400", 200)])
def test_idle_seconds_keeps_the_result_of_an_export(options, status):
    assert "`Sessions(idle_seconds=86400)`" in SESSIONS.read_text("utf-8")
    write_export(
        ("Sessions()", f"Sessions(clock=lambda: clock.now, {options})"),
        ("time.sleep(0.5)", "pass"),
    )
    clock = SimpleNamespace(now=0)
    export = runpy.run_path("export.py", {"clock": clock})
    with TestClient(export["app"]) as client:
        client.post("/exports/orders")
        assert '"reason":"completed"' in client.get("/exports/orders").text
        client.portal.call(export["sessions"].sweep)  # notices the export's events
        clock.now = 29 * 60
        assert client.portal.call(export["sessions"].sweep) == 0
        clock.now = 30 * 60
        client.portal.call(export["sessions"].sweep)
        assert client.get("/exports/orders").status_code == status


def test_an_export_does_not_start_without_the_lifespan():
    write_export()
    client = TestClient(runpy.run_path("export.py")["app"])
    with pytest.raises(RuntimeError, match="async with sessions"):
        client.post("/exports/orders")


LONG_JOB = """
async def long_job(session):
    try:
        session.publish("progress", 0)
        await asyncio.sleep(3600)
    finally:
        print("cleaned up")
"""


@pytest.mark.linux
@pytest.mark.parametrize(("options", "waits"), [("", True), ("shutdown_timeout=0", False)])
def test_a_shutdown_cancels_a_long_job_with_or_without_waiting(options, waits):
    write_export(
        ("Sessions()\n", f"Sessions({options})\n{LONG_JOB}"),
        ("lambda session: asyncio.to_thread(export, session)", "long_job"),
    )
    command = sys.executable, "-m", "uvicorn", "export:app", "--port", "0"
    with serve_command(*command, alive="/openapi.json") as server:
        httpx.post(f"{server}/exports/orders", timeout=TIMEOUT).raise_for_status()
        with httpx.stream("GET", f"{server}/exports/orders", timeout=TIMEOUT) as response:
            lines = response.iter_lines()
            assert "event: progress" in lines
            server.terminate(TIMEOUT)
    assert "cleaned up" in server.output
    assert ("the shutdown cut off 'orders'" in server.output) == waits


def test_the_sessions_reference():
    with Guide("sessions.md", folder="reference") as guide:
        prices = guide.serve_next()
        guide.run_next()
        guide.start_next().read_until('{"price":101}')
        Path("page.mjs").write_text(PAGE + guide.find_listings("js")[0])
        guide.open_terminal(f"node --experimental-eventsource page.mjs {prices}").read_until("101")

        guide.serve_next()
        guide.run_next()
        guide.run_next()
        guide.check_next_output(guide.start_next().read_until("lastReplayedEventId"))
        guide.run_next()
        guide.start_next().read_until("compiling", "linking", "exit")
        assert guide.commands == guide.outputs == []


def test_a_chat_cursor_from_before_a_restart_skips_no_token():
    def ask(server):
        return httpx.post(f"{server}/ask/a1?question=why", timeout=TIMEOUT).text

    def read_answer(url, cursor=""):
        curl = guide.open_terminal(f"curl -sN -H 'Last-Event-ID: {cursor}' '{url}'")
        return curl.read_until("replay_complete")

    with Guide("sessions.md") as guide:
        command = sys.executable, "-m", "uvicorn", "chat:app", "--port", "0"
        with serve_command(*command, alive="/openapi.json") as server:
            ask(server)
            path = ask(server)
            received_id = re.search(r"^id: (.+)", read_answer(server + path), re.MULTILINE)[1]
        with serve_command(*command, alive="/openapi.json") as server:
            ask(server)
            ask(server)
            for cursor in (received_id, ""):  # without the header, the URL's cursor applies
                answer = read_answer(server + path, cursor)
                assert "epoch_reset" in answer
                assert answer.count("event: token") == 6


def test_the_gateway_guide(redis_url):
    with Guide("gateway.md", httpx.URL(redis_url).port) as guide:
        guide.serve_next()
        second_node = guide.serve_next()
        guide.run_next()
        curl = guide.start_next()
        guide.check_next_output(curl.read_until("replay_complete"))
        second_node.process.send_signal(signal.SIGINT)
        second_node.process.wait(TIMEOUT)
        curl.process.wait(TIMEOUT)
        guide.run_next()
        resumed = guide.start_next().read_until("replay_complete")
        guide.check_next_output(resumed)
        assert "data: one" not in resumed
        assert "state_resync_required" not in resumed

        first_app = guide.serve_next()
        second_app = guide.serve_next()
        guide.run_next()
        received = guide.start_next().read_until("replay_complete")
        cursor = re.search(r"data: hello\nid: (.+)", received)[1]
        httpx.post(f"{second_app}/rooms/8?text=again", timeout=TIMEOUT).raise_for_status()
        curl = guide.open_terminal(f"curl -sN -H 'Last-Event-ID: {cursor}' {first_app}/rooms/8")
        assert "data: hello" not in curl.read_until("data: again")

        guide.serve_next()
        assert "data: 101" not in guide.start_next().read_until("data: welcome", "data: 102")
        assert guide.commands == []


LOG_IN = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

call_command("migrate")
client = Client()
client.force_login(User.objects.create_user("ada"))
print(client.session.session_key)
"""


def test_the_django_excerpts_of_the_gateway_guide(tmp_path):
    skipped = shutil.ignore_patterns("*.db", "__pycache__")
    shutil.copytree(ROOT / "examples/django_stream", tmp_path, ignore=skipped, dirs_exist_ok=True)
    env = {"DJANGO_SETTINGS_MODULE": "settings", "BROKER_URL": "memory:"}
    with Guide("gateway.md") as guide:
        wrapper, view = guide.find_listings("py")
        Path("asgi.py").write_text(wrapper)
        urls = Path("urls.py")
        urls.write_text(urls.read_text().replace("urlpatterns =", f"{view}\nurlpatterns ="))
        output = run([sys.executable, "manage.py", "shell", "-c", LOG_IN], tmp_path, **env)
        csrf_token = "x" * 32
        cookie = f"sessionid={output.split()[-1]}; csrftoken={csrf_token}"
        command = sys.executable, "-m", "uvicorn", "asgi:application", "--port", "0"
        with serve_command(*command, alive="/login", env=env) as server:
            note = {"text": "hello", "csrfmiddlewaretoken": csrf_token}
            httpx.post(f"{server}/notes", data=note, headers={"Cookie": cookie}, timeout=TIMEOUT)
            guide.open_terminal(f"curl -sN -b '{cookie}' {server}/events").read_until("data: hello")
