"""A worker without a free call passes its other slots to a free worker whose calls succeed."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from zlib import crc32

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import (
    by_default_on,
    item,
    postgres_only,
    sql,
    sqlite_only,
    until_status,
)
from tests.events.transports.durable.support import until
from tidegate import EventBus, event
from tidegate.errors import ShutdownTimeout
from tidegate.events import RawEvent, Route
from tidegate.events.transports import OutboxTransport

KEYS = [f"user-{number}" for number in range(40)]
UPPER = range(32, 64)
FEW = 4  # more keys than share the slow job's slot


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.claims._BUSY_AFTER", 0.2)
    monkeypatch.setattr("tidegate.events.outbox.relay.claims._PROVEN_FREE", 0.5)


@event("item.ordered")
@dataclass
class Order:
    name: str


class Handler:
    """Records the calls of all its buses. Those for ``slow`` wait for the gate."""

    def __init__(self, *buses, pattern="item", concurrency=1):
        self.calls = []
        self.gate = asyncio.Event()
        for bus in buses:
            bus.subscribe(pattern, self.handle, name="work", concurrency=concurrency)

    async def handle(self, data):
        self.calls.append(data)
        if data.startswith("slow"):
            await self.gate.wait()

    def has_most_keys(self):
        return len(set(self.calls) & set(KEYS)) >= len(KEYS) - FEW


async def until_slots(url, *expected):
    """Wait until the handler's workers hold these numbers of slots."""

    async def have_them():
        claims = await sql(url, "SELECT name, slots FROM tidegate_outbox_claim")
        counts = [len(slots.split()) for name, slots in claims if name.startswith("@")]
        return sorted(counts) == sorted(expected)

    await until(have_them)


@by_default_on("postgresql")
async def test_a_free_worker_runs_the_jobs_behind_a_slow_one(url):
    first = make_bus(url)
    second = make_bus(url)
    handler = Handler(first, second)
    async with first, second:
        await until_slots(url, 32, 32)
        await first.publish(item("slow"), key="large")
        await first.publish(item("next"), key="large")
        await until(lambda: handler.calls)
        for key in KEYS:
            await first.publish(item(key), key=key)
        await until(handler.has_most_keys)
        await until_slots(url, 1, 63)
        status = await first.admin.status()
        assert all(status.handlers[0].id in relay.targets for relay in status.relays)
        assert "next" not in handler.calls

        handler.gate.set()
        await until_status(first, backlog=0)
        await until_slots(url, 32, 32)
    assert sorted(handler.calls) == sorted(["slow", "next", *KEYS])


def list_keys(slots, count):
    """Return keys whose jobs are in these slots."""
    keys = (f"key-{number}" for number in range(10_000))
    return list(islice((key for key in keys if crc32(key.encode()) % 64 in slots), count))


@asynccontextmanager
async def run_beside_a_slow_job(url, handler):
    """Run ``handler`` in the upper slots, while a slow job occupies the lower slots' worker."""
    first = make_bus(url, "item*")
    second = make_bus(url, "item*")
    slow = Handler(first, pattern="item*")
    second.subscribe("item*", handler, name="work", concurrency=1, timeout=0.3)
    async with first:
        await until_slots(url, 64)
        async with second:
            await until_slots(url, 32, 32)
            await first.publish(item("slow"), key=list_keys([0], 1)[0])
            await until(lambda: slow.calls)
            try:
                yield second
            finally:
                slow.gate.set()


@postgres_only
@pytest.mark.parametrize("fault", ["error", "timeout", "undecodable"])
async def test_a_failure_returns_the_slots_that_were_taken_over(url, fault):
    async def handler(order: Order):
        if order.name == "error":
            raise ConnectionError
        if order.name == "timeout":
            await asyncio.Event().wait()

    (key,) = list_keys(UPPER, 1)
    failing = {} if fault == "undecodable" else {"name": fault}
    async with run_beside_a_slow_job(url, handler) as bus:
        await bus.publish(Order("fine"), key=key)
        await until_slots(url, 1, 63)
        await bus.publish(RawEvent("item.ordered", failing), key=key)
        await until_slots(url, 32, 32)


@postgres_only
async def test_a_takeover_needs_a_success_and_eight_after_a_failure(url):
    calls = []

    async def handler(data):
        calls.append(data)
        if data == "error":
            raise ConnectionError

    (key,) = list_keys(UPPER, 1)
    async with run_beside_a_slow_job(url, handler) as bus:
        for batch in [], ["error", *["fine"] * 7]:
            for data in batch:
                await bus.publish(item(data), key=key)
            await until(lambda batch=batch: calls == batch)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(until_slots(url, 1, 63), 2.5)
        await bus.publish(item("fine"), key=key)
        await until_slots(url, 1, 63)


