"""The PostgreSQL broker: publish rate, commit-to-client latency and memory per stream."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import resource
import tempfile
import time
from pathlib import Path
from statistics import quantiles

import uvloop
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from bench.cluster import DATA, measure_nodes
from bench.harness import Benchmark, Goal, Options, Report, Summary, Table
from tests.support.databases import postgres_server
from tests.support.servers import serve_process
from tidegate import EventBus, Gateway
from tidegate.client import connect
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.gateway import Publishable

SCENARIOS = [(1, 1), (2, 100), (2, 500), (500, 1)]  # callers, events per call
EVENT = RawEvent("tick", DATA)
CONFIG = """
gateway.broker = "{url}"
[events]
database.url = "{url}"
transports = {{ outbox = {{ enabled = true, notify = "{notify}" }}, live.enabled = true }}
routing = [{{ pattern = "*", transports = ["outbox", "live"], channel = "orders" }}]
"""
_numbers = itertools.count()


async def _measure_rate(gateway: Gateway, callers: int, size: int, seconds: float) -> float:
    start, first = time.perf_counter(), next(_numbers)

    async def call() -> None:
        while time.perf_counter() < start + seconds:
            await gateway.publish_many(
                [
                    Publishable(
                        channel=f"room:{n % 1000}",
                        type="tick",
                        data=DATA,
                        idempotency_key=f"{n:036}",
                    )
                    for n in itertools.islice(_numbers, size)
                ]
            )

    await asyncio.gather(*(call() for _ in range(callers)))
    return (next(_numbers) - first - 1) / (time.perf_counter() - start)


async def _measure_latency(url: str, notify: str, count: int) -> tuple[float, float]:
    """Return p50 and p99 in ms, from the start of a session's commit to an SSE client."""
    engine, samples = create_async_engine(url.replace(":", "+asyncpg:", 1)), []
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "tidegate.toml")
        await asyncio.to_thread(config.write_text, CONFIG.format(url=url, notify=notify))
        with serve_process("--dev", "--config", str(config)) as server:
            async with (
                EventBus.from_config(config, relay=False) as bus,
                connect(server, channels=["orders"]) as stream,
            ):
                await anext(stream)
                for _ in range(count + 10):
                    await asyncio.sleep(random.uniform(0.02, 0.08))
                    async with AsyncSession(engine) as session, session.begin():
                        await bus.publish(EVENT, tx=session)
                        started = time.perf_counter()
                    while (await anext(stream)).type != EVENT.type:
                        pass
                    samples.append(1000 * (time.perf_counter() - started))
    await engine.dispose()
    cuts = quantiles(samples[10:], n=100, method="inclusive")
    return cuts[49], cuts[98]


async def _measure(url: str, options: Options) -> Report:
    await upgrade(url)
    count, seconds = options.size(300, 50), options.size(2000, 300) / 1000
    woken, polled = [await _measure_latency(url, notify, count) for notify in ("on", "off")]
    rates = []
    async with Gateway(url) as gateway:
        costs = await measure_nodes(url, gateway, options.size(10_000, 500), shared=False)
        await _measure_rate(gateway, 2, 500, seconds / 4)  # creates the channels
        for scenario in SCENARIOS:
            passes = range(min(options.passes, 3))
            measured = [await _measure_rate(gateway, *scenario, seconds) for _ in passes]
            rates.append((*scenario, Summary.of(measured)))
    memory = next(name for name in costs if "KiB" in name)
    latencies = [("NOTIFY after the commit", *woken), ("polling", *polled)]
    return Report(
        tables=[
            Table("Publishes to 1,000 channels, with keys", ["callers", "batch", "per s"], rates),
            Table("Commit to client in ms", ["relay woken by", "p50", "p99"], latencies),
            Table("Costs and failover", ["", "measured"], list(costs.items())),
        ],
        goals=[
            *map(Goal, ("p50 in ms", "p99 in ms"), woken, (10, 30), strict=True),
            *map(
                Goal, ("p50 in ms, polling", "p99 in ms, polling"), polled, (120, 250), strict=True
            ),
            Goal(memory, costs[memory], 3),
        ],
        notes=[f"fsync is on. Everything shares this machine; load {os.getloadavg()[0]:.1f}"],
    )


def run(options: Options) -> Report:
    """Measure against a private PostgreSQL."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with postgres_server(durable=True) as server:
        return uvloop.run(_measure(server.create_database(), options))


BENCHMARK = Benchmark(
    name="postgres_broker",
    about="PostgreSQL broker: publish rate, commit to client, memory, resume",
    run=run,
)
