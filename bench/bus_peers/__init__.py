"""The Redis transport beside FastStream and taskiq, and the memory bus beside pyee.

Events have 200 bytes. Tidegate runs without an inbox, because the peers have none. Only Tidegate
keeps the order of each key across workers.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from functools import partial

from bench.bus_peers.memory import BUSES, measure_bursts
from bench.bus_peers.products import PRODUCTS, build_orders
from bench.bus_peers.site import Site, open_site
from bench.harness import Benchmark, Figures, Options, Report, Summary, Table, compare, interleave


async def _measure_publish(site: Site, events: int, callers: int) -> float:
    orders = iter(build_orders(events))

    async def publish() -> None:
        for order in orders:
            await site.product.publish(order)

    with site.pause_worker():
        started = time.monotonic()
        await asyncio.gather(*(publish() for _ in range(callers)))
        seconds = time.monotonic() - started
    await site.take_calls(events)
    return events / seconds


async def _measure_backlog(site: Site, events: int) -> float:
    """Return the events/s of a backlog, timed until its last acknowledgement."""
    with site.pause_worker():
        await site.fill(events)
    started = time.monotonic()
    await site.wait_for_acknowledgements()
    seconds = time.monotonic() - started
    await site.take_calls(events)
    return events / seconds


async def _measure_delay(site: Site, events: int) -> float:
    """Publish about 40 events a second. Return the median ms from a publish to its call."""
    pauses = random.Random(0)
    sent = []
    for order in build_orders(events):
        await asyncio.sleep(pauses.uniform(0.015, 0.035))
        sent.append(time.monotonic())
        await site.product.publish(order)
    calls = await site.take_calls(events)
    return 1000 * statistics.median(call.started - sent[call.number] for call in calls)


def _measure_product(name: str, options: Options) -> Figures:
    publishes = options.size(800, 50)
    backlog = options.size(5000, 200)

    async def measure() -> Figures:
        async with asyncio.timeout(300), open_site(name) as site:
            return {
                "publishes/s, 1 caller": await _measure_publish(site, publishes, 1),
                "publishes/s, 32 callers": await _measure_publish(site, publishes, 32),
                "backlog, events/s": await _measure_backlog(site, backlog),
                "lone event, p50 ms": await _measure_delay(site, options.size(60, 5)),
            }

    return asyncio.run(measure())


def _run_redis(options: Options) -> Report:
    cases = {name: partial(_measure_product, name, options) for name in PRODUCTS}
    samples = interleave(cases, passes=options.passes, warm_up=False)
    rows: list[list[str | Summary]] = []
    for figure in samples["Tidegate"][0]:
        cells = [Summary.of([figures[figure] for figures in passes]) for passes in samples.values()]
        rows.append([figure, *cells])
    return Report([Table("One worker at concurrency 1", ["", *PRODUCTS], rows)])


def _run_memory(options: Options) -> Report:
    def measure(handlers: int, burst: int, name: str) -> Figures:
        rate = asyncio.run(measure_bursts(name, handlers, burst, options.size(8000, 80)))
        return {f"handlers: {handlers}, bursts of {burst}, events/s": rate}

    scenarios = [partial(measure, *case) for case in ((1, 1), (1, 40), (5, 40))]
    return compare(options, {name: name for name in BUSES}, scenarios, {})


REDIS = Benchmark("bus_peers_redis", "the Redis transport beside FastStream and taskiq", _run_redis)
MEMORY = Benchmark("bus_peers_memory", "the memory bus beside pyee", _run_memory)
