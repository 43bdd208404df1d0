"""Several worker processes on one port: `tidegate serve`, uvicorn and gunicorn."""

import os
import re
import signal
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from tests.cli.commands import gone, tidegate, wait_until
from tests.support.ports import free_port
from tests.support.redis_servers import redis_server
from tests.support.servers import open_stream, read_until, serve_command, serve_process

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]

KEY = "k3" * 20
STREAM = "/v1/stream?channel=news"
APP = "tests.integration.workers_app:app"
GUNICORN = f"gunicorn {APP} -k tidegate.stream.GunicornWorker -b 127.0.0.1:0 --no-control-socket"
UVICORN = f"uvicorn {APP} --http tidegate.stream:DetachProtocol --port"


@pytest.fixture
def redis():
    with redis_server() as server:
        yield server


@pytest.fixture
def http():
    """A client that uses a new connection for each request."""
    headers = {"Authorization": f"Bearer {KEY}", "Connection": "close"}
    with httpx.Client(headers=headers, trust_env=False, timeout=50) as client:
        yield client


@pytest.fixture
def server(redis, tmp_path):
    config = tmp_path / "tidegate.toml"
    # With only API keys, the ticket key is generated at startup.
    config.write_text(
        f'server.drain_seconds = 0\ngateway.node = "web"\naccess.api_keys = ["{KEY}"]'
    )
    options = ["--config", str(config), "--pid-file", str(tmp_path / "pid")]
    with serve_process("--workers", "2", "--broker", redis.url, *options) as served:
        yield served


def list_workers(server):
    pid = server.process.pid
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


@contextmanager
def paused(pid):
    """Suspend one worker, so that the other accepts every connection."""
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: "(stopped)" in Path(f"/proc/{pid}/status").read_text())
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def stream_from_each(server, workers, *headers, path=STREAM):
    with ExitStack() as stack:
        streams = []
        for other in reversed(workers):
            with paused(other):
                streams.append(stack.enter_context(open_stream(server.address, path, *headers)))
                read_until(streams[-1], b"stream_open")
        yield streams


def publish(http, server, data):
    event = {"channel": "news", "type": "item", "data": data}
    http.post(f"{server}/v1/publish", json=event).raise_for_status()


def scrape(http, server, name):
    text = http.get(f"{server}/metrics").text
    return [float(value) for value in re.findall(rf'tidegate_{name}{{worker="\d"}} (.*)', text)]


def list_nodes(http, server):
    return sorted(node["name"] for node in http.get(f"{server}/v1/nodes").json()["nodes"])


def test_workers_share_events_tickets_metrics_and_the_drain(server, http, tmp_path):
    workers = list_workers(server)
    wait_until(lambda: list_nodes(http, server) == ["web-0", "web-1"])
    refused = http.post(f"{server}/session")
    assert (refused.status_code, refused.json()["code"]) == (409, "sessions_unavailable")
    assert "session_events" not in http.get(f"{server}/capabilities").json()["features"]
    ticket = http.post(f"{server}/v1/tickets", json={"channels": ["news"]}).json()["ticket"]
    with stream_from_each(server, workers, path=f"{STREAM}&ticket={ticket}") as streams:
        publish(http, server, "hello")
        for stream in streams:
            read_until(stream, b"hello")
        assert scrape(http, server, "streams") == [1, 1]
        assert sum(scrape(http, server, "publications_total")) == 1
        assert tidegate("drain", "--pid-file", tmp_path / "pid").returncode == 0
        for stream in streams:
            read_until(stream, b"draining")
    assert server.process.wait(50) == 0
    assert all(map(gone, workers))
    assert server.output.count("Tidegate serves") == 1
    assert not re.search("Traceback|local to one process", server.output)


