"""Nodes, sources and readers of runs."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from tidegate import Gateway, Namespace
from tidegate.runs import RunFailed, Runs


class Save:
    """An `on_end` that returns once `released` is set."""

    def __init__(self, *, blocked=False):
        self.calls, self.saved = 0, []
        self.started, self.released = asyncio.Event(), asyncio.Event()
        if not blocked:
            self.released.set()

    async def __call__(self, status, output):
        self.calls += 1
        self.started.set()
        await self.released.wait()
        self.saved.append((status, output))


SQLITE = ["sqlite", pytest.param("shared-sqlite", marks=pytest.mark.slow)]


@asynccontextmanager
async def node(broker="memory:", **options):
    gateway = Gateway(broker, namespaces=[Namespace(name="room")])
    async with gateway, Runs(gateway, **{"shutdown_timeout": 0} | options) as runs:
        yield runs


async def script(*steps, closed=None):
    """Yield each step, except that floats are pauses and exceptions are raised."""
    try:
        for step in steps:
            if isinstance(step, BaseException):
                raise step
            if isinstance(step, float):
                await asyncio.sleep(step)
            else:
                yield step
    finally:
        if closed is not None:
            await asyncio.sleep(0.01)
            closed.set()


async def read(run, cursor=None):
    data = []
    try:
        async for event in run.events(cursor):
            data.append(event.data)  # noqa: PERF401 - keeps the partial result
    except RunFailed as failure:
        return data, failure.code
    return data, None


async def first_event(run):
    async with aclosing(run.events()) as events:
        return await anext(events)
