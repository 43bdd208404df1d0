"""One product's database and worker processes. Every call is checked."""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from contextlib import ExitStack
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

import psycopg
import sqlalchemy as sa

from bench.job_queues.products import PRODUCTS, Order

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.connection import Connection

    from tests.support.databases import DatabaseServer

_TIMEOUT = 120
_WARM_UP_EVENTS = 20


class Call(NamedTuple):
    started: float  # monotonic
    number: int
    key: str | None


def _run_worker(pipe: Connection, name: str, url: str, concurrency: int, sleep: float) -> None:
    product = PRODUCTS[name](url)
    calls: list[Call] = []

    async def handle(order: Order) -> None:
        calls.append(Call(time.monotonic(), order.number, order.key))
        if sleep:
            await asyncio.sleep(sleep)

    def respond() -> None:
        if pipe.recv() == "count":
            pipe.send(len(calls))
        else:
            pipe.send(calls)
            calls.clear()

    async def work() -> None:
        asyncio.get_running_loop().add_reader(pipe.fileno(), respond)
        await product.work(handle, concurrency)

    import_module(product.event_loop).run(work())


def _wait_until(condition: Callable[[], bool], pause: float) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"The workers did not finish within {_TIMEOUT} s.")
        time.sleep(pause)


class Site(ExitStack):
    """The workers connect as the role ``worker``, so that their statements can be counted."""

    def __init__(self, server: DatabaseServer, name: str) -> None:
        super().__init__()
        url = server.create_database()
        self.name = name
        self.product = PRODUCTS[name](url)
        asyncio.run(self.product.install())
        self.engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
        self.callback(self.engine.dispose)
        self._admin = self.enter_context(psycopg.connect(url, autocommit=True))
        self._admin.execute("CREATE EXTENSION pg_stat_statements; CREATE TABLE orders (n int)")
        self.callback(self._admin.execute, "VACUUM ANALYZE")  # or autovacuum slows a later case
        self._pipes: list[Connection] = []

    def add_worker(self, concurrency: int, sleep: float = 0.0) -> None:
        """Start a worker, and warm it up."""
        context = multiprocessing.get_context("spawn")
        pipe, worker_pipe = context.Pipe()
        url = self.product.url.replace("postgres@", "worker@")
        arguments = worker_pipe, self.name, url, concurrency, sleep
        process = context.Process(target=_run_worker, args=arguments)
        process.start()
        self.callback(process.join)
        self.callback(process.kill)
        self._pipes.append(pipe)
        self._ask("count")
        for number in range(_WARM_UP_EVENTS):
            with self.engine.begin() as tx:
                self.product.publish(tx, Order(number))
        self.wait_for(_WARM_UP_EVENTS)
        self.take_calls(_WARM_UP_EVENTS)

    def wait_for(self, events: int) -> None:
        """Wait until the outcomes of this many calls are stored."""
        product = self.product
        selects = [f"SELECT 1 FROM {table} WHERE {product.unfinished}" for table in product.tables]
        unfinished = " UNION ALL ".join(selects) + " LIMIT 1"
        _wait_until(lambda: sum(self._ask("count")) >= events, 0.02)
        _wait_until(lambda: not self._admin.execute(unfinished).fetchall(), 0.005)

    def take_calls(self, events: int) -> list[Call]:
        """Return the calls since the last time, which must be complete and in order per key."""
        calls: list[Call] = sorted(call for share in self._ask("take") for call in share)
        if sorted(call.number for call in calls) != list(range(events)):
            raise AssertionError(f"{self.name} lost or repeated events.")
        latest: dict[str | None, int] = {}
        for call in calls:
            if call.key is not None and call.number < latest.get(call.key, 0):
                raise AssertionError(f"{self.name} reordered the key {call.key}.")
            latest[call.key] = call.number
        return calls

    def count_statements(self) -> int:
        query = "SELECT sum(calls) FROM pg_stat_statements WHERE userid = 'worker'::regrole"
        [(count,)] = self._admin.execute(query)
        return int(count)

    def _ask(self, request: str) -> list[Any]:
        responses = []
        for pipe in self._pipes:
            pipe.send(request)
            if not pipe.poll(_TIMEOUT):
                raise TimeoutError(f"A worker did not respond within {_TIMEOUT} s.")
            responses.append(pipe.recv())
        return responses
