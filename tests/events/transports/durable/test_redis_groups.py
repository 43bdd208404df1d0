"""On Redis, `start_id` places only a new group. One that has run neither skips nor repeats."""

import asyncio
import re
import shlex
from collections import Counter

import pytest

from tests.events.transports.durable.support import (
    RedisBackend,
    drained,
    groups,
    make_bus,
    record,
    until,
)
from tests.support.redis_servers import redis_cluster
from tidegate.events import RawEvent, Retry
from tidegate.events.model.patterns import Pattern
from tidegate.events.transports.redis_stream.store import RedisStreamStore

PREFIX = "tidegate:events:"
STOPPED = f"{PREFIX}:stopped"
GROUP = "my group"
SWEEPS = {"block_timeout": 0.05, "idle_group_retention": 0.2, "idle_group_sweep_interval": 0.1}


async def ignore(data):
    pass


async def publish(redis, *types, **settings):
    async with make_bus(redis, **settings) as bus:
        await bus.publish_batch([RawEvent(event_type, event_type) for event_type in types])


async def run_worker(redis, *patterns, start_id="$", group=GROUP, **settings):
    """Return the types of the events that were waiting for the group."""
    bus = make_bus(redis, start_id=start_id, **settings)
    seen = [record(bus, group, pattern) for pattern in patterns]

    async def has_read_all():
        for info in await bus.stream_inspector.streams():
            newest = redis.server.command("XREVRANGE", info["stream"], "+", "-", "COUNT", 1)
            event_type = info["stream"].removeprefix(PREFIX).partition(":")[0]
            if newest and any(Pattern(pattern).matches(event_type) for pattern in patterns):
                (own,) = (found for found in info["groups"] if found["name"] == group)
                if own["pending"] or own["last_delivered_id"] != newest[0][0].decode():
                    return False
        return True

    async with bus:
        await until(has_read_all)
    return sorted(data for handled in seen for data in handled)


async def list_streams_of(redis, group=GROUP):
    async with make_bus(redis) as bus:
        streams = await bus.stream_inspector.streams()
    return [
        info["stream"].removeprefix(PREFIX)
        for info in streams
        if group in [found["name"] for found in info["groups"]]
    ]


async def test_a_new_group_skips_old_events_when_its_workers_start_together(redis):
    await publish(redis, *(f"order.type{number}" for number in range(50)), "user.joined")
    workers = [run_worker(redis, "order.*", "user.joined") for _ in range(3)]
    assert await asyncio.gather(*workers) == [[], [], []]


async def test_a_new_group_skips_old_events_after_the_clock_was_set_back(redis):
    redis.server.command("XADD", f"{PREFIX}order.paid", "99999999999999-0", "frame", "")
    await publish(redis, "order.paid")
    assert await run_worker(redis, "order.*") == []


@pytest.mark.parametrize("first", ["$", "0"])
@pytest.mark.parametrize("start_id", ["$", "0", "99999999999999-0"])
async def test_a_type_that_appears_without_workers_is_handled_once(redis, first, start_id):
    await run_worker(redis, "order.*", start_id=first)
    await publish(redis, "order.refunded")
    assert await run_worker(redis, "order.*", start_id=start_id) == ["order.refunded"]
    assert await run_worker(redis, "order.*", start_id=start_id) == []


async def test_a_partition_that_appears_without_workers_is_handled(redis):
    await run_worker(redis, "item")
    await publish(redis, *["item"] * 600, partitions=2, max_len_approx=10)
    assert len(await run_worker(redis, "item")) == 600


