"""Streams under each kind of server, without a browser."""

import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.django_live.clients import connect
from tests.django_live.project import TIMEOUT, find_stream, log_in, post
from tests.support.manual import ROOT, fences
from tests.support.ports import free_port
from tests.support.servers import open_stream, read_until, serve_command, wait_until
from tests.support.session_proxy import session_proxy

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]

COUNT_CONNECTIONS = """
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
AND application_name = 'library' AND query LIKE '%auth_user%'
"""


@pytest.mark.parametrize(
    ("server", "count"),
    [
        ("asgi", 10),
        pytest.param("runserver", 10, marks=pytest.mark.long),
        pytest.param("asgi", 500, marks=pytest.mark.long),
        pytest.param("tidegate", 500, marks=pytest.mark.long),
    ],
)
def test_streams_hold_no_connection_and_ctrl_c_stops_the_server(create_project, server, count):
    project = create_project("postgres")
    project.configure('DATABASES["default"]["OPTIONS"] = {"application_name": "library"}')
    project.set_up()
    with project.serve(server) as url, log_in(url, "ada") as ada, ExitStack() as stack:
        path, streams = find_stream(ada), []
        for _ in range(count):
            streams.append(stack.enter_context(connect(url, ada, path, "Accept-Encoding: gzip")))
            read_until(streams[-1], b"stream_open", TIMEOUT)
        with psycopg.connect(project.env["DATABASE_URL"], autocommit=True) as database:
            wait_until(lambda: database.execute(COUNT_CONNECTIONS).fetchone() == (0,), TIMEOUT)
            assert post(ada, "/lend", title="Emma", to="ada") == 204
            for stream in streams:
                read_until(stream, b"book_instance.created", TIMEOUT)
            url.process.send_signal(signal.SIGINT)
            url.process.wait(TIMEOUT)  # shorter than a stream's life
            assert database.execute("SELECT * FROM tidegate_outbox_relay").fetchall() == []
        assert "Traceback" not in url.output


@pytest.mark.backends
@pytest.mark.parametrize(
    ("broker", "poll_response"), [("memory:", "manage.py tidegate"), (None, "stream_open")]
)
def test_wsgi_leaves_streams_to_the_command(create_project, broker, poll_response):
    project = create_project("sqlite")
    project.set_up()
    project.configure(f"TIDEGATE = {{'BROKER': {broker!r}}}")
    with (
        project.serve("wsgi") as site,
        log_in(site, "ada") as ada,
        log_in(site, "bob") as bob,
    ):
        post(ada, "/lend", title="Walden", to="nobody")  # a write starts no relay in the worker
        # As in production, only requests that came through the proxy are served.
        project.configure("""
SECURE_SSL_REDIRECT = True
SECURE_REDIRECT_EXEMPT = ["login"]
""")
        proxied = "X-Forwarded-Proto: https"
        with (
            project.serve("tidegate") as url,
            connect(url, ada, find_stream(ada), proxied) as own,
            connect(url, bob, find_stream(bob) + "&channel=user:1", proxied) as other,
            connect(url, bob, find_stream(ada), proxied) as stolen,
        ):
            assert b" 403 " in read_until(stolen, b"\r\n", TIMEOUT)
            read_until(own, b"stream_open", TIMEOUT)
            received = read_until(other, b"stream_open", TIMEOUT)
            post(ada, "/lend", title="Emma", to="ada")
            read_until(own, b'{"id":2}', TIMEOUT)
            post(ada, "/lend", title="Dune", to="bob")
            received += read_until(other, b'{"id":3}', TIMEOUT)
            assert b"user:1" not in received
            # A poll that bypasses the proxy does not displace the command.
            path = find_stream(ada)
            wait_until(lambda: poll_response in ada.get(path).text, TIMEOUT)
            post(ada, "/lend", title="Ulysses", to="ada")
            read_until(own, b'{"id":4}', TIMEOUT)
            url.terminate(TIMEOUT)
            assert b"draining" in read_until(own, b"draining", TIMEOUT)
            assert "Traceback" not in url.output


@pytest.mark.long
@pytest.mark.parametrize("database", ["postgres", "sqlite"])
def test_every_worker_streams(create_project, database):
    project = create_project(database)
    project.set_up()
    with (
        project.serve("asgi") as first,
        project.serve("asgi") as second,
        log_in(first, "ada") as ada,
    ):
        path = find_stream(ada)
        with connect(first, ada, path) as first_stream, connect(second, ada, path) as other:
            for stream in (first_stream, other):
                read_until(stream, b"stream_open", TIMEOUT)
            post(ada, "/lend", title="Emma", to="ada")
            for stream in (first_stream, other):
                assert b'{"id":1}' in read_until(stream, b'{"id":1}', TIMEOUT)


