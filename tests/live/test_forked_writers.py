"""On SQLite, a process that is forked while the relay runs can write with its own connection."""

import subprocess
import sys

import pytest

from tests.live.helpers import on_sqlite

pytestmark = [on_sqlite, pytest.mark.slow]

SETUP = """
import asyncio, os, signal, sqlite3, sys
import sqlalchemy as sa
from tidegate import Live, forking
from tidegate.backends.sql import sqlite_file
from tidegate.live.service import LiveService

forking._WAIT_SECONDS = sqlite_file._FORK_WAIT_SECONDS = 20  # for a busy machine
url, mode = sys.argv[1:]
engine = sa.create_engine(url, poolclass=sa.NullPool)
live, service = Live(engine), LiveService(url)
with engine.begin() as connection:
    connection.exec_driver_sql(f"PRAGMA journal_mode = {mode}")

def fork(work):
    if pid := os.fork():
        return pid
    signal.alarm(30)
    try:
        work(sqlite3.connect(engine.url.database, isolation_level=None, timeout=20))
        os._exit(0)
    finally:
        os._exit(1)

def insert(connection):
    connection.execute("INSERT INTO users VALUES (NULL)")
"""

BUSY_RELAY = """
async def main():
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        await anext(events)
        for number in range(20):
            with engine.begin() as connection:
                live.publish(connection, "user:1", "said")
            await asyncio.sleep(number / 1000)
            assert (await asyncio.to_thread(os.waitpid, fork(insert), 0))[1] == 0

asyncio.run(main())
"""

PARENT_STOPS = """
started, stopped = os.pipe(), os.pipe()

def insert_twice(connection):
    insert(connection)
    os.write(started[1], b".")
    os.read(stopped[0], 1)
    insert(connection)

async def main():
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        await anext(events)
        await asyncio.sleep(0.5)  # the watcher has connected
        pid = fork(insert_twice)
        os.close(started[1])
        await asyncio.to_thread(os.read, started[0], 1)
    os.write(stopped[1], b".")
    assert os.waitpid(pid, 0)[1] == 0

asyncio.run(main())
"""


def run(script, database_url, mode):
    command = [sys.executable, "-c", SETUP + script, database_url, mode]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert "Exception ignored" not in done.stderr


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_child_of_a_busy_relay_is_not_locked_out(live, engine, database_url, mode):
    engine.dispose()
    run(BUSY_RELAY, database_url, mode)


def test_childs_commits_survive_the_parents_stop(live, engine, database_url):
    engine.dispose()
    run(PARENT_STOPS, database_url, "WAL")
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM users").scalar() == 4