@pytest.mark.parametrize(("start_id", "refunds"), [("$", 2), ("0", 3)])
@pytest.mark.parametrize("patterns", [["order.*"], ["order.paid", "order.refunded"]])
async def test_a_wider_group_gets_the_events_since_its_start(redis, start_id, refunds, patterns):
    await publish(redis, "order.refunded")
    await run_worker(redis, "order.paid", start_id=start_id)
    await publish(redis, "order.paid", "order.refunded")
    assert await run_worker(redis, "order.paid", start_id=start_id) == ["order.paid"]
    await publish(redis, "order.paid", "order.refunded")
    expected = ["order.paid"] + ["order.refunded"] * refunds
    assert await run_worker(redis, *patterns, start_id=start_id) == expected


@pytest.mark.parametrize("has_first_start", [True, False])
async def test_a_group_of_an_earlier_release_skips_no_new_type(redis, has_first_start):
    await run_worker(redis, "order.paid")
    redis.server.command("HDEL", STOPPED, f":patterns {GROUP}")
    if not has_first_start:
        redis.server.command("HDEL", STOPPED, f":started {GROUP}")
    await publish(redis, "order.refunded")
    assert await run_worker(redis, "order.*") == ["order.refunded"]


@pytest.mark.parametrize("has_reader", [False, True])
async def test_trimming_spares_a_new_type_while_its_group_is_down(redis, has_reader):
    await run_worker(redis, "order.*")
    other = make_bus(redis, max_len_approx=10, max_age=0.01)
    seen = record(other, "other", "order.imported") if has_reader else range(600)
    async with other:
        await other.publish_batch([RawEvent("order.imported", "")] * 600)
        await until(lambda: len(seen) == 600)
        await other.publish(RawEvent("order.imported", ""))
    assert len(await run_worker(redis, "order.*")) == 601


async def test_trimming_spares_a_new_type_in_a_cluster():
    with redis_cluster() as cluster:
        redis = RedisBackend(cluster)
        bus = make_bus(redis)
        record(bus, GROUP, "order.*")
        async with bus:
            pass
        await publish(redis, "order.paid")
        await publish(redis, *["order.imported"] * 600, max_len_approx=10)
        bus = make_bus(redis)
        seen = record(bus, GROUP, "order.*")
        async with bus:
            await until(lambda: len(seen) == 601)


async def test_a_stopped_group_is_added_to_the_first_notification_of_a_dead_letter(redis):
    async def fail(data):
        raise ValueError(data)

    await run_worker(redis, "tidegate-dlq.*")
    await run_worker(redis, "*", group="audit")
    bus = make_bus(redis)
    bus.subscribe("item", fail, group="failing", retry=Retry(attempts=1))
    async with bus:
        await bus.publish(RawEvent("item", 1))
        await until(lambda: redis.server.command("EXISTS", f"{PREFIX}tidegate-dlq.item"))
    assert await list_streams_of(redis) == ["tidegate-dlq.item"]
    assert await list_streams_of(redis, "audit") == ["item"]


async def test_a_stopped_group_is_added_to_exactly_the_types_that_it_matches(redis):
    types = ["a", "a-b", "a.b", "a.b.c", "a.c", "a_b", "ab", "axb", "b.a"]
    patterns = ["*", "a*", "a.*", "a?b", "a-b", "a.[bx]", "a[^.]b", "a[a-c]", r"a[\-_]b", "*.*.*"]
    for pattern in patterns:
        await run_worker(redis, pattern, group=f"g{patterns.index(pattern)}")
    await publish(redis, *types)
    for number, pattern in enumerate(patterns):
        expected = list(filter(Pattern(pattern).matches, types))
        assert await list_streams_of(redis, f"g{number}") == expected, pattern


async def test_a_retired_group_stays_away_and_returns_as_a_new_one(redis):
    await publish(redis, "order.paid")
    await run_worker(redis, "order.*")
    redis.server.command("XGROUP", "DESTROY", f"{PREFIX}order.paid", GROUP)
    redis.server.command("HDEL", STOPPED, f":patterns {GROUP}")
    await publish(redis, "order.paid", "order.refunded")
    assert await list_streams_of(redis) == []
    assert await run_worker(redis, "order.*") == []
    await publish(redis, "order.sent")
    assert await list_streams_of(redis) == ["order.paid", "order.refunded", "order.sent"]


