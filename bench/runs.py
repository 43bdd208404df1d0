"""CPU and delay per token of runs through the AI SDK adapter, against plain ASGI.

Each case is one uvicorn process. The baseline is a `StreamingResponse` that sends the same chunks
and stores nothing. Every token holds the time at which it was due, so its delay includes a busy
event loop.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import re
import secrets
import statistics
import sys
import time
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import httpx
import uvloop
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from bench.harness import Benchmark, Goal, Options, Report, Summary, Table, interleave
from tests.support.postgres_servers import postgres_broker
from tests.support.redis_servers import redis_server
from tests.support.servers import ServedProcess, serve_command
from tidegate import Gateway
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request


RATE: Final = 50
PLAIN: Final = "plain ASGI"
FORMATS: Final = {"default": None, "media_type": "text/plain"}
UVICORN: Final = (
    *(sys.executable, "-m", "uvicorn", "--factory", "bench.runs:create_app"),
    *("--port=0", "--no-access-log"),
)

_TOKEN: Final = re.compile(rb"<(\d+)>")


async def _generate_tokens(request: Request) -> AsyncIterator[str]:
    start = time.monotonic()
    for number in range(request.path_params["count"]):
        due = start + number / RATE
        await asyncio.sleep(due - time.monotonic())
        yield f"<{int(due * 1000)}>"


async def _encode_plain(request: Request) -> AsyncIterator[str]:
    async for token in _generate_tokens(request):
        yield f"data: {json.dumps({'type': 'text-delta', 'id': '12345678', 'delta': token})}\n\n"
    yield "data: [DONE]\n\n"


def create_app() -> Starlette:
    """Create the server for ``BENCH_BROKER``, or the baseline if that is empty."""
    broker = os.environ["BENCH_BROKER"]
    # As docs/operations/deploy.md advises. Otherwise full collections set the p99 delay.
    gc.freeze()
    gc.set_threshold(10_000)
    gateway = Gateway(broker or "memory:", drain_seconds=0)
    runs = Runs(gateway)

    async def chat(request: Request) -> Response:
        if not broker:
            return StreamingResponse(_encode_plain(request), media_type="text/event-stream")
        tokens = _generate_tokens(request)
        if run_format := os.environ.get("BENCH_FORMAT"):
            started = await runs.start(secrets.token_hex(), tokens, user=1)
            return started.stream(request, media_type=FORMATS[run_format])
        return await ai_sdk.stream(runs, request, secrets.token_hex(), tokens, user=1)

    async def cpu(_: Request) -> Response:
        return JSONResponse(time.process_time())

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[None]:
        async with gateway, runs:
            yield

    routes = [Route("/chat/{count:int}", chat), Route("/cpu", cpu)]
    return Starlette(routes=routes, lifespan=lifespan if broker else None)


class _Client(asyncio.Protocol):
    """Only records what arrives, so that parsing does not delay other clients."""

    def __init__(self) -> None:
        self.reads: list[tuple[float, bytes]] = []
        self.closed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.reads.append((time.monotonic(), data))

    def connection_lost(self, _: Exception | None) -> None:
        self.closed.set()

    def list_delays(self) -> list[float]:
        """Return each token's delay in milliseconds."""
        delays, rest = [], b""
        for received, data in self.reads:
            whole, end, rest = (rest + data).rpartition(b">")  # a read can end inside a token
            delays += [received * 1000 - int(due) for due in _TOKEN.findall(whole + end)]
        return delays


