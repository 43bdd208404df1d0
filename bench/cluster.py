"""Several nodes: the costs of the Redis broker for sizing, and a failover on each broker."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import re
import time
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from statistics import quantiles
from typing import TYPE_CHECKING, Any

import httptools
import uvloop
from redis.asyncio import Redis

from bench.harness import Benchmark, Goal, Options, Report, Summary, Table, read_resident_kib
from bench.mounted import serve_mounted
from tests.support.nats_servers import nats_server
from tests.support.postgres_servers import postgres_broker
from tests.support.redis_servers import RedisServer, redis_server
from tests.support.servers import ServedProcess, serve_process
from tidegate import Gateway
from tidegate.gateway.brokers import HistoryPolicy
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.brokers.redis.layout import encode_policy, load_script
from tidegate.testing.sinks import RecordingSink

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from multiprocessing.connection import Connection


DATA = {"text": "x" * 150}
PAYLOAD = json.dumps({"data": DATA, "_meta": {"serverTimestamp": 1_700_000_000_000}})
CALLERS = 500
BATCH = 100
MISSED = 3
WAVE_SECONDS = 1.2  # browsers reconnect after the default retry_ms of 3000, ± 20 %
OWN_CHANNELS = "one channel each"
IDLE_STREAM = "node KiB per idle stream, 100 shared channels"
BROWSER_HEADERS = (
    "Host: 127.0.0.1\r\n"
    "Connection: keep-alive\r\n"
    "Accept: text/event-stream\r\n"
    "Accept-Encoding: gzip, deflate, br, zstd\r\n"
    "Accept-Language: en-US,en;q=0.9\r\n"
    "Cache-Control: no-cache\r\n"
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64)\r\n"
)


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
        self.refusals = 0
        self._ended = False
        self._changed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.received += data
        self._parser.feed_data(data)
        self._changed.set()

    def on_message_complete(self) -> None:
        """Close when the parser finds a response's end, since a refusal keeps its connection."""
        self.transport.close()

    def connection_lost(self, _error: Exception | None) -> None:
        self._ended = True
        self._changed.set()

    async def wait_for(self, text: bytes) -> None:
        async with asyncio.timeout(120):
            while text not in self.received:
                if self._ended:
                    raise ConnectionError(f"the response ended with {self.received[-200:]!r}")
                self._changed.clear()
                await self._changed.wait()

    async def connect(self, address: tuple[str, int], cursor: str = "") -> None:
        query = f"channel={self.channel}"
        headers = BROWSER_HEADERS
        if cursor:
            headers += f"Last-Event-ID: {cursor}\r\n"
        self._parser = httptools.HttpResponseParser(self)
        self.received = b""
        self._ended = False
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_connection(lambda: self, *address)
        self.transport.write(f"GET /v1/stream?{query} HTTP/1.1\r\n{headers}\r\n".encode())
        await self.wait_for(b"replay_complete" if cursor else b"stream_open")

    async def resume(self, address: tuple[str, int], due: float) -> None:
        """Reconnect at the time ``due``, obey refusals, and check the replayed events."""
        await asyncio.sleep(due - time.perf_counter())
        cursor = ""
        refused = b""  # a response can end after a part of the replay
        while True:
            cursor = self._find_last("id") or cursor
            try:
                await self.connect(address, cursor)
                break
            except ConnectionError:
                self.refusals += 1
                refused += self.received
            retry = int(self._find_last("retry") or 3000) / 1000
            await asyncio.sleep(float(self._find_last("retry-after") or retry))
        numbers = re.findall(rb'"n": ?(\d+)', refused + self.received)
        assert list(map(int, numbers)) == list(range(MISSED)), self.received

    def _find_last(self, field: str) -> str:
        values = re.findall(rf"\n{field}: ?(\S+)", self.received.decode(), re.IGNORECASE)
        return values[-1] if values else ""


async def _connect_all(clients: Sequence[_Client], node: ServedProcess, at_once: int) -> None:
    waiting = iter(clients)

    async def connect() -> None:
        for client in waiting:
            await client.connect(node.address)

    await asyncio.gather(*(connect() for _ in range(at_once)))


async def _time_delivery(gateway: Gateway, client: _Client) -> float:
    """Return the milliseconds from a publish to its arrival."""
    client.received = b""
    start = time.perf_counter()
    await gateway.publish(client.channel, "tick", DATA)
    await client.wait_for(b"event: tick")
    return (time.perf_counter() - start) * 1000


async def _measure_latency(gateway: Gateway, node: ServedProcess, count: int) -> dict[str, float]:
    client, delays = _Client("latency"), []
    await client.connect(node.address)
    for _ in range(count):
        delays.append(await _time_delivery(gateway, client))
        await asyncio.sleep(0.001)
    client.transport.abort()
    return {f"cross-node latency p{p}, ms": quantiles(delays, n=100)[p - 1] for p in (50, 99)}


