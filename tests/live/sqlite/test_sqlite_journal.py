"""Tidegate's reads never roll back a SQLite journal, and leave no commit in an unused WAL."""

import asyncio
import errno
import os
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.events.outbox.durable import make_bus
from tests.live.helpers import on_sqlite
from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.backends.sql import sqlite_wal
from tidegate.backends.sql.sqlite_process import fetch_row
from tidegate.errors import TidegateError
from tidegate.events import RawEvent
from tidegate.events.outbox.relay import log_reader
from tidegate.events.transports import OutboxTransport
from tidegate.live.service import LiveService

pytestmark = [pytest.mark.slow, pytest.mark.linux]

# The transaction outgrows SQLite's cache, and reading the file then drops the process's locks.
IMPORT = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript("CREATE TABLE imported (body); PRAGMA cache_size = 10; BEGIN")
connection.executemany("INSERT INTO imported VALUES (zeroblob(10000))", [()] * 100)
open(sys.argv[1], "rb").close()
print(flush=True)
input()
connection.execute("COMMIT")
"""
COMMIT = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes (body)")
print(flush=True)
input()
connection.close()
"""


@contextmanager
def run_until_pause(program, path):
    command = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"\n"
            yield process
        finally:
            process.kill()


def finish(process):
    process.communicate(b"\n", timeout=30)
    assert process.returncode == 0


def count_imported(engine):
    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA integrity_check").scalar() == "ok"
        return connection.exec_driver_sql("SELECT count(*) FROM imported").scalar()


async def deliver_event(service, live, engine):
    async with asyncio.timeout(30), service.gateway.subscribe("news") as events:
        with engine.begin() as connection:
            live.publish(connection, "news", "said", "a")
        assert await anext(event.data async for event in events if event.id) == "a"


@on_sqlite
async def test_an_open_transaction_survives_every_kind_of_read(database_url, live, engine):
    running, starting = LiveService(database_url), LiveService(database_url)
    async with running.lifespan():
        await deliver_event(running, live, engine)
        outbox = running.bus.transports["outbox"]
        with run_until_pause(IMPORT, engine.url.database) as importer:
            await outbox.catch_up()
            for read in outbox.admin.status, starting.start:
                with pytest.raises(TidegateError, match="unfinished transaction"):
                    await read()
            command = [sys.executable, "-m", "tidegate", "outbox", "status", "--url", database_url]
            status = await asyncio.to_thread(subprocess.run, command, capture_output=True)
            assert b"unfinished" in status.stderr
            finish(importer)
        assert count_imported(engine) == 100
        await deliver_event(running, live, engine)


@on_sqlite
async def test_after_a_crash_the_application_recovers_the_file(
    database_url, live, engine, caplog, monkeypatch
):
    def list_warnings():
        return [message for message in caplog.messages if "Reading new events" in message]

    monkeypatch.setattr(log_reader, "_JOURNAL_SECONDS", 0.5)
    service = LiveService(database_url)
    async with service.lifespan(), service.gateway.subscribe("keeps-the-process-awake"):
        with run_until_pause(IMPORT, engine.url.database):
            pass
        await eventually(list_warnings)
        assert os.access(f"{engine.url.database}-journal", os.F_OK)
        assert count_imported(engine) == 0
        await deliver_event(service, live, engine)
    (warning,) = list_warnings()
    assert "next query recovers the file" in warning


@on_sqlite
async def test_a_bus_that_writes_recovers_the_file_itself(database_url, live, engine):
    with run_until_pause(IMPORT, engine.url.database):
        pass
    async with EventBus(transports=[OutboxTransport(database_url, relay=False)]):
        assert not os.access(f"{engine.url.database}-journal", os.F_OK)


@pytest.mark.parametrize("options", ["mode=ro", "mode=rw"])
@pytest.mark.parametrize("checks_before_exit", [0, 1, 2])
def test_the_wal_is_folded_whenever_the_application_closes(
    tmp_path, monkeypatch, options, checks_before_exit
):
    path = tmp_path / "app.db"
    is_used_elsewhere = sqlite_wal.is_used_elsewhere
    checks = []

    def check_and_let_the_application_close(name):
        if checks_before_exit == 0 and not checks:
            finish(application)
        checks.append(is_used_elsewhere(name))
        if len(checks) == checks_before_exit:
            finish(application)
        return checks[-1]

    monkeypatch.setattr(sqlite_wal, "is_used_elsewhere", check_and_let_the_application_close)
    with run_until_pause(COMMIT, path) as application:
        fetch_row(str(path), "SELECT * FROM notes", {}, lambda: False, options=options)
    assert application.returncode == 0
    assert [file.name for file in tmp_path.iterdir()] == ["app.db"]


def test_a_wal_is_kept_if_its_lock_cannot_be_checked(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    path = tmp_path / "app.db"
    program = COMMIT.replace("print(", "open(sys.argv[1]).close(); print(")
    with run_until_pause(program, path), monkeypatch.context() as patch:
        patch.setattr(sqlite_wal.fcntl, "fcntl", fail)
        for options in "mode=ro", "mode=rw":
            fetch_row(str(path), "SELECT * FROM notes", {}, lambda: False, options=options)
            assert Path(f"{path}-wal").stat().st_size > 0
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT * FROM notes").fetchall() == []


@pytest.mark.parametrize("step", ["PRAGMA journal_mode", "mode=rw", "PRAGMA schema_version"])
def test_a_failure_to_fold_the_wal_keeps_it_and_closes_all_connections(tmp_path, step):
    open_connections = set()
    failures = []

    def fail_at_step(text):
        if text.endswith(step):
            failures.append(text)
            raise sqlite3.OperationalError("disk I/O error")

    class Failing(sqlite3.Connection):
        def __init__(self, name, **options):
            fail_at_step(name)
            super().__init__(name, **options)
            open_connections.add(self)

        def execute(self, statement, *values):
            fail_at_step(statement)
            return super().execute(statement, *values)

        def close(self):
            open_connections.discard(self)
            super().close()

    path = tmp_path / "app.db"
    with run_until_pause(COMMIT, path):
        pass  # the process is killed, so its commit is only in the WAL
    query = "SELECT count(*) FROM notes"
    assert fetch_row(str(path), query, {}, lambda: False, connect=Failing) == (0,)
    assert (len(failures), open_connections) == (1, set())
    assert fetch_row(str(path), query, {}, lambda: False) == (0,)
    assert [file.name for file in tmp_path.iterdir()] == ["app.db"]


@on_sqlite
async def test_a_bus_can_write_after_one_of_its_reads_has_failed(database_url, live):
    def fail(_connection):
        raise LookupError

    async with make_bus(database_url, pattern="note.added") as bus:
        with pytest.raises(LookupError):
            await bus.transports["outbox"].run_sync(fail)
        await bus.publish(RawEvent("note.added", {}))
