"""Three worker processes share keyed jobs while relays are killed and connections terminated."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import item, postgres_only, sql, until_status
from tests.events.transports.durable.support import until
from tests.support.manual import ROOT
from tests.support.releases import LAST_RELEASE, check_out

KEYS = 100
ROUNDS = 4

WORKER = """
import asyncio, os, sys, time
from tidegate import EventBus
from tidegate.events import Route
from tidegate.events.transports import OutboxTransport

async def handle(number):
    os.write(1, f"{number} {os.getpid()} {time.time()}\\n".encode())
    await asyncio.sleep(0.005)

async def main():
    routes = [Route("*", ["outbox", "memory"])]
    bus = EventBus(transports=[OutboxTransport(sys.argv[1], min_lease=60)], routes=routes)
    bus.subscribe("item", handle, concurrency=8)
    async with bus:
        await asyncio.Future()

asyncio.run(main())
"""
RECORD_OUTCOMES = """
CREATE TABLE outcomes (number int, stored_at float8);
CREATE FUNCTION record_outcome() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO outcomes VALUES (
        (convert_from(OLD.frame, 'UTF8')::json ->> 'data')::int,
        extract(epoch FROM clock_timestamp()));
    RETURN NULL;
END $$;
CREATE TRIGGER outcome AFTER DELETE ON tidegate_outbox_job
FOR EACH ROW EXECUTE FUNCTION record_outcome()
"""
TERMINATE = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND application_name = 'worker'
"""
RELAYING_PID = """
SELECT pid FROM tidegate_outbox_relay JOIN tidegate_outbox_claim ON relay = id
WHERE name = 'memory' AND slots > ''
"""


class Workers(ExitStack):
    """Processes that append their calls to one file."""

    def __init__(self, url, log):
        super().__init__()
        self.killed = set()
        self.running = {}  # the process and its source directory, by pid
        self._command = [sys.executable, "-c", WORKER, f"{url}?application_name=worker"]
        self._log = self.enter_context(log.open("ab"))

    def start(self, source):
        environment = os.environ | {"PYTHONPATH": str(source)}
        process = subprocess.Popen(self._command, stdout=self._log, env=environment)
        self.enter_context(process)
        self.callback(process.kill)
        self.running[process.pid] = process, source

    def replace(self, pid):
        process, source = self.running.pop(pid)
        process.kill()
        process.wait()
        self.killed.add(pid)
        self.start(source)

    def are_registered(self, status):
        return {relay.pid for relay in status.relays if relay.targets} == set(self.running)


@postgres_only
@pytest.mark.parametrize(
    ("events", "commit"),
    [
        pytest.param(2000, None, marks=pytest.mark.matrix),
        pytest.param(20_000, LAST_RELEASE, marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(300)
async def test_keys_stay_in_order_and_only_unstored_calls_repeat(url, tmp_path, events, commit):
    await sql(url, RECORD_OUTCOMES)
    log = tmp_path / "calls"
    current = ROOT / "src"

    async def publish(numbers):
        for key in range(KEYS):
            await bus.publish_batch(map(item, numbers[key::KEYS]), key=str(key))

    with Workers(url, log) as workers:
        async with make_bus(url, relay=False) as bus, asyncio.TaskGroup() as tasks:
            for source in check_out(commit, tmp_path) if commit else current, current, current:
                workers.start(source)
                await until_status(bus, workers.are_registered)
            size = events // ROUNDS
            for first in range(0, events, size):
                publishing = tasks.create_task(publish(range(first, first + size)))
                await until(lambda first=first: log.read_text().count("\n") > first + size // 10)
                assert await sql(url, TERMINATE)
                await until(lambda first=first: log.read_text().count("\n") > first + size // 4)
                [(pid,)] = await until(lambda: sql(url, RELAYING_PID))
                workers.replace(pid)
                await publishing
                await until_status(bus, workers.are_registered, backlog=0, dead=0)

    outcomes = await sql(url, "SELECT * FROM outcomes ORDER BY number")
    assert [outcome.number for outcome in outcomes] == list(range(events))
    callers = {}  # by event, the process of its latest call
    next_of_key = list(range(KEYS))
    for line in log.read_text().splitlines():
        number, pid = map(int, line.split()[:2])
        assert float(line.split()[2]) < outcomes[number].stored_at
        assert number not in callers or callers[number] in workers.killed - {pid}
        assert number <= next_of_key[number % KEYS]  # only a repeat goes back
        next_of_key[number % KEYS] = number + KEYS
        callers[number] = pid
    assert len(callers) == events
