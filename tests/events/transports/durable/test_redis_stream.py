"""Reclaiming, trimming, sweeping and topologies of the Redis Streams transport."""

import asyncio
import enum

import pytest

from tests.events.outbox.support import sql
from tests.events.transports.durable.support import (
    FAST,
    RedisBackend,
    drained,
    groups,
    item,
    make_bus,
    record,
    until,
)
from tests.support.redis_servers import redis_cluster, redis_sentinel
from tidegate.events import EventBusError, InvalidConfig, RawEvent, Retry, TransportUnavailable
from tidegate.testing import check_transport

STREAM = "tidegate:events:item"


def read_as_peer(redis, group="g", count=1):
    redis.server.command("XGROUP", "CREATE", STREAM, group, 0)
    read = ("XREADGROUP", "GROUP", group, "peer", "COUNT", count, "STREAMS", STREAM, ">")
    return [entry[0] for entry in redis.server.command(*read)[0][1]]


def let_peer_die(redis, *ids):
    redis.server.command("XCLAIM", STREAM, "g", "peer", 0, *ids, "IDLE", 100_000, "JUSTID")


async def test_an_event_behind_an_oversized_one_is_told_the_cause(redis):
    redis.server.command("CONFIG", "SET", "proto-max-bulk-len", "1mb")
    large, small = item("x" * (2**20 - 2)), item(1)
    async with make_bus(redis) as bus:
        with pytest.raises(EventBusError) as keyed:
            await bus.publish_batch([small, large, small], key="k")
        with pytest.raises(EventBusError) as unkeyed:
            await bus.publish_batch([large, small])
    before, oversized, behind = (results[0].error for results in keyed.value.results)
    assert before is None
    assert "proto-max-bulk-len" in str(oversized)
    assert "an earlier event with the same key" in str(behind)
    assert "bytes" not in str(behind)
    assert unkeyed.value.results[1][0].accepted
    assert redis.server.command("XLEN", STREAM) == 2


async def test_dead_consumer_blocks_only_its_keys_until_reclaimed(redis):
    seen = []

    async def handler(data):
        if data == "failing":
            raise ValueError
        seen.append(data)

    async with make_bus(redis, claim_interval=0.05, claim_batch_size=2) as bus:
        await bus.publish_batch(map(item, range(8)), key="a")
        ids = read_as_peer(redis, count=5)
        await bus.publish_batch([item("failing")] * 100)
        await bus.publish(item("free"), key="b")
        bus.subscribe("item", handler, group="g", retry=Retry(base=600))
        await until(lambda: seen)
        assert seen == ["free"]
        let_peer_die(redis, *ids)
        await until(lambda: seen == ["free", *range(8)])


async def test_events_of_a_crashed_consumer_run_alone_after_the_inbox_wait(
    redis, sqlite_url, caplog
):
    under_suspicion = []

    async def handler():
        await asyncio.sleep(0.05)
        pending = redis.server.command("XPENDING", STREAM, "g", "-", "+", 9)
        under_suspicion.append(sum(row[3] > 2 for row in pending))

    async with make_bus(redis, {"database": {"url": sqlite_url}}) as bus:
        for name in "abc":
            await bus.publish(item(name), id=name)
            row = f"'{name}', 'g', 'processing', 'peer', '2999-01-01 00:00:00'"
            await sql(sqlite_url, f"INSERT INTO tidegate_inbox VALUES ({row})")
        let_peer_die(redis, *read_as_peer(redis, count=3), "RETRYCOUNT", 2)
        bus.subscribe("item", handler, group="g", concurrency=3)
        await until(lambda: "being handled elsewhere" in caplog.text)
        await sql(sqlite_url, "DELETE FROM tidegate_inbox")
        await drained(bus)
    assert under_suspicion == [1, 1, 1]


async def test_trimming_keeps_what_a_group_was_set_to_replay(redis):
    async with make_bus(redis, max_len_approx=0) as bus:
        await bus.publish_batch(map(item, range(300)))
    redis.server.command("XACK", STREAM, "g", *read_as_peer(redis, count=300)[:-1])
    redis.server.command("XGROUP", "SETID", STREAM, "g", 0)
    async with make_bus(redis, max_len_approx=10) as bus:
        await bus.publish(item(300))
    assert redis.server.command("XLEN", STREAM) == 301


