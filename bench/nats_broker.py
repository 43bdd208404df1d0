"""The NATS broker against bare nats-py and the Redis broker."""

from __future__ import annotations

import asyncio
import os
import resource
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING
from uuid import uuid4

import nats
import uvloop

from bench.cluster import CALLERS, DATA, IDLE_STREAM, PAYLOAD, measure_nodes
from bench.harness import Benchmark, Goal, Options, Report, Summary, Table
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tidegate import Gateway

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


SCENARIOS = [  # channels, callers, nodes, idempotency keys
    (50, CALLERS, 1, False),
    (50, 50, 1, False),
    (1, CALLERS, 1, False),
    (1, CALLERS, 4, False),
    (1, 1, 1, False),
    (1, 4, 4, False),
    (50, CALLERS, 1, True),
    (50, 50, 1, True),
    (1, 1, 1, True),
]


async def _rate(publish: Callable[[int], Awaitable[object]], callers: int, seconds: float) -> float:
    await asyncio.gather(*map(publish, range(min(callers, 50))))  # warm up
    start, count = time.perf_counter(), 0

    async def call(caller: int) -> None:
        nonlocal count
        while time.perf_counter() < start + seconds:
            await publish(caller)
            count += 1

    await asyncio.gather(*map(call, range(callers)))
    return count / (time.perf_counter() - start)


async def _bare_rate(url: str, channels: int, callers: int, seconds: float) -> float:
    async with await nats.connect(url) as client:
        stream, data = client.jetstream(), PAYLOAD.encode()
        await stream.add_stream(name="bare", subjects=["bare.*"], max_msgs_per_subject=1000)
        return await _rate(lambda n: stream.publish(f"bare.{n % channels}", data), callers, seconds)


async def _gateway_rate(url: str, scenario: tuple[int, int, int, bool], seconds: float) -> float:
    channels, callers, nodes, keyed = scenario
    async with AsyncExitStack() as stack:
        gateways = [await stack.enter_async_context(Gateway(url)) for _ in range(nodes)]

        def publish(n: int) -> Awaitable[object]:
            name, key = f"room:{n % channels}", uuid4().hex if keyed else None
            return gateways[n % nodes].publish(name, "tick", DATA, idempotency_key=key)

        return await _rate(publish, callers, seconds)


async def _measure(urls: tuple[str, str], options: Options) -> Report:
    seconds, rates, goals = options.size(1000, 300) / 1000, [], []
    for scenario in SCENARIOS:
        channels, callers, nodes, keyed = scenario
        bare, ours, redis = [], [], []
        for _ in range(min(options.passes, 3)):
            bare.append(await _bare_rate(urls[0], channels, callers, seconds))
            ours.append(await _gateway_rate(urls[0], scenario, seconds))
            redis.append(await _gateway_rate(urls[1], scenario, seconds))
        summaries = map(Summary.of, (bare, ours, redis))
        rates.append((channels, callers, nodes, "yes" if keyed else "no", *summaries))
        if channels > 1 and not keyed:
            ratio = Summary.of_ratios(bare, ours).median
            goals.append(Goal(f"time against bare nats-py, {callers} callers", ratio, 2))
    figures, count = [], options.size(10_000, 500)
    for url in urls:
        async with Gateway(url) as gateway:
            shared = await measure_nodes(url, gateway, count, shared=True)
            figures.append(shared | await measure_nodes(url, gateway, count, shared=False))
    columns = ["channels", "callers", "nodes", "keys", "bare nats-py", "NATS", "Redis"]
    costs = [(name, value, figures[1][name]) for name, value in figures[0].items()]
    return Report(
        tables=[
            Table("Publishes per second, 200-byte events", columns, rates),
            Table("Costs and failover", ["", "NATS", "Redis"], costs),
        ],
        goals=[*goals, Goal(IDLE_STREAM, figures[0][IDLE_STREAM], 1.25)],
        notes=[
            "NATS writes to files; Redis persists nothing. Publishing nodes share one process.",
            f"Everything shares this machine; load average {os.getloadavg()[0]:.1f}",
        ],
    )


def run(options: Options) -> Report:
    """Measure against one private server of each kind."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with nats_server() as server, redis_server() as redis:
        return uvloop.run(_measure((server.url, redis.url), options))


BENCHMARK = Benchmark(
    name="nats_broker",
    about="NATS broker against bare nats-py and Redis: publish rate, latency, memory, resume",
    run=run,
)
