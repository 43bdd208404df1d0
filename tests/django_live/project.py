"""A copy of the library project, and the servers that run it."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.support.manual import ROOT, fences
from tests.support.ports import free_port
from tests.support.servers import serve_command

HERE = Path(__file__).parent
PAGE = ROOT / "docs/start/django.md"
TIMEOUT = 120
SERVERS = {
    "runserver": "manage.py runserver --noreload {port}",
    "reloader": "manage.py runserver {port}",
    "asgi": "-m uvicorn asgi:application --port {port}",
    "wsgi": "-m gunicorn wsgi:application --bind 127.0.0.1:{port}",
    "tidegate": "manage.py tidegate --port {port}",
}
SET_UP = """
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate", run_syncdb=True)
for name in ("ada", "bob"):
    User.objects.create_user(name, password="password")
"""


def apply_diffs(page):
    """Apply a page's diffs, and return the lines added. One without context appends to its file."""
    added = 0
    for fence in fences(page):
        if fence.language == "diff":
            lines = fence.text.splitlines(keepends=True)
            old = "".join(line[1:] for line in lines if line[0] != "+")
            new, path = "".join(line[1:] for line in lines), Path(fence.name)
            text = path.read_text()
            assert old in text
            path.write_text(text.replace(old, new) if old else text + new)
            added += sum(line[0] == "+" and bool(line[1:].strip()) for line in lines)
    return added


class Project:
    """The library in the working directory, at first without Tidegate."""

    def __init__(self, database_url):
        for source in ("library", "extras"):
            shutil.copytree(HERE / source, ".", dirs_exist_ok=True)
        self.python = sys.executable
        self.env = {"DATABASE_URL": database_url, "DJANGO_SETTINGS_MODULE": "settings"}

    def adopt(self):
        """Apply the diffs of the manual, and return the number of lines that they add."""
        return apply_diffs(PAGE)

    def configure(self, source):
        with Path("settings.py").open("a") as settings:
            settings.write(f"{source}\n")

    def run(self, *arguments):
        done = subprocess.run(
            [self.python, *arguments],
            env=os.environ | self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    def execute(self, source):
        return self.run("-c", f"import django; django.setup()\n{source}")

    def set_up(self):
        self.adopt()
        self.execute(SET_UP)

    def serve(self, server, port=None):
        port = port or free_port()
        command = [self.python, *SERVERS[server].format(port=port).split()]
        return serve_command(*command, port=port, alive="/login", env=self.env)


@contextmanager
def log_in(url, name):
    """Yield a client with a session."""
    # uWSGI closes each connection without saying so.
    limits = httpx.Limits(max_keepalive_connections=0)
    with httpx.Client(base_url=str(url), timeout=TIMEOUT, limits=limits) as client:
        client.get("/login")
        assert post(client, "/login", username=name, password="password") == 302
        yield client


def post(client, path, **data):
    # A connection of its own, because servers close idle ones and tests kill servers.
    headers = {"X-CSRFToken": client.cookies["csrftoken"], "Connection": "close"}
    return client.post(path, data=data, headers=headers).status_code


def find_stream(client):
    """Return the path of the stream that the page of loans would open."""
    found = re.search(r"<!--tidegate \w+ (\S+) (\S+?)-->", client.get("/").text)
    return f"/live/?signed={found[1]}.{found[2]}"