@postgres_only
async def test_a_failure_stops_the_jobs_that_were_read_ahead_from_other_slots(url):
    calls = []

    async def handler(data):
        calls.append(data)
        if data == "error":
            raise ConnectionError

    async with run_beside_a_slow_job(url, handler) as bus:
        await bus.publish(item("fine"), key=list_keys(UPPER, 1)[0])
        await until_slots(url, 1, 63)
        await bus.publish_batch([item("error")] * 20, key=list_keys([1], 1)[0])
        await until(lambda: "error" in calls)
        await until_slots(url, 32, 32)
        assert calls == ["fine", "error"]


@sqlite_only
async def test_a_directly_published_event_also_occupies_a_call(url):
    routes = [Route("item", ["outbox", "memory"]), Route("item.direct", ["memory"])]
    first, second = (EventBus(transports=[OutboxTransport(url)], routes=routes) for _ in range(2))
    handler = Handler(first, second, pattern="item*")
    async with first, second:
        await until_slots(url, 32, 32)
        for key in KEYS:  # only a worker that has finished a job takes slots over
            await first.publish(item(key), key=key)
        await until(lambda: len(handler.calls) == len(KEYS))
        await first.publish(RawEvent("item.direct", "slow"))
        await until_slots(url, 0, 64)
        handler.gate.set()
        await until_slots(url, 32, 32)


@sqlite_only
async def test_a_worker_with_a_second_call_keeps_its_share(url):
    first = make_bus(url)
    second = make_bus(url)
    handler = Handler(first, second, concurrency=2)
    async with first, second:
        await until_slots(url, 32, 32)
        for _ in range(5):
            await first.publish(item("slow"), key="large")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(until_slots(url, 1, 63), 3)
        handler.gate.set()


@sqlite_only
async def test_calls_are_still_counted_as_crashes_after_a_busy_worker_has_passed_them_on(url):
    first = make_bus(url)
    record(first, name="work", concurrency=1, hang=["slow"])
    second = make_bus(url)
    seen = record(second, name="work", concurrency=1, hang=KEYS)
    operator = make_bus(url, relay=False)
    async with first:
        (handler,) = (await until_status(first, lambda status: status.handlers)).handlers
    async with operator:
        await operator.publish(item("slow"), key="large")
        for key in KEYS:
            await operator.publish(item(key), key=key)
        slots = " ".join(map(str, range(64)))
        claim = f"'v1dead', '{handler.id}', '{slots}', 'member', ''"
        await sql(url, f"INSERT INTO tidegate_outbox_claim VALUES ({claim})")

        async def count_suspects():
            return len(await sql(url, "SELECT id FROM tidegate_outbox_job WHERE crashes = 1"))

        async with make_bus(url):  # turns the rows into jobs
            await until_status(operator, queued=len(KEYS) + 1)
        await first.start()
        try:
            await until(count_suspects)
            await asyncio.sleep(0.2)  # `first` is busy before it sees `second`
            await second.start()
            await until(lambda: seen)
            assert await count_suspects() == 2
        finally:
            for bus in first, second:
                with suppress(ShutdownTimeout):
                    await bus.stop(0.1)


@sqlite_only
async def test_a_suspect_that_was_passed_on_keeps_the_crash_count_of_its_new_worker(url):
    first = make_bus(url)
    second = make_bus(url)
    operator = make_bus(url, relay=False)
    blocker = Handler(first)
    async with make_bus(url) as earlier:
        for name in "work", "other":
            record(earlier, name=name)
        await until_status(earlier, lambda status: len(status.handlers) == 2)
    async with operator, make_bus(url):  # turns the row into jobs
        await operator.publish(item("slow"), key=list_keys(UPPER, 1)[0])
        await until_status(operator, queued=2)
    await sql(url, "UPDATE tidegate_outbox_job SET crashes = 1")

    async def list_counts():
        return [count for (count,) in await sql(url, "SELECT crashes FROM tidegate_outbox_job")]

    other = Handler()
    second.subscribe("item", other.handle, name="other", concurrency=1)
    async with first:
        await until(lambda: blocker.calls)
        # Suspects take turns, so this handler's job waits behind the running one.
        first.subscribe("item", other.handle, name="other", concurrency=1)
        await until_slots(url, 64, 64)
        async with second:
            await until(lambda: other.calls)
            blocker.gate.set()
            await first.publish(item("quick"), key=list_keys([0], 1)[0])
            await until_slots(url, 64, 63, 1)  # `first` has dropped its copy of the job
            counts = await list_counts()
            other.gate.set()
    assert counts == [2]
    assert other.calls == ["slow", "quick"]