async def test_a_narrowed_group_keeps_its_other_patterns(redis):
    await publish(redis, "order.paid", "order.sent")
    await run_worker(redis, "order.*", "user.*")
    await run_worker(redis, "order.paid", "user.*")
    redis.server.command("XGROUP", "DESTROY", f"{PREFIX}order.sent", GROUP)
    await publish(redis, "order.refunded", "user.joined")
    assert await list_streams_of(redis) == ["order.paid", "user.joined"]


@pytest.mark.parametrize("narrow", ["order.paid", "order.p*"])
async def test_a_narrowed_pattern_is_not_added_to_new_types(redis, narrow):
    await run_worker(redis, "order.*", "user.*")
    await run_worker(redis, narrow)
    await publish(redis, "order.paid", "order.viewed", "user.joined")
    assert await list_streams_of(redis) == ["order.paid", "user.joined"]


async def test_a_wide_pattern_stays_beside_a_narrow_one_of_its_bus(redis):
    bus = make_bus(redis)
    for pattern in ("order.*", "order.paid"):
        bus.subscribe(pattern, ignore, group=GROUP)
    async with bus:
        pass
    await publish(redis, "order.viewed")
    assert await list_streams_of(redis) == ["order.paid", "order.viewed"]


async def test_a_group_that_is_destroyed_on_one_stream_keeps_its_pattern(redis):
    await publish(redis, "order.paid")
    await run_worker(redis, "order.*")
    redis.server.command("XGROUP", "DESTROY", f"{PREFIX}order.paid", GROUP)
    await publish(redis, "order.paid", "order.viewed")
    assert await list_streams_of(redis) == ["order.viewed"]


@pytest.mark.parametrize("has_run", [False, True])
async def test_a_type_that_appears_while_a_group_registers_is_handled(redis, monkeypatch, has_run):
    if has_run:
        await run_worker(redis, "user.joined")
    await publish(redis, "order.old")
    run = RedisStreamStore.run
    published = []

    async def publish_after_each_call(store, script, *args):
        result = await run(store, script, *args)
        if script == "register":
            published.append(f"order.type{len(published)}")
            await publish(redis, published[-1])
        return result

    with monkeypatch.context() as patch:
        patch.setattr(RedisStreamStore, "run", publish_after_each_call)
        seen = await run_worker(redis, "order.*")
    assert seen == ["order.old"] * has_run + published


async def test_a_purged_stream_keeps_all_its_stopped_groups(redis):
    await publish(redis, "order.paid")
    for group in "ab":
        await run_worker(redis, "order.*", group=group)
    redis.server.command("DEL", f"{PREFIX}order.paid")
    await publish(redis, "order.paid", "order.sent")
    for group in "ab":
        assert await list_streams_of(redis, group) == ["order.paid", "order.sent"]


@pytest.mark.parametrize("deletes_stream", [False, True])
async def test_the_commands_of_the_trim_warning_retire_a_pattern(redis, caplog, deletes_stream):
    await run_worker(redis, "order.*")
    await publish(redis, *["order.viewed"] * 600, max_len_approx=10)
    assert f"until the group '{GROUP}' catches up" in caplog.text
    for command in re.findall("`(.+?)`", caplog.text):
        redis.server.command(*shlex.split(command))
    if deletes_stream:
        redis.server.command("DEL", f"{PREFIX}order.viewed")
    await publish(redis, "order.viewed", "order.sent")
    assert await list_streams_of(redis) == []


async def test_a_worker_records_its_pattern_again_after_an_empty_restart(redis):
    bus = make_bus(redis, claim_interval=600)
    record(bus, GROUP, "order.*")
    async with bus:
        started = redis.server.command("HGET", STOPPED, f":started {GROUP}")
        await asyncio.to_thread(redis.server.restart)
        await until(lambda: redis.server.command("HGET", STOPPED, f":started {GROUP}") == started)
    await publish(redis, *["order.imported"] * 600, max_len_approx=10)
    assert len(await run_worker(redis, "order.*")) == 600


