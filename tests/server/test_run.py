import asyncio
import errno
import gc
import os
import signal
import socket
import sys
import threading
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette

from tests.support.servers import open_stream, read_to_end, read_until, serve_process, wait_until
from tidegate.errors import BrokerUnavailable, MissingExtra, ServeError
from tidegate.server import ServerSettings, serve
from tidegate.server.run import _bind, _QuietApp


class Visitor:
    """Reads the server's address from its banner, runs an action against it, and stops it."""

    def __init__(self, visit=lambda url: None, number=signal.SIGTERM):
        self.visit = visit
        self.number = number
        self.line = None
        self.failure = None

    def __call__(self, line):
        self.line = line
        self.thread = threading.Thread(target=self._visit, args=(line.rpartition(" ")[2],))
        self.thread.start()

    def _visit(self, url):
        try:
            self.visit(url)
        except Exception as failure:  # noqa: BLE001 - raised again where it is awaited
            self.failure = failure
        finally:
            signal.pthread_kill(threading.main_thread().ident, self.number)

    def serve(self, **settings):
        code = serve(ServerSettings(port=0, dev=True, **settings), announce=self)
        self.thread.join(20)
        if self.failure is not None:
            raise self.failure
        return code


# -- in this process -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_server_with_status_0(number):
    answers = []
    before = signal.getsignal(number)
    visitor = Visitor(
        lambda url: answers.append(httpx.get(f"{url}/readyz", trust_env=False)), number
    )
    assert visitor.serve() == 0
    assert visitor.line.startswith("Tidegate serves http://127.0.0.1:")
    assert answers[0].json() == {"status": "ready"}
    assert signal.getsignal(number) is before


@pytest.mark.slow
def test_the_collector_is_tuned_only_while_serving():
    before = gc.get_threshold()
    is_incremental = before[2] == 0
    expected = (10_000, *before[1:]) if is_incremental else (10_000, 1, 43)
    seen = []
    Visitor(lambda _: seen.append(gc.get_threshold())).serve()
    assert seen == [expected]
    assert gc.get_threshold() == before


@pytest.mark.slow
@pytest.mark.server
def test_output_has_banner_but_no_access_log():
    with serve_process("--dev") as url:
        httpx.post(f"{url}/session", json={"sessionId": "a"}, trust_env=False)
        with open_stream(url.address, "/session/a/events") as stream:
            read_until(stream, b"retry: ")
        assert url.terminate() == 0
        first, second, *others = url.lines
        assert second.endswith(f"dashboard: {url}/dashboard\n")
        assert first == f"Tidegate serves {url}\n"
        assert [line for line in others if "signal 15" not in line] == []


@pytest.mark.slow
def test_announce_failure_stops_the_server_cleanly(caplog):
    class Unsayable(Exception):
        pass

    def announce(line):
        raise Unsayable(line)

    with pytest.raises(Unsayable, match="Tidegate serves"):
        serve(ServerSettings(dev=True, port=0), announce=announce)
    assert caplog.records == []


@pytest.mark.slow
@pytest.mark.parametrize("host", ["::1", "localhost"])
def test_other_names_of_loopback_are_served(host):
    visitor = Visitor(lambda url: httpx.get(f"{url}/healthz", trust_env=False).raise_for_status())
    assert visitor.serve(host=host) == 0
    shown = "[::1]" if host == "::1" else host
    assert visitor.line.startswith(f"Tidegate serves http://{shown}:")


def test_the_kernels_buffer_is_bounded():
    listener = _bind(ServerSettings(dev=True, port=0))
    with (
        listener,
        socket.create_connection(listener.getsockname()),
        _accepted(listener) as accepted,
    ):
        # Linux doubles what was asked for, for its own bookkeeping.
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 2 * 64 * 1024


def _accepted(listener):
    listener.setblocking(True)
    return listener.accept()[0]


def test_unresolvable_host_is_rejected(monkeypatch):
    def resolve(*args, **options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(ServeError, match=r"--host 'no\.such\.invalid' cannot be resolved"):
        serve(ServerSettings(host="no.such.invalid", token="t"))


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        (errno.EACCES, "port 80 needs privileges; .* --port"),
        (errno.EADDRINUSE, "port 80 of 127.0.0.1 is in use; .* --port"),
        (errno.EADDRNOTAVAIL, "127.0.0.1 port 80 cannot be bound: .* --host"),
    ],
)
def test_an_address_that_cannot_be_bound_is_refused_with_advice(monkeypatch, code, advice):
    def bind(self, address):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(socket.socket, "bind", bind)
    with pytest.raises(ServeError, match=advice):
        serve(ServerSettings(dev=True, port=80))


def test_missing_uvloop_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with pytest.raises(MissingExtra, match=r"pip install 'tidegate\[server\]'"):
        serve(ServerSettings(dev=True, port=0))


def fail_lifespan(monkeypatch, error, *, at_start):
    @asynccontextmanager
    async def lifespan(_):
        if not at_start:
            yield
        raise error

    monkeypatch.setattr("tidegate.server.run.create_app", lambda _: Starlette(lifespan=lifespan))


@pytest.mark.slow
def test_failed_startup_returns_status_3(monkeypatch, caplog):
    fail_lifespan(monkeypatch, RuntimeError("of the lifespan"), at_start=True)
    announced = []
    assert serve(ServerSettings(dev=True, port=0), announce=announced.append) == 3
    assert announced == []
    assert "of the lifespan" in caplog.text


@pytest.mark.slow
def test_user_error_at_startup_is_raised_unlogged(monkeypatch, caplog):
    fail_lifespan(monkeypatch, BrokerUnavailable("the file is locked"), at_start=True)
    announced = []
    with pytest.raises(BrokerUnavailable, match="the file is locked"):
        serve(ServerSettings(dev=True, port=0), announce=announced.append)
    assert announced == []
    assert caplog.records == []


