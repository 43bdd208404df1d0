"""Streams over HTTP/2, where no socket can be taken: several share a connection."""

import subprocess
import sys

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until

APP = "tests.integration.drained_app:app"


@pytest.mark.backends
def test_http2_streams_use_asgi():
    port = free_port()
    command = [sys.executable, "-m", "hypercorn", APP, "-w", "0", "-b", f"127.0.0.1:{port}"]
    with serve_command(*command, port=port) as server, httpx.Client(base_url=str(server)) as client:
        # Two streams of one connection.
        curl = ["curl", "--silent", "--no-buffer", "--http2-prior-knowledge", "--parallel"]
        curl += ["--parallel-immediate", f"{server}/bare", f"{server}/bare"]
        with subprocess.Popen(curl, stdout=subprocess.PIPE) as reader:
            assert reader.stdout is not None
            wait_until(lambda: client.get("/healthz").json()["bare"] == 2)
            client.post("/publish?size=10")
            events = 0
            while events < 2:
                events += reader.stdout.readline().startswith(b"event: m")
            reader.terminate()
        wait_until(lambda: client.get("/healthz").json()["bare"] == 0)
