"""One product's Redis, publisher and worker process. Every call is checked."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from redis.asyncio import Redis

from bench.bus_peers.products import GROUP, PRODUCTS, STREAM, Order, Product, build_orders
from tests.support.redis_servers import redis_server

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from multiprocessing.connection import Connection

_TIMEOUT = 60
_CALLERS = 50


class Call(NamedTuple):
    number: int
    started: float  # monotonic


def _run_worker(pipe: Connection, name: str, url: str) -> None:
    product = PRODUCTS[name](url)
    calls: list[Call] = []

    async def handle(order: Order) -> None:
        calls.append(Call(order.number, time.monotonic()))

    def respond() -> None:
        pipe.recv()
        pipe.send(calls)
        calls.clear()

    async def work() -> None:
        asyncio.get_running_loop().add_reader(pipe.fileno(), respond)
        await product.work(handle)

    import_module(product.event_loop).run(work())


@dataclass
class Site:
    name: str
    product: Product
    redis: Any
    worker_pid: int
    pipe: Connection

    @contextmanager
    def pause_worker(self) -> Iterator[None]:
        os.kill(self.worker_pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.worker_pid, signal.SIGCONT)

    async def fill(self, events: int) -> None:
        orders = build_orders(events)
        for first in range(0, events, _CALLERS):
            await asyncio.gather(*map(self.product.publish, orders[first : first + _CALLERS]))

    async def wait_for_acknowledgements(self) -> None:
        async with asyncio.timeout(_TIMEOUT):
            last_id = (await self.redis.xinfo_stream(STREAM))["last-generated-id"]
            while True:
                (group,) = await self.redis.xinfo_groups(STREAM)
                if group["last-delivered-id"] == last_id and not group["pending"]:
                    return
                await asyncio.sleep(0.01)

    async def take_calls(self, events: int) -> list[Call]:
        """Return the calls since the last time, which must be one for each event."""
        await self.wait_for_acknowledgements()
        self.pipe.send("take")
        if not self.pipe.poll(_TIMEOUT):
            raise TimeoutError(f"The worker of {self.name} did not respond within {_TIMEOUT} s.")
        calls: list[Call] = self.pipe.recv()
        if sorted(call.number for call in calls) != list(range(events)):
            raise AssertionError(f"{self.name} lost or repeated events.")
        return calls


@asynccontextmanager
async def open_site(name: str) -> AsyncIterator[Site]:
    """Start Redis, a publisher and a worker, and warm them up."""
    async with AsyncExitStack() as stack:
        url = stack.enter_context(redis_server()).url
        redis = await stack.enter_async_context(Redis.from_url(url, protocol=2))
        await redis.xgroup_create(STREAM, GROUP, "0", mkstream=True)

        product = PRODUCTS[name](url)
        await product.start()
        stack.push_async_callback(product.stop)

        context = multiprocessing.get_context("spawn")
        pipe, worker_pipe = context.Pipe()
        worker = context.Process(target=_run_worker, args=(worker_pipe, name, url))
        worker.start()
        stack.callback(worker.join)
        stack.callback(worker.kill)
        assert worker.pid is not None

        site = Site(name, product, redis, worker.pid, pipe)
        await site.fill(_CALLERS)
        await site.take_calls(_CALLERS)
        yield site
