"""Redis Streams consumers and the relay to Redis, beside bare scripts.

Each case runs in a new process and drains a prefilled backlog. Handlers only count, except in
the inbox benchmark, where each inserts a row. One benchmark measures publishing instead.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any

import asyncpg
import msgspec
import sqlalchemy as sa
from redis.asyncio import Redis
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from bench.harness import (
    Benchmark,
    Figures,
    Options,
    Report,
    Table,
    compare,
    in_new_process,
    read_peak_mib,
)
from tests.support.databases import DatabaseServer, postgres_server
from tests.support.redis_servers import redis_server
from tidegate import EventBus
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade

STREAM = "tidegate:events:order.placed"
BATCH = 500
DEFAULT_MAX_LEN = 100_000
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
CLAIM = (
    "INSERT INTO tidegate_inbox (event_id, group_name, status, lock_id, expires_at) "
    "VALUES ({}, 'g', 'completed', '', now()) ON CONFLICT DO NOTHING RETURNING 1"
)
WORK = sa.text("INSERT INTO orders (item) VALUES ('rope')")


class Case:
    """One measurement, timed from the first event to the last."""

    def __init__(self, redis_url: str, database_url: str, total: int) -> None:
        self.redis_url, self.database_url, self.total = redis_url, database_url, total
        self.redis: Any = Redis.from_url(redis_url, protocol=2, socket_timeout=60)
        self.seen = self.untimed = 0
        self.started = self.rate = self.cpu = 0.0
        self.done = asyncio.Event()

    def count(self, events: int = 1) -> None:
        if not self.seen:
            self.started, self.untimed = time.perf_counter(), events
            self.cpu = time.process_time()
        self.seen += events
        if self.seen == self.total:
            self.rate = (self.total - self.untimed) / (time.perf_counter() - self.started)
            self.cpu = 1e6 * (time.process_time() - self.cpu) / (self.total - self.untimed)
            self.done.set()

    def bus(self, inbox: str = "off", *, outbox: bool = False, relay: bool = False) -> EventBus:
        events = {
            "default_transport": "outbox" if outbox else "redis_stream",
            "redis": {"url": self.redis_url},
            "database": {"url": self.database_url},
            "inbox": {"mode": inbox},
            "transports": {
                "redis_stream": {"enabled": True},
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
            await self.redis.eval(FILL, 1, STREAM, start, min(start + 1000, self.total) - 1, FRAME)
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

    async def inbox(self, kind: str, concurrency: int) -> None:
        """Commit an inbox row and a row of the application for each event."""
        await self.fill_stream()
        url, claim = self.database_url, sa.text(CLAIM.format(":id"))
        engine = create_async_engine(url.replace(":", "+asyncpg:", 1), pool_size=concurrency)

        async def handler(_: dict[str, Any], tx: Any) -> None:
            await tx.execute(WORK)
            self.count()

        async def commit(event_id: str) -> None:
            if kind == "asyncpg":
                async with pool.acquire() as connection, connection.transaction():
                    if await connection.fetchval(CLAIM.format("$1"), event_id):
                        await connection.execute(WORK.text)
                        self.count()
            else:
                async with AsyncSession(engine) as session, session.begin():
                    if await session.scalar(claim, {"id": event_id}):
                        await handler({}, session)

        async def consume() -> None:
            while found := await self.redis.xreadgroup("g", "c", {STREAM: ">"}, count=10):
                for _, fields in found[0][1]:
                    await commit(msgspec.json.decode(fields[b"frame"])["id"])
                await self.redis.xack(STREAM, "g", *(entry[0] for entry in found[0][1]))

        async def keep(_: object) -> None:
            """Replace the pool's reset, which costs a round trip."""

        async with asyncpg.create_pool(url, min_size=1, max_size=concurrency, reset=keep) as pool:
            await pool.execute("CREATE TABLE orders (id bigserial PRIMARY KEY, item text)")
            if kind == "Tidegate":
                bus = self.bus("transactional")
                bus.subscribe("order.placed", handler, group="g", concurrency=concurrency)
                async with bus:
                    await self.done.wait()
            else:
                await asyncio.gather(*(consume() for _ in range(concurrency)))
            assert await pool.fetchval("SELECT count(*) FROM orders") == self.total
        await engine.dispose()

    async def read_redis_cpu(self) -> float:
        info = await self.redis.info("cpu")
        return float(info["used_cpu_user"] + info["used_cpu_sys"])

    async def publish(self, length: int, groups: int) -> None:
        """Publish single events after `length` handled entries. The CPU time is Redis's."""
        await self.redis.eval(FILL, 1, STREAM, 1, length, FRAME)
        for number in range(groups):
            await self.redis.xgroup_create(STREAM, f"g{number}", "$")
        async with self.bus() as bus:
            before = await self.read_redis_cpu()
            for _ in range(self.total):
                await bus.publish(RawEvent("order.placed", {"text": "x" * 189}))
                self.count()
            self.cpu = 1e6 * (await self.read_redis_cpu() - before) / self.total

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


