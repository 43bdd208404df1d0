"""The Django app on SQLite: the write lock under ``ATOMIC_REQUESTS``, and several databases."""

import subprocess
import sys

import pytest

SITE = """
import asyncio, sqlite3, sys, threading, django
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from django.conf import settings

def describe(name, **more):
    return {{"ENGINE": "django.db.backends.sqlite3", "NAME": name, **more}}

settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    INSTALLED_APPS=["tidegate.django"], SILENCED_SYSTEM_CHECKS=["tidegate.W006"],
    DATABASES={{
        "default": describe("site.db", ATOMIC_REQUESTS=True, OPTIONS={options}),
        "other": describe("other.db"),
    }},
)
django.setup()
from django.core.management import call_command
from django.db import connection, connections, models, transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from tidegate.django import broadcasts, publish

def run(sql, *values, using="default"):
    return connections[using].cursor().execute(sql, values or None).fetchall()

def is_locked(request):
    run("SELECT * FROM counter")
    with closing(sqlite3.connect("site.db", timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return HttpResponse("locked")
    return HttpResponse("free")

def count(request):
    ((value,),) = run("SELECT value FROM counter")
    threading.Event().wait(0.01)
    run("UPDATE counter SET value = %s", value + 1)
    return HttpResponse()

@broadcasts("notes")
class Note(models.Model):
    class Meta:
        app_label, db_table = "notes", "note"

seen = []

def meet_writer(request):
    seen.append(run("SELECT value FROM counter")[0][0])
    with transaction.atomic():
        with closing(sqlite3.connect("site.db", isolation_level=None, timeout=0)) as other:
            with suppress(sqlite3.OperationalError):  # this request has the lock
                other.execute(request.GET["sql"])
        Note.objects.filter(pk=1).update(id=2)
    return HttpResponse()

urlpatterns = [
    path("meet", meet_writer),
    path("locked", is_locked),
    path("own", transaction.non_atomic_requests(transaction.atomic(is_locked))),
    path("count", count),
]
for alias in connections:
    call_command("migrate", database=alias, verbosity=0)
run("CREATE TABLE counter AS SELECT 0 AS value")
run("CREATE TABLE note (id INTEGER PRIMARY KEY)")
connection.connection.execute("INSERT INTO note VALUES (1)")
"""


@pytest.fixture
def execute(tmp_path):
    def execute(source, **options):
        command = [sys.executable, "-c", SITE.format(options=options) + source]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout.split()

    return execute


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "free free locked locked"),
        ({"transaction_mode": "IMMEDIATE"}, "locked locked locked locked"),
        ({"transaction_mode": None}, "free free free free"),
    ],
)
def test_only_the_transaction_of_a_safe_request_is_deferred(execute, options, expected):
    source = """
print(Client().get("/locked").text, asyncio.run(AsyncClient().get("/locked")).text)
print(Client().post("/locked").text, Client().get("/own").text)
"""
    assert execute(source, **options) == expected.split()


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_contended_views_lose_no_write_and_stop_failing(execute, journal):
    source = f"""
import logging
logging.disable()

def send(method):
    return getattr(Client(raise_request_exception=False), method)("/count").status_code

run("PRAGMA journal_mode = {journal}")
with ThreadPoolExecutor(4) as pool:
    statuses = list(pool.map(send, ["get", "post"] * 20))
print(run("SELECT value FROM counter") == [(statuses.count(200),)])
print(*set(statuses[1::2]), statuses.count(500) <= 4)
"""
    assert execute(source) == ["True", "200", "True"]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO note VALUES (5)", "200 True 200 [0, 0]"),
        ("UPDATE counter SET value = value + 7", "500 False 200 [0, 7]"),
    ],
    ids=["other rows", "rows that it has read"],
)
def test_a_first_write_fails_only_if_the_views_rows_are_outdated(execute, sql, expected):
    source = f"""
import logging
logging.disable()
run("PRAGMA journal_mode = WAL")
client = Client(raise_request_exception=False)
print(client.get("/meet", dict(sql={sql!r})).status_code)
print(bool(run("SELECT 1 FROM tidegate_outbox_history")))
print(client.get("/meet", dict(sql="UPDATE note SET id = 1 WHERE id = 2")).status_code, seen)
"""
    assert execute(source) == expected.split()


def test_a_view_that_retries_cannot_write_from_outdated_rows(execute):
    source = """
import logging
from django.db import OperationalError
logging.disable()

def increment(request):
    ((value,),) = run("SELECT value FROM counter")
    with closing(sqlite3.connect("site.db", isolation_level=None)) as other:
        other.execute("UPDATE counter SET value = 7")
    with suppress(OperationalError), transaction.atomic():
        run("UPDATE counter SET value = %s", value + 1)
        return HttpResponse()
    run("UPDATE counter SET value = %s", value + 1)
    return HttpResponse()

urlpatterns.append(path("increment", increment))
run("PRAGMA journal_mode = WAL")
print(Client(raise_request_exception=False).get("/increment").status_code)
print(*run("SELECT value FROM counter")[0])
"""
    assert execute(source) == ["500", "7"]


def test_no_database_is_written_in_the_background(execute):
    source = """
from tidegate.django.service import ProjectService
from tidegate.events.outbox import OutboxTransport

def read_versions():
    return [run("PRAGMA data_version", using=alias) for alias in connections]

async def serve():
    async with (service := ProjectService()).lifespan():
        print(*sorted(entry.type for entry in (await service.gateway.history("news")).publications))
    await (outbox := OutboxTransport("sqlite:///other.db")).start()
    print((await outbox.admin.status()).pending)
    await outbox.stop(0)

for alias in connections:
    publish("news", alias, using=alias)
before = read_versions()
asyncio.run(serve())
asyncio.run(serve())
print(read_versions() == before)
"""
    assert execute(source) == [*["default", "other", "0"] * 2, "True"]


def test_a_transaction_prunes_only_the_rows_of_earlier_ones(execute):
    source = """
for _ in range(2):
    with transaction.atomic():
        for _ in range(150):
            publish("news", "said")
            run("UPDATE tidegate_outbox_history SET completed_at = '2020-01-01'")
    print(*run("SELECT min(id) FROM tidegate_outbox_history")[0])
"""
    assert execute(source) == ["1", "151"]


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_with_djangos_own_mode_a_watched_write_waits_for_the_lock(execute, journal):
    """A transaction that starts with a write never fails in plain Django. Capture reads first."""
    source = f"""
@broadcasts("lane:{{lane}}")
class Card(models.Model):
    lane = models.IntegerField()
    class Meta:
        app_label, db_table = "notes", "card"

def write(number):
    try:
        Card.objects.create(id=number, lane=0)
        with transaction.atomic():
            Card.objects.filter(id=number).update(lane=1)
            threading.Event().wait(0.005)
        Card(id=number, lane=2).save()
        with transaction.atomic():
            Card.objects.filter(id=number).delete()
    finally:
        connection.close()

run("CREATE TABLE card (id INTEGER PRIMARY KEY, lane)")
run("PRAGMA journal_mode = {journal}")
with ThreadPoolExecutor(4) as pool:
    list(pool.map(write, range(20)))
print(*run("SELECT count(*) FROM tidegate_outbox_history")[0])
"""
    events_per_card = 6  # each of the two moves reaches two channels
    assert execute(source, transaction_mode=None, timeout=100) == [str(20 * events_per_card)]