async def test_heartbeats_keep_a_long_handler_from_being_reclaimed(redis):
    bus, gate = make_bus(redis, claim_idle=600, block_timeout=0.05), asyncio.Event()
    bus.subscribe("item", gate.wait, group="g")

    def pending(idle=0):
        return redis.server.command("XPENDING", STREAM, "g", "IDLE", idle, "-", "+", 1)

    async with bus:
        await bus.publish(item(1))
        ((entry, owner, _, _),) = await until(pending)
        redis.server.command("XCLAIM", STREAM, "g", owner, 0, entry, "IDLE", 300_000, "JUSTID")
        await until(lambda: not pending(300_000))
        assert pending()[0][1::2] == [owner, 1]
        gate.set()


async def test_trimming_waits_for_the_slowest_group(redis, caplog):
    async with make_bus(redis, max_len_approx=100) as bus:
        await bus.publish(item(0))
        let_peer_die(redis, *read_as_peer(redis))
        await bus.publish_batch(map(item, range(1, 1000)))
        assert "until the group 'g' catches up" in caplog.text
        assert bus.transports[redis.name].readings()["event_streams_over_limit"] == 1
        seen = record(bus)
        await until(lambda: seen == list(range(1000)))
        await until(lambda: 100 <= redis.server.command("XLEN", STREAM) <= 200)


def fill_stream(redis, entries):
    script = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'frame', n) end"
    redis.server.command("EVAL", script, 1, STREAM, entries)


async def test_a_stream_at_the_default_limit_rarely_queries_its_groups(redis, caplog):
    fill_stream(redis, 100_000)
    redis.server.command("XGROUP", "CREATE", STREAM, "g", "$")
    async with make_bus(redis) as bus:
        for number in range(250):
            await bus.publish(item(number))
    statistics = redis.server.command("INFO", "commandstats").decode()
    assert "cmdstat_xpending:calls=2," in statistics
    assert 100_000 <= redis.server.command("XLEN", STREAM) <= 100_100
    assert "exceeds max_len_approx" not in caplog.text


async def test_a_small_limit_holds_for_large_events(redis):
    async with make_bus(redis, max_len_approx=10) as bus:
        for _ in range(15):
            await bus.publish(item("x" * 10_000))
            assert redis.server.command("XLEN", STREAM) <= 10


async def test_a_slow_group_is_reported_soon_after_a_large_limit(redis, caplog):
    fill_stream(redis, 20_099)
    redis.server.command("XGROUP", "CREATE", STREAM, "g", 0)
    async with make_bus(redis, max_len_approx=20_000) as bus:
        await bus.publish(item(1))
        assert "exceeds max_len_approx" not in caplog.text
        await bus.publish(item(2))
        assert "until the group 'g' catches up" in caplog.text
    assert redis.server.command("XLEN", STREAM) == 20_101


async def test_only_orphan_groups_are_swept(redis):
    settings = {"idle_group_retention": 0.2, "idle_group_sweep_interval": 0.1}
    with pytest.raises(InvalidConfig, match="three times block_timeout"):
        make_bus(redis, **settings)
    bus = make_bus(redis, block_timeout=0.05, **settings)
    record(bus, "active")
    async with bus:
        await bus.publish(item(0))
        read_as_peer(redis, "pending")
        redis.server.command("XGROUP", "CREATE", STREAM, "new", 0)
        redis.server.command("XACK", STREAM, "orphan", *read_as_peer(redis, "orphan"))
        await until(lambda: len(redis.server.command("XINFO", "GROUPS", STREAM)) < 4)
        assert [group["name"] for group in await groups(bus)] == ["active", "new", "pending"]


async def test_start_id_skips_history_but_not_new_types_or_partitions(redis):
    bus = make_bus(redis, start_id="$")
    seen = record(bus, pattern="item*")
    async with make_bus(redis, partitions=4) as publisher:
        await publisher.publish(item(-1))
        async with bus:
            await publisher.publish_batch([*map(item, range(20)), RawEvent("item.new", 20)])
            await until(lambda: sorted(seen) == list(range(21)))


