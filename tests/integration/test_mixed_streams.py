"""Tidegate in a uvicorn process that also has sse-starlette's streams."""

import resource
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.servers import open_stream, read_to_end, read_until, serve_command

pytestmark = pytest.mark.backends


def serve(kind, folder, *options):
    url = f"sqlite:///{folder}/app.db"
    if kind == "live":
        upgrade = [sys.executable, "-m", "tidegate", "db", "upgrade", "--url", url]
        subprocess.run(upgrade, check=True, timeout=120)
    command = [sys.executable, "-m", "uvicorn", "tests.integration.mixed_streams_app:app"]
    env = {"HOST_KIND": kind, "DATABASE_URL": url}
    return serve_command(*command, "--port", "0", *options, alive="/openapi.json", env=env)


@pytest.mark.parametrize("kind", ["gateway", "sessions", "live"])
@pytest.mark.parametrize(
    "options",
    [
        "",
        pytest.param("--workers 2", marks=pytest.mark.matrix),
        pytest.param("--reload", marks=pytest.mark.matrix),
    ],
)
def test_one_sigterm_ends_both_kinds_of_stream(kind, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # --reload watches this directory
    with serve(kind, tmp_path, *options.split()) as server, ExitStack() as stack:
        ours = []
        for _ in range(8):  # so that both kinds meet in one worker
            ours.append(stack.enter_context(open_stream(server.address, "/ours")))
            read_until(ours[-1], b"retry:")
            read_until(stack.enter_context(open_stream(server.address, "/theirs")), b"waiting")
        assert server.terminate(40) in {0, -signal.SIGTERM}
        assert all(b"draining" in read_to_end(stream) for stream in ours)
        assert "Application shutdown complete" in server.output


@pytest.mark.linux
@pytest.mark.parametrize("path", ["/ours", "/ours?channel=user:{}"], ids=["share", "reserve"])
def test_live_warns_once_at_the_limit_of_open_files(path, tmp_path):
    warning = "near its limit of 150 open files"
    with serve("live", tmp_path) as server, ExitStack() as stack:
        resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE, (150, 150))
        refused = 0
        for number in range(100):
            if number == 20:
                assert warning not in server.output
            stream = stack.enter_context(open_stream(server.address, path.format(number)))
            if b" 429 " in read_until(stream, b"\r\n\r\n"):
                refused += 1
        server.terminate()
        assert refused > 1
        assert server.output.count(warning) == 1
