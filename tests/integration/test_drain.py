"""SIGTERM sends every stream a closing frame and then ends the process, on each ASGI server."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import open_stream, read_to_end, read_until, serve_command, wait_until

pytestmark = pytest.mark.server

APP = "tests.integration.drained_app:app"
WRAPPED = "tests.integration.drained_app:wrapped"
DETACH = ["--http", "tidegate.stream:DetachProtocol"]

SERVERS = {
    "uvicorn": ["uvicorn", APP, "--port", "{port}", *DETACH],
    "uvicorn, under a BaseHTTPMiddleware": ["uvicorn", WRAPPED, "--port", "{port}", *DETACH],
    "uvicorn's own protocol": ["uvicorn", APP, "--port", "{port}"],
    "uvicorn on h11 and asyncio": [
        "uvicorn",
        APP,
        "--port",
        "{port}",
        "--http",
        "h11",
        "--loop",
        "asyncio",
    ],
    "uvicorn, two workers": ["uvicorn", APP, "--port", "{port}", "--workers", "2", *DETACH],
    "granian": ["granian", "--interface", "asgi", APP, "--port", "{port}"],
    "hypercorn in one process": ["hypercorn", APP, "-w", "0", "-b", "127.0.0.1:{port}"],
}


def parametrize_servers(servers, default=("uvicorn", "uvicorn's own protocol")):
    """Keep the `default` servers in the default tier."""
    return [
        pytest.param(arguments, id=name, marks=() if name in default else pytest.mark.backends)
        for name, arguments in servers.items()
    ]


def serve(arguments, **env):
    port = free_port()
    command = [argument.format(port=port) for argument in arguments]
    return serve_command(sys.executable, "-m", *command, port=port, env=env)


BOTH = ("/bare", "/live/session/a/events")


@contextlib.contextmanager
def open_streams(url, paths=BOTH):
    with contextlib.ExitStack() as stack:
        streams = [
            stack.enter_context(open_stream(url.address, path)) for path in paths for _ in range(3)
        ]
        for stream in streams:
            read_until(stream, b"retry: ")
        yield streams


@pytest.mark.parametrize("seconds", [pytest.param("0", marks=pytest.mark.backends), "1"])
@pytest.mark.parametrize("arguments", parametrize_servers(SERVERS))
def test_sigterm_sends_closing_frames_and_exits(arguments, seconds):
    with serve(arguments, DRAIN_SECONDS=seconds) as url, open_streams(url) as streams:
        url.process.terminate()
        for stream in streams:
            rest = read_to_end(stream)
            assert b'"errorKind":"draining"' in rest
            assert rest.endswith(b"0\r\n\r\n")
            stream.close()
        # uvicorn ends by the signal that it obeyed, the others with 0.
        assert url.process.wait(20) in {0, -15}
        assert "Traceback" not in url.output


def count_subscribers(url):
    return httpx.get(f"{url}/healthz", trust_env=False).json()


def refusal(url):
    """Request a stream, and return the error code if it is refused."""
    with httpx.Client(trust_env=False) as client, client.stream("GET", f"{url}/bare") as answer:
        return None if answer.status_code == 200 else json.loads(answer.read())["code"]


def is_draining(url, arguments):
    try:
        return refusal(url) == "draining"
    except httpx.ReadError, httpx.RemoteProtocolError:
        if "--workers" not in arguments:
            raise
        # A worker without streams exits at once, and uvicorn drops what it has just accepted.
        return False


def is_over(stream):
    """Return whether a stream's last chunk has arrived, without consuming any data."""
    stream.setblocking(False)
    try:
        return stream.recv(65536, socket.MSG_PEEK).endswith(b"0\r\n\r\n")
    except BlockingIOError:
        return False
    finally:
        stream.settimeout(20)


@pytest.mark.parametrize("arguments", parametrize_servers(SERVERS))
def test_long_drain_rejects_only_new_streams(arguments):
    with serve(arguments, DRAIN_SECONDS="1000") as url, open_streams(url) as streams:
        if "--workers" not in arguments:  # otherwise another worker could answer /healthz
            # Clients that leave an idle stream are released.
            with open_streams(url):
                assert count_subscribers(url) == {"bare": 6, "session": 6}
            wait_until(lambda: count_subscribers(url) == {"bare": 3, "session": 3})
        url.process.terminate()
        wait_until(lambda: is_draining(url, arguments))
        # The first stream of each process ends at once, and no other for minutes.
        assert not all(is_over(stream) for stream in streams)
        # Nobody is left to wait for.
        for stream in streams:
            stream.close()
        assert url.process.wait(20) in {0, -15}
        assert "Traceback" not in url.output


