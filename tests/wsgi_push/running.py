"""Runs a site under a real WSGI server, and reads its streams from bare sockets."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from tests.support.ports import free_port
from tests.support.servers import SOURCE, open_stream, read_until, serve_command, wait_until

PROGRAMS = Path(sys.executable).parent
GUNICORN = f"{sys.executable} -m gunicorn {{app}} -b 127.0.0.1:{{port}} --no-control-socket"
UWSGI = (
    f"{PROGRAMS}/uwsgi --virtualenv {sys.prefix} --module {{app}} --master --die-on-term "
    "--need-app --disable-logging"
)
SERVERS = {
    "sync": GUNICORN,
    "gthread": GUNICORN + " --threads 4",
    "flask": f"{sys.executable} -m flask --app {{app}} run --port {{port}}",
    "uwsgi": UWSGI + " --http-socket 127.0.0.1:{port}",
    "uwsgi-threads": UWSGI + " --http11-socket 127.0.0.1:{port} --threads 4",
    "uwsgi-router": UWSGI + " --http 127.0.0.1:{port}",
}
FALLBACK = "WARNING tidegate.live A request polls"


class Site:
    """A running site with one worker. Its streams stay open until `close_streams`."""

    def __init__(self, server, http):
        self.server = server
        self.http = http
        self._streams = ExitStack()

    def do(self, action, **arguments):
        return self.http.post(f"/do/{action}", json=arguments).raise_for_status().json()

    def commit(self, data, channel="room:1", **options):
        self.do("commit", channel=channel, data=data, **options)

    def connect(self, path="/live", *headers, **options):
        """Send a request, and read nothing."""
        headers = "Accept: text/event-stream", *headers
        sock = open_stream(self.server.address, path, *headers, **options)
        return self._streams.enter_context(sock)

    def follow(self, path="/live", *headers, **options):
        """Return the socket of an open stream, and what it has received so far."""
        sock = self.connect(path, *headers, **options)
        received = read_until(sock, b"stream_open")
        assert b'"poll":true' not in received, self.server.output
        return sock, received

    def try_to_follow(self):
        """Return whether a request has got a stream."""
        sock = self.connect()
        if b'"poll":true' not in read_until(sock, b"stream_open"):
            return True
        sock.close()  # gunicorn waits for this
        return False

    def wait_for_start(self):
        """A slow start would make a request poll."""
        wait_until(lambda: self.http.get("/live?tidegate_poll=1").status_code == 200, 60)

    def close_streams(self):
        self._streams.close()

    def list_fallbacks(self):
        return [line for line in self.server.lines if line.startswith(FALLBACK)]


def create_site(folder, framework, *, push=True, **options):
    """Create a site's database, and return the name of its WSGI application."""
    setup = {"database": str(folder / "app.db"), "push": push, "options": options}
    (folder / "setup.json").write_text(json.dumps(setup))
    module = f"tests.wsgi_push.{framework}_site"
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(SOURCE), str(SOURCE.parent)])}
    subprocess.run([sys.executable, "-m", module], cwd=folder, env=env, check=True, timeout=120)
    return f"{module}:app"


@contextmanager
def run_site(folder, framework, server, *arguments, open_files=4096, **options):
    app = create_site(folder, framework, **options)
    port = free_port()
    command = [*SERVERS[server].format(app=app, port=port).split(), *arguments]
    command = ["env", "-C", str(folder), "prlimit", f"--nofile={open_files}", *command]
    with (
        serve_command(*command, port=port, alive="/do/pid") as served,
        httpx.Client(
            base_url=str(served), headers={"Connection": "close"}, timeout=60, trust_env=False
        ) as http,
    ):
        site = Site(served, http)
        try:
            site.wait_for_start()
            yield site
        finally:
            site.close_streams()
    assert "Traceback" not in served.output, served.output


def read_delays(received):
    """Return the seconds of each ``retry:``."""
    return [int(delay) / 1000 for delay in re.findall(rb"retry: (\d+)\n", received)]


def count_sockets(pid, *, selectors=True):
    """Other descriptors, such as SQLite's, open and close as the process sleeps and wakes."""
    count = 0
    for link in Path(f"/proc/{pid}/fd").iterdir():
        try:
            target = str(link.readlink())
        except FileNotFoundError:
            continue
        if target.startswith("socket:") or (selectors and target.startswith("anon_inode:")):
            count += 1
    return count