@pytest.mark.slow
def test_shutdown_failure_is_logged(monkeypatch, caplog):
    fail_lifespan(monkeypatch, BrokerUnavailable("the file is gone"), at_start=False)
    assert Visitor().serve() == 0
    assert "the file is gone" in caplog.text


@pytest.mark.slow
def test_older_uvicorn_startup_failure_returns_status_3(monkeypatch):
    async def startup(server, sockets):
        server.should_exit = True

    monkeypatch.setattr("tidegate.server.run.uvicorn.Server.startup", startup)
    announced = []
    assert serve(ServerSettings(dev=True, port=0), announce=announced.append) == 3
    assert announced == []


@pytest.mark.slow
def test_signal_before_uvicorn_handlers_stops_server(monkeypatch):
    stopped = []

    def run(server, sockets):
        signal.raise_signal(signal.SIGTERM)
        stopped.append(server.should_exit)
        server.started = True

    monkeypatch.setattr("tidegate.server.run.uvicorn.Server.run", run)
    assert serve(ServerSettings(dev=True, port=0)) == 0
    assert stopped == [True]


@pytest.mark.slow
def test_non_main_thread_installs_no_handlers(monkeypatch):
    before = signal.getsignal(signal.SIGTERM)
    seen = []

    def run(server, sockets):
        seen.append(signal.getsignal(signal.SIGTERM))
        server.started = True

    monkeypatch.setattr("tidegate.server.run.uvicorn.Server.run", run)
    thread = threading.Thread(target=lambda: seen.append(serve(ServerSettings(dev=True, port=0))))
    thread.start()
    thread.join(20)
    assert seen == [before, 0]


# -- in a process of its own ---------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)]
)
def test_a_signal_closes_a_hundred_streams_including_a_stalled_one(number):
    with serve_process("--dev") as url, httpx.Client(base_url=url, trust_env=False) as client:
        client.post("/session", json={"sessionId": "busy"})
        client.post("/session", json={"sessionId": "idle"})
        stalled = open_stream(url.address, "/session/busy/events", receive_buffer=4096)
        read_until(stalled, b"retry: ")
        client.post("/session", json={"sessionId": "other"})
        streams = [
            open_stream(url.address, f"/session/{name}/events")
            for name in ("idle", "other")
            for _ in range(50)
        ]
        for stream in streams:
            read_until(stream, b"retry: ")
        for _ in range(10):
            client.post("/session/busy/events", json={"type": "m", "data": "x" * 100_000})
        url.process.send_signal(number)
        for stream in streams:
            assert b'"errorKind":"draining"' in read_to_end(stream)
            stream.close()
        assert url.process.wait(20) == 0
        with pytest.raises(ConnectionResetError):
            read_to_end(stalled)
        stalled.close()
        assert "Traceback" not in url.output


@pytest.mark.slow
@pytest.mark.server
def test_second_ctrl_c_exits_without_traceback():
    head = ["POST /login HTTP/1.1", "Host: localhost", "Content-Length: 9", "Expect: 100-continue"]
    with (
        serve_process("--token", "secret") as url,
        socket.create_connection(url.address) as client,
    ):
        client.sendall("\r\n".join([*head, "", ""]).encode())
        # The rest never comes, and a server that stops in good order waits for it.
        read_until(client, b"100 Continue")
        url.process.send_signal(signal.SIGINT)
        wait_until(lambda: "signal 2" in url.output)
        url.process.send_signal(signal.SIGINT)
        assert url.process.wait(20) == 0
        assert "Traceback" not in url.output


@pytest.mark.server
@pytest.mark.parametrize(
    "number", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.long)]
)
def test_data_folder_keeps_histories_snapshots_and_epochs_across_restarts(tmp_path, number):
    def look(client):
        return [
            client.get(f"/v1/channels/{name}{what}").json()
            for name in ("room:1", "room:2")
            for what in ("", "/history", "/snapshot")
        ]

    with serve_process("--dev", "--data", tmp_path / "data") as url:
        with httpx.Client(base_url=url, trust_env=False) as client:
            for n in range(5):
                event = {"channels": ["room:1", "room:2"], "type": "n", "data": n}
                client.post("/v1/publish", json=event).raise_for_status()
            client.put("/v1/channels/room:1/snapshot", json={"state": {"n": 4}}).raise_for_status()
            before = look(client)
        url.process.send_signal(number)
        url.process.wait(20)
    with (
        serve_process("--dev", "--data", tmp_path / "data") as url,
        httpx.Client(base_url=url, trust_env=False) as client,
    ):
        assert look(client) == before
        event = {"channel": "room:1", "type": "n"}
        [result] = client.post("/v1/publish", json=event).json()["results"]
        assert result["epoch"] == before[0]["epoch"]
        [last] = client.get(
            "/v1/channels/room:1/history", params={"after": before[0]["position"]}
        ).json()["events"]
        assert (last["id"], last["prev"]) == (result["id"], before[0]["position"])


async def test_a_request_that_outlives_the_shutdown_is_answered_without_a_traceback(caplog):
    async def hangs(scope, receive, send):
        await asyncio.sleep(60)

    sent = []

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "path": "/v1/publish", "method": "POST", "headers": []}
    task = asyncio.create_task(_QuietApp(hangs)(scope, None, send))
    await asyncio.sleep(0)
    # As uvicorn does when its time is over.
    task.cancel()
    await task
    assert sent[0]["status"] == 503
    assert b'"code":"draining"' in sent[1]["body"]
    assert "/v1/publish" in caplog.text
