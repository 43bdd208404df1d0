"""Waiting retries and many event types do not hold up other events, or else are reported."""

import asyncio
import re

import pytest

from tests.events.transports.durable.support import drained, groups, item, make_bus, record, until
from tidegate.events import RawEvent, Retry

STALL_WARNING = "reads no new events"


class Worker:
    """A bus whose handler fails on "bad" and waits on "slow", until `recovered` is set."""

    def __init__(self, backend, pattern="item", delay=3600, **settings):
        self.bus = make_bus(backend, **settings)
        self.seen = []
        self.failures = 0
        self.recovered = asyncio.Event()
        retry = Retry(attempts=None, base=delay, cap=delay)
        self.bus.subscribe(pattern, self.handle, group="g", concurrency=4, retry=retry)

    async def handle(self, data):
        if str(data).startswith("bad") and not self.recovered.is_set():
            self.failures += 1
            raise ConnectionError
        if data == "slow":
            await self.recovered.wait()
        self.seen.append(data)

    def list_causes(self):
        return [fault.cause for fault in self.bus.inspector.health.faults(include_stalled=True)]


@pytest.fixture
def _small_buffer(monkeypatch):
    monkeypatch.setattr("tidegate.events.consume.consumer._MAX_MESSAGES", 40)
    monkeypatch.setattr("tidegate.events.consume.consumer._MAX_BYTES", 100_000)


@pytest.fixture
def _quick_reports(monkeypatch):
    monkeypatch.setattr("tidegate.events.consume.consumer._STALL_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr("tidegate.events.consume.handler_health._STALL_SECONDS", 0.05)
    monkeypatch.setattr("tidegate.events.transports.redis_stream.reader._MAX_HEARTBEAT", 0.1)


async def until_pending(bus, count):
    async def has_enough():
        return sum(group["pending"] for group in await groups(bus)) >= count

    await until(has_enough)


@pytest.mark.usefixtures("_small_buffer", "_quick_reports")
async def test_a_slow_key_that_fills_the_buffer_is_no_stall(backend, caplog):
    worker = Worker(backend)
    async with worker.bus as bus:
        await bus.publish(item("bad"), key="other")
        await bus.publish_batch([item("slow")] * 60, key="k")
        await until_pending(bus, 44)
        await asyncio.sleep(0.8)
        assert worker.list_causes() == []
        worker.recovered.set()
    assert STALL_WARNING not in caplog.text


@pytest.mark.usefixtures("_small_buffer", "_quick_reports")
@pytest.mark.parametrize(
    ("data", "count", "key"),
    [("bad", 60, None), ("bad", 60, "k"), ("bad" * 10_000, 20, None)],
    ids=["retries", "one key", "bytes"],
)
async def test_a_stall_is_reported_until_it_ends(backend, caplog, data, count, key):
    worker = Worker(backend, delay=0.2)
    async with worker.bus as bus:
        await bus.publish_batch([item(data)] * count, key=key)
        await until(lambda: worker.list_causes() == ["waiting for retries"])
        assert STALL_WARNING in caplog.text
        assert bus.inspector.health.faults() == []  # applications decide their readiness by it
        worker.recovered.set()
        await until(lambda: len(worker.seen) == count and not worker.list_causes())


@pytest.mark.usefixtures("_small_buffer", "_quick_reports")
async def test_a_stall_is_reported_if_the_failing_key_is_spread_over_workers(backend, monkeypatch):
    monkeypatch.setattr("tidegate.events.transports.jetstream.subscription._MAX_PENDING", 40)
    first, second = Worker(backend), Worker(backend)
    async with first.bus as bus:
        await bus.publish(item("bad"), key="k")
        await until(lambda: first.failures)
        # Another worker holds the key's second event, so the first cannot buffer the later ones.
        async with second.bus:
            for count in range(2, 32):
                await bus.publish(item(count), key="k")
                await until_pending(bus, count)
            await bus.publish_batch(map(item, range(200)), key="k")
            await until(lambda: first.list_causes() == ["waiting for retries"])


@pytest.mark.backends
async def test_keys_continue_in_order_beyond_the_subjects_that_workers_remember(nats, monkeypatch):
    monkeypatch.setattr("tidegate.events.transports.jetstream.ordering._MAX_SUBJECTS", 10)
    first, second = Worker(nats), Worker(nats)
    seen = second.seen = first.seen
    async with first.bus as bus, second.bus:
        await bus.publish_batch([item("bad"), item("behind")], key="failing")
        for number in range(3):
            for key in range(60):
                await bus.publish(item([key, number]), key=str(key))
        await until(lambda: len(seen) >= 180)
    assert sorted(seen, key=lambda data: data[0]) == [[k, n] for k in range(60) for n in range(3)]


def count_calls(redis, command):
    stats = redis.server.command("INFO", "commandstats").decode()
    return sum(map(int, re.findall(rf"cmdstat_{command}:calls=(\d+)", stats)))


@pytest.mark.parametrize(("data", "partitions"), [("good", 1), ("good", 2), ("bad", 1)])
async def test_streams_without_work_share_one_heartbeat(redis, data, partitions):
    types = 100
    worker = Worker(redis, "*", block_timeout=0.1, claim_interval=3600, partitions=partitions)
    async with worker.bus as bus:
        await bus.publish_batch(RawEvent(f"type{number}", data) for number in range(types))
        await until(lambda: len(worker.seen) + worker.failures == types)

        async def is_cheap():
            # A heartbeat lists the consumers of each stream.
            redis.server.command("CONFIG", "RESETSTAT")
            await until(lambda: count_calls(redis, r"xinfo\|consumers") >= 5 * types)
            return count_calls(redis, "eval(?:sha)?") < types

        await until(is_cheap)


async def test_blocked_streams_do_not_slow_a_backlog(redis, monkeypatch):
    # As on a distant Redis, each blocked stream is due again when a round ends.
    monkeypatch.setattr("tidegate.events.transports.redis_stream.reader._MAX_RECHECK", 0)
    monkeypatch.setattr("tidegate.events.consume.consumer._MAX_PREFETCH", 8)
    types = 200
    async with make_bus(redis) as bus:
        for _ in range(2):
            await bus.publish_batch((RawEvent(f"type{n}", 0) for n in range(types)), key="k")
    for stream in redis.server.command("SMEMBERS", "tidegate:events::streams"):
        redis.server.command("XGROUP", "CREATE", stream, "g", 0)
        redis.server.command("XREADGROUP", "GROUP", "g", "peer", "COUNT", 1, "STREAMS", stream, ">")
    bus = make_bus(redis, claim_idle=3600, claim_interval=3600)
    scripts = []

    async def handler(data):
        if data in (80, 240):
            scripts.append(count_calls(redis, "eval(?:sha)?"))

    bus.subscribe("*", handler, group="g")
    async with bus:
        await until_pending(bus, 2 * types)
        await bus.publish_batch(map(item, range(241)))
        await until(lambda: len(scripts) == 2)
    reads = 160 / 8
    assert scripts[1] - scripts[0] < reads * types / 4


async def test_a_heartbeat_finds_entries_that_the_blocking_read_has_missed(redis, monkeypatch):
    async def hang(*_):
        await asyncio.Event().wait()

    store = "tidegate.events.transports.redis_stream.store.RedisStreamStore"
    monkeypatch.setattr(f"{store}.wait_for_entries", hang)
    bus = make_bus(redis, block_timeout=0.1)
    seen = record(bus)
    async with bus:
        for number in range(3):
            await bus.publish(item(number))
            await drained(bus)
    assert seen == [0, 1, 2]