async def test_setid_replays_a_group(redis):
    bus = make_bus(redis, block_timeout=0.05)
    seen = record(bus)
    async with bus:
        await bus.publish(item(1))
        await drained(bus)
        redis.server.command("XGROUP", "SETID", STREAM, "g", 0)
        await until(lambda: seen == [1, 1])


async def test_a_broken_stream_rejects_only_the_rest_of_its_key(redis):
    async with make_bus(redis) as bus:
        await bus.publish(RawEvent("broken", 0))
        redis.server.command("SET", "tidegate:events:broken", "x")
        for key, accepted in (("k", [True, False, False]), (None, [True, False, True])):
            with pytest.raises(EventBusError, match="WRONGTYPE") as caught:
                await bus.publish_batch([item(1), RawEvent("broken", 2), item(3)], key=key)
            assert [result.accepted for (result,) in caught.value.results] == accepted
        broken, intact = await bus.stream_inspector.streams()
    assert "WRONGTYPE" in broken["error"]
    assert intact == {"stream": STREAM, "length": 3, "groups": []}


async def test_a_full_redis_rejects_publishes_and_can_still_be_drained(redis):
    async with make_bus(redis) as bus:
        await bus.publish(item(1))
        redis.server.command("XGROUP", "CREATE", STREAM, "g", 0)
        redis.server.command("CONFIG", "SET", "maxmemory", 1)
        with pytest.raises(TransportUnavailable, match="OOM"):
            await bus.publish(item(2))
    seen = record(bus := make_bus(redis))
    async with bus:
        await drained(bus)
    assert seen == [1]


async def test_a_key_stays_blocked_while_its_dead_letter_cannot_be_stored(redis, caplog):
    bus, seen = make_bus(redis), []
    bus.subscribe("item", lambda data: seen.append(1 / data), group="g", retry=FAST)
    redis.server.command("SET", "tidegate:events::dead", "x")
    async with bus:
        await bus.publish_batch([item(0), item(1)], key="k")
        await until(lambda: "WRONGTYPE" in caplog.text)
        assert not seen
        redis.server.command("DEL", "tidegate:events::dead")
        await until(lambda: seen)
        assert [letter.attempts for letter in await bus.dlq.list()] == [3]


async def test_a_slow_handler_leaves_the_backlog_in_redis(redis):
    bus, gate = make_bus(redis), asyncio.Event()
    bus.subscribe("item", gate.wait, group="g")
    async with bus:
        await bus.publish_batch(map(item, range(500)))
        await until(lambda: redis.server.command("XPENDING", STREAM, "g")[0])
        await asyncio.sleep(0.1)  # time to read too many
        assert (await groups(bus))[0]["pending"] <= 16
        gate.set()


async def test_a_newer_format_is_refused(redis):
    redis.server.command("SET", "tidegate:events::format", 2)
    with pytest.raises(InvalidConfig, match="Upgrade Tidegate"):
        await make_bus(redis).start()


@pytest.mark.backends
@pytest.mark.parametrize("deploy", [redis_sentinel, redis_cluster])
async def test_contract_on_other_topologies(deploy):
    with deploy() as server:
        await check_transport(lambda: make_bus(RedisBackend(server)).transports["redis_stream"])


@pytest.mark.backends
async def test_consumers_follow_a_sentinel_failover():
    with redis_sentinel() as server:
        async with make_bus(RedisBackend(server)) as bus:
            seen = record(bus)
            await bus.publish(item(1))
            await until(lambda: seen)
            await asyncio.to_thread(server.failover)
            async with make_bus(RedisBackend(server)) as publisher:
                await publisher.publish(item(2))
            await until(lambda: 2 in seen)


async def test_a_string_enum_names_a_group_by_its_value(redis):
    group = enum.Enum("Group", {"BILLING": "billing"}, type=str).BILLING
    seen = []

    async def handler(data):
        seen.append(data)

    async with make_bus(redis) as bus:
        await bus.publish(item(1))
        bus.subscribe("item", handler, group=group)
        await until(lambda: seen)
    assert [row[1] for row in redis.server.command("XINFO", "GROUPS", STREAM)] == [b"billing"]
