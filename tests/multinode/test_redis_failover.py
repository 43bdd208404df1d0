"""Redis failovers and slot migrations, as clients see them."""

import asyncio
import time

import pytest

from tests.multinode.support import Follower, serve_node
from tests.support.redis_servers import redis_cluster, redis_sentinel
from tests.support.servers import eventually
from tidegate.client import Publisher

pytestmark = [pytest.mark.backends, pytest.mark.timeout(120)]


@pytest.mark.parametrize("old_primary", ["killed", "still writable"])
async def test_sentinel_failover_reports_lost_events(old_primary):
    live, quiet, resuming, unaffected = Follower("a"), Follower("b"), Follower("a"), Follower("a")
    with (
        redis_sentinel() as redis,
        serve_node(redis.url) as first_node,
        serve_node(redis.url) as second_node,
    ):
        async with live.following(first_node), quiet.following(first_node):
            async with Publisher(redis.url) as publisher, resuming.following(first_node):
                async with unaffected.following(first_node):
                    await publisher.publish("a", "tick", "kept")
                    await unaffected.wait_for("kept")
                redis.stop_replication()
                for channel in "ab":
                    await publisher.publish(channel, "tick", "lost")
                for client in (live, quiet, resuming):
                    await client.wait_for("lost")
            await asyncio.to_thread(redis.failover if old_primary == "killed" else redis.promote)
            await eventually(lambda: quiet.resyncs)  # No later event is needed to notice.
            async with Publisher(redis.url) as publisher:
                await publisher.publish("a", "tick", "new")
            async with resuming.following(second_node), unaffected.following(first_node):
                for client in (live, resuming, unaffected):
                    await client.wait_for("new")
    assert live.reasons == quiet.reasons == resuming.reasons == ["history_rewound"]
    assert (live.data, live.connections) == (["kept", "lost", "new"], 1)
    assert (unaffected.data, unaffected.reasons) == (["kept", "new"], [])


async def test_nodes_follow_an_automatic_failover_from_a_frozen_primary():
    with redis_sentinel() as redis, serve_node(redis.url) as node:
        async with Publisher(redis.url) as publisher, Follower("a").following(node) as client:
            await publisher.publish("a", "tick", 0)
            redis.primary.wait_for_replica()
            redis.freeze()
            settings = ("quorum", 1, "down-after-milliseconds", 3000)
            redis.sentinel.command("SENTINEL", "SET", "tidegate", *settings)
            await publisher.publish("a", "tick", 1)
            await client.wait_for(1)
    assert (client.data, client.reasons, client.connections) == ([0, 1], [], 1)


def locate(redis, channel):
    pattern = f"*:meta:{channel}"
    return next((s, key) for s in redis.primaries for key in s.command("KEYS", pattern))


async def test_cluster_slot_migration_and_failover_cause_no_resync():
    with redis_cluster() as redis, serve_node(redis.url) as node:
        async with Publisher(redis.url) as publisher, Follower("a").following(node) as client:
            await publisher.publish("a", "tick", 0)
            _, key = locate(redis, "a")
            migration = asyncio.create_task(
                asyncio.to_thread(redis.migrate, key, lambda: time.sleep(0.02))
            )
            for n in range(1, 30):
                await publisher.publish("a", "tick", n)
            await migration
            owner, _ = locate(redis, "a")
            await eventually(lambda: owner.command("PUBSUB", "SHARDCHANNELS", "*:events:0:a"))

            with redis.replica_of(owner) as replica:
                owner.kill()
                replica.command("CLUSTER", "FAILOVER", "TAKEOVER")
                await publisher.publish("a", "tick", 30)
                await client.wait_for(30)
                await eventually(lambda: replica.command("PUBSUB", "SHARDCHANNELS", "*:events:0:a"))
    assert (client.data, client.reasons, client.connections) == (list(range(31)), [], 1)
