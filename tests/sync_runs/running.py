"""Runs the examples of the guide to views, as printed, under real servers."""

import json
import os
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
from sqlalchemy import make_url

from tests.support.manual import ROOT, fences
from tests.support.ports import free_port
from tests.support.servers import SOURCE, serve_command
from tests.wsgi_push.running import SERVERS as WSGI_SERVERS

UVICORN = f"{sys.executable} -m uvicorn --port {{port}} --no-access-log"
SERVERS = WSGI_SERVERS | {
    "runserver": f"{sys.executable} main.py runserver --noreload --skip-checks 127.0.0.1:{{port}}",
    "asgi": UVICORN + " main:plain_asgi",
    "tidegate-asgi": UVICORN + " main:tidegate_asgi",
    "no-lifespan": UVICORN + " --lifespan off main:tidegate_asgi",
}
MAIN = {
    "flask": "import chat\nfrom shop import app\n",
    "django": """
import shop
from django.core import asgi, management, wsgi

app = wsgi.get_wsgi_application()
plain_asgi = asgi.get_asgi_application()

def __getattr__(name):
    if name != "tidegate_asgi":
        raise AttributeError(name)
    from tidegate.django.asgi import get_asgi_application
    return get_asgi_application()

if __name__ == "__main__":
    management.execute_from_command_line()
""",
}
HELD = "An answer holds a worker"


def read_fence(name):
    guide = fences(ROOT / "docs/guides/views.md")
    [example] = [fence.text for fence in guide if fence.name == name]
    return example


def read_example(framework):
    return read_fence(f"{framework}_chat.py")


def write_words(name, count):
    return "".join(f"{name}-{number} " for number in range(count))


def build_question(chat, **answer):
    text = json.dumps({"name": chat, **answer})
    message = {"id": f"question-{chat}", "role": "user", "parts": [{"type": "text", "text": text}]}
    return {"id": chat, "messages": [message]}


def read_text(message):
    return "".join(part.get("text", "") for part in message["parts"])


def read_deltas(lines):
    """Yield an answer's text, and then the type of its last chunk."""
    for line in lines:
        chunk = json.loads(line[6:]) if line.startswith("data: {") else {}
        if chunk.get("type") == "text-delta":
            yield chunk["delta"]
        elif chunk.get("type") in ("finish", "abort", "error"):
            yield chunk["type"]


class Site:
    def __init__(self, folder, server, http):
        self.folder = folder
        self.server = server
        self.http = http

    def do(self, action, key="-"):
        return self.http.post(f"/do/{action}/{key}").raise_for_status().json()

    def ask(self, chat, query="", **answer):
        return self._read("POST", f"/api/chat{query}", json=build_question(chat, **answer))

    def resume(self, chat):
        return self._read("GET", f"/api/chat/{chat}/stream")

    def _read(self, method, path, **options):
        with self.http.stream(method, path, **options) as response:
            assert response.status_code == 200, response.read()
            assert response.headers["x-vercel-ai-ui-message-stream"] == "v1"
            yield from read_deltas(response.iter_lines())

    def start(self, chat, **answer):
        """Start an answer, and disconnect."""
        with closing(self.ask(chat, **answer)) as stream:
            next(stream)

    def release(self, chat):
        (self.folder / f"{chat}.go").touch()

    def was_closed(self, chat):
        return (self.folder / f"{chat}.closed").exists()

    def load(self, chat):
        return self.http.get(f"/api/chat/{chat}").raise_for_status().json()

    def load_answers(self, chat):
        return [read_text(message) for message in self.load(chat)[1:]]

    def connect(self, path, body=None, *, version="1.1", receive_buffer=None):
        """Send a request on a bare socket, and read nothing."""
        data = b"" if body is None else json.dumps(body).encode()
        head = (
            f"{'POST' if data else 'GET'} {path} HTTP/{version}\r\nHost: 127.0.0.1\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
        )
        sock = socket.socket()
        sock.settimeout(60)
        if receive_buffer:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        sock.connect(self.server.address)
        sock.sendall(head.encode() + data)
        return sock

    def list_workers(self):
        master = self.server.process.pid
        return set(map(int, Path(f"/proc/{master}/task/{master}/children").read_text().split()))


def lay_out(folder, framework, *, url=None, broker=None, runs=None, **database):
    """Write a site's files. `database` has further settings of Django's database."""
    url = make_url(url or f"sqlite:///{folder}/app.db")
    backend = url.get_backend_name()
    if framework == "flask":
        driver = "postgresql+psycopg" if backend == "postgresql" else backend
        database = url.set(drivername=driver).render_as_string(hide_password=False)
    else:
        database |= {
            "ENGINE": "django.db.backends." + backend.replace("sqlite", "sqlite3"),
            "NAME": url.database,
            "USER": url.username,
            "PASSWORD": url.password,
            "HOST": url.host,
            "PORT": url.port,
        }
    setup = {"database": database, "broker": broker, "runs": runs or {}}
    example = use_host(read_example(framework), framework)
    write_files(folder, framework, f"{framework}_shop", setup, example)


def use_host(example, framework):
    """Change the example as the guide says for `Live` and the Django app."""
    if framework == "flask":
        return example.replace(" runs, ", " live, ").replace("(runs,", "(live.runs,")
    example = example.replace(" runs, ", " ").replace("(runs,", "(get_gateway().runs,")
    return f"from tidegate.django import get_gateway\n{example}"


def write_files(folder, framework, shop, setup, example):
    """Write the guide's example. Its module ``shop`` imports this package's module `shop`."""
    (folder / "setup.json").write_text(json.dumps(setup))
    (folder / "shop.py").write_text(f"from tests.sync_runs.{shop} import *")
    (folder / "chat.py").write_text(example)
    (folder / "questions.py").write_text(read_fence("questions.py"))
    (folder / "main.py").write_text(MAIN[framework])


def run_python(folder, *arguments):
    path = os.pathsep.join(map(str, [SOURCE, SOURCE.parent, folder]))
    env = os.environ | {"PYTHONPATH": path}
    command = sys.executable, *arguments
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def create_site(folder, framework, **options):
    lay_out(folder, framework, **options)
    run_python(folder, "-m", f"tests.sync_runs.{framework}_shop")


@contextmanager
def serve_site(folder, server="sync", *arguments, open_files=4096, may_fail=False):
    """Serve a site that exists. Unless it `may_fail`, it must log no traceback."""
    port = free_port()
    command = [*SERVERS[server].format(app="main:app", port=port).split(), *arguments]
    command = ["env", "-C", str(folder), "prlimit", f"--nofile={open_files}", *command]
    with (
        serve_command(*command, port=port, alive="/do/pid/-") as served,
        httpx.Client(
            base_url=str(served), headers={"Connection": "close"}, timeout=60, trust_env=False
        ) as http,
    ):
        try:
            yield Site(folder, served, http)
        except BaseException as error:
            error.add_note(served.output)
            raise
    assert may_fail or "Traceback" not in served.output, served.output


@contextmanager
def run_site(folder, framework, server="sync", *arguments, **options):
    create_site(folder, framework, **options)
    with serve_site(folder, server, *arguments) as site:
        yield site
