"""How long a broker reports its channels to have been quiet."""

import asyncio
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_cluster, redis_server
from tidegate.events.sql import upgrade
from tidegate.gateway import Gateway
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite.shared import SharedSqliteBroker

pytestmark = pytest.mark.slow

PAUSE = 0.3
ROUNDING = 0.01
BROKERS = ["memory", "sqlite", "shared sqlite", "postgres", "redis"]
BACKENDS = [pytest.param(name, marks=pytest.mark.backends) for name in ("nats", "redis cluster")]


@pytest.fixture
def store(request, tmp_path):
    """Yield a broker or its URL, and its server."""
    servers = {"redis": redis_server, "redis cluster": redis_cluster, "nats": nats_server}
    with ExitStack() as stack:
        server = None
        if request.param in servers:
            server = stack.enter_context(servers[request.param]())
            broker = server.url
        elif request.param == "postgres":
            broker = request.getfixturevalue("postgres_url")
            asyncio.run(upgrade(broker))
        elif request.param == "shared sqlite":
            broker = SharedSqliteBroker(tmp_path / "history")
        else:
            broker = "memory:" if request.param == "memory" else f"sqlite:///{tmp_path}/history"
        yield SimpleNamespace(broker=broker, server=server)


async def measure(gateway):
    return await gateway.node.measure_quiet(await gateway.node.broker.heads(["a", "b"]))


async def check_restarts_count(gateway, action):
    """Check that the channels are quiet before the action, and since it at most afterwards."""
    await measure(gateway)
    await asyncio.sleep(PAUSE)
    assert await measure(gateway) > PAUSE - ROUNDING
    started = time.time()
    await action()
    assert await measure(gateway) < time.time() - started + ROUNDING


@pytest.mark.parametrize("store", BROKERS + BACKENDS, indirect=True)
async def test_an_event_or_history_removal_ends_the_quiet_period(store):
    async with Gateway(store.broker) as gateway:
        await check_restarts_count(gateway, lambda: gateway.publish("b", "changed"))
        await check_restarts_count(gateway, lambda: gateway.remove_history("b"))
        await check_restarts_count(gateway, lambda: gateway.remove_history("a"))


@pytest.mark.parametrize("store", ["redis"], indirect=True)
async def test_a_flush_ends_the_quiet_period(store):
    async with Gateway(store.broker) as gateway:
        await check_restarts_count(
            gateway, lambda: asyncio.to_thread(store.server.command, "FLUSHALL")
        )


async def test_an_empty_head_proves_nothing_if_redis_evicts():
    with redis_server("maxmemory-policy allkeys-lru") as redis:
        async with Gateway(redis.url) as gateway:
            await measure(gateway)
            await asyncio.sleep(PAUSE)
            assert await measure(gateway) == 0


async def test_leaving_standby_ends_the_quiet_period():
    async def resume():
        gateway.node.stand_by("another process has the events")
        gateway.node.stand_by(None)

    async with Gateway() as gateway:
        await check_restarts_count(gateway, resume)


async def test_a_custom_broker_needs_no_method():
    class Custom(MemoryBroker):
        measure_quiet = None

    async with Gateway(Custom()) as gateway:
        await asyncio.sleep(PAUSE)
        assert await measure(gateway) == 0