def test_killed_workers_are_replaced_and_drain_when_the_supervisor_is_killed(server, http):
    ticket = http.post(f"{server}/v1/tickets", json={"channels": ["news"]}).json()["ticket"]
    path = f"{STREAM}&ticket={ticket}"
    with open_stream(server.address, path) as stream:
        cursor = re.search(r"\nid: (\S+)", read_until(stream, b"stream_open").decode())[1]
    publish(http, server, "missed")
    workers = list_workers(server)
    for pid in workers:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not set(workers) & set(list_workers(server)))
    with open_stream(server.address, path, f"Last-Event-ID: {cursor}") as stream:
        assert b"resync" not in read_until(stream, b"missed")
    wait_until(lambda: scrape(http, server, "worker_up") == [1, 1])
    assert server.output.count("killed by signal 9") == 2
    workers = list_workers(server)
    with stream_from_each(server, workers, f"Authorization: Bearer {KEY}") as streams:
        server.process.kill()
        for stream in streams:
            read_until(stream, b"draining")
    wait_until(lambda: all(map(gone, workers)))


@pytest.mark.backends
def test_a_hung_worker_is_reported_and_a_second_signal_kills_it(server, http):
    healthy, hung = list_workers(server)
    os.kill(hung, signal.SIGSTOP)
    wait_until(lambda: sorted(scrape(http, server, "worker_up")) == [0, 1])
    server.process.terminate()
    wait_until(lambda: healthy not in list_workers(server))
    assert server.terminate() == 0
    assert gone(hung)


@pytest.mark.long
@pytest.mark.timeout(180)
def test_a_hung_worker_is_replaced(server, http):
    healthy, hung = list_workers(server)
    os.kill(hung, signal.SIGSTOP)
    wait_until(lambda: f"{hung} did not respond" in server.output, seconds=120)
    wait_until(lambda: scrape(http, server, "worker_up") == [1, 1])
    assert gone(hung)
    assert healthy in list_workers(server)


@pytest.mark.backends
def test_a_restart_is_retried_until_redis_returns(server, redis, http):
    redis.kill()
    os.kill(list_workers(server)[0], signal.SIGKILL)
    wait_until(lambda: server.output.count("restarting worker") >= 2)
    redis.start()
    wait_until(lambda: scrape(http, server, "broker_up") == [1, 1])


def test_a_startup_failure_is_reported_once():
    with redis_server("requirepass right") as redis:
        done = tidegate("serve", "--dev", "--port", 0, "--workers", 2, "--broker", redis.url)
    assert done.returncode in {2, 3}
    assert (done.stdout, done.stderr.count("\n")) == ("", 1)


@pytest.mark.backends
@pytest.mark.parametrize("name", ["uvicorn", "gunicorn", "preload"])
def test_a_mounted_gateway_delivers_across_workers(redis, http, name):
    commands = {
        "uvicorn": f"{UVICORN} {free_port()}",
        "gunicorn": GUNICORN,
        "preload": f"{GUNICORN} --preload",
    }
    command = [sys.executable, "-m", *commands[name].split(), "--workers", "2"]
    del http.headers["Authorization"]
    with serve_command(*command, env={"TEST_BROKER": redis.url}) as server:
        wait_until(lambda: len(set(list_nodes(http, server))) == 2)
        workers = [http.get(f"{server}/healthz").json()]
        with paused(workers[0]):
            workers.append(http.get(f"{server}/healthz").json())
        with stream_from_each(server, workers) as streams:
            for number in range(40):
                publish(http, server, number)
            for stream in streams:
                received = re.findall(rb'"data":(\d+)', read_until(stream, b'"data":39'))
                assert list(map(int, received)) == list(range(40))
            server.process.terminate()
            for stream in streams:
                read_until(stream, b"draining")
        server.process.wait(50)


@pytest.mark.backends
def test_gunicorn_recycles_a_worker_that_has_an_open_stream(http):
    # Without a timeout, a worker that waited for the stream would never be replaced.
    command = [sys.executable, "-m", *GUNICORN.split(), "--max-requests", "10", "--timeout", "0"]
    with serve_command(*command, env={"TEST_BROKER": "memory:"}) as server:
        first = http.get(f"{server}/healthz").json()
        with open_stream(server.address, STREAM) as stream:
            read_until(stream, b"stream_open")
            for _ in range(10):
                with suppress(httpx.TransportError):  # accepted just as the worker stopped
                    http.get(f"{server}/healthz")
            read_until(stream, b"draining")
        assert http.get(f"{server}/healthz").json() != first
