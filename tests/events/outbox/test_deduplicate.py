"""Durable handlers with ``deduplicate=True``."""

import asyncio
import os
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.cli.commands import COMMAND, environment
from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, sqlite_only, until_status
from tests.events.transports.durable.support import identity, until
from tidegate import EventBus
from tidegate.errors import InboxRetentionTooShort, InvalidConfig
from tidegate.events import Retry


async def test_a_repeated_or_replayed_id_is_skipped_only_on_request(url):
    bus = make_bus(url)
    grouped = record(bus, "grouped", group="g", deduplicate=True, concurrency=3)
    named = record(bus, "named", deduplicate=True)
    plain = record(bus, "plain", group="g")
    async with bus:
        for key in "abc":
            await bus.publish(item(7), id="seven", key=key)
        await until_status(bus, backlog=0, dead=0)
        assert plain == [7, 7, 7]
        assert await bus.admin.replay(datetime.now(UTC) - timedelta(hours=1))
        await until_status(bus, backlog=0, dead=0)
    assert (grouped, named, len(plain) > 3) == ([7], [7], True)


async def test_a_job_starts_after_its_predecessor_is_recorded_and_is_not_claimed_ahead(url):
    bus = make_bus(url)
    seen = []

    @bus.on("item", deduplicate=True, concurrency=3)
    async def handler():
        rows = await sql(url, "SELECT status FROM tidegate_inbox ORDER BY status")
        seen.append([status for (status,) in rows])

    async with bus:
        await bus.publish_batch(map(item, range(6)), key="k")
        await until_status(bus, backlog=0)
    assert seen == [["completed"] * number + ["processing"] for number in range(6)]


@postgres_only
async def test_a_recorded_job_is_deleted_while_the_next_call_lasts(url):
    bus = make_bus(url)
    finish = asyncio.Event()

    @bus.on("item", deduplicate=True)
    async def handler(number):
        if number == 1:
            await finish.wait()

    async with bus:
        await bus.publish_batch(map(item, range(5)))
        try:
            await until_status(bus, pending=0, queued=4)
        finally:
            finish.set()


