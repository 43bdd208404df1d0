"""Tidegate's connections to a SQLite file never cost the application a commit."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.linux]

# It exits as if killed, so that its own connections fold nothing into the file.
APPLICATION = """
import asyncio, os, shutil, sqlite3, subprocess, sys
from pathlib import Path
import sqlalchemy as sa

def create_live(engine, journal="WAL"):
    from tidegate import Live

    with engine.begin() as connection:
        connection.exec_driver_sql(f"PRAGMA journal_mode = {journal}")
        connection.exec_driver_sql("CREATE TABLE notes (body)")
    live = Live(engine, metadata=(metadata := sa.MetaData()))
    metadata.create_all(engine)
    return live

def add_note(live, engine):
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO notes VALUES ('')")
        live.publish(connection, "notes", "added", "a")

def serve(live, engine, between=lambda: None):
    from tidegate.live.service import LiveService

    async def main():
        service = LiveService(f"sqlite:///{engine.url.database}")
        async with service.lifespan(), service.gateway.subscribe("notes") as events:
            for number in range(6):
                add_note(live, engine)
                async with asyncio.timeout(30):
                    await anext(event async for event in events if event.id)
                if number == 1:
                    between()
        os._exit(0)

    asyncio.run(main())
"""
POOLED = """
engine = sa.create_engine("sqlite:///notes.db")
live = create_live(engine)
"""
STATUS = """
def download_and_run_a_command():
    Path("notes.db").read_bytes()
    command = ["-m", "tidegate", "outbox", "status", "--url", "sqlite:///notes.db"]
    subprocess.run([sys.executable, *command], check=True)

serve(live, engine, download_and_run_a_command)
"""
BUS = """
import pysqlite3
from tidegate import EventBus
from tidegate.events.outbox import OutboxTransport

engine = sa.create_engine("sqlite:///notes.db", module=pysqlite3)
with engine.begin() as connection:
    connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    connection.exec_driver_sql("CREATE TABLE notes (body)")
command = ["-m", "tidegate", "db", "upgrade", "--url", "sqlite:///notes.db"]
subprocess.run([sys.executable, *command], check=True)

async def main():
    for _ in range(6):
        async with EventBus(transports=[OutboxTransport("sqlite:///notes.db")]):
            pass
        with engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO notes VALUES ('')")
    os._exit(0)

asyncio.run(main())
"""
# It stands for a driver such as libsql, whose connections lack the interface of `sqlite3`.
FOREIGN_DRIVER = """
from pysqlite3.dbapi2 import *
from pysqlite3.dbapi2 import sqlite_version_info

class Error(Exception):
    pass
"""
DJANGO = """
import django, django.core.checks
from django.conf import settings

Path("backend").mkdir()
Path("backend/base.py").write_text('''
import {0}
from django.db.backends.sqlite3 import base

class DatabaseWrapper(base.DatabaseWrapper):
    Database = {0}
''')
settings.configure(
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={{"default": {{"ENGINE": "backend", "NAME": "notes.db"}}}},
)
django.setup()
print(*(message.id for message in django.core.checks.run_checks() if message.is_serious()))
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "foreign.py").write_text(FOREIGN_DRIVER)

    def run(source):
        command = [sys.executable, "-c", APPLICATION + source]
        return subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
        )

    return run


@pytest.fixture
def count_notes(run, tmp_path):
    def count_notes(source):
        finished = run(source)
        assert finished.returncode == 0, finished.stderr
        with closing(sqlite3.connect(tmp_path / "notes.db")) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return database.execute("SELECT count(*) FROM notes").fetchone()[0]

    return count_notes


@pytest.mark.parametrize(
    "source",
    [
        "serve(live, engine, Path('notes.db').read_bytes)",
        (
            "serve(live, engine, lambda: [Path(f'notes.db{end}').read_bytes() "
            "for end in ('', '-wal', '-shm')])"
        ),
        STATUS,
    ],
    ids=["the file", "all its files", "the file, before a command"],
)
def test_commits_survive_a_view_that_reads(count_notes, source):
    assert count_notes(POOLED + source) == 6


def test_the_wal_is_folded_if_nobody_else_uses_it(run, tmp_path):
    source = """
engine = sa.create_engine("sqlite:///notes.db", poolclass=sa.NullPool)
serve(create_live(engine), engine)
"""
    assert run(source).returncode == 0
    assert not (tmp_path / "notes.db-wal").exists()


