"""`Live` in WSGI processes that exit, freeze or reconfigure their logging."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import httpx
import pytest
import sqlalchemy as sa

from tests.live.helpers import on_postgres, on_sqlite
from tests.support.servers import serve_command, wait_until

pytestmark = pytest.mark.slow

APP = """
import sys, time, flask, sqlalchemy as sa
from tidegate import Live

engine, app = sa.create_engine(sys.argv[1]), flask.Flask("app")
live = Live(engine, metadata=sa.MetaData())
live.channels(app, "/live")(lambda: ["news"])
app.get("/healthz", endpoint="health")(lambda: "")

@app.post("/<kind>")
def write(kind):
    with engine.begin() as connection:
        live.publish(connection, "news", kind)
    return ""

def poll_until(text):
    while text not in app.test_client().get("/live").text:
        time.sleep(0.1)
"""


def build_command(url, code):
    return sys.executable, "-c", APP + code, url.render_as_string(hide_password=False)


def run_app(url, code):
    command = build_command(url, code)
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stderr


@contextmanager
def freeze(server):
    os.kill(server.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(server.process.pid, signal.SIGCONT)


@on_sqlite
def test_the_cause_of_a_refusal_is_logged_after_loggers_were_disabled(engine):
    code = "import logging.config as c; c.dictConfig({'version': 1}); poll_until('could not start')"
    assert "tables are missing" in run_app(engine.url, code)


@on_postgres
def test_the_exit_can_look_up_a_host_name(live, engine):
    code = """
from concurrent.futures import ThreadPoolExecutor
pool = ThreadPoolExecutor()  # its idle thread remains, as in gunicorn
pool.submit(poll_until, "stream_open").result()
with engine.connect() as connection:  # the exit then needs a new connection
    connection.exec_driver_sql(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND starts_with(application_name, 'tidegate')"
    )
"""
    assert "cannot schedule" not in run_app(engine.url.set(host="localhost"), code)
    with engine.connect() as connection:
        assert connection.scalar(sa.text("SELECT count(*) FROM tidegate_outbox_relay")) == 0


@on_sqlite
def test_a_server_thread_may_outlive_the_main_thread(live, engine):
    code = """
import threading
def serve():
    threading.main_thread().join()
    client = app.test_client()
    cursor = {"Last-Event-ID": first.headers["Last-Event-ID"]}
    client.post("/headline")
    for _ in range(100):
        if "headline" in client.get("/live", headers=cursor).text:
            return print("delivered", file=sys.stderr)
        time.sleep(0.2)

poll_until("stream_open")
first = app.test_client().get("/live")
threading.Thread(target=serve).start()
"""
    assert "delivered" in run_app(engine.url, code)


@on_postgres
def test_a_frozen_process_writes_while_another_serves_the_polls(live, engine):
    command = build_command(engine.url, "app.run('127.0.0.1', 0)")
    with (
        serve_command(*command) as site,
        serve_command(*command, alive="/live") as running,
        httpx.Client(timeout=60) as client,
    ):
        client.headers["Last-Event-ID"] = client.get(f"{running}/live").headers["Last-Event-ID"]
        for kind in "first_headline", "second_headline":
            client.post(f"{site}/{kind}").raise_for_status()
            with freeze(site), engine.connect() as connection:
                relays = connection.scalars(sa.text("SELECT pid FROM tidegate_outbox_relay"))
                assert relays.all() == [running.process.pid]
                wait_until(lambda kind=kind: kind in client.get(f"{running}/live").text, 60)
        with freeze(running):  # the wrong setup is reported
            time.sleep(6.5)
        wait_until(lambda: "freezes processes" in running.output, 60)
