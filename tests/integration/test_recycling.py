"""A server process that stops listening without a signal ends its streams, and so can exit."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

import httpx
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.routing import Route

from tests.support.ports import free_port
from tests.support.servers import (
    SOURCE,
    eventually,
    open_stream,
    read_to_end,
    read_until,
    serve_command,
    wait_until,
)
from tidegate.channel import Channel
from tidegate.stream import Drain, EventStream

pytestmark = [pytest.mark.server, pytest.mark.linux, pytest.mark.timeout(180)]

APP = "tests.integration.recycled_app:app"
LIMIT = 20
DRAINING = b'"errorKind":"draining"'
HEARTBEAT = b": hb"

# No timeout of a server may be what ends the process.
UVICORN = f"uvicorn {APP} --limit-max-requests {LIMIT}"
GUNICORN = (
    f"gunicorn {APP} --max-requests {LIMIT} --timeout 0 --graceful-timeout 600 --no-control-socket"
)
HYPERCORN = f"hypercorn {APP} --max-requests {LIMIT} --graceful-timeout 600"
SERVERS = {
    "uvicorn": UVICORN + " --port {port}",
    "gunicorn": GUNICORN + " -b 127.0.0.1:{port} -k uvicorn_worker.UvicornWorker",
    "uvicorn-asyncio": UVICORN + " --port {port} --loop asyncio --http h11",
    "uvicorn-workers": UVICORN + " --port {port} --workers 2",
    "gunicorn-asgi": GUNICORN + " -b 127.0.0.1:{port} -k asgi",
    "hypercorn": HYPERCORN + " -b 127.0.0.1:{port}",
    "granian": f"granian --interface asgi {APP}" + " --port {port}",
}


def choose_tiers(*names):
    stock = ("uvicorn", "gunicorn")
    return [
        pytest.param(name, marks=() if name in stock else pytest.mark.backends) for name in names
    ]


def serve(name, **env):
    port = free_port()
    command = SERVERS[name].format(port=port).split()
    return serve_command(sys.executable, "-m", *command, port=port, env=env)


def send_requests(url, count=LIMIT + 1):
    with httpx.Client(headers={"Connection": "close"}, trust_env=False, timeout=1) as client:
        for _ in range(count):
            with suppress(httpx.TransportError):  # the process has stopped listening
                client.get(f"{url}/healthz")


def read_pid(stream):
    return int(re.search(rb"(?i)\npid: (\d+)", read_until(stream, b"retry: "))[1])


def has_exited(pid):
    try:
        with open(f"/proc/{pid}/stat") as status:  # noqa: PTH123
            return status.read().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def recycle(server, pid):
    """Send requests until that process has exited. Other processes get a share of them."""

    def send_one_more():
        send_requests(server, 1)
        return has_exited(pid)

    wait_until(send_one_more, 60)


@pytest.mark.parametrize("name", choose_tiers(*(name for name in SERVERS if name != "granian")))
def test_a_process_exits_at_its_request_limit(name):
    with serve(name) as server, open_stream(server.address, "/stream") as stream:
        pid = read_pid(stream)
        assert DRAINING not in read_until(stream, HEARTBEAT)  # the listener has been checked
        recycle(server, pid)
        read_until(stream, DRAINING)
        wait_until(lambda: f"process {pid} has shut down" in server.output)
        assert "Traceback" not in server.output


@pytest.mark.backends
def test_granian_replaces_a_process():
    # It has no request limit. SIGHUP takes the same path as --workers-lifetime and -max-rss.
    with serve("granian") as server, open_stream(server.address, "/stream") as stream:
        pid = read_pid(stream)
        assert DRAINING not in read_until(stream, HEARTBEAT)
        server.process.send_signal(signal.SIGHUP)
        read_until(stream, DRAINING, 60)
        wait_until(lambda: has_exited(pid), 60)
        assert httpx.get(f"{server}/healthz", trust_env=False, timeout=60).json() != pid


@pytest.mark.backends
def test_hypercorn_stops_its_processes_without_a_signal():
    with serve("hypercorn") as server, open_stream(server.address, "/stream") as stream:
        read_pid(stream)
        server.process.terminate()
        assert DRAINING in read_to_end(stream)
        assert server.process.wait(60) == 0


def test_a_stream_that_opens_after_the_limit_ends():
    with serve("uvicorn") as server, open_stream(server.address, "/late") as stream:
        wait_until(lambda: "a login is waiting" in server.output)
        send_requests(server)
        assert DRAINING in read_to_end(stream)
        assert server.process.wait(60) == 0


def test_a_channel_has_a_few_seconds_to_finish():
    with serve("uvicorn") as server, open_stream(server.address, "/finite") as stream:
        read_until(stream, b"retry: ")
        send_requests(server)
        assert b'"last"' in read_to_end(stream)
        assert server.process.wait(60) == 0


@pytest.mark.parametrize(
    ("seconds", "shutdown_timeout", "status"), [(1.5, 60, "finished"), (600, 0.5, "failed")]
)
def test_an_answer_has_its_shutdown_timeout(seconds, shutdown_timeout, status):
    with (
        serve("uvicorn", SHUTDOWN_TIMEOUT=str(shutdown_timeout)) as server,
        open_stream(server.address, f"/answer?seconds={seconds}") as stream,
    ):
        read_until(stream, b"first")
        send_requests(server)
        assert (b"last" in read_to_end(stream)) == (status == "finished")
        assert server.process.wait(60) == 0
        assert f"the answer is saved as {status}" in server.output


@contextmanager
def serve_on_unix_socket(command, path):
    """Yield a connection to the server. With ``{fd}``, it inherits its listener as from systemd."""
    with ExitStack() as stack:
        inherited = []
        if "{fd}" in command:
            listener = stack.enter_context(socket.create_server(path, family=socket.AF_UNIX))
            inherited.append(listener.fileno())
            command = command.replace("{fd}", str(listener.fileno()))
        process = subprocess.Popen(
            [sys.executable, "-m", *command.format(path=path).split()],
            cwd=SOURCE.parent,
            pass_fds=inherited,
            start_new_session=True,
        )
        stack.callback(process.wait, 60)
        stack.callback(os.killpg, process.pid, signal.SIGKILL)
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        wait_until(lambda: connection.connect_ex(path) == 0, 120)
        yield connection


@pytest.mark.backends
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(UVICORN + " --fd {fd}", id="uvicorn-inherited"),
        pytest.param(GUNICORN + " -b unix:{path} -k uvicorn_worker.UvicornWorker", id="gunicorn"),
        pytest.param(HYPERCORN + " -b unix:{path}", id="hypercorn"),
    ],
)
def test_a_process_on_a_unix_socket_exits(command, tmp_path_factory):
    path = str(tmp_path_factory.mktemp("unix") / "socket")
    with serve_on_unix_socket(command, path) as stream:
        stream.sendall(b"GET /stream HTTP/1.1\r\nHost: localhost\r\n\r\n")
        pid = read_pid(stream)
        assert DRAINING not in read_until(stream, HEARTBEAT)
        client = httpx.Client(transport=httpx.HTTPTransport(uds=path), timeout=20)
        with client, suppress(httpx.TransportError):
            for _ in range(LIMIT):
                client.get("http://localhost/healthz")
        read_until(stream, DRAINING)
        wait_until(lambda: has_exited(pid), 60)


@asynccontextmanager
async def serve_in_this_loop(app):
    """Yield a server and the lines of a stream from it."""
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", ws="none", log_config=None))
    serving = asyncio.create_task(server.serve([listener]))
    try:
        await eventually(lambda: server.started)
        async with (
            httpx.AsyncClient(trust_env=False, timeout=30) as client,
            client.stream("GET", url) as response,
        ):
            yield server, response.aiter_lines()
    finally:
        server.should_exit = True
        await serving


async def read_line(lines, text):
    async for line in lines:
        if text in line:
            return
    pytest.fail(f"the stream ended before {text!r}")


async def test_other_servers_and_sockets_of_the_process_are_unaffected():
    channel, drain = Channel("news"), Drain()
    app = Starlette(routes=[Route("/", lambda request: EventStream(channel, request, drain=drain))])
    with socket.create_server(("127.0.0.1", 0)) as blocking:
        socket.setdefaulttimeout(30)
        try:
            async with serve_in_this_loop(app) as (_, staying):
                async with serve_in_this_loop(app) as (stopping, leaving):
                    await eventually(lambda: drain.open_streams == 2)
                    assert os.get_blocking(blocking.fileno())
                    blocking.close()
                    stopping.should_exit = True
                    assert any(["draining" in line async for line in leaving])
                async with serve_in_this_loop(app) as (_, later):
                    channel.publish("note", "hello")
                    await read_line(staying, "hello")
                    await read_line(later, "hello")
        finally:
            socket.setdefaulttimeout(None)
