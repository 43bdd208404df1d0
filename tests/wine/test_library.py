"""The parts of the library that work differently on Windows."""

from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent / "programs"
PUBLISH = """
import sys
from tidegate.client import SyncPublisher

with SyncPublisher(broker=sys.argv[1]) as publisher:
    publisher.publish("room:7", "said", "hello")
"""
HOLD_HISTORY = """
import asyncio, sys
from tidegate import Gateway
from tidegate.errors import BrokerUnavailable

async def main():
    async with Gateway(f"sqlite:///history.db?shared={sys.argv[1]}"):
        input("opened\\n")

try:
    asyncio.run(main())
except BrokerUnavailable as error:
    print(error)
"""
START_THREADS = """
import asyncio, signal
from tidegate.events.sql.database import BackgroundDatabase
from tidegate.live.runtime import Runtime
from tidegate.live.service import LiveService

async def main():
    own = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(own)
    database = BackgroundDatabase("sqlite:///notes.db")
    await database.run(asyncio.sleep(0))
    await database.close()
    Runtime(LiveService("sqlite:///notes.db")).stop()
    print(signal.set_wakeup_fd(own) == own)

asyncio.run(main())
"""


def test_sync_publisher_reaches_another_process(python, tidegate, port, http, redis_url):
    server = tidegate("serve", "--dev", "--port", port, "--broker", redis_url)
    server.expect("Tidegate serves")
    with http.stream("GET", "/v1/stream?channel=room:7") as response:
        python("-c", PUBLISH, redis_url).finish()
        lines = response.iter_lines()
        assert any("hello" in line for line in lines)
        server.stop()


def test_background_loops_leave_the_signal_wakeups_alone(python):
    assert python("-c", START_THREADS).finish() == "True\n"


@pytest.mark.parametrize("sharing", ["false-false", "false-true", "true-false"])
def test_a_history_is_locked_until_its_process_dies(python, sharing):
    first, second = sharing.split("-")
    owner = python("-c", HOLD_HISTORY, first)
    owner.expect("opened")
    python("-c", HOLD_HISTORY, second).expect("is in use by another broker (process ")
    owner.kill()
    python("-c", HOLD_HISTORY, second).expect("opened")


# The relay sends to the first file. The second has the default's name, so a `LogReader` fills it.
@pytest.mark.parametrize("history", ["history.db", "notes.db-tidegate-history"])
def test_stale_timestamps_only_delay_an_event(python, history):
    program = PROGRAMS / "stale_timestamps.py"
    reader = python(program, f"sqlite:///{history}?shared=true")
    reader.expect("subscribed")
    python(program, "write").finish()
    output = reader.finish()
    assert "'id': 7" in output
    assert "child process" not in output