@pytest.mark.parametrize(
    "engine",
    [
        "import pysqlite3\nengine = sa.create_engine('sqlite:///notes.db', module=pysqlite3)",
        (
            "import pysqlite3\nengine = sa.create_engine('sqlite:///notes.db', "
            "creator=lambda: pysqlite3.connect('notes.db', check_same_thread=False))"
        ),
        (
            "import pysqlite3\nsys.modules['sqlite3'] = pysqlite3\n"
            "engine = sa.create_engine('sqlite:///notes.db')"
        ),
        "import pysqlite3\nengine = sa.create_engine('sqlite:///notes.db')",
    ],
    ids=["pysqlite3", "creator", "replaced module", "only imported"],
)
def test_commits_survive_another_copy_of_sqlite(count_notes, engine):
    assert count_notes(f"{engine}\nserve(create_live(engine), engine)") == 6


def test_another_copys_open_transaction_is_not_rolled_back(count_notes):
    source = """
import pysqlite3
from tidegate.live.service import LiveService

engine = sa.create_engine("sqlite:///notes.db", module=pysqlite3)
live = create_live(engine, "DELETE")

async def main():
    async with LiveService("sqlite:///notes.db").lifespan():
        with engine.begin() as connection:
            for _ in range(6):  # more than the cache holds, so that pages reach the file
                connection.exec_driver_sql("INSERT INTO notes VALUES (zeroblob(1500000))")
                await asyncio.sleep(0.2)

asyncio.run(main())
"""
    assert count_notes(source) == 6


def test_a_bus_finds_the_driver_of_the_applications_engine(count_notes):
    assert count_notes(BUS) == 6


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("'sqlite+pysqlcipher://:key@/notes.db', module=pysqlite3", "is encrypted with SQLCipher"),
        ("'sqlite:///notes.db', module=foreign", "The driver foreign has its own copy of SQLite"),
        ("'sqlite:///file:notes.db?nolock=1&uri=true'", "is opened with nolock=1"),
        ("'sqlite:///file:notes.db?vfs=unix-dotfile&uri=true'", "with vfs=unix-dotfile"),
    ],
    ids=["SQLCipher", "foreign", "no locks", "other locks"],
)
def test_an_unsafe_engine_is_refused(run, tmp_path, arguments, cause):
    imports = "import foreign, pysqlite3, tidegate"
    finished = run(f"{imports}\ntidegate.Live(sa.create_engine({arguments}))")
    assert "ConfigError" in finished.stderr
    assert cause in finished.stderr
    assert not (tmp_path / "notes.db").exists()


def test_an_in_memory_database_may_use_any_driver(run):
    finished = run(
        "import foreign, tidegate\ntidegate.Live(sa.create_engine('sqlite://', module=foreign))"
    )
    assert finished.returncode == 0, finished.stderr


@pytest.mark.parametrize(("driver", "errors"), [("pysqlite3", ""), ("foreign", "tidegate.E004")])
def test_django_reports_an_unusable_driver(run, driver, errors):
    finished = run(DJANGO.format(driver))
    assert (finished.returncode, finished.stdout.strip()) == (0, errors), finished.stderr


def test_a_bus_checks_djangos_driver_before_django_loads_it(run):
    settings = DJANGO.format("foreign").partition("django.setup()")[0]
    source = """
from tidegate import EventBus

async def main():
    assert "django.db" not in sys.modules
    await EventBus.durable("sqlite:///notes.db").create_tables()

asyncio.run(main())
"""
    finished = run(settings.replace(", django.core.checks", "") + source)
    assert "The driver foreign has its own copy of SQLite" in finished.stderr


def test_a_bus_finds_a_driver_that_is_imported_lazily(count_notes):
    source = """
lazy import pysqlite3
from tidegate import EventBus

engine = sa.create_engine("sqlite:///notes.db", creator=lambda: pysqlite3.connect("notes.db"))
command = ["-m", "tidegate", "db", "upgrade", "--url", "sqlite:///notes.db"]
subprocess.run([sys.executable, *command], check=True)
bus = EventBus.durable("sqlite:///notes.db")

async def main():
    async with bus:
        assert "pysqlite3" not in sys.modules
        await asyncio.sleep(1)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE notes (body)")
            for _ in range(6):  # more than the cache holds, so that pages reach the file
                connection.exec_driver_sql("INSERT INTO notes VALUES (zeroblob(1500000))")
                await asyncio.sleep(0.5)

asyncio.run(main())
"""
    assert count_notes(source) == 6


def test_an_error_is_reported_if_pysqlite3_replaces_the_module(run):
    source = """
import pysqlite3
sys.modules["sqlite3"] = pysqlite3
from tidegate.backends.sql.sqlite_watcher import read_row

pysqlite3.connect("notes.db").execute("CREATE TABLE notes (body)")
read_row(os.path.abspath("notes.db"), "SELECT * FROM missing", {})
"""
    assert "OperationalError: no such table" in run(source).stderr.splitlines()[-1]
