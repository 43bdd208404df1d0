"""Answers at a worker's exit, and the resources that they hold."""

import os
import random
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import psycopg
import pytest

from tests.support.servers import read_to_end, read_until, wait_until
from tests.sync_runs.running import build_question, create_site, run_site, serve_site, write_words
from tests.wsgi_push.running import count_sockets
from tidegate.stream.peer import reset_on_close

pytestmark = [pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]


def count_clients(pid):
    """A taken socket has a descriptor from 1024 on."""
    return sum(int(link.name) >= 1024 for link in Path(f"/proc/{pid}/fd").iterdir())


def test_an_exiting_worker_finishes_its_answers_and_streams(tmp_path):
    create_site(tmp_path, "flask", runs={"shutdown_timeout": 120})
    with serve_site(tmp_path) as leaving, serve_site(tmp_path) as staying:
        staying.start("remote", hold=1)
        leaving.start("unwatched", hold=1)
        streams = {"local": leaving.ask("local", hold=1), "remote": leaving.resume("remote")}
        for stream in streams.values():
            next(stream)
        leaving.server.process.terminate()
        time.sleep(2)  # a worker that did not wait would be gone
        leaving.release("unwatched")
        for name, stream in streams.items():
            leaving.release(name)
            assert "".join(stream) == f"{name}-1 {name}-2 finish"
            time.sleep(1.5)  # likewise, once it has no run of its own
        leaving.server.process.wait(20)  # long before shutdown_timeout
        for name in "local", "remote", "unwatched":
            assert staying.load_answers(name) == [write_words(name, 3)]


@pytest.mark.parametrize("cause", ["shutdown_timeout", "the server's timeout"])
def test_a_partial_answer_is_saved(tmp_path, cause):
    seconds = 1 if cause == "shutdown_timeout" else 200
    create_site(tmp_path, "django", runs={"shutdown_timeout": seconds})
    with serve_site(tmp_path, may_fail=True) as site:
        stream = site.ask("partial", hold=1)
        next(stream)
        [worker] = site.list_workers()
        os.kill(worker, signal.SIGTERM)
        if cause == "the server's timeout":
            with pytest.raises(httpx.TimeoutException):  # it has left its loop of requests
                wait_until(lambda: not site.http.get("/do/pid/-", timeout=2))
            os.kill(worker, signal.SIGABRT)
        assert list(stream) == ["error"]
        assert site.load_answers("partial") == ["partial-0 "]


def test_a_killed_worker_does_not_look_like_the_end(tmp_path):
    with (
        run_site(tmp_path, "flask", runs={"producer_timeout": 2}) as site,
        site.connect("/api/chat", build_question("unchunked", hold=1), version="1.0") as sock,
    ):
        read_until(sock, b"unchunked-0")
        chunked = site.ask("chunked", hold=1)
        next(chunked)
        os.kill(site.do("pid"), signal.SIGKILL)
        with pytest.raises(ConnectionResetError):
            read_to_end(sock)
        with pytest.raises(httpx.TransportError):
            list(chunked)
        assert list(site.resume("chunked")) == ["chunked-0 ", "error"]


