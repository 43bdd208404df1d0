"""What ``deduplicate=True`` costs an empty durable handler at the default concurrency of 1."""

from __future__ import annotations

import asyncio
import tempfile
import time
from typing import Any

from bench.harness import Benchmark, Figures, Options, Report, compare
from tests.support.databases import postgres_server
from tidegate import EventBus
from tidegate.events import RawEvent, Retry
from tidegate.events.sql import upgrade


async def _measure_rate(url: str, options: Options, *, deduplicate: bool) -> float:
    """Return the events/s of a backlog, from its first call to its last."""
    total = options.size(500 if deduplicate else 5000, 100)
    events = {
        "database": {"url": url},
        "transports": {"outbox": {"enabled": True}},
        "routing": [{"pattern": "paid", "transports": ["outbox", "memory"]}],
    }
    await upgrade(url)
    backlog = [RawEvent("paid", {"number": number, "note": "x" * 200}) for number in range(total)]
    async with EventBus.from_config({"events": events}, relay=False) as publisher:
        for first in range(0, total, 100):
            await publisher.publish_batch(backlog[first : first + 100])

    bus = EventBus.from_config({"events": events})
    numbers = []
    times = []
    done = asyncio.Event()

    @bus.on("paid", retry=Retry(), deduplicate=deduplicate)
    async def paid(fields: dict[str, Any]) -> None:
        numbers.append(fields["number"])
        times.append(time.monotonic())
        if len(numbers) == total:
            done.set()

    async with asyncio.timeout(120), bus:
        await done.wait()
    if sorted(numbers) != list(range(total)):
        raise AssertionError("The handler lost or repeated events.")
    return (total - 1) / (times[-1] - times[0])


def _run(options: Options) -> Report:
    def on_postgres(deduplicate: bool) -> Figures:
        url = postgres.create_database()
        rate = asyncio.run(_measure_rate(url, options, deduplicate=deduplicate))
        return {"PostgreSQL, events/s": rate}

    def on_sqlite(deduplicate: bool) -> Figures:
        with tempfile.TemporaryDirectory() as folder:
            url = f"sqlite:///{folder}/app.db"
            rate = asyncio.run(_measure_rate(url, options, deduplicate=deduplicate))
        return {"SQLite, events/s": rate}

    sides = {"deduplicate": True, "without": False}
    with postgres_server(durable=True) as postgres:
        return compare(options, sides, [on_postgres, on_sqlite], {})


BENCHMARK = Benchmark("deduplicate", "a durable handler's inbox at concurrency 1", _run)