@pytest.mark.long
def test_a_second_worker_with_the_memory_broker_names_the_setting(create_project):
    project = create_project("sqlite")
    project.configure('TIDEGATE = {"BROKER": "memory:"}')
    project.set_up()
    with project.serve("tidegate") as first, project.serve("asgi") as second:
        with log_in(first, "ada") as ada:
            refusal = ada.get(second + find_stream(ada))
        assert refusal.status_code == 503
        wait_until(lambda: 'TIDEGATE["BROKER"]' in second.output)


@pytest.mark.long
def test_streams_work_after_runserver_reloads(create_project):
    project = create_project("sqlite")
    project.configure("DEBUG = True")
    project.set_up()
    with project.serve("reloader") as url, log_in(url, "ada") as ada:
        path = find_stream(ada)
        with connect(url, ada, path) as stream:
            read_until(stream, b"stream_open", TIMEOUT)
            # Repeatedly, because the watcher may not have started.
            wait_until(lambda: Path("urls.py").touch() or "reloading" in url.output, TIMEOUT)
            wait_until(lambda: url.output.count("Quit the server") >= 2, TIMEOUT)
        with connect(url, ada, path) as stream:
            read_until(stream, b"stream_open", TIMEOUT)
            post(ada, "/lend", title="Emma", to="ada")
            read_until(stream, b'{"id":1}', TIMEOUT)
        os.killpg(url.process.pid, signal.SIGINT)
        url.process.wait(TIMEOUT)
        assert "Traceback" not in url.output


@pytest.mark.backends
@pytest.mark.parametrize("recipe", ["threads.ini", "daemon.ini"])
def test_the_uwsgi_recipes_serve_sqlite(create_project, recipe):
    project, port, stream_port = create_project("sqlite"), free_port(), free_port()
    project.set_up()
    guide = ROOT / "docs/guides/wsgi.md"
    (text,) = (fence.text for fence in fences(guide) if fence.name == "daemon.ini")
    if recipe == "threads.ini":
        # The guide prints one file, and names the two settings that differ for threads.
        assert "`processes = 1` and `threads = 8`" in guide.read_text("utf-8")
        text = text[: text.index("processes =")] + "processes = 1\nthreads = 8\n"
    Path(recipe).write_text(text.replace(":8000", f":{port}").replace(" 8765", f" {stream_port}"))
    programs = Path(sys.executable).parent
    env = project.env | {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
    with (
        serve_command(str(programs / "uwsgi"), recipe, port=port, alive="/login", env=env) as url,
        log_in(url, "ada") as ada,
    ):
        path = find_stream(ada)
        if recipe == "daemon.ini":
            wait_until(lambda: "Uvicorn running" in url.output, TIMEOUT)
            cookie = f"Cookie: sessionid={ada.cookies['sessionid']}"
            with open_stream(("127.0.0.1", stream_port), path, cookie) as stream:
                read_until(stream, b"stream_open", TIMEOUT)
                post(ada, "/lend", title="Emma", to="ada")
                read_until(stream, b'{"id":1}', TIMEOUT)
        else:
            polls = []
            wait_until(lambda: polls.append(ada.get(path)) or polls[-1].is_success, TIMEOUT)
            cursor = {"Last-Event-ID": polls[-1].headers["Last-Event-ID"]}
            post(ada, "/lend", title="Emma", to="ada")
            wait_until(lambda: '{"id":1}' in ada.get(path, headers=cursor).text, TIMEOUT)
        assert url.terminate(TIMEOUT) == 0
        assert "Traceback" not in url.output


def test_listen_url_ends_the_polling_behind_a_proxy(create_project):
    def lend_and_check():
        post(ada, "/lend", title="Emma", to="ada")
        read_until(stream, b"book_instance.", TIMEOUT)
        return set(proxy.notified) >= {"tidegate_outbox", "tidegate_broker"}

    project = create_project("postgres")
    project.set_up()
    with session_proxy(project.env["DATABASE_URL"]) as proxy:
        project.env["DATABASE_URL"] = proxy.url
        project.configure('TIDEGATE = {"LISTEN_URL": os.environ["DATABASE_URL"]}')
        with (
            project.serve("asgi") as url,
            log_in(url, "ada") as ada,
            connect(url, ada, find_stream(ada)) as stream,
        ):
            read_until(stream, b"stream_open", TIMEOUT)
            wait_until(lend_and_check, TIMEOUT)
            assert proxy.becomes_quiet()
            assert "listen_url" not in url.output
