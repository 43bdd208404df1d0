"""Redis Streams across restores, failovers, restarts and memory pressure."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.events.transports.durable.support import (
    RedisBackend,
    drained,
    groups,
    item,
    make_bus,
    record,
    until,
)
from tests.support.redis_servers import redis_sentinel
from tidegate.checkpoints import Append, Checkpoint
from tidegate.events import RawEvent, Retry, TransportUnavailable
from tidegate.events.codec import decode
from tidegate.events.transports.base import Frame
from tidegate.events.transports.relay_target import Entry

STREAM = "tidegate:events:item"
MIB = 2**20


@pytest.mark.parametrize("count", [0, 1200])
async def test_restore_rewinds_checkpoint_and_entries_together(redis, count):
    async with make_bus(redis) as bus:
        target = bus.transports[redis.name]
        await bus.publish(item(1))
        redis.server.command("SAVE")
        envelope = decode(redis.server.command("XRANGE", STREAM, "-", "+")[0][1][1])
        (first,) = await target.read_checkpoints("s")
        entries = [Entry(Frame(envelope, b"1"))] * count
        assert await target.append("s", [Append(entries, 0, first, "next")]) == [[None] * count]
        (refused,) = await target.append("s", [Append(entries, 0, first, "stale")])
        assert list(map(type, refused)) == [TransportUnavailable] * count
        assert redis.server.command("XLEN", STREAM) == 1 + count
        assert await target.read_checkpoints("s") == [Checkpoint(first.store, "next")]
        await asyncio.to_thread(redis.server.restart)
        assert await target.read_checkpoints("s") == [first]


@pytest.mark.parametrize("group_survives", [True, False])
async def test_a_worker_misses_nothing_when_a_restore_rewinds_ids(redis, group_survives):
    """An id in the future has the effect of a server whose clock is behind."""
    seen, gate = set(), asyncio.Event()

    async def handler(data):
        seen.add(data)
        if data == "running":
            await gate.wait()

    async def publish_new():
        async with make_bus(redis) as publisher:
            for n in range(30):
                await publisher.publish(item(n))

    def restore():
        redis.server.restart()
        asyncio.run(publish_new())

    async with make_bus(redis) as bus:
        await bus.publish(item("old"))
        redis.server.command("XSETID", STREAM, f"{10**13}-0")
        if group_survives:
            redis.server.command("XGROUP", "CREATE", STREAM, "g", 0)
        redis.server.command("SAVE")
        bus.subscribe("item", handler, group="g")
        for _ in range(5):
            await bus.publish(item("lost"))
        await until(lambda: "lost" in seen)
        await drained(bus)
        await bus.publish(item("running"))
        await until(lambda: "running" in seen)
        with ThreadPoolExecutor() as pool:  # blocks the worker, so it sees no state in between
            pool.submit(restore).result()
        await until(lambda: any(row[5] for row in redis.server.command("XINFO", "GROUPS", STREAM)))
        gate.set()
        await until(lambda: seen >= set(range(30)))


@pytest.mark.backends
async def test_worker_disconnects_from_a_writable_old_primary():
    with redis_sentinel() as server:
        bus = make_bus(RedisBackend(server))
        seen = record(bus)
        async with bus:
            server.primary.command("ACL", "SETUSER", "default", "-slaveof", "-replicaof", "-client")
            await asyncio.to_thread(server.promote)
            async with make_bus(RedisBackend(server)) as publisher:
                await publisher.publish(item(1))
            await until(lambda: seen)
            await bus.publish(item(2))
            assert server.primary.command("XLEN", STREAM) == 2


async def test_retry_delays_and_attempts_survive_restarts(redis):
    calls = []

    async def handler(data):
        calls.append(data)
        if data == "failing":
            raise ValueError

    for n in range(3):
        bus = make_bus(redis)
        bus.subscribe("item", handler, group="g", retry=Retry(attempts=2, base=600, cap=600))
        if n == 2:
            assert calls == ["failing", 0, 1]
            (member,) = redis.server.command("ZRANGE", "tidegate:events::retries", 0, -1)
            redis.server.command("ZINCRBY", "tidegate:events::retries", -900_000, member)
        async with bus:
            await bus.publish_batch(map(item, [n] if n else ["failing", 0]))
            await until(bus.dlq.list if n == 2 else lambda n=n: n in calls)
    assert calls.count("failing") == 2
    assert not redis.server.command("EXISTS", "tidegate:events::retries")


@pytest.mark.parametrize("cause", ["age", "memory"])
async def test_only_entries_that_every_group_acknowledged_are_trimmed(redis, cause):
    command = redis.server.command
    async with make_bus(redis, max_age=0.05 * (cause == "age")) as bus:
        await bus.publish_batch([RawEvent("groupless", 0), *map(item, range(10))])
        command("XGROUP", "CREATE", STREAM, "slow", 0)
        command("XGROUP", "CREATE", STREAM, "fast", "$")
        read = command("XREADGROUP", "GROUP", "slow", "c", "COUNT", 5, "STREAMS", STREAM, ">")
        command("XACK", STREAM, "slow", *(entry[0] for entry in read[0][1][:3]))
        command("CONFIG", "SET", "maxmemory", int(cause == "memory"))
        await until(lambda: command("XLEN", STREAM) < 10)
    assert (command("XLEN", STREAM), command("XLEN", "tidegate:events:groupless")) == (7, 1)


async def test_memory_pressure_trims_nothing_if_trimming_is_off(redis):
    command = redis.server.command
    async with make_bus(redis, max_len_approx=0) as bus:
        await bus.publish_batch(map(item, range(10)))
        command("XGROUP", "CREATE", STREAM, "g", "$")
        command("CONFIG", "SET", "maxmemory", 1)
        with pytest.raises(TransportUnavailable, match="maxmemory"):
            await bus.publish(item(10))
    assert command("XLEN", STREAM) == 10


@pytest.mark.parametrize("stop_recorded", [True, False])
async def test_a_stopped_group_is_removed_with_its_unread_count(redis, caplog, stop_recorded):
    bus = make_bus(redis)
    bus.subscribe("item", lambda data: 1 / data, group="retired", retry=Retry(base=600))
    async with bus:
        await bus.publish(item(0))
        await until(lambda: redis.server.command("XPENDING", STREAM, "retired")[0])
    async with make_bus(redis) as bus:
        await bus.publish(item(1))
    if not stop_recorded:
        redis.server.command("DEL", "tidegate:events::stopped")
    settings = {"idle_group_retention": 0.2, "idle_group_sweep_interval": 0.1}
    async with make_bus(redis, block_timeout=0.05, **settings) as bus:
        await until(lambda: f"'retired' from {STREAM}, with 2 unread" in caplog.text)
        assert not await groups(bus)


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


SOAK_SECONDS = float(os.environ.get("TIDEGATE_SOAK_SECONDS", "600"))
SOAK = pytest.param(
    32, SOAK_SECONDS, marks=[pytest.mark.long, pytest.mark.timeout(SOAK_SECONDS + 300)]
)


@pytest.mark.parametrize(("megabytes", "seconds"), [(5, 0), SOAK])
async def test_trimming_lets_throughput_exceed_maxmemory(redis, megabytes, seconds):
    redis.server.command("CONFIG", "SET", "maxmemory", megabytes * MIB)
    bus, handled, memory = make_bus(redis), asyncio.Queue(), []

    @bus.on("item", group="g")
    async def handler(data):
        handled.put_nowait(data[0])

    rounds, started = 12 * megabytes * MIB // 200_000, time.monotonic()
    async with bus:
        for n in range(rounds):
            numbers = range(20 * n, 20 * n + 20)
            await bus.publish_batch([item([number, "x" * 10_000]) for number in numbers], key="k")
            async with asyncio.timeout(40):
                assert [await handled.get() for _ in numbers] == list(numbers)
            await asyncio.sleep(started + seconds * n / rounds - time.monotonic())
            memory.append(resident_bytes())
    growth = max(memory[rounds // 4 :]) - memory[rounds // 4]
    print(f"Moved {rounds * 0.2:.0f} MB. Memory grew by {growth / MIB:.1f} MiB.")  # noqa: T201
    assert growth < 16 * MIB
