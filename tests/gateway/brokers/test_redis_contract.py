"""The broker contract on each Redis topology, with faults injected into real servers."""

import asyncio

import pytest

from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.testing import BrokerFaults, check_broker

pytestmark = pytest.mark.anyio


class RedisFaults(BrokerFaults):
    def __init__(self, redis):
        self.redis = redis
        self.saved = []

    def find(self, pattern):
        return [(s, key) for s in self.redis.primaries for key in s.command("KEYS", pattern)]

    async def kill(self):
        self.redis.kill()

    async def restart(self):
        await asyncio.to_thread(self.redis.restart)

    async def freeze(self):
        self.redis.freeze()

    async def thaw(self):
        self.redis.thaw()

    async def checkpoint(self):
        self.saved = [(server, key, server.command("DUMP", key)) for server, key in self.find("*")]

    async def lose_tail(self):
        for server, key, value in self.saved:
            if value is not None:
                server.command("RESTORE", key, 0, value, "REPLACE")

    async def trim(self, channel, keep):
        for server, key in self.find(f"*:history:{channel}"):
            server.command("XTRIM", key, "MAXLEN", keep)

    async def forget(self, channel):
        for server, key in self.find(f"*:{channel}"):
            server.command("DEL", key)


class SentinelFaults(RedisFaults):
    async def checkpoint(self):
        await asyncio.to_thread(self.redis.stop_replication)

    async def lose_tail(self):
        await asyncio.to_thread(self.redis.failover)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("deploy", "faults"),
    [
        pytest.param(redis_server, RedisFaults, id="standalone"),
        pytest.param(redis_sentinel, SentinelFaults, id="sentinel", marks=pytest.mark.backends),
        pytest.param(redis_cluster, RedisFaults, id="cluster", marks=pytest.mark.backends),
    ],
)
async def test_contract(deploy, faults):
    with deploy("appendonly yes", "appendfsync no") as redis:
        report = await check_broker(
            lambda: RedisBroker(redis.url), faults=faults(redis), patience=30
        )
    # The broker uses the server's clock; test_redis.py covers expiry and a clock set back.
    assert set(report.skipped.values()) == {
        "make_broker takes no clock",
        "the broker's history outlives it",
    }
