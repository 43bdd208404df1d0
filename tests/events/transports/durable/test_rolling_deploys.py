"""A worker with shorter timing settings joins workers that are alive."""

import asyncio

import msgspec
import pytest

from tests.events.transports.durable.support import drained, item, make_bus, record, until
from tidegate.backends.nats.connection import Connection, NatsUrl

STREAM = "tidegate:events:item"
ACK_WAIT = "tidegate.events.transports.jetstream.ack_wait"


def read_consumer(nats):
    return nats.server.api("CONSUMER.LIST.tidegate_events")["consumers"][0]


def read_ack_wait(nats):
    return read_consumer(nats)["config"]["ack_wait"] / 1e9


# On Redis, the next two tests cover the same guards in less time.
@pytest.mark.parametrize(
    "backend",
    [
        pytest.param("redis", marks=pytest.mark.long),
        pytest.param("nats", marks=pytest.mark.backends),
    ],
    indirect=True,
)
async def test_running_calls_stay_with_their_worker(backend):
    old = make_bus(backend, claim_idle=600)
    new = make_bus(backend, claim_idle=4, claim_interval=0.1, handler_timeout=0.1)
    started, may_finish = [], asyncio.Event()

    @old.on("item", group="g", concurrency=4)
    async def handler(data):
        started.append(data)
        await may_finish.wait()

    taken = record(new)
    async with old:
        await old.publish_batch(map(item, range(4)))
        await until(lambda: len(started) == 4)
        await asyncio.sleep(2)
        async with new:
            if backend.name == "jetstream":
                await until(lambda: read_ack_wait(backend) == 4)
            await asyncio.sleep(3)
            may_finish.set()
            await drained(new)
    assert (started, taken) == ([0, 1, 2, 3], [])


async def test_a_live_consumer_keeps_entries_that_it_does_not_renew(redis):
    old_worker = "tidegate-" + "0123456789abcdef" * 2
    read = ("XREADGROUP", "GROUP", "g", old_worker, "STREAMS", STREAM)
    async with make_bus(redis, claim_idle=0.05, claim_interval=0.05) as bus:
        await bus.publish(item(1))
        redis.server.command("XGROUP", "CREATE", STREAM, "g", 0)
        entry = redis.server.command(*read, ">")[0][1][0][0]
        seen = record(bus)
        for _ in range(4):
            redis.server.command(*read, entry)  # the heartbeat of 0.9.0
            await asyncio.sleep(0.2)
        assert seen == []
        await until(lambda: seen == [1])


async def test_held_entries_are_renewed_for_consumers_that_judge_by_them(redis):
    bus, gate = make_bus(redis, claim_idle=3600), asyncio.Event()
    bus.subscribe("item", gate.wait, group="g")

    def pending(idle=0):
        return redis.server.command("XPENDING", STREAM, "g", "IDLE", idle, "-", "+", 1)

    async with bus:
        await bus.publish(item(1))
        ((entry, owner, _, _),) = await until(pending)
        redis.server.command("XCLAIM", STREAM, "g", owner, 0, entry, "IDLE", 30_000, "JUSTID")
        await until(lambda: not pending(30_000))
        gate.set()


async def test_a_short_retention_keeps_the_group_of_a_live_worker(redis, caplog):
    old = make_bus(redis, block_timeout=0.8)
    record(old)
    timers = {"idle_group_retention": 0.2, "idle_group_sweep_interval": 0.05}
    async with old, make_bus(redis, block_timeout=0.05, **timers):
        await asyncio.sleep(2)
    assert "Removed the idle" not in caplog.text


@pytest.mark.backends
async def test_a_lone_worker_applies_its_claim_idle_at_the_start(nats, monkeypatch):
    monkeypatch.setattr(f"{ACK_WAIT}._PROBE_TIMEOUT", 30)  # a late response counts as a worker
    for seconds in 60, 5, 30:
        bus = make_bus(nats, claim_idle=seconds)
        record(bus)
        async with bus:
            assert read_ack_wait(nats) == seconds


@pytest.mark.backends
async def test_a_shorter_claim_idle_is_announced_in_three_fields(nats, monkeypatch):
    monkeypatch.setattr(f"{ACK_WAIT}._NOTICE_SECONDS", 0.1)
    first, second = make_bus(nats, claim_idle=60), make_bus(nats, claim_idle=5)
    record(first)
    record(second)
    observer = Connection(NatsUrl.parse(nats.server.url), 30)
    notices = []

    async def note(message):
        notices.append(msgspec.msgpack.decode(message.data))

    async with first:
        consumer = read_consumer(nats)
        await observer.open()
        try:
            await observer.subscribe(f"tidegate.held.v1.{consumer['name']}", note)
            await observer.ping()
            async with second:
                await until(lambda: notices and read_ack_wait(nats) == 5)
        finally:
            await observer.close()
    assert notices == [[consumer["config"]["metadata"]["instance"], 5.0, None]]
