"""Warnings about Redis settings that share or skip events, and their remedies."""

import asyncio
import re
import shlex

import pytest

from tests.events.transports.durable.support import item, make_bus, record, until
from tidegate.errors import InvalidConfig
from tidegate.events import RawEvent


def test_a_url_prefix_needs_a_stream_prefix(redis):
    with pytest.raises(InvalidConfig, match=r'stream_prefix.*"staging:events:"'):
        make_bus(redis, {"redis": {"url": redis.server.url + "?prefix=staging:"}})


@pytest.mark.parametrize(
    ("query", "options"),
    [("", {}), ("?prefix=tidegate:", {}), ("?prefix=shop:", {"stream_prefix": "tidegate:events:"})],
)
async def test_the_default_streams_stay_reachable(redis, query, options):
    async with make_bus(redis, {"redis": {"url": redis.server.url + query}}, **options) as bus:
        await bus.publish(item(1))
    assert redis.server.command("XLEN", "tidegate:events:item") == 1


async def test_stream_prefix_separates_buses(redis):
    events = {"redis": {"url": redis.server.url + "?prefix=staging:"}}
    staging = make_bus(redis, events, stream_prefix="staging:events:")
    seen = record(staging)
    async with make_bus(redis) as production, staging:
        await production.publish(item("real"))
        await staging.publish(item("test"))
        await until(lambda: seen)
    assert seen == ["test"]


def list_remedies(caplog):
    return [shlex.split(command) for command in re.findall(r"`(XGROUP SETID .*)`", caplog.text)]


async def publish(redis, *types, **settings):
    async with make_bus(redis, **settings) as bus:
        await bus.publish_batch([RawEvent(event_type, event_type) for event_type in types])


async def run_worker(redis, *patterns, start_id="$", expect=0):
    bus = make_bus(redis, start_id=start_id)
    seen = [record(bus, "my group", pattern) for pattern in patterns]
    async with bus:
        await until(lambda: len(seen[0]) >= expect)
    return seen[0]


async def test_a_new_group_skips_quietly_when_its_workers_start_together(redis, caplog):
    await publish(redis, *(f"order.type{number}" for number in range(50)))
    await asyncio.gather(*(run_worker(redis, "order.*") for _ in range(3)))
    await run_worker(redis, "order.*")
    assert list_remedies(caplog) == []


async def test_a_new_subscription_of_a_group_skips_quietly(redis, caplog):
    await publish(redis, "order.paid", "order.sent")
    await run_worker(redis, "order.paid")
    await publish(redis, "user.joined")
    await run_worker(redis, "order.*", "user.joined")
    assert list_remedies(caplog) == []


@pytest.mark.parametrize(
    ("earlier_type", "start_id"), [("order.paid", "$"), ("order.paid", "0"), ("unrelated", "$")]
)
async def test_a_type_that_appears_without_workers_is_reported(
    redis, caplog, earlier_type, start_id
):
    await run_worker(redis, earlier_type, start_id=start_id)
    await run_worker(redis, "order.*", start_id=start_id)
    await publish(redis, "order.refunded")
    assert await run_worker(redis, "order.*") == []
    redis.server.command(*list_remedies(caplog)[0])
    assert await run_worker(redis, "order.*", expect=1) == ["order.refunded"]
    assert len(list_remedies(caplog)) == 1


async def test_skipped_events_are_reported_if_redis_knows_only_the_script_that_joins(redis, caplog):
    redis.server.command("SCRIPT", "FLUSH")
    await run_worker(redis, "order.paid", start_id="0")
    await publish(redis, "order.refunded")
    await run_worker(redis, "order.*")
    assert [command[2] for command in list_remedies(caplog)] == ["tidegate:events:order.refunded"]


async def test_a_partition_that_appears_without_workers_is_reported(redis, caplog):
    await run_worker(redis, "item")
    await publish(redis, *["item"] * 60, partitions=2)
    await run_worker(redis, "item")
    assert list_remedies(caplog) == [["XGROUP", "SETID", "tidegate:events:item:1", "my group", "0"]]


async def test_a_group_that_starts_at_the_oldest_event_skips_nothing(redis, caplog):
    await run_worker(redis, "order.*", start_id="0")
    await publish(redis, "order.paid")
    assert await run_worker(redis, "order.*", start_id="0", expect=1) == ["order.paid"]
    assert list_remedies(caplog) == []


async def test_a_group_starts_and_is_swept_under_an_acl_that_lists_the_keys(redis):
    keys = "item", ":streams", ":checkpoints", ":retries", ":stopped", ":format", ":dead", ":wake:*"
    rules = [f"~tidegate:events:{key}" for key in keys]
    redis.server.command("ACL", "SETUSER", "default", "resetkeys", *rules)
    await run_worker(redis, "item")
    assert redis.server.command("HEXISTS", "tidegate:events::stopped", ":started my group")
    async with make_bus(
        redis, block_timeout=0.05, idle_group_retention=0.2, idle_group_sweep_interval=0.1
    ):
        await until(lambda: not redis.server.command("EXISTS", "tidegate:events::stopped"))


async def test_a_group_starts_under_an_acl_that_refuses_the_check_for_skipped_streams(redis):
    await run_worker(redis, "item")
    await publish(redis, "item")
    redis.server.command("ACL", "SETUSER", "default", "-hget")
    assert await run_worker(redis, "item", expect=1) == ["item"]


async def test_a_stream_of_another_group_is_reported_unless_it_is_empty(redis, caplog):
    await run_worker(redis, "order.*")
    other = make_bus(redis)
    record(other, "other", "order.paid")
    record(other, "other", "order.sent")
    async with other:
        await other.publish(RawEvent("order.paid", 1))
    await run_worker(redis, "order.*")
    assert [command[2] for command in list_remedies(caplog)] == ["tidegate:events:order.paid"]


async def test_a_new_group_skips_quietly_after_the_clock_was_set_back(redis, caplog):
    stream = "tidegate:events:order.paid"
    redis.server.command("XADD", stream, "99999999999999-0", "frame", "")
    redis.server.command("SADD", "tidegate:events::streams", stream)
    await run_worker(redis, "order.*")
    assert list_remedies(caplog) == []
