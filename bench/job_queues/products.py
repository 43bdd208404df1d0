"""How each product installs its tables, publishes an order and runs a worker.

The peers are in the dependency group ``job-queues``. They are imported by name, so that the other
benchmarks and the type check do not need them.
"""

from __future__ import annotations

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

import asyncpg

from tidegate import EventBus
from tidegate.events import RawEvent, Retry
from tidegate.events.sql import upgrade


@dataclass
class Order:
    number: int
    key: str | None = None
    note: str = "x" * 200


Handler = Callable[[Order], Awaitable[None]]


class Product(ABC):
    """Work is published to the first of ``tables``, and done when none has ``unfinished`` rows."""

    tables: tuple[str, ...]
    unfinished = "true"
    event_loop = "asyncio"  # as in the product's own worker command

    def __init__(self, url: str) -> None:
        self.url = url

    @abstractmethod
    async def install(self) -> None: ...

    @abstractmethod
    def publish(self, tx: Any, order: Order) -> None:
        """Publish in the transaction of a SQLAlchemy connection."""

    @abstractmethod
    async def work(self, handle: Handler, concurrency: int) -> None: ...


class Tidegate(Product):
    tables = "tidegate_outbox", "tidegate_outbox_job"

    def __init__(self, url: str, *, deduplicate: bool = False) -> None:
        super().__init__(url)
        self._deduplicate = deduplicate
        events = {
            "database": {"url": url},
            "transports": {"outbox": {"enabled": True}},
            "routing": [{"pattern": "paid", "transports": ["outbox", "memory"]}],
        }
        self._bus = EventBus.from_config({"events": events})

    async def install(self) -> None:
        await upgrade(self.url)

    def publish(self, tx: Any, order: Order) -> None:
        self._bus.publish_sync(RawEvent("paid", vars(order)), tx=tx, key=order.key)

    async def work(self, handle: Handler, concurrency: int) -> None:
        @self._bus.on("paid", concurrency=concurrency, retry=Retry(), deduplicate=self._deduplicate)
        async def paid(fields: dict[str, Any]) -> None:
            await handle(Order(**fields))

        async with self._bus:
            await asyncio.Future()


class PgQueuer(Product):
    """It has no keys. If ``tuned``, it reads ahead, and a semaphore limits the calls."""

    tables = ("pgqueuer",)
    event_loop = "uvloop"

    def __init__(self, url: str, *, tuned: bool = False) -> None:
        super().__init__(url)
        self._tuned = tuned
        self._library = import_module("pgqueuer")
        self._writers: dict[object, Any] = {}  # by psycopg connection

    async def install(self) -> None:
        connection = await asyncpg.connect(self.url)
        await self._library.Queries(self._library.AsyncpgDriver(connection)).install()
        await connection.close()

    def publish(self, tx: Any, order: Order) -> None:
        connection = tx.connection.driver_connection
        if connection not in self._writers:
            connection.autocommit = True  # its driver checks this, but only when it is created
            driver = import_module("pgqueuer.db").SyncPsycopgDriver(connection)
            connection.autocommit = False
            self._writers[connection] = import_module("pgqueuer.queries").SyncQueries(driver)
        self._writers[connection].enqueue("paid", json.dumps(vars(order)).encode())

    async def work(self, handle: Handler, concurrency: int) -> None:
        driver = self._library.AsyncpgDriver(await asyncpg.connect(self.url))
        manager = self._library.QueueManager(self._library.Queries(driver))
        calls = asyncio.Semaphore(concurrency)

        async def paid(job: Any) -> None:
            async with calls:
                await handle(Order(**json.loads(job.payload)))

        if self._tuned:
            manager.entrypoint("paid")(paid)
            await manager.run(batch_size=100, max_concurrent_tasks=400)
        else:
            manager.entrypoint("paid", concurrency_limit=concurrency)(paid)
            await manager.run()


class Procrastinate(Product):
    tables = ("procrastinate_jobs",)
    unfinished = "status IN ('todo', 'doing')"

    def __init__(self, url: str) -> None:
        super().__init__(url)
        library = import_module("procrastinate")
        self._app = library.App(connector=library.PsycopgConnector(conninfo=url))

    async def install(self) -> None:
        async with self._app.open_async():
            await self._app.schema_manager.apply_schema_async()

    def publish(self, tx: Any, order: Order) -> None:
        connection = tx.connection.driver_connection
        self._app.configure_task("paid", connection=connection, lock=order.key).defer(**vars(order))

    async def work(self, handle: Handler, concurrency: int) -> None:
        async def paid(**fields: Any) -> None:
            await handle(Order(**fields))

        self._app.task(name="paid", retry=5)(paid)
        async with self._app.open_async():
            await self._app.run_worker_async(concurrency=concurrency)


PRODUCTS: dict[str, Callable[[str], Product]] = {
    "Tidegate": Tidegate,
    "Tidegate, deduplicate": partial(Tidegate, deduplicate=True),
    "pgqueuer": PgQueuer,
    "pgqueuer, tuned": partial(PgQueuer, tuned=True),
    "procrastinate": Procrastinate,
}
