"""The Redis broker: publish rate, cross-node latency, failover time and costs for sizing."""

from __future__ import annotations

import asyncio
import json
import os
import re
import time
from contextlib import AsyncExitStack, ExitStack
from statistics import quantiles
from typing import TYPE_CHECKING

import uvloop
from redis.asyncio import Redis

from bench.harness import Benchmark, Goal, Options, Report, Summary, Table, read_resident_kib
from tests.support.redis_servers import RedisServer, redis_server
from tests.support.servers import ServedProcess, serve_process
from tidegate import Gateway
from tidegate.gateway.brokers import HistoryPolicy
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.brokers.redis.layout import encode_policy, load_script
from tidegate.testing import RecordingSink

if TYPE_CHECKING:
    from collections.abc import Sequence


DATA = {"text": "x" * 150}
PAYLOAD = json.dumps({"data": DATA, "_meta": {"serverTimestamp": 1_700_000_000_000}})
CALLERS = 500
BATCH = 100
IDLE_STREAM = "node KiB per idle stream, 100 shared channels"


def _info(redis: RedisServer, field: str) -> float:
    return float(redis.command("INFO").decode().partition(f"\n{field}:")[2].split()[0])


def _redis_cpu_us(redis: RedisServer) -> float:
    return (_info(redis, "used_cpu_user") + _info(redis, "used_cpu_sys")) * 1e6


