"""The child process that reads a database in WAL mode harms neither the application nor events."""

import subprocess
import sys

import pytest

from tests.live.helpers import on_sqlite

pytestmark = [on_sqlite, pytest.mark.slow, pytest.mark.linux]

APPLICATION = """
import asyncio, os, signal, subprocess, sys, threading
from contextlib import suppress
from pathlib import Path
import sqlalchemy as sa
from tidegate import Live
from tidegate.live.service import LiveService

engine = sa.create_engine(sys.argv[1])
live, service = Live(engine, metadata=sa.MetaData()), LiveService(sys.argv[1])
with engine.connect() as connection:
    connection.exec_driver_sql("PRAGMA journal_mode = WAL")

def list_children():
    children = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):  # it has exited
            if f"PPid:\\t{os.getpid()}\\n" in status.read_text(errors="replace"):
                children.append(int(status.parent.name))
    return children

async def deliver_event():
    async with asyncio.timeout(20), service.gateway.subscribe("news") as events:
        with engine.begin() as connection:
            live.publish(connection, "news", "said", "a")
        assert await anext(event.data async for event in events if event.id) == "a"
"""
KILLED = """
signal.signal(signal.SIGPIPE, signal.SIG_DFL)

async def main():
    async with service.lifespan():
        for _ in range(12):
            await deliver_event()
            await deliver_event()
            (child,) = list_children()
            os.kill(child, signal.SIGTERM)
            with suppress(ChildProcessError):  # Tidegate has reaped it
                os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    assert list_children() == []

asyncio.run(main())
"""
# A worker, as of a process pool, is forked at the moment when the child starts.
FORKING = """
worker_input, application_output = os.pipe()
start_child = subprocess._fork_exec

def fork_worker():
    if os.fork() == 0:
        os.close(application_output)
        os.read(worker_input, 1)  # until the application exits
        os._exit(0)

def start_child_beside_fork(*args):
    forking = threading.Thread(target=fork_worker)
    forking.start()
    forking.join(0.3)
    return start_child(*args)

async def main():
    subprocess._fork_exec = start_child_beside_fork
    await service.start()
    await deliver_event()
    assert len(list_children()) == 2
    await service.stop()

asyncio.run(main())
"""
FROZEN = """
program = Path("python-shop").absolute()
program.write_text("#!/bin/sh\\ntouch started-again\\n")
program.chmod(0o700)
sys.executable, sys.frozen, sys.base_exec_prefix = str(program), True, os.getcwd()

async def main():
    async with service.lifespan():
        await deliver_event()
    assert not Path("started-again").exists()

asyncio.run(main())
"""


@pytest.fixture
def run_application(live, engine, tmp_path):
    def run_application(source):
        command = [sys.executable, "-c", APPLICATION + source, str(engine.url)]
        return subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
        )

    return run_application


def test_a_killed_child_is_replaced_without_sigpipe(run_application):
    finished = run_application(KILLED)
    assert finished.returncode == 0, finished.stderr


def test_a_fork_during_the_childs_start_does_not_stop_events(run_application):
    finished = run_application(FORKING)
    assert finished.returncode == 0, finished.stderr


def test_a_frozen_application_is_not_started_as_an_interpreter(run_application):
    finished = run_application(FROZEN)
    assert finished.returncode == 0, finished.stderr