def _run_open_stream(url: str, address: tuple[str, int], pipe: Connection) -> None:
    async def measure() -> None:
        client = _Client("open")
        async with Gateway(url) as gateway:
            await client.connect(address)
            await _time_delivery(gateway, client)  # warms up the connections
            pipe.send("started")
            delays = []
            while not pipe.poll():
                delays.append(await _time_delivery(gateway, client))
                await asyncio.sleep(0.2)
            pipe.send(delays)

    uvloop.run(measure())


@asynccontextmanager
async def _watch_open_stream(url: str, node: ServedProcess) -> AsyncIterator[list[float]]:
    """Yield a list that has an open stream's delays once the block ends.

    The wave keeps this process busy, so another process measures them.
    """
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_run_open_stream, args=(url, node.address, child_pipe))
    process.start()
    child_pipe.close()
    delays: list[float] = []
    try:
        await asyncio.wait_for(asyncio.to_thread(pipe.recv), 120)
        yield delays
        pipe.send("stop")
        delays += await asyncio.wait_for(asyncio.to_thread(pipe.recv), 120)
    finally:
        process.kill()
        process.join()
        pipe.close()


async def _send_wave(clients: Sequence[_Client], node: ServedProcess) -> float:
    """Return the seconds until all clients have resumed."""
    start = time.perf_counter()
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        for index, client in enumerate(clients):
            due = start + WAVE_SECONDS * index / len(clients)
            tasks.create_task(client.resume(node.address, due))
    return time.perf_counter() - start


async def measure_nodes(
    url: str, gateway: Gateway, count: int, *, shared: bool, mounted: bool = False
) -> dict[str, float]:
    """Measure latency, memory per stream, and the time to resume after a node is killed."""
    scenario = "100 shared channels" if shared else OWN_CHANNELS
    clients = [_Client(f"shared:{n % 100}" if shared else f"user:{n}") for n in range(count)]
    nodes = [
        serve_mounted(url) if mounted else serve_process("--dev", "--broker", url) for _ in range(2)
    ]
    with ExitStack() as stack:
        doomed, survivor = await asyncio.gather(
            *(asyncio.to_thread(stack.enter_context, node) for node in nodes)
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
        for number in range(MISSED):
            data = {"n": number, **DATA}
            await asyncio.gather(*(gateway.publish(name, "tick", data) for name in channels))
        async with _watch_open_stream(url, survivor) as delays:
            seconds = await _send_wave(clients, survivor)
        figures[f"seconds to resume {count:,} clients, {scenario}"] = seconds
        figures[f"refusals, {scenario}"] = sum(client.refusals for client in clients)
        figures[f"longest delay of an open stream in ms, {scenario}"] = max(delays)
        for client in clients:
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


def run_failover(options: Options) -> Report:
    """Resume the clients of a killed node, on a private server of each broker."""
    count = options.size(10_000, 500)
    servers: dict[str, Any] = {
        "Redis": redis_server,
        "PostgreSQL": postgres_broker,
        "NATS": nats_server,
    }
    columns = [
        f"seconds to resume {count:,} clients",
        "refusals",
        "longest delay of an open stream in ms",
    ]

    async def measure(url: str, *, mounted: bool) -> list[float]:
        async with Gateway(url) as gateway:
            figures = await measure_nodes(url, gateway, count, shared=False, mounted=mounted)
        return [figures[f"{column}, {OWN_CHANNELS}"] for column in columns]

    rows = []
    goals = []
    times = {}
    for broker, start_server in servers.items():
        with start_server() as server:
            seconds, refusals, delay = uvloop.run(measure(server.url, mounted=False))
        times[broker] = seconds
        rows.append((broker, seconds, refusals, delay))
        goals.append(Goal(f"refusals, {broker}", refusals, 0))
        goals.append(Goal(f"delay against the wave's time, {broker}", delay / 1000 / seconds, 0.05))
    for broker, start_server in servers.items():
        with start_server() as server:
            seconds, refusals, delay = uvloop.run(measure(server.url, mounted=True))
        rows.append((f"{broker}, mounted gateway", seconds, refusals, delay))
    for broker, limit in ("PostgreSQL", 1.3), ("NATS", 1.8):
        goals.append(Goal(f"time against Redis, {broker}", times[broker] / times["Redis"], limit))
    title = f"Clients return within {WAVE_SECONDS} s, {OWN_CHANNELS}, {MISSED} missed events"
    return Report(
        tables=[Table(title, ["broker", *columns], rows)],
        goals=goals,
        notes=[f"Everything shares this machine; load average {os.getloadavg()[0]:.1f}"],
    )


FAILOVER = Benchmark(
    name="failover",
    about="A node resumes all clients of a killed node, on Redis, PostgreSQL and NATS",
    run=run_failover,
)
BENCHMARK = Benchmark(
    name="cluster",
    about="Redis broker: publish rate, cross-node latency, resume after a node failure",
    run=run,
)
