"""How each product publishes to a Redis stream, and handles one event at a time.

taskiq is in the dependency group ``bus-peers``. The peers are imported by name, so that the other
benchmarks and the type check do not need them.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module

from tidegate import EventBus, event

STREAM = "tidegate:events:peers.order"
GROUP = "billing"
_READ_COUNT = 500
_MAX_LEN = 100_000  # Tidegate's default


@event("peers.order", key="key")
@dataclass
class Order:
    number: int
    key: str
    note: str


Handler = Callable[[Order], Awaitable[None]]


def build_orders(count: int) -> list[Order]:
    return [Order(number, str(number % 1000), "x" * 200) for number in range(count)]


class Product(ABC):
    """A publisher calls `start`, `publish` and `stop`. A worker calls only `work`."""

    event_loop = "uvloop"  # as in the product's own worker command
    start: Callable[[], Awaitable[object]]
    stop: Callable[[], Awaitable[object]]

    @abstractmethod
    async def publish(self, order: Order) -> None: ...

    @abstractmethod
    async def work(self, handle: Handler) -> None: ...


class Tidegate(Product):
    event_loop = "asyncio"

    def __init__(self, url: str) -> None:
        events = {
            "default_transport": "redis_stream",
            "redis": {"url": url},
            "transports": {"redis_stream": {"enabled": True}},
            "inbox": {"mode": "off"},
        }
        self._bus = EventBus.from_config({"events": events})
        self.start = self._bus.start
        self.stop = self._bus.stop

    async def publish(self, order: Order) -> None:
        await self._bus.publish(order)

    async def work(self, handle: Handler) -> None:
        self._bus.subscribe(Order, handle, group=GROUP)
        async with self._bus:
            await asyncio.Future()


class FastStream(Product):
    """With ``batch``, its fastest form, a list of events is acknowledged or fails as a whole."""

    def __init__(self, url: str, *, batch: bool = False) -> None:
        self._library = import_module("faststream.redis")
        self._broker = self._library.RedisBroker(url, logger=None, max_connections=1000)
        self._batch = batch
        self.start = self._broker.connect
        self.stop = self._broker.stop

    async def publish(self, order: Order) -> None:
        await self._broker.publish(vars(order), stream=STREAM, maxlen=_MAX_LEN)

    async def work(self, handle: Handler) -> None:
        async def handle_batch(orders: list[Order]) -> None:
            for order in orders:
                await handle(order)

        stream = self._library.StreamSub(
            STREAM,
            group=GROUP,
            consumer="worker",
            batch=self._batch,
            max_records=_READ_COUNT,
            polling_interval=2000,
        )
        subscribe = self._broker.subscriber(stream=stream, no_reply=True)
        subscribe(handle_batch if self._batch else handle)
        await self._broker.start()
        await asyncio.Future()


class Taskiq(Product):
    """It uses orjson, stores no results, and acknowledges after the call."""

    _handle: Handler  # set in the worker; a publisher also has to declare the task

    def __init__(self, url: str) -> None:
        async def paid(order: Order) -> None:
            await self._handle(order)

        self._broker = import_module("taskiq_redis").RedisStreamBroker(
            url,
            queue_name=STREAM,
            consumer_group_name=GROUP,
            xread_count=_READ_COUNT,
            maxlen=_MAX_LEN,
        )
        self._broker.with_serializer(import_module("taskiq.serializers").ORJSONSerializer())
        self._task = self._broker.task(task_name="paid")(paid)
        self.start = self._broker.startup
        self.stop = self._broker.shutdown

    async def publish(self, order: Order) -> None:
        await self._task.kiq(order)

    async def work(self, handle: Handler) -> None:
        self._handle = handle
        self._broker.is_worker_process = True
        library = import_module("taskiq.receiver")
        receiver = library.Receiver(self._broker, max_async_tasks=1, max_prefetch=_READ_COUNT)
        await receiver.listen(asyncio.Event())


PRODUCTS: dict[str, Callable[[str], Product]] = {
    "Tidegate": Tidegate,
    "FastStream": FastStream,
    "FastStream, batches": partial(FastStream, batch=True),
    "taskiq": Taskiq,
}