@postgres_only
async def test_a_shutdown_deletes_the_recorded_jobs_at_once(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.worker._DELETE_DELAY", 3600)
    bus = make_bus(url)
    seen = []
    stopping = []

    @bus.on("item", deduplicate=True)
    async def handler(number):
        seen.append(number)
        if number == 3:
            stopping.append(asyncio.create_task(bus.stop(60)))

    async with bus:
        await bus.publish_batch(map(item, range(20)), key="k")
        await until(lambda: stopping)
        await stopping[0]
    assert await sql(url, "SELECT count(*) FROM tidegate_outbox_job") == [(20 - len(seen),)]
    assert await sql(url, "SELECT status FROM tidegate_inbox") == [("completed",)] * len(seen)


@postgres_only
async def test_no_job_behind_a_slow_key_waits_for_a_delayed_delete(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.worker._DELETE_DELAY", 3600)
    bus = make_bus(url)
    seen = []
    finish = asyncio.Event()

    @bus.on("item", deduplicate=True, concurrency=2)
    async def handler(data):
        if data == "slow":
            await finish.wait()
        seen.append(data)

    async with bus:
        await bus.publish_batch(map(item, ["slow"] * 140), key="k")
        await bus.publish_batch(map(item, range(10)))
        try:
            await until(lambda: len(seen) == 10, 30)
        finally:
            finish.set()


@sqlite_only
async def test_a_failed_id_is_retried_and_can_be_requeued(url, caplog):
    bus = make_bus(url)
    failing = [7]
    seen = record(bus, fail=failing, deduplicate=True, retry=Retry(attempts=2, base=0))
    async with bus:
        await bus.publish(item(7), id="seven")
        await until_status(bus, backlog=0, dead=1)
        assert await bus.dlq.list(limit=0) == []
        failing.clear()
        assert await bus.dlq.requeue() == 1
        await bus.publish(item(7), id="seven")
        await until_status(bus, backlog=0, dead=0)
    assert seen == [7, 7, 7]
    assert caplog.text.count("failed on item seven (attempt 1), and retries in 0.0 s") == 1


@sqlite_only
async def test_a_direct_repeat_waits_for_the_running_call_and_replaces_it_if_it_fails(url):
    bus = make_bus(url, pattern="other")  # so these events do not pass through the outbox
    calls = []

    @bus.on("item", deduplicate=True, concurrency=3)
    async def handler(number):
        calls.append(number)
        await asyncio.sleep(0.05)
        if len(calls) == 1:
            raise OSError

    async with bus:
        for _ in range(3):
            await bus.publish(item(7), id="seven")
    assert (calls, len(bus.errors)) == ([7, 7], 1)


@sqlite_only
async def test_a_lease_is_taken_over_only_after_its_renewals_have_stopped(url):
    bus = make_bus(url)
    seen = record(bus, deduplicate=True, concurrency=2)
    async with bus:
        await bus.publish(item(1), id="seven")
        await until_status(bus, backlog=0)
        leased_until = "UPDATE tidegate_inbox SET expires_at = datetime('now', '+{} seconds')"
        of_seven = f" WHERE event_id = '{identity('seven')}'"
        of_another_process = ", status = 'processing', lock_id = substr(lock_id, 1, 8) || 'other'"
        await sql(url, leased_until.format(900) + of_another_process + of_seven)
        await bus.publish(item(2), id="seven")
        await bus.publish(item(3))
        await until(lambda: 3 in seen)
        await asyncio.sleep(0.3)
        assert seen == [1, 3]
        # The lease lasts 600 s, so it was last renewed a minute ago.
        await sql(url, leased_until.format(540) + of_seven)
        await until_status(bus, backlog=0, dead=0)
    assert seen == [1, 3, 2]


@sqlite_only
async def test_a_script_shares_its_ids_with_a_process_that_imports_it(url, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", os.__spec__)
    seen = []
    for module in "__main__", "os":

        async def handler(number):
            seen.append(number)

        handler.__module__ = module
        bus = make_bus(url)
        bus.subscribe("item", handler, deduplicate=True)
        async with bus:
            await bus.publish(item(7), id="seven")
            await until_status(bus, backlog=0, unclaimed=0)
    assert seen == [7]


@sqlite_only
async def test_what_the_option_cannot_keep_is_refused(url):
    for events in {}, {"database": {"url": url}, "inbox": {"mode": "off"}}:
        with pytest.raises(InvalidConfig, match="no inbox"):
            record(EventBus.from_config({"events": events}), deduplicate=True)
    bus = make_bus(url)
    with pytest.raises(TypeError, match="True or False"):
        bus.on("item", deduplicate="order_id")(print)
    record(bus, deduplicate=True, retry=Retry(attempts=None))
    with pytest.raises(InboxRetentionTooShort):
        await bus.start()


CONCURRENCY = 4
WORKER = f"""
import asyncio, logging, os
from tidegate import EventBus

bus = EventBus.from_config({{"events": {{
    "database": {{"url": os.environ["DATABASE_URL"]}},
    "inbox": {{"processing_lease": os.environ["LEASE"]}},
    "transports": {{"outbox": {{"enabled": True}}}},
    "routing": [{{"pattern": "item", "transports": ["outbox", "memory"]}}],
}}}})

@bus.on("item", deduplicate=True, concurrency={CONCURRENCY})
async def handler(number):
    logging.getLogger("shop").info("call of %s", number)
    await asyncio.sleep(0.02)
    while os.path.exists(f"hold-{{os.getpid()}}"):
        logging.getLogger("shop").info("holding %s", number)
        await asyncio.sleep(0.1)
    logging.getLogger("shop").info("finished %s", number)
"""


class Worker:
    """A `tidegate worker`. The test reads its calls from the log, which needs ``--log-level``."""

    def __init__(self, process, log: Path):
        self.process = process
        self.log = log

    @classmethod
    async def start(cls, log, url, lease):
        with log.open("w") as output:
            process = await asyncio.create_subprocess_exec(
                *COMMAND,
                "worker",
                "app:bus",
                "--log-level",
                "info",
                cwd=log.parent,
                env=environment(DATABASE_URL=url, LEASE=lease),
                stdout=output,
                stderr=output,
            )
        return cls(process, log)

    def read(self, words):
        lines = self.log.read_text().split("\n")[:-1]
        return [int(line.split()[-1]) for line in lines if f" INFO {words} " in line]

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("database_url", "size", "lease"),
    [
        ("postgresql", 40, "8s"),
        *(
            pytest.param(kind, 200, "10m", marks=pytest.mark.long)
            for kind in ("postgresql", "mariadb", "sqlite")
        ),
    ],
    indirect=["database_url"],
)
async def test_two_workers_call_each_id_once_and_a_kill_repeats_only_running_calls(
    url, size, lease, tmp_path
):
    (tmp_path / "app.py").write_text(WORKER)
    publisher = make_bus(url, relay=False)

    async def publish_three_times(numbers):
        for number in numbers:
            for copy in range(3):
                # Copies with one key reach one worker. With different keys, the workers race.
                key = str(number) if number % 2 else f"{number}/{copy}"
                await publisher.publish(item(number), id=f"item:{number}", key=key)

    async def is_drained():
        return (await publisher.admin.status()).backlog == 0

    def both_have_jobs(status):
        claims = [any(name.startswith("@") for name in relay.targets) for relay in status.relays]
        return claims == [True, True]

    workers = [await Worker.start(tmp_path / f"{name}.log", url, lease) for name in "ab"]
    victim, survivor = workers
    try:
        async with publisher:
            await until_status(publisher, both_have_jobs)
            await publish_three_times(range(size))
            await until(is_drained, 100)
            assert sorted(victim.read("call of") + survivor.read("call of")) == [*range(size)]
            assert victim.read("call of")
            assert survivor.read("call of")

            await publish_three_times(range(size, size * 3 // 2))
            (tmp_path / f"hold-{victim.process.pid}").touch()
            await publish_three_times(range(size * 3 // 2, size * 2))
            await until(lambda: victim.read("holding"))
            await victim.kill()
            await until(is_drained, 100)
            await until_status(publisher, dead=0, unclaimed=0)
    finally:
        for worker in workers:
            await worker.kill()
    assert {*victim.read("finished"), *survivor.read("finished")} == {*range(size * 2)}
    calls = Counter(victim.read("call of") + survivor.read("call of"))
    repeated = {number for number, count in calls.items() if count > 1}
    interrupted = {*victim.read("call of")} - {*victim.read("finished")}
    assert interrupted <= repeated <= {*victim.read("call of")}
    # A call is in progress until the inbox has recorded it, shortly after it has finished.
    assert calls.total() - size * 2 <= CONCURRENCY


async def test_a_stop_records_a_call_that_has_returned_during_an_outage(postgres, postgres_url):
    name = postgres_url.rpartition("/")[2]
    bus = EventBus.durable(postgres_url)
    await bus.create_tables()
    started, may_return = asyncio.Event(), asyncio.Event()

    @bus.on("item", deduplicate=True)
    async def handler():
        started.set()
        await may_return.wait()

    async with bus:
        await bus.publish(item(1))
        await asyncio.wait_for(started.wait(), 60)
        postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        postgres.execute(
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
        )
        stopping = asyncio.create_task(bus.stop(timeout=20))
        await asyncio.sleep(0.2)
        may_return.set()
        await asyncio.wait([stopping], timeout=7)  # longer than the relay's share of the stop
        postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
        await stopping
    assert await sql(postgres_url, "SELECT status FROM tidegate_inbox") == [("completed",)]
