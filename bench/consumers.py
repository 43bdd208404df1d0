"""Redis Streams consumers and the relay to Redis, beside FastStream and bare scripts.

Usage: python -m bench.consumers [consume] [relay] [memory]

Each case runs in a new process and drains a prefilled backlog. Handlers only count.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import re
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import asyncpg
import msgspec
from redis.asyncio import Redis

from tests.databases import postgres_server
from tests.redis_servers import redis_server
from tidegate import EventBus
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade

STREAM = "tidegate:events:order.placed"
BATCH = 500
FILL = """
for n = ARGV[1], ARGV[2] do
  local key = tostring(n % 1000)
  redis.call('XADD', KEYS[1], '*', 'frame', string.format(ARGV[3], n, key), 'key', key)
end
"""
FRAME = (
    '{"specversion":"1.0","id":"%036d","type":"order.placed","source":"bench","partitionkey":"%s",'
    '"time":"2030-01-01T00:00:00Z","tidegatepublished":"2030-01-01T00:00:00Z",'
    '"data":{"text":"' + "x" * 189 + '"}}'
)


class Case:
    """One measurement, timed from the first event to the last."""

    def __init__(self, redis_url: str, database_url: str, total: int) -> None:
        self.redis_url, self.database_url, self.total = redis_url, database_url, total
        self.redis: Any = Redis.from_url(redis_url, protocol=2, socket_timeout=60)
        self.seen = self.untimed = 0
        self.started = self.rate = 0.0
        self.done = asyncio.Event()

    def count(self, events: int = 1) -> None:
        if not self.seen:
            self.started, self.untimed = time.perf_counter(), events
        self.seen += events
        if self.seen == self.total:
            self.rate = (self.total - self.untimed) / (time.perf_counter() - self.started)
            self.done.set()

    def bus(self, inbox: str = "off", *, outbox: bool = False, relay: bool = False) -> EventBus:
        events = {
            "default_transport": "outbox" if outbox else "redis_stream",
            "redis": {"url": self.redis_url},
            "database": {"url": self.database_url},
            "inbox": {"mode": inbox},
            "transports": {
                "redis_stream": {"enabled": True, "max_len_approx": 0},
                "outbox": {
                    "enabled": outbox,
                    "sink": "redis_stream",
                    "batch_size": BATCH,
                    "completed_ttl": 0,
                },
            },
        }
        return EventBus.from_config({"events": events}, relay=relay)

    async def fill_stream(self) -> None:
        for start in range(0, self.total, 1000):
            await self.redis.eval(FILL, 1, STREAM, start, start + 999, FRAME)
        await self.redis.xgroup_create(STREAM, "g", "0")

    async def fill_outbox(self) -> None:
        async with self.bus(outbox=True) as bus:
            await bus.publish(RawEvent("order.placed", {"text": "x" * 189}))
        connection = await asyncpg.connect(self.database_url)
        columns = "event_id, event_type, frame, targets, channels, created_at, status"
        await connection.execute(f"""
            INSERT INTO tidegate_outbox (slot, {columns})
            SELECT n % 64, {columns} FROM tidegate_outbox, generate_series(2, {self.total}) n;
            ANALYZE
        """)
        await connection.close()

    async def bare_consumer(self) -> None:
        await self.fill_stream()
        while not self.done.is_set():
            ((_, entries),) = await self.redis.xreadgroup("g", "c", {STREAM: ">"}, count=BATCH)
            for _, fields in entries:
                msgspec.json.decode(fields[b"frame"])
                self.count()
            await self.redis.xack(STREAM, "g", *(entry[0] for entry in entries))

    async def faststream(self) -> None:
        from faststream.redis import RedisBroker, StreamSub  # noqa: PLC0415 - only in its process

        await self.fill_stream()
        broker = RedisBroker(self.redis_url, logger=None)  # type: ignore[arg-type]

        @broker.subscriber(stream=StreamSub(STREAM, group="g", consumer="c", max_records=BATCH))
        async def handler(_: dict[str, Any]) -> None:
            self.count()

        await broker.start()
        await self.done.wait()
        await broker.stop()

    async def tidegate(self, inbox: str = "off", consumers: int = 1) -> None:
        async def handler(_: dict[str, Any], tx: Any = None) -> None:  # noqa: ARG001
            self.count()

        await self.fill_stream()
        bus = self.bus(inbox)
        for _ in range(consumers):
            bus.subscribe("order.placed", handler, group="g")
        async with bus:
            await self.done.wait()

    async def tidegate_two_competing(self) -> None:
        await self.tidegate(consumers=2)

    async def tidegate_lease(self) -> None:
        await self.tidegate("lease")

    async def tidegate_transactional(self) -> None:
        await self.tidegate("transactional")

    async def bare_relay(self) -> None:
        await self.fill_outbox()
        connection = await asyncpg.connect(self.database_url)
        query = "SELECT id, frame FROM tidegate_outbox ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED"
        while not self.done.is_set():
            async with connection.transaction():
                rows = await connection.fetch(query, BATCH)
                pipeline = self.redis.pipeline(transaction=False)
                for _, frame in rows:
                    pipeline.xadd(STREAM, {"frame": frame})
                await pipeline.execute()
                ids = [row[0] for row in rows]
                await connection.execute("DELETE FROM tidegate_outbox WHERE id = ANY($1)", ids)
            self.count(len(rows))
        await connection.close()

    async def tidegate_relay(self) -> None:
        await self.fill_outbox()
        async with self.bus(outbox=True, relay=True):
            while not self.done.is_set():
                await asyncio.sleep(0.02)
                self.count(await self.redis.xlen(STREAM) - self.seen)


def measure(name: str, total: int, redis_url: str, database_url: str) -> tuple[float, float]:
    """Return events per second and the peak resident memory in MiB."""

    async def run() -> float:
        await upgrade(database_url)
        case = Case(redis_url, database_url, total)
        async with asyncio.timeout(300), case.redis:
            await getattr(case, name)()
        return case.rate

    rate = asyncio.run(run())
    return rate, int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


# The first case of each part is its baseline.
PARTS = {
    "consume": [
        ("faststream", 5000),
        ("bare_consumer", 50_000),
        ("tidegate", 50_000),
        ("tidegate_two_competing", 30_000),
        ("tidegate_lease", 20_000),
        ("tidegate_transactional", 1000),
    ],
    "relay": [("bare_relay", 40_000), ("tidegate_relay", 40_000)],
    "memory": [("tidegate", 10_000), ("tidegate", 1_000_000)],
}


def main() -> None:
    context = multiprocessing.get_context("spawn")
    with postgres_server(durable=True) as postgres:
        for part in sys.argv[1:] or PARTS:
            print(f"\n{part:24}{'events':>10}{'per second':>12}{'ratio':>8}{'peak MiB':>10}")
            baseline = 0.0
            for name, total in PARTS[part]:
                with redis_server() as redis, ProcessPoolExecutor(1, context) as pool:
                    job = pool.submit(measure, name, total, redis.url, postgres.create_database())
                    rate, peak = job.result()
                baseline = baseline or rate
                print(
                    f"{name:24}{total:10,}{rate:12,.0f}{rate / baseline:8.2f}{peak:10.0f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