def measure(redis_url: str, url: str, name: str, total: int, *arguments: object) -> list[float]:
    """Return events per second, µs of CPU per event and the peak resident memory in MiB."""

    async def run() -> list[float]:
        await upgrade(url)
        case = Case(redis_url, url, total)
        async with asyncio.timeout(300), case.redis:
            await getattr(case, name)(*arguments)
        return [case.rate, case.cpu, read_peak_mib()]

    return asyncio.run(run())


def _measure_alone(postgres: DatabaseServer, *arguments: object) -> list[float]:
    with redis_server() as redis:
        return in_new_process(measure, redis.url, postgres.create_database(), *arguments)


def _run(cases: list[tuple[str, int]], options: Options) -> Report:
    cases = [(name, options.size(total, min(total // 10, 2000))) for name, total in cases]
    with postgres_server(durable=True) as postgres:
        rows: list[tuple[Any, ...]] = [
            (name, n, *_measure_alone(postgres, name, n)) for name, n in cases
        ]
    columns = ["", "events", "events/s", "µs CPU per event", "peak MiB"]
    return Report([Table("One run each", columns, rows)])


def _run_inbox(bare: str, options: Options) -> Report:
    def drain(concurrency: int, total: int, kind: str) -> Figures:
        rate, cpu, _ = _measure_alone(postgres, "inbox", total, kind, concurrency)
        name = f"concurrency {concurrency}"
        return {f"{name}, events/s": rate, f"{name}, µs CPU per event": cpu}

    sizes = {1: options.size(1500, 100), 16: options.size(6000, 300)}
    scenarios = [partial(drain, *size) for size in sizes.items()]
    targets = {f"concurrency {n}, events/s": 0.6 for n in sizes}
    with postgres_server(durable=True) as postgres:
        return compare(options, {"Tidegate": "Tidegate", f"bare {bare}": bare}, scenarios, targets)


def _run_publish(options: Options) -> Report:
    def publish(groups: int, length: int) -> Figures:
        rate, cpu, _ = _measure_alone(postgres, "publish", options.size(5000, 300), length, groups)
        return {f"groups: {groups}, events/s": rate, f"groups: {groups}, µs of Redis": cpu}

    sides = {"at the limit": DEFAULT_MAX_LEN, "below it": DEFAULT_MAX_LEN // 2}
    scenarios = [partial(publish, groups) for groups in (1, 20)]
    with postgres_server() as postgres:
        return compare(options, sides, scenarios, {"groups: 20, µs of Redis": 1.3})


_RATES = [
    ("bare_consumer", 50_000),
    ("tidegate", 50_000),
    ("tidegate_two_competing", 30_000),
    ("tidegate_lease", 20_000),
    ("tidegate_transactional", 1000),
]
_RELAYS = [("bare_relay", 40_000), ("tidegate_relay", 40_000)]
_BACKLOGS = [("tidegate", 10_000), ("tidegate", 1_000_000)]

RATE = Benchmark("consumers_rate", "Redis Streams consumers", partial(_run, _RATES))
RELAY = Benchmark("consumers_relay", "the outbox to Redis Streams", partial(_run, _RELAYS))
MEMORY = Benchmark("consumers_memory", "a consumer's memory by backlog", partial(_run, _BACKLOGS))
PUBLISH = Benchmark("consumers_publish", "publishing to a stream at its length limit", _run_publish)
ASYNCPG = Benchmark(
    "inbox_asyncpg", "the transactional inbox beside bare asyncpg", partial(_run_inbox, "asyncpg")
)
SESSION = Benchmark(
    "inbox_session",
    "the transactional inbox beside a bare AsyncSession",
    partial(_run_inbox, "session"),
)