async def _measure(server: ServedProcess, streams: int, count: int) -> tuple[float, float, float]:
    """Return the server's CPU in µs per token, and the median and p99 delay in ms."""
    request = f"GET /chat/{count} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()

    async def read(number: int) -> _Client:
        # Runs start during the first tenth of their duration.
        await asyncio.sleep(0.1 * count / RATE * number / streams)
        loop = asyncio.get_running_loop()
        transport, client = await loop.create_connection(_Client, *server.address)
        transport.write(request)
        await client.closed.wait()
        return client

    async with (
        asyncio.timeout(120),
        httpx.AsyncClient(base_url=server, timeout=120, trust_env=False) as http,
    ):
        before = (await http.get("/cpu")).json()
        clients = await asyncio.gather(*map(read, range(streams)))
        cpu = (await http.get("/cpu")).json() - before
    delays = [delay for client in clients for delay in client.list_delays()]
    if len(delays) != streams * count:
        raise RuntimeError(f"{len(delays)} of {streams * count} tokens arrived:\n{server.output}")
    percentiles = statistics.quantiles(delays, n=100)
    return cpu / len(delays) * 1e6, percentiles[49], percentiles[98]


def run(options: Options) -> Report:
    """Measure all cases in alternating order, against private Redis and PostgreSQL servers."""
    streams, count = options.size(200, 10), options.size(15 * RATE, 5)

    def measure(server: ServedProcess, tokens: int = count) -> tuple[float, float, float]:
        return uvloop.run(_measure(server, streams, tokens))

    with redis_server() as redis, postgres_broker() as postgres, ExitStack() as stack:
        cases = {}
        for case, url in {PLAIN: "", "Redis": redis.url, "PostgreSQL": postgres.url}.items():
            http = "--http=tidegate.stream:DetachProtocol" if url else "--http=httptools"
            server = stack.enter_context(
                serve_command(*UVICORN, http, alive="/cpu", env={"BENCH_BROKER": url})
            )
            measure(server, 5)  # Fills the connection pools.
            cases[case] = partial(measure, server)
        samples = interleave(cases, passes=options.passes, warm_up=False)
    plain_cpu, _, plain_p99 = zip(*samples[PLAIN], strict=True)
    rows: list[list[str | Summary]] = []
    against = {}
    for case, taken in samples.items():
        cpu, median, p99 = zip(*taken, strict=True)
        added = [ours - plain for ours, plain in zip(p99, plain_p99, strict=True)]
        against[case] = Summary.of_ratios(cpu, plain_cpu), Summary.of(added)
        rows.append([case, *map(Summary.of, (cpu, median, p99)), *against[case]])
    return Report(
        tables=[
            Table(
                f"{streams} runs of {count} tokens, {RATE} per second each",
                ["", "CPU µs per token", "median ms", "p99 ms", "CPU ratio", "added p99 ms"],
                rows,
            )
        ],
        goals=[
            Goal("CPU on Redis against plain ASGI", against["Redis"][0].median, 1.5),
            Goal("added p99 delay on Redis, in ms", against["Redis"][1].median, 150),
        ],
        notes=["CPU is the server process's, with each run's start and end, without the broker's."],
    )


def run_formats(options: Options) -> Report:
    """Measure `run.stream` with and without ``media_type``, in alternating order."""
    streams, count = options.size(100, 10), options.size(5 * RATE, 5)

    def measure(server: ServedProcess, tokens: int = count) -> float:
        return uvloop.run(_measure(server, streams, tokens))[0]

    with redis_server() as redis, ExitStack() as stack:
        cases = {}
        for case in FORMATS:
            env = {"BENCH_BROKER": redis.url, "BENCH_FORMAT": case}
            server = stack.enter_context(serve_command(*UVICORN, alive="/cpu", env=env))
            measure(server, 5)
            cases[case] = partial(measure, server)
        samples = interleave(cases, passes=options.passes, warm_up=False)
    ratio = Summary.of_ratios(samples["media_type"], samples["default"])
    title = f"{streams} runs of {count} tokens on Redis, {RATE} per second each"
    rows: list[list[str | Summary]] = [[case, Summary.of(cpu)] for case, cpu in samples.items()]
    return Report(
        tables=[Table(title, ["", "CPU µs per token"], rows)],
        goals=[Goal("CPU with media_type against the default format", ratio.median, 1)],
    )


FORMATS_BENCHMARK = Benchmark(
    name="runs_formats", about="a run with media_type against the default format", run=run_formats
)
BENCHMARK = Benchmark(
    name="runs", about="runs on Redis and PostgreSQL against plain ASGI with no storage", run=run
)
