"""CPU per token of runs on Redis, and CPU per delivery of the two stream formats.

Each server is one uvicorn process. The baseline is the usual resumable route without Tidegate: a
background task calls XADD per token, and sse-starlette streams a blocking XREAD loop.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import httpx
import redis.asyncio
import uvloop
from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from bench.harness import Benchmark, Goal, Options, Report, Summary, Table
from tests.redis_servers import redis_server
from tests.servers import ServedProcess, serve_command
from tidegate import EventStream, Gateway
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

__all__ = ["BENCHMARK", "create_app"]

RATE = 50
MARK = "§"


async def _tokens(request: Request) -> AsyncIterator[str]:
    start = time.monotonic()
    for number in range(request.path_params["count"]):
        await asyncio.sleep(start + number / RATE - time.monotonic())
        yield f" word{MARK}"


def create_app() -> Starlette:
    """Create the server for all cases."""
    gateway, local = Gateway(os.environ["BENCH_REDIS"], drain_seconds=0), Gateway()
    runs = Runs(gateway)
    client: Any = redis.asyncio.from_url(
        os.environ["BENCH_REDIS"], decode_responses=True, max_connections=1000
    )

    async def tidegate(request: Request) -> Response:
        return await ai_sdk.stream(runs, request, secrets.token_hex(), _tokens(request), user=1)

    async def produce(key: str, request: Request) -> None:
        async for token in _tokens(request):
            chunk = {"type": "text-delta", "id": "12345678", "delta": token}
            await client.xadd(key, {"data": json.dumps(chunk, ensure_ascii=False)})
        await client.xadd(key, {"data": "[DONE]"})
        await client.expire(key, 600)

    async def follow(request: Request) -> AsyncIterator[dict[str, str]]:
        key, cursor, fields = secrets.token_hex(), "0", {"data": ""}
        producer = asyncio.create_task(produce(key, request))
        while fields["data"] != "[DONE]":
            for _, entries in await client.xread({key: cursor}, block=1000):
                cursor = entries[-1][0]
                for _, fields in entries:
                    yield fields
        await producer

    async def baseline(request: Request) -> Response:
        return EventSourceResponse(follow(request))

    async def stream(request: Request) -> Response:
        return EventStream(local.subscribe("room"), request)

    async def publish(request: Request) -> Response:
        async for token in _tokens(request):
            await local.publish("room", "message", token + "x" * 100)
        return Response()

    async def cpu(_: Request) -> Response:
        info = await client.info("cpu")
        return JSONResponse([time.process_time(), info["used_cpu_sys"] + info["used_cpu_user"]])

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[None]:
        async with gateway, local, runs, client:
            yield

    routes = [Route(f"/{one.__name__}/{{count:int}}", one) for one in (tidegate, baseline, publish)]
    return Starlette(
        routes=[*routes, Route("/stream", stream), Route("/cpu", cpu)], lifespan=lifespan
    )


async def _measure(server: ServedProcess, case: str, streams: int, count: int) -> list[float]:
    """Return server and Redis CPU in µs per delivery, and deliveries per second and stream."""
    fanout = case in {"raw", "envelope"}
    path = f"/stream?format={case}" if fanout else f"/{case}/{count}"

    async def connect(delay: float) -> asyncio.StreamReader:
        await asyncio.sleep(delay)
        reader, writer = await asyncio.open_connection(*server.address)
        stack.callback(writer.close)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        await reader.readuntil(b"\r\n\r\n")
        return reader

    async def read(reader: asyncio.StreamReader) -> None:
        for _ in range(count):
            await reader.readuntil(MARK.encode())
        if not fanout:
            await reader.readuntil(b"[DONE]")

    async with (
        asyncio.timeout(120),
        AsyncExitStack() as stack,
        httpx.AsyncClient(base_url=server, timeout=120, trust_env=False) as http,
    ):
        before, start = (await http.get("/cpu")).json(), time.monotonic()
        readers = await asyncio.gather(*[connect(0.1 * n / streams) for n in range(streams)])
        reading = asyncio.gather(*map(read, readers))
        if fanout:
            before, start = (await http.get("/cpu")).json(), time.monotonic()
            await http.get(f"/publish/{count}")
        await reading
        rate = count / (time.monotonic() - start)
        after = (await http.get("/cpu")).json()
    return [*((b - a) / (streams * count) * 1e6 for a, b in zip(before, after, strict=True)), rate]


def run(options: Options) -> Report:
    """Measure all cases in alternating order, against a private Redis."""
    streams = options.size(200, 10)
    order = ["tidegate", "baseline", "raw", "envelope"]
    samples: dict[str, list[list[float]]] = {case: [] for case in order}
    command = [sys.executable, "-m", "uvicorn", "--factory", "bench.runs:create_app", "--port=0"]
    command += ["--no-access-log", "--http=tidegate.stream:DetachProtocol"]
    with (
        redis_server() as broker,
        serve_command(*command, alive="/cpu", env={"BENCH_REDIS": broker.url}) as server,
    ):
        for case in order:
            uvloop.run(_measure(server, case, streams, 3))  # Fills the connection pools.
        for number in range(options.passes):
            if number == 3:
                # Only the formats are close enough to need more passes.
                order = ["envelope", "raw"]
            for case in order:
                samples[case].append(
                    uvloop.run(_measure(server, case, streams, options.size(RATE, 5)))
                )
            order.reverse()
    total = {case: [one[0] + one[1] for one in taken] for case, taken in samples.items()}
    return Report(
        tables=[
            Table(
                f"{streams} streams, {RATE} events per second offered to each",
                ["", "server CPU µs per event", "Redis CPU µs per event", "events/s per stream"],
                [
                    (case, *map(Summary.of, zip(*taken, strict=True)))
                    for case, taken in samples.items()
                ],
            )
        ],
        goals=[
            Goal(f"CPU of {a} against {b}", Summary.of_ratios(total[a], total[b]).median, 1)
            for a, b in (("tidegate", "baseline"), ("raw", "envelope"))
        ],
        notes=[
            "tidegate, baseline (sse-starlette, XADD/XREAD): a run per stream, with its startup.",
            "raw, envelope: one channel on the memory broker.",
        ],
    )


BENCHMARK = Benchmark(
    name="runs", about="runs against sse-starlette on Redis; raw against enveloped streams", run=run
)
