"""The outbox relay on PostgreSQL, beside a bare asyncpg script and txoutbox.

Each relay runs in a new process and drains a prefilled table into a sink that only counts.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import asyncpg
import txoutbox
from sqlalchemy.ext.asyncio import create_async_engine
from txoutbox.adapters.postgres import PostgresStorage

from bench.harness import Benchmark, Options, Report, Table, in_new_process, read_peak_mib
from tests.support.databases import postgres_server
from tests.support.servers import serve_process
from tidegate import EventBus
from tidegate.client import connect
from tidegate.events import RawEvent, Route
from tidegate.events.sql import upgrade
from tidegate.events.transports import Capabilities, OutboxTransport

if TYPE_CHECKING:
    from collections.abc import Sequence

KEYS = 1000
EVENT = RawEvent("order.placed", {"text": "x" * 189})
COLUMNS = "slot, event_id, event_type, event_key, frame, targets, channels, created_at, status"


class Counter:
    name = "counter"
    capabilities = Capabilities(durable=True, publish_only=True)

    def __init__(self, total: int) -> None:
        self.left = self.timed = total
        self.started = self.rate = 0.0
        self.done = asyncio.Event()

    async def start(self) -> None: ...

    async def stop(self, _: float) -> None: ...

    async def publish(self, frames: Sequence[object]) -> list[None]:
        self.left -= len(frames)
        if not self.started:
            self.started, self.timed = time.perf_counter(), self.left
        if not self.left:
            self.rate = self.timed / (time.perf_counter() - self.started)
            self.done.set()
        return [None] * len(frames)


def build_bus(url: str, sink: Any, **settings: Any) -> EventBus:
    routes = [Route("*", ["outbox", sink.name])]
    return EventBus(transports=[OutboxTransport(url, **settings), sink], routes=routes)


async def drain(url: str, relay: str, rows: int, batch: int) -> float:
    sink = Counter(rows)
    await upgrade(url)
    async with build_bus(url, sink, relay=False) as bus:
        for key in range(KEYS):
            await bus.publish(EVENT, key=str(key))
    async with asyncpg.create_pool(url, min_size=2) as pool, asyncio.timeout(900):
        await pool.execute(
            f"INSERT INTO tidegate_outbox ({COLUMNS}) SELECT {COLUMNS} "
            f"FROM generate_series(2, {rows // KEYS}) n, tidegate_outbox ORDER BY n, id"
        )
        if relay == "bare asyncpg":
            claim = (
                "SELECT id, frame FROM tidegate_outbox ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED"
            )
            async with pool.acquire() as connection:
                while sink.left:
                    async with connection.transaction():
                        found = await connection.fetch(claim, batch)
                        await sink.publish(found)
                        delete = "DELETE FROM tidegate_outbox WHERE id = ANY($1)"
                        await connection.execute(delete, [row[0] for row in found])
        elif relay == "txoutbox":
            storage = PostgresStorage(pool, delete_on_ack=True)
            await storage.create_schema()
            await pool.execute(
                "INSERT INTO outbox (topic, key, payload) SELECT event_type, event_key::text, "
                "frame FROM tidegate_outbox ORDER BY id; ANALYZE outbox"
            )

            async def count(message: object) -> None:
                await sink.publish([message])

            config = txoutbox.RelayConfig(batch_size=batch, publish_timeout=None)
            async with txoutbox.Relay(storage, count, config=config):
                await sink.done.wait()
        else:
            ttl = "168h" if "history" in relay else 0
            async with build_bus(url, sink, batch_size=batch, completed_ttl=ttl):
                await sink.done.wait()
    return sink.rate


def measure(url: str, relay: str, rows: int, batch: int) -> tuple[float, float]:
    return asyncio.run(drain(url, relay, rows, batch)), read_peak_mib()


async def latency(url: str, config: Path, count: int) -> list[float]:
    await upgrade(url)
    engine = create_async_engine(url.replace("postgresql", "postgresql+asyncpg", 1))
    samples = []
    with serve_process("--dev", "--config", str(config)) as server:
        async with (
            EventBus.from_config(config, relay=False) as bus,
            connect(server, channels=["orders"], from_beginning=True) as stream,
        ):
            for _ in range(count + 10):
                await asyncio.sleep(0.1)
                async with engine.begin() as tx:
                    await bus.publish(EVENT, tx=tx)
                    started = time.perf_counter()
                while (await anext(stream)).type != EVENT.type:
                    pass
                samples.append(1000 * (time.perf_counter() - started))
    await engine.dispose()
    return statistics.quantiles(samples[10:], n=100)


def _drain_all(runs: list[tuple[str, int, int]]) -> Report:
    with postgres_server(durable=True) as server:
        rows = [(*run, *in_new_process(measure, server.create_database(), *run)) for run in runs]
    return Report([Table("One run each", ["", "rows", "batch", "events/s", "peak MiB"], rows)])


def _run_rate(options: Options) -> Report:
    relays = ("bare asyncpg", "Tidegate", "Tidegate with history", "txoutbox")
    batches = (500,) if options.quick else (100, 500)
    return _drain_all([(one, options.size(50_000, 2000), n) for n in batches for one in relays])


def _run_backlog(options: Options) -> Report:
    return _drain_all([("Tidegate", n, 500) for n in (10_000, options.size(1_000_000, 2000))])


def _run_latency(options: Options) -> Report:
    with postgres_server(durable=True) as server, tempfile.TemporaryDirectory() as folder:
        url, config = server.create_database(), Path(folder, "tidegate.toml")
        config.write_text(f"""
            [events]
            database.url = "{url}"
            transports = {{ outbox.enabled = true, live.enabled = true }}
            routing = [{{ pattern = "*", transports = ["outbox", "live"], channel = "orders" }}]
        """)
        cuts = asyncio.run(asyncio.wait_for(latency(url, config, options.size(200, 10)), 300))
    return Report([Table("Commit to SSE client", ["p50 ms", "p99 ms"], [(cuts[49], cuts[98])])])


RATE = Benchmark("outbox_rate", "the relay beside a bare script and txoutbox", _run_rate)
BACKLOG = Benchmark("outbox_backlog", "the relay's rate and memory by backlog", _run_backlog)
LATENCY = Benchmark("outbox_latency", "commit to client at 10 events/s", _run_latency)
