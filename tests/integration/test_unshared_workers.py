"""Several workers that share nothing are refused, and programs that look like them are not."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]

ROOT = Path(__file__).parents[2]
MODULE = "tests.integration.unshared_app"
GUNICORN = "gunicorn --no-control-socket -b 127.0.0.1:{port}"
COMMANDS = {
    "uvicorn": "uvicorn --port {port} --timeout-worker-healthcheck 60",
    "hypercorn": "hypercorn -b 127.0.0.1:{port}",
    "gunicorn": f"{GUNICORN} -k uvicorn_worker.UvicornWorker",
    "granian": "granian --interface asgi --port {port}",
}
SERVERS = [
    pytest.param(name, marks=() if name == "uvicorn" else pytest.mark.backends) for name in COMMANDS
]
ROOMS = ["class", "weak", "cache", "closure", "state"]
OWN = ["request", "request", "own-channel", "own-session", "own-session-channel", "own-gateway"]


def build_command(command, port, app=f"{MODULE}:app"):
    return [sys.executable, "-m", *command.format(port=port).split(), app]


def serve(command, **env):
    port = free_port()
    return serve_command(*build_command(command, port), port=port, env=env)


def read_statuses(server, names, routes=("async", "sync")):
    statuses = set()
    for name in names:
        for route in routes:
            url = f"{server}/{route}/{name}"
            with httpx.stream("GET", url, timeout=60, trust_env=False) as response:
                statuses.add(response.status_code)
    return statuses


@pytest.mark.parametrize("kind", ["gateway", "sessions"])
@pytest.mark.parametrize("name", SERVERS)
def test_the_startup_is_refused(name, kind, tmp_path):
    log = tmp_path / "log"
    with log.open("w") as output:
        server = subprocess.Popen(
            build_command(f"{COMMANDS[name]} --workers 2", free_port()),
            cwd=ROOT,
            env=os.environ | {"KIND": kind},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        wait_until(lambda: f"pass {kind.title()}(per_process=True)" in log.read_text(), 60)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait(60)
    assert "The server runs 2 workers" in log.read_text()


@pytest.mark.parametrize("name", SERVERS)
def test_a_channel_is_refused_unless_each_worker_feeds_its_own_clients(name):
    with serve(f"{COMMANDS[name]} --workers 2") as server:
        assert read_statuses(server, OWN) == {200}
        assert read_statuses(server, ["channel", "unentered", "lifespan"]) == {500}
        assert read_statuses(server, ROOMS, routes=["rooms"]) == {500}
        assert read_statuses(server, ["job"] * 3, routes=["rooms"]) == {200, 500}
        wait_until(lambda: "pass per_process=True to EventStream" in server.output)


def test_a_django_view_may_stream_its_own_channel():
    port = free_port()
    app = "tests.integration.unshared_django_app:app"
    command = build_command(f"{COMMANDS['uvicorn']} --workers 2", port, app)
    with serve_command(*command, port=port) as server:
        assert read_statuses(server, ["own"] * 6, routes=["django"]) == {200}
        assert read_statuses(server, ["room"] * 2, routes=["django"]) == {500}


@pytest.mark.parametrize("name", SERVERS)
def test_one_worker_is_accepted(name):
    with serve(f"{COMMANDS[name]} --workers 1", KIND="gateway", WEB_CONCURRENCY="2") as server:
        assert read_statuses(server, ["channel", "unentered"]) == {200}


def test_the_reloader_of_uvicorn_runs_one_worker_whatever_the_count(tmp_path):
    command = f"{COMMANDS['uvicorn']} --reload --reload-dir {tmp_path}"
    with serve(command, KIND="sessions", WEB_CONCURRENCY="2") as server:
        assert read_statuses(server, ["channel"]) == {200}


def test_the_workers_option_of_another_program_is_ignored():
    command = [sys.executable, "-m", MODULE, "--workers", "2"]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"KIND": "gateway"}, timeout=90, check=True)


@pytest.mark.backends
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", ["gunicorn", "uwsgi"])
def test_standalone_runs_in_memory_need_one_worker(name, workers):
    port = free_port()
    app = "tests.integration.unshared_runs_app:app"
    command = build_command(f"{GUNICORN} -w {workers}", port, app)
    if name == "uwsgi":
        options = f"--module {app} --http-socket 127.0.0.1:{port} --master --processes {workers}"
        command = [str(Path(sys.executable).with_name("uwsgi")), *options.split(), "--die-on-term"]
    with serve_command(*command, port=port) as server:
        response = httpx.get(f"{server}/answer", timeout=60, trust_env=False)
        if workers == 1:
            assert "hello" in response.text
        else:
            assert response.is_server_error
            wait_until(lambda: "Use a shared broker" in server.output)
            assert "per_process" not in server.output