async def test_a_running_worker_restores_a_withdrawn_pattern(redis):
    bus = make_bus(redis, claim_interval=0.1)
    record(bus, GROUP, "order.*")
    async with bus:
        redis.server.command("HDEL", STOPPED, f":patterns {GROUP}")
        await until(lambda: redis.server.command("HEXISTS", STOPPED, f":patterns {GROUP}"))


async def test_a_new_type_lists_no_groups_of_other_streams(redis):
    await publish(redis, *(f"order.type{number}" for number in range(10)))
    bus = make_bus(redis)
    for number in range(5):
        record(bus, f"g{number}", "order.*")
    async with bus:
        pass
    redis.server.command("CONFIG", "RESETSTAT")
    await publish(redis, "order.sent")
    assert b"xinfo|groups" not in redis.server.command("INFO", "commandstats")


async def test_memory_is_checked_after_a_publish_and_not_in_each_idle_round(redis, monkeypatch):
    monkeypatch.setattr(
        "tidegate.events.transports.redis_stream.transport._IDLE_MEMORY_INTERVAL", 3600
    )

    calls = Counter()

    def count(method):
        return lambda store, name, *rest: calls.update([name]) or method(store, name, *rest)

    monkeypatch.setattr(RedisStreamStore, "call", count(RedisStreamStore.call))
    monkeypatch.setattr(RedisStreamStore, "run", count(RedisStreamStore.run))
    async with make_bus(redis) as bus:
        await until(lambda: calls["streams"] >= 3)
        assert calls["INFO"] == 1
        await bus.publish(RawEvent("item", 1))
        await until(lambda: calls["INFO"] == 2)


async def test_a_new_group_skips_the_old_events_of_other_partitions(redis):
    settings = {"stream_prefix": "a[1]*:"}
    await publish(redis, *["item"] * 40, "items", partitions=4, **settings)
    bus = make_bus(redis, start_id="$", **settings)
    seen = record(bus, GROUP)
    async with bus:
        assert len(await groups(bus)) == 4
        await drained(bus)
    assert seen == []


async def test_a_swept_group_stays_away(redis):
    await run_worker(redis, "order.*")
    await publish(redis, "order.paid")
    async with make_bus(redis, **SWEEPS) as bus:

        async def is_swept():
            return not await groups(bus)

        await until(is_swept)
    assert not redis.server.command("EXISTS", STOPPED)
    await publish(redis, "order.refunded")
    assert await list_streams_of(redis) == []
    assert await run_worker(redis, "order.*") == []


async def test_a_sweep_keeps_the_first_start_of_a_group_that_still_runs(redis):
    await publish(redis, "order.refunded")
    await run_worker(redis, "user.joined")
    bus = make_bus(redis, start_id="$", **SWEEPS)
    record(bus, GROUP, "order.paid")
    async with bus:
        await until(lambda: not redis.server.command("XINFO", "GROUPS", f"{PREFIX}user.joined"))
        await drained(bus)
    assert await run_worker(redis, "order.*") == []


async def test_a_group_starts_and_is_swept_under_an_acl_that_lists_the_keys(redis):
    keys = "item", ":streams", ":checkpoints", ":retries", ":stopped", ":format", ":dead", ":wake:*"
    rules = [f"~{PREFIX}{key}" for key in keys]
    redis.server.command("ACL", "SETUSER", "default", "resetkeys", *rules)
    await run_worker(redis, "item")
    await publish(redis, "item")
    assert redis.server.command("HEXISTS", STOPPED, f":started {GROUP}")
    async with make_bus(redis, **SWEEPS):
        await until(lambda: not redis.server.command("EXISTS", STOPPED))
