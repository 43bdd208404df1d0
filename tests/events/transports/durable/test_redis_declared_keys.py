"""Scripts touch only the keys that they declare, which ACLs and slot migrations rely on."""

import asyncio
import re
from types import SimpleNamespace

import pytest
from redis import Redis

from tests.events.transports.durable.support import RedisBackend, make_bus, record, until
from tests.support.manual import ROOT
from tests.support.redis_servers import HOST, redis_cluster, redis_server
from tidegate.errors import TransportUnavailable
from tidegate.events import RawEvent, Retry

PREFIX = "tidegate:events:"
MANUAL = (ROOT / "docs/operations/redis.md").read_text()
SHOP = re.search(r"^user shop .*", MANUAL, re.MULTILINE)[0]
UPKEEP = {
    "max_age": 0.1,
    "block_timeout": 0.05,
    "idle_group_retention": 0.2,
    "idle_group_sweep_interval": 0.1,
}


@pytest.fixture
def redis():
    with redis_server(SHOP) as server:
        yield RedisBackend(server)


def make_shop(redis, **settings):
    url = redis.server.url.replace("://", "://shop:PASSWORD@")
    return make_bus(RedisBackend(SimpleNamespace(url=url)), **settings)


async def fail(data):
    raise ValueError(data)


async def run_auditor(redis, *types):
    """Publish events, and wait until a group with all types has handled as many."""
    bus = make_bus(redis)
    seen = record(bus, "audit", "*")
    letters = record(bus, "audit", "tidegate-dlq.*")
    async with bus:
        await bus.publish_batch([RawEvent(event_type, event_type) for event_type in types])
        await until(lambda: len(seen + letters) >= len(types))


async def run_failing_shop(redis):
    shop = make_shop(redis)
    shop.subscribe("order.*", fail, group="shop", retry=Retry(attempts=1))
    async with shop:
        await shop.publish(RawEvent("order.paid", 1))
        await until(lambda: redis.server.command("XLEN", f"{PREFIX}:dead"))
        await until(lambda: not redis.server.command("XPENDING", f"{PREFIX}order.paid", "shop")[0])


async def test_a_service_needs_only_its_own_streams(redis):
    await run_auditor(redis, "user.joined")
    failing = make_bus(redis)
    failing.subscribe("user.joined", fail, group="users", retry=Retry(attempts=1))
    async with failing:
        await until(lambda: redis.server.command("XLEN", f"{PREFIX}:dead"))
    await run_auditor(redis, "user.left")
    redis.server.command("DEL", f"{PREFIX}:dead")

    await run_failing_shop(redis)
    assert redis.server.command("ACL", "LOG") == []
    for stream in ("order.paid", "tidegate-dlq.order.paid"):
        assert redis.server.command("XPENDING", PREFIX + stream, "audit")[0] == 0


async def test_a_dead_letter_is_stored_if_its_notification_is_denied(redis, caplog):
    redis.server.command("ACL", "SETUSER", "shop", "resetkeys", f"~{PREFIX}[:o]*")
    await run_failing_shop(redis)
    assert redis.server.command("XLEN", f"{PREFIX}:dead") == 1
    assert f"Let the user write to {PREFIX}tidegate-dlq.order.paid." in caplog.text


async def test_upkeep_skips_the_streams_of_other_services(redis, caplog):
    await run_auditor(redis, "account.opened", "order.paid")
    async with make_shop(redis, **UPKEEP):
        await until(lambda: not redis.server.command("XINFO", "GROUPS", f"{PREFIX}order.paid"))
    assert redis.server.command("XINFO", "GROUPS", f"{PREFIX}account.opened")
    assert "will retry" not in caplog.text


async def test_an_acl_error_in_a_script_keeps_its_reason(redis):
    redis.server.command("ACL", "SETUSER", "shop", "-hsetnx")
    with pytest.raises(TransportUnavailable, match=r"can't run this command|'hsetnx'") as raised:
        await make_shop(redis).start()
    assert "user_script" not in str(raised.value)


def find_undeclared_keys(server, monitor):
    """Return the commands that scripts have run on other keys than their own."""
    server.command("ECHO", "end")
    found, declared = [], set()
    while (words := (line := monitor.next_command())["command"].split()) != ["ECHO", "end"]:
        keys = [word for word in words if word.startswith(PREFIX)]
        if line["client_type"] != "lua":
            declared = set(keys)
        elif keys and keys[0] not in declared:  # no script has a command with several keys
            found.append(words)
    return found


async def test_scripts_touch_only_declared_keys(redis):
    client = Redis(HOST, redis.server.port, protocol=2, socket_timeout=30)
    with client, client.monitor() as monitor:
        async with make_bus(redis, partitions=2) as publisher:
            await publisher.publish_batch([RawEvent("user.joined", n) for n in range(20)])
        await run_auditor(redis, "user.left")
        await run_failing_shop(redis)
        exact = make_bus(redis, **UPKEEP)
        seen = record(exact, "exact", "user.joined")
        async with exact:
            await until(lambda: len(seen) == 20)
            await until(lambda: not redis.server.command("XINFO", "GROUPS", f"{PREFIX}user.left"))
        assert find_undeclared_keys(redis.server, monitor) == []


@pytest.mark.backends
async def test_a_wildcard_worker_starts_during_a_slot_migration():
    with redis_cluster() as cluster:
        redis = RedisBackend(cluster)
        async with make_bus(redis) as publisher:
            await publisher.publish(RawEvent("order.paid", 1))
        worker = make_bus(redis)
        stream = f"{{{PREFIX}}}order.paid"
        slot = cluster.primaries[0].command("CLUSTER", "KEYSLOT", stream)
        source = cluster.owner(slot)
        target = cluster.primaries[cluster.primaries.index(source) - 1]
        source_id, target_id = (each.command("CLUSTER", "MYID") for each in (source, target))
        # A script waits for a missing key, so this creates the last of those that all scripts use.
        source.command("HSET", f"{{{PREFIX}}}:stopped", ":started other", 0)
        target.command("CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
        source.command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        source.command("MIGRATE", HOST, target.port, stream, 0, 30_000)

        async def finish_migration():
            await until(
                lambda: re.search(b"_(TRYAGAIN|ASK):", source.command("INFO", "errorstats"))
            )
            await asyncio.to_thread(cluster.migrate, stream)

        seen = record(worker, "g", "order.*")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(finish_migration())
            async with worker:
                await until(lambda: seen == [1])