async def _bare_rate(url: str, channels: int, events: int) -> float:
    """Call the broker's script through redis-py with prepared batches, ignoring the results."""
    policy, per_batch = encode_policy(HistoryPolicy()), min(channels, BATCH)
    calls = []
    for first in range(0, channels, per_batch):
        names = [f"bare:{n}" for n in range(first, first + per_batch)]
        count = BATCH // per_batch
        steps = [one for name in names for one in (name, 1, count, *["-7", False, False] * count)]
        plan = json.dumps([[json.loads(policy)], steps])
        keys = ["changes", *(f"{kind}:{name}" for name in names for kind in ("meta", "history"))]
        calls.append(
            (keys, ["seed", plan, " ".join(names), *['["tick",null,null]', PAYLOAD] * BATCH])
        )
    async with Redis.from_url(url, protocol=2) as client:
        script = client.register_script(load_script("publish"))
        assert (await script(*calls[0]))[-1].startswith(b"stored")
        start = time.perf_counter()
        for n in range(events // BATCH):
            await script(*calls[n % len(calls)])
        return events / (time.perf_counter() - start)


async def _gateway_rate(gateway: Gateway, channels: int, events: int) -> float:
    names = iter([f"room:{n % channels}" for n in range(events)])

    async def publish() -> None:
        for name in names:
            await gateway.publish(name, "tick", DATA)

    start = time.perf_counter()
    await asyncio.gather(*(publish() for _ in range(CALLERS)))
    return events / (time.perf_counter() - start)


async def _measure_publishing(
    redis: RedisServer, gateway: Gateway, options: Options
) -> tuple[Table, list[Goal]]:
    events, rows, goals = options.size(10_000, 1000), [], []
    for channels in (10, 1000):
        bare, ours, cpu = [], [], []
        for _ in range(min(options.passes, 5)):
            bare.append(await _bare_rate(redis.url, channels, events))
            before = _redis_cpu_us(redis)
            ours.append(await _gateway_rate(gateway, channels, events))
            cpu.append((_redis_cpu_us(redis) - before) / events)
        ratio = Summary.of_ratios(ours, bare)
        rows.append((channels, Summary.of(bare), Summary.of(ours), ratio, Summary.of(cpu)))
        goals.append(
            Goal(f"time against the bare script, {channels} channels", 1 / ratio.median, 2.5)
        )
    columns = ["channels", "bare script/s", "gateway.publish/s", "ratio", "Redis CPU µs/event"]
    return Table(f"{CALLERS} concurrent callers, 200-byte events", columns, rows), goals


async def _measure_redis(redis: RedisServer, gateway: Gateway, count: int) -> dict[str, float]:
    async def start_broker() -> RedisBroker:
        broker = RedisBroker(redis.url)
        await broker.start(RecordingSink())
        stack.push_async_callback(broker.stop)
        return broker

    async def single_publish_cpu() -> float:
        before = _redis_cpu_us(redis)
        for _ in range(count // 10):
            await gateway.publish("broadcast", "tick", DATA)
        return (_redis_cpu_us(redis) - before) / (count // 10)

    costs = {}
    batches = [[f"room:{n + i}" for i in range(500)] for n in range(0, count, 500)]
    async with AsyncExitStack() as stack:
        broker = await start_broker()
        before = _info(redis, "used_memory")
        for batch in batches:
            await broker.subscribe(batch)
        costs["Redis bytes per subscribed channel"] = (_info(redis, "used_memory") - before) / count
        before = _redis_cpu_us(redis)
        for batch in batches:
            await broker.heads(batch)
        costs["Redis CPU µs per head check"] = (_redis_cpu_us(redis) - before) / count
        for what, channels in (("retained event", 10), ("history of one event", count)):
            before = _info(redis, "used_memory")
            await _gateway_rate(gateway, channels, count)
            costs[f"Redis bytes per {what}"] = (_info(redis, "used_memory") - before) / count
        alone = costs["Redis CPU µs per unbatched publish"] = await single_publish_cpu()
        for _ in range(20):
            await (await start_broker()).subscribe(["broadcast"])
        costs["Redis CPU µs per receiving node"] = (await single_publish_cpu() - alone) / 20
    return costs


class _Client(asyncio.Protocol):
    """A minimal SSE client, cheap enough to run 10,000 in one process."""

    def __init__(self, channel: str) -> None:
        self.channel = channel
        self.received = b""
        self._changed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.received += data
        self._changed.set()

    async def wait_for(self, text: bytes) -> None:
        async with asyncio.timeout(60):
            while text not in self.received:
                self._changed.clear()
                await self._changed.wait()

    async def connect(self, node: ServedProcess) -> None:
        cursors = re.findall(r"^id: ?(\S+)", self.received.decode(), re.MULTILINE)
        query = f"channel={self.channel}" + (f"&lastEventId={cursors[-1]}" if cursors else "")
        self.received = b""
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_connection(lambda: self, *node.address)
        self.transport.write(f"GET /v1/stream?{query} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        await self.wait_for(b"replay_complete" if cursors else b"stream_open")


async def _connect_all(clients: Sequence[_Client], node: ServedProcess, at_once: int) -> None:
    waiting = iter(clients)

    async def connect() -> None:
        for client in waiting:
            await client.connect(node)

    await asyncio.gather(*(connect() for _ in range(at_once)))


async def _measure_latency(gateway: Gateway, node: ServedProcess, count: int) -> dict[str, float]:
    client, delays = _Client("latency"), []
    await client.connect(node)
    for _ in range(count):
        client.received, start = b"", time.perf_counter()
        await gateway.publish("latency", "tick", DATA)
        await client.wait_for(b"event: tick")
        delays.append((time.perf_counter() - start) * 1000)
        await asyncio.sleep(0.001)
    client.transport.abort()
    return {f"cross-node latency p{p}, ms": quantiles(delays, n=100)[p - 1] for p in (50, 99)}


async def measure_nodes(
    url: str, gateway: Gateway, count: int, *, shared: bool
) -> dict[str, float]:
    """Measure latency, memory per stream, and the time to resume after a node is killed."""
    scenario = "100 shared channels" if shared else "one channel each"
    clients = [_Client(f"shared:{n % 100}" if shared else f"user:{n}") for n in range(count)]
    arguments = ("--dev", "--broker", url)
    with ExitStack() as stack:
        doomed, survivor = await asyncio.gather(
            *(asyncio.to_thread(stack.enter_context, serve_process(*arguments)) for _ in range(2))
        )
        figures = await _measure_latency(gateway, survivor, count // 10) if shared else {}
        await _connect_all(clients[:200], doomed, 50)
        before = read_resident_kib(doomed.process.pid)
        await _connect_all(clients[200:], doomed, 50)
        await asyncio.sleep(1)
        growth = read_resident_kib(doomed.process.pid) - before
        figures[f"node KiB per idle stream, {scenario}"] = growth / (count - 200)

        doomed.process.kill()
        doomed.process.wait(30)
        channels = {client.channel for client in clients}
        for _ in range(3):
            await asyncio.gather(*(gateway.publish(name, "tick", DATA) for name in channels))
        start = time.perf_counter()
        await _connect_all(clients, survivor, 1000)
        figures[f"seconds to resume {count:,} clients, {scenario}"] = time.perf_counter() - start
        for client in clients:
            assert client.received.count(b"event: tick") == 3, client.received
            client.transport.abort()
        survivor.process.kill()
    return figures


async def _measure(redis: RedisServer, options: Options) -> Report:
    count = options.size(10_000, 500)
    async with Gateway(redis.url) as gateway:
        figures = await _measure_redis(redis, gateway, count)
        publishing, goals = await _measure_publishing(redis, gateway, options)
        for shared in (True, False):
            figures |= await measure_nodes(redis.url, gateway, count, shared=shared)
    return Report(
        tables=[publishing, Table("Costs and failover", ["", "measured"], list(figures.items()))],
        goals=[*goals, Goal(IDLE_STREAM, figures[IDLE_STREAM], 1.25)],
        notes=[
            f"Redis, nodes and clients share this machine; load average {os.getloadavg()[0]:.1f}"
        ],
    )


def run(options: Options) -> Report:
    """Measure against a private standalone Redis."""
    with redis_server() as redis:
        return uvloop.run(_measure(redis, options))


BENCHMARK = Benchmark(
    name="cluster",
    about="Redis broker: publish rate, cross-node latency, resume after a node failure",
    run=run,
)
