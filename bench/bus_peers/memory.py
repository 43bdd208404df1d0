"""The buses within one process, from a publish to its last handler.

Tidegate encodes each event, and queues a copy for each handler. pyee starts a task per handler,
without a copy, a bound or an order.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from importlib import import_module
from typing import TYPE_CHECKING

from bench.bus_peers.products import Handler, Order, build_orders
from tidegate import EventBus

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    Publish = Callable[[Order], Awaitable[object]]


@asynccontextmanager
async def _open_tidegate(handlers: list[Handler]) -> AsyncIterator[Publish]:
    bus = EventBus()
    for handler in handlers:
        bus.subscribe(Order, handler)
    async with bus:
        yield bus.publish


@asynccontextmanager
async def _open_pyee(handlers: list[Handler]) -> AsyncIterator[Publish]:
    emitter = import_module("pyee.asyncio").AsyncIOEventEmitter()
    for handler in handlers:
        emitter.on("paid", handler)

    async def publish(order: Order) -> None:
        emitter.emit("paid", order)

    yield publish


BUSES = {"Tidegate": _open_tidegate, "pyee": _open_pyee}


async def measure_bursts(name: str, handlers: int, burst: int, events: int) -> float:
    """Publish `burst` events, wait until every handler has them, and repeat. Return events/s."""
    seen: list[list[int]] = [[] for _ in range(handlers)]
    calls_left = 0  # of the current burst
    done = asyncio.Event()

    def create_handler(index: int) -> Handler:
        async def handle(order: Order) -> None:
            nonlocal calls_left
            seen[index].append(order.number)
            calls_left -= 1
            if not calls_left:
                done.set()

        handle.__name__ = f"handle_{index}"
        return handle

    orders = build_orders(events)
    functions = [create_handler(index) for index in range(handlers)]
    async with asyncio.timeout(60), BUSES[name](functions) as publish:
        started = time.monotonic()
        for first in range(0, events, burst):
            calls_left = burst * handlers
            done.clear()
            for order in orders[first : first + burst]:
                await publish(order)
            await done.wait()
        seconds = time.monotonic() - started
    if seen != [list(range(events))] * handlers:
        raise AssertionError(f"{name} lost, repeated or reordered events.")
    return events / seconds
