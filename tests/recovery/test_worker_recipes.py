"""The manual's Django and Flask workers, with a small pool, pauses, failures and a restart."""

import os
import shlex
import sys
from contextlib import chdir
from pathlib import Path

import psycopg
import pytest

from tests.support.databases import postgres_server
from tests.support.manual import ROOT, fences, run
from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until
from tidegate import EventBus
from tidegate.events import RawEvent

pytestmark = [pytest.mark.linux, pytest.mark.timeout(600)]

BURSTS = 10
BURST_SIZE = 12
# Three more handlers. The first attempt at each fifth event fails after its write.
HANDLERS = """
import functools, gc, os, threading, time
from tidegate.events import Retry
from tidegate.events.consume import threads

threads._IDLE_SECONDS = float(os.environ["IDLE_SECONDS"])
gc.disable()  # a quiet worker rarely collects its old objects
failed = set()

def write(execute, name, number):
    execute(f"INSERT INTO effect VALUES ('{name}', {number}, {threading.get_native_id()})")
    time.sleep(0.005)
    if number % 5 == 0 and (name, number) not in failed:
        failed.add((name, number))
        raise ConnectionError

for name in "abc":
    handler = functools.partial(store, name)
    bus.subscribe("order.counted", handler, group=name, concurrency=4, retry=Retry(2, base=0.01))
"""
DJANGO_STORE = """
from django.db import connection, transaction

def store(name, number):
    with transaction.atomic(), connection.cursor() as cursor:
        write(cursor.execute, name, number)
"""
DJANGO_SETTINGS = """
import os
from urllib.parse import urlsplit

EVENTS_DATABASE_URL = os.environ["DATABASE_URL"]
parts = urlsplit(EVENTS_DATABASE_URL)
DATABASES["default"] = {
    "ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:], "USER": parts.username,
    "HOST": parts.hostname, "PORT": parts.port,
    "OPTIONS": {"application_name": "shop", "pool": {"min_size": 2, "max_size": 2}},
}
ALLOWED_HOSTS = ["testserver"]
if "MAILERS" in globals():
    MAILERS = {"default": {"BACKEND": "django.core.mail.backends.dummy.EmailBackend"}}
else:
    EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
"""
DJANGO_PAY = """
import mysite.worker
from django.test import Client
assert Client().post("/pay/", {"email": "user@example.com"}).status_code == 204
"""
FLASK_STORE = """
def store(name, number):
    write(lambda statement: db.session.execute(db.text(statement)), name, number)
    db.session.commit()
"""
FLASK_POOL = '"pool_size": 2, "max_overflow": 0, "connect_args": {"application_name": "shop", '
FLASK_PAY = "from invoices import app; assert app.test_client().post('/pay').status_code == 204"


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def write_project(framework, folder):
    """Write the recipe's files with our additions, and return its commands."""
    recipe = fences(ROOT / f"docs/guides/events-{framework}.md")
    if framework == "django":
        run([sys.executable, "-m", "django", "startproject", "mysite", "."], folder)
        (folder / "shop").mkdir()
        (folder / "shop/__init__.py").touch()
    for fence in recipe:
        if fence.name:
            append(folder / fence.name, fence.text.replace('"connect_args": {', FLASK_POOL))
    if framework == "django":
        append(folder / "mysite/settings.py", DJANGO_SETTINGS)
        append(folder / "shop/events.py", DJANGO_STORE + HANDLERS)
    else:
        append(folder / "invoices.py", FLASK_STORE + HANDLERS)
    (commands,) = [fence.text.splitlines() for fence in recipe if fence.language == "sh"]
    return commands


def split_command(command):
    program, *arguments = shlex.split(os.path.expandvars(command))
    return [str(Path(sys.executable).with_name(program)), *arguments]


def query(url, statement):
    with psycopg.connect(url) as connection:
        return connection.execute(statement).fetchall()


def send_burst(url, numbers):
    bus = EventBus.durable(url)
    with psycopg.connect(url) as connection:
        for number in numbers:
            bus.publish_sync(RawEvent("order.counted", number), tx=connection)
    wait_until(lambda: len(query(url, "TABLE effect")) >= 3 * numbers.stop, 90, pause=0.1)


def measure_when_idle(url, pid):
    """Wait until the handlers' threads have exited, and count what the worker still has."""
    process = Path(f"/proc/{pid}")
    used = [process / f"task/{thread}" for (thread,) in query(url, "SELECT thread FROM effect")]
    wait_until(lambda: not any(path.exists() for path in used), 60, pause=0.05)
    states = query(url, "SELECT state FROM pg_stat_activity WHERE application_name = 'shop'")
    assert states in ([("idle",)], [("idle",)] * 2)
    return {
        "connections": len(query(url, "SELECT FROM pg_stat_activity WHERE client_port > 0")),
        "threads": len(list(process.glob("task/*"))),
        "descriptors": len(list(process.glob("fd/*"))),
    }


@pytest.mark.parametrize("idle_seconds", [0.1, pytest.param(10, marks=pytest.mark.long)])
@pytest.mark.parametrize("framework", ["django", "flask"])
def test_each_row_is_written_once_and_nothing_grows(framework, idle_seconds, tmp_path, monkeypatch):
    with postgres_server(durable=True) as server, chdir(tmp_path):
        url = server.create_database()
        with psycopg.connect(url) as connection:
            connection.execute("CREATE TABLE effect (name text, number int, thread int)")
        monkeypatch.setenv("DATABASE_URL", url.replace("ql:", "ql+psycopg:", 1))
        monkeypatch.setenv("IDLE_SECONDS", str(idle_seconds))
        *setup, start = map(split_command, write_project(framework, tmp_path))
        for command in setup:
            run(command, tmp_path)
        run([sys.executable, "-c", DJANGO_PAY if framework == "django" else FLASK_PAY], tmp_path)
        port = free_port()
        samples = []
        with serve_command(*start, f"--metrics-port={port}", port=port, alive="/readyz") as worker:
            for burst in range(BURSTS):
                send_burst(url, range(burst * BURST_SIZE, (burst + 1) * BURST_SIZE))
                samples.append(measure_when_idle(url, worker.process.pid))
                if burst == 3:
                    # A job whose outcome is not stored may run again.
                    wait_until(lambda: not query(url, "TABLE tidegate_outbox_job"), pause=0.1)
                    server.stop()
                    server.start()
        expected = [(name, number) for name in "abc" for number in range(BURSTS * BURST_SIZE)]
        assert sorted(query(url, "SELECT name, number FROM effect")) == expected
        if framework == "django":
            assert "Sent receipt 1" in worker.output
        else:
            assert query(url, "TABLE invoice") == [(1,)]
    assert "returned with" not in worker.output
    # Tidegate's own pools fill on demand. A leak would add at least one for each burst.
    for name in samples[0]:
        counts = [sample[name] for sample in samples]
        assert min(counts[-2:]) <= max(counts[:3]) + 3, (name, counts)


@pytest.mark.parametrize("framework", ["django", "flask"])
def test_every_failure_is_retried_and_no_thread_overlaps_its_retry(framework):
    """Both follow from the durable bus's defaults. A ``timeout=`` would leave a thread running."""
    recipe = fences(ROOT / f"docs/guides/events-{framework}.md")
    (source,) = [fence.text for fence in recipe if "@bus.on" in fence.text]
    (decorator,) = [line for line in source.splitlines() if line.startswith("@bus.on")]
    assert "EventBus.durable(" in source
    assert "name=" in decorator
    assert "retry=" not in source
    assert "timeout=" not in decorator
