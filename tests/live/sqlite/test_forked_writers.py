"""On SQLite, a fork while the relay runs harms neither the child nor the parent."""

import subprocess
import sys

import pytest

from tests.live.helpers import on_sqlite

pytestmark = [on_sqlite, pytest.mark.slow]

SETUP = """
import asyncio, os, signal, sqlite3, sys, threading, time
import sqlalchemy as sa
from tidegate import EventBus, Live
from tidegate._internal import forking
from tidegate.backends.sql import sqlite_file
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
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

handled = threading.Event()

def handle(event, tx):
    handled.set()

async def main():
    await upgrade(url)
    settings = {"database": {"url": url}, "inbox": {"mode": "transactional"}}
    bus = EventBus.from_config({"events": settings})
    bus.subscribe("noted", handle, group="notes")  # a plain handler has connections of its own
    async with service.lifespan(), bus, service.gateway.subscribe("user:1") as events:
        await anext(events)
        await bus.publish(RawEvent("noted", 1))
        assert await asyncio.to_thread(handled.wait, 60)
        await asyncio.sleep(1)  # the handler has committed, and the watcher has connected
        pid = fork(insert_twice)
        os.close(started[1])
        await asyncio.to_thread(os.read, started[0], 1)
    os.write(stopped[1], b".")
    assert os.waitpid(pid, 0)[1] == 0

asyncio.run(main())
"""

BUSY_THREAD = """
def query_forever():
    connection = sqlite3.connect(":memory:")
    while True:
        connection.execute(
            "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t LIMIT 5000) "
            "SELECT count(DISTINCT upper(n || 'name')) FROM t"
        ).fetchall()

async def main():
    threading.Thread(target=query_forever, daemon=True).start()
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        await anext(events)
        for _ in range(25):
            with engine.begin() as connection:
                live.publish(connection, "user:1", "said")
            await anext(events)
            if not (pid := os.fork()):
                os._exit(0)
            deadline = time.monotonic() + 30
            while not os.waitpid(pid, os.WNOHANG)[0]:
                if time.monotonic() > deadline:
                    os.kill(pid, signal.SIGKILL)
                    raise AssertionError("the child hangs")
                await asyncio.sleep(0.01)

asyncio.run(main())
"""

KEEPS_DELIVERING = """
stopped = threading.Event()

def fork_repeatedly():
    while not stopped.wait(0.01):
        os.waitpid(os.fork() or os._exit(0), 0)

async def main():
    other = LiveService(url)  # its events arrive through the history file
    async with service.lifespan(), other.lifespan(), service.gateway.subscribe("user:1") as events:
        await anext(events)
        os.waitpid(os.fork() or os._exit(0), 0)
        await other.gateway.publish("user:1", "said", "direct")
        assert (await anext(events)).data == "direct"
        forks = asyncio.create_task(asyncio.to_thread(fork_repeatedly))
        try:
            for number in range(20):
                with engine.begin() as connection:
                    live.publish(connection, "user:1", "said", number)
                assert (await anext(events)).data == number
        finally:
            stopped.set()
            await forks

asyncio.run(main())
"""

IN_USE = """
from tidegate.backends.sql.database import Database

async def main():
    async with (database := Database(url)).begin() as connection:
        for _ in range(2):
            os.waitpid(os.fork() or os._exit(0), 0)
        await connection.exec_driver_sql("INSERT INTO users VALUES (NULL)")
    await database.close()

asyncio.run(main())
"""

CANCELLED = """
import gc
from tidegate.backends.sql.database import Database

async def borrow(database):
    async with database.connect() as connection:
        await connection.exec_driver_sql("SELECT count(*) FROM users")

async def main():
    gc.disable()
    for turns in range(1, 40):
        await borrow(database := Database(url))
        os.waitpid(os.fork() or os._exit(0), 0)
        task = asyncio.create_task(borrow(database))
        for _ in range(turns):
            await asyncio.sleep(0)
            time.sleep(0.0005)
        task.cancel()
        await asyncio.wait([task])
        await database.close()
    await asyncio.to_thread(lambda: os.waitpid(os.fork() or os._exit(0), 0))

asyncio.run(main())
"""


def run(script, database_url, mode):
    command = [sys.executable, "-c", SETUP + script, database_url, mode]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert "Exception ignored" not in done.stderr
    return done.stderr


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_child_of_a_busy_relay_is_not_locked_out(live, engine, database_url, mode):
    engine.dispose()
    run(BUSY_RELAY, database_url, mode)


def test_childs_commits_survive_the_parents_stop(live, engine, database_url):
    engine.dispose()
    run(PARENT_STOPS, database_url, "WAL")
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM users").scalar() == 4


def test_child_does_not_hang_if_another_thread_was_in_sqlite(live, engine, database_url):
    engine.dispose()
    run(BUSY_THREAD, database_url, "WAL")


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_parent_keeps_delivering(live, engine, database_url, mode):
    engine.dispose()
    assert "Tidegate" not in (log := run(KEEPS_DELIVERING, database_url, mode))
    assert "history file" not in log


def test_connection_in_use_stays_open_and_is_reported_once(live, engine, database_url):
    engine.dispose()
    assert run(IN_USE, database_url, "WAL").count("forked while Tidegate was using") == 1
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM users").scalar() == 3


def test_cancelled_reconnect_leaves_no_connection(live, engine, database_url):
    engine.dispose()
    assert "forked while" not in run(CANCELLED, database_url, "WAL")