def test_a_unix_socket_without_chunks_gets_a_warning(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")  # a socket's path must be short
    with run_site(folder, "flask", "sync", f"--bind=unix:{folder}/app.sock") as site:
        site.do("start", "raw")
        for version in "1.1", "1.0":
            assert "will look complete" not in site.server.output
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(60)
                sock.connect(f"{folder}/app.sock")
                sock.sendall(f"GET /do/stream/raw HTTP/{version}\r\nHost: x\r\n\r\n".encode())
                assert b"run_finished" in read_to_end(sock)
        wait_until(lambda: "will look complete" in site.server.output)


def test_a_client_that_does_not_read_is_disconnected(tmp_path):
    with run_site(tmp_path, "flask") as site:
        worker = site.do("pid")
        site.start("large", words=21, hold=20, padding=100_000)
        wait_until(lambda: count_clients(worker) == 0)
        with site.connect("/do/ai_impatient/large", receive_buffer=4096) as sock:
            read_until(sock, b"large-0")
            wait_until(lambda: count_clients(worker) == 0)
            with pytest.raises(ConnectionResetError):
                read_to_end(sock)
        site.release("large")
        with site.connect("/do/ag_stream/short") as sock:  # it neither reads nor closes
            wait_until(lambda: site.load("short"))
            wait_until(lambda: count_clients(worker) == 0)
            assert b"RUN_FINISHED" in read_to_end(sock)


def test_answers_leave_descriptors_to_the_application(tmp_path):
    create_site(tmp_path, "flask")
    with serve_site(tmp_path, open_files=200) as site:
        site.start("popular", hold=1)
        with ExitStack() as clients:
            for _ in range(200):
                sock = clients.enter_context(site.connect("/api/chat/popular/stream"))
                if read_until(sock, b"\r\n").startswith(b"HTTP/1.1 503"):
                    sock.close()  # gunicorn waits for this
                    break
            assert site.http.post("/api/chat", json=build_question("late")).status_code == 503
            assert site.was_closed("late")
            assert site.http.post("/api/chat/popular/stop").status_code == 204
        wait_until(lambda: site.http.post("/api/chat", json=build_question("next")).is_success)


def abort_answer(site, number):
    """Leave an answer at a random moment, and return the names in what has arrived."""
    rng = random.Random(number)
    name = f"a{number}"
    received = b""
    with site.connect("/api/chat", build_question(name, words=20, pause=0.01)) as sock:
        if rng.random() < 0.5:
            reset_on_close(sock)
        if rng.random() < 0.3:
            time.sleep(rng.uniform(0, 0.05))
        else:
            wanted = rng.randrange(1, 1500)
            while len(received) < wanted and (piece := sock.recv(wanted)):
                received += piece
            assert b"HTTP/1.1 200".startswith(received[:12]), received
            assert received.count(b"HTTP/1.1") <= 1
    if rng.random() < 0.3:
        assert site.http.post(f"/api/chat/{name}/stop").status_code == 204
    assert set(re.findall(rb"(a\d+)-\d+ ", received)) <= {name.encode()}


@pytest.mark.parametrize(
    ("framework", "server", "count"),
    [
        ("django", "sync", 60),
        pytest.param("flask", "sync", 1000, marks=pytest.mark.long),
        pytest.param("django", "gthread", 1000, marks=pytest.mark.long),
    ],
)
def test_aborted_answers_leak_nothing(tmp_path, postgres_url, framework, server, count):
    def measure():
        return {
            "threads": len(list(Path(f"/proc/{worker}/task").iterdir())),
            "descriptors": len(list(Path(f"/proc/{worker}/fd").iterdir())),
            "sockets": count_sockets(worker),
            "connections": database.execute(
                "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
            ).fetchone()[0],
        }

    def is_idle():
        return "tidegate-run" not in site.do("threads") and count_clients(worker) == 0

    def load_pages():
        while not is_over.is_set():
            with site.connect("/api/chat/none", version="1.0") as sock:
                assert read_to_end(sock).partition(b"\r\n\r\n")[2].strip() == b"[]"
            time.sleep(0.02)

    is_over = threading.Event()
    with (
        run_site(tmp_path, framework, server, url=postgres_url) as site,
        psycopg.connect(postgres_url, autocommit=True) as database,
        ThreadPoolExecutor(9) as threads,
    ):
        worker = site.do("pid")
        # Whole answers at the same concurrency fill the pools.
        list(threads.map(lambda number: list(site.ask(f"w{number}")), range(27)))
        wait_until(is_idle)
        before = measure()
        pages = threads.submit(load_pages)
        try:
            list(threads.map(lambda number: abort_answer(site, number), range(count)))
        finally:
            is_over.set()
        pages.result()
        wait_until(is_idle, 60)
        with suppress(AssertionError, TimeoutError):  # the next line shows the figures
            wait_until(lambda: all(value <= before[name] for name, value in measure().items()), 60)
        after = measure()
        assert all(after[name] <= before[name] for name in before), (before, after)
        assert site.do("pid") == worker