@pytest.mark.parametrize("arguments", parametrize_servers(SERVERS, default=["uvicorn"]))
def test_a_second_signal_ends_a_long_drain_at_once(arguments):
    with serve(arguments, DRAIN_SECONDS="1000") as url, open_streams(url) as streams:
        url.process.terminate()
        wait_until(lambda: is_draining(url, arguments))

        def ended():
            # As Ctrl-C does it. What comes within a second may be the parent's echo of the first.
            os.killpg(url.process.pid, signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                url.process.wait(0.5)
            return url.process.poll() is not None

        wait_until(ended)
        for stream in streams:
            with contextlib.suppress(ConnectionResetError):
                read_to_end(stream)
            stream.close()


@pytest.mark.parametrize("app", [APP, WRAPPED])
def test_stalled_client_does_not_delay_shutdown(app):
    with (
        serve(["uvicorn", app, "--port", "{port}", *DETACH]) as url,
        open_streams(url, BOTH[1:]) as streams,
        open_stream(url.address, "/bare", receive_buffer=4096) as stalled,
    ):
        read_until(stalled, b"retry: ")
        with httpx.Client(base_url=str(url), trust_env=False, timeout=20) as client:
            for _ in range(100):
                client.post("/publish?size=100000")
        url.process.terminate()
        for stream in streams:
            assert b'"errorKind":"draining"' in read_to_end(stream)
            stream.close()
        assert url.process.wait(20) == -15
        # It was cut: by a reset, or with the reason where the socket still took that.
        with contextlib.suppress(ConnectionResetError):
            received = read_to_end(stalled)
            assert b"event: client_evicted" in received
            assert not received.endswith(b"0\r\n\r\n")


@pytest.mark.backends
def test_hypercorn_workers_exit_without_a_signal():
    arguments = ["hypercorn", APP, "-b", "127.0.0.1:{port}"]
    with serve(arguments) as url, open_streams(url) as streams:
        url.process.terminate()
        for stream in streams:
            stream.close()
        assert url.process.wait(20) == 0


ANSWERING = "tests.integration.answering_app:app"
ANSWERING_SERVERS = {
    name: [ANSWERING if argument == APP else argument for argument in SERVERS[name]]
    for name in ["uvicorn", "uvicorn's own protocol", "granian", "hypercorn in one process"]
}


@pytest.mark.parametrize("arguments", parametrize_servers(ANSWERING_SERVERS))
def test_an_answer_on_an_own_route_finishes_and_is_saved(arguments):
    with serve(arguments) as url:
        with open_stream(url.address, "/ask?words=10") as stream:
            received = read_until(stream, b"retry: ")
            url.process.terminate()
            received += read_to_end(stream)
        assert received.count(b"event: token") == 10
        assert b'"reason":"completed"' in received
        assert url.process.wait(20) in {0, -15}
        wait_until(lambda: "the pool has closed" in url.output)
        assert "the answer is saved" in url.output.partition("the pool has closed")[0]


SERVE_WITH_RELOAD_SETTING = f"""
import multiprocessing, sys, uvicorn

def serve():
    print("pid", multiprocessing.current_process().pid)
    uvicorn.Server(uvicorn.Config("{ANSWERING}", port=0, reload=True)).run()

if __name__ == "__main__":
    if sys.argv[1] == "main":
        serve()
    else:
        child = multiprocessing.get_context("spawn").Process(target=serve)
        child.start()
        child.join()
"""


@pytest.mark.parametrize("process", ["main", "child"])
def test_the_reload_setting_without_a_reloader_lets_an_answer_finish(tmp_path, process):
    program = tmp_path / "serve.py"
    program.write_text(SERVE_WITH_RELOAD_SETTING)
    with (
        serve_command(sys.executable, str(program), process) as url,
        open_stream(url.address, "/ask?words=10") as stream,
    ):
        received = read_until(stream, b"retry: ")
        os.kill(int(re.search(r"pid (\d+)", url.output)[1]), signal.SIGTERM)
        received += read_to_end(stream)
        assert received.count(b"event: token") == 10
        url.process.wait(20)
        assert "the answer is saved" in url.output


@pytest.mark.linux
def test_an_answer_finishes_in_a_recycled_process():
    with (
        serve(["uvicorn", ANSWERING, "--port", "{port}", "--limit-max-requests", "2"]) as url,
        open_stream(url.address, "/ask?words=70") as stream,
    ):
        read_until(stream, b"retry: ")
        httpx.get(f"{url}/healthz", trust_env=False)
        assert b'"reason":"completed"' in read_to_end(stream)
        assert url.process.wait(20) == 0


@pytest.mark.parametrize(
    ("flags", "timeout", "cuts"),
    [
        (["--reload"], "null", 0),
        (["--reload"], "0.3", 2),
        (["--workers", "2"], "0.3", 2),
        (DETACH, "0", 0),
    ],
    ids=["reload", "reload with a timeout", "workers", "zero"],
)
def test_endless_streams_do_not_hold_up_a_stop(flags, timeout, cuts):
    arguments = ["uvicorn", "tests.integration.endless_app:app", "--port", "{port}", *flags]
    if "--reload" in flags:
        arguments += ["--reload-dir", str(Path(__file__).parent)]
    with (
        serve(arguments, SHUTDOWN_TIMEOUT=timeout) as url,
        open_stream(url.address, "/prices") as of_session,
        open_stream(url.address, "/news") as of_channel,
    ):
        for stream in of_session, of_channel:
            read_until(stream, b"retry: ")
        url.process.terminate()
        for stream in of_session, of_channel:
            assert b'"errorKind":"draining"' in read_to_end(stream)
            stream.close()
        assert url.process.wait(60) in {0, -15}
        assert "the pool has closed" in url.output
        assert url.output.count("shutdown_timeout") == url.output.count("It gets 0.3 s") == cuts
