"""Periodic checks block Redis only briefly, and need few round trips if it is distant."""

import asyncio
import math

import pytest

from tests.gateway.brokers.redis_support import running
from tests.support.redis_servers import redis_server
from tidegate._internal.tasks import is_periodic
from tidegate.gateway.brokers.redis import subscriber
from tidegate.gateway.brokers.redis.router import Router
from tidegate.testing.broker_harness import requests_for

pytestmark = pytest.mark.slow

NAMES = [f"c{number}" for number in range(150)]


@pytest.fixture
async def broker(monkeypatch):
    monkeypatch.setattr(subscriber, "_CHANGES_PER_CALL", 4)
    with redis_server() as redis:
        async with running(redis.url) as started:
            await started.subscribe(NAMES)
            await started.read_changes()
            yield started


@pytest.fixture
def intercept(monkeypatch):
    """Return a function that installs a coroutine to await before each script."""
    run_script = Router.run_script

    def install(before):
        async def run(router, name, keys, *arguments):
            await before(keys, arguments)
            return await run_script(router, name, keys, *arguments)

        monkeypatch.setattr(Router, "run_script", run)

    return install


async def publish_to(broker, names):
    for name in names:
        await broker.publish(requests_for(name, [1]))


@pytest.mark.parametrize("writes", [3, 4, 5, 10])
async def test_the_change_log_is_read_in_pages(broker, intercept, monkeypatch, writes):
    limits = []
    times = set()

    async def record(_, arguments):
        _, read_until, _, limit = arguments
        limits.append(limit)
        times.add(int(read_until))

    monkeypatch.setattr(subscriber, "_SLOW_ROUND_TRIP", math.inf)
    await publish_to(broker, NAMES[:writes])
    intercept(record)
    assert set(await broker.read_changes()) == set(NAMES[:writes])
    assert limits == [4] * (writes // 4 + 1)
    assert len(times) == 1  # a newer time would hide entries that expire between pages
    assert await broker.read_changes() == []


async def test_pages_grow_when_round_trips_are_slow(broker, intercept):
    limits = []

    async def delay(_, arguments):
        limits.append(arguments[-1])
        await asyncio.sleep(0.05)

    await publish_to(broker, NAMES[:80])
    intercept(delay)
    assert set(await broker.read_changes()) == set(NAMES[:80])
    assert limits == [4, 16, 64]


@pytest.mark.parametrize(("periodic", "expected"), [(False, [150]), (True, [22, 64, 64])])
async def test_periodic_heads_are_read_in_overlapping_calls(broker, intercept, periodic, expected):
    sizes = []
    all_started = asyncio.Barrier(len(expected))

    async def hold(keys, _):
        sizes.append(len(keys) // 2)
        await asyncio.wait_for(all_started.wait(), 20)

    async def check():
        is_periodic.set(periodic)
        return await broker.heads(NAMES)

    heads = await broker.heads(NAMES)
    intercept(hold)
    assert await asyncio.create_task(check()) == heads
    assert sorted(sizes) == expected
