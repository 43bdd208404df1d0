"""A scripted target transport and a bus that relays to it."""

import asyncio
import json
from contextlib import suppress

import sqlalchemy as sa

from tidegate import EventBus
from tidegate.errors import BrokerUnavailable
from tidegate.events import RawEvent, Route
from tidegate.events.transports import Capabilities, OutboxTransport

SYNC_DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "asyncmy"}


class Sink:
    """Records payloads. `reject(payload)` returns the error for an event, or None."""

    capabilities = Capabilities(durable=True, ordered=True, publish_only=True)

    def __init__(self, name="sink", reject=lambda _: None):
        self.name, self.reject = name, reject
        self.data, self.frames, self.calls = [], [], []
        self.gate = asyncio.Event()
        self.gate.set()

    async def start(self):
        pass

    async def stop(self, _timeout):
        pass

    async def publish(self, frames):
        payloads = [json.loads(frame.body) for frame in frames]
        self.calls.append(payloads)
        await self.gate.wait()
        errors = [self.reject(payload) for payload in payloads]
        for frame, payload, error in zip(frames, payloads, errors, strict=True):
            if error is None:
                self.data.append(payload)
                self.frames.append(frame)
        return errors


def make_bus(url, *sinks, routes=None, middlewares=(), **settings):
    sinks = sinks or [Sink()]
    bus = EventBus.from_config(
        {"events": {"publish_timeout": settings.pop("publish_timeout", 30)}},
        transports=[OutboxTransport(url, **settings), *sinks],
        middlewares=middlewares,
        routes=routes or [Route("*", ["outbox", *(sink.name for sink in sinks)])],
    )
    bus.admin = bus.transports["outbox"].admin
    return bus


def item(data):
    return RawEvent("item", data)


def with_driver(url, drivers=SYNC_DRIVERS):
    scheme, rest = url.split(":", 1)
    return f"{scheme}+{drivers[scheme]}:{rest}"


def sync_engine(url, **options):
    return sa.create_engine(with_driver(url), poolclass=sa.NullPool, **options)


async def sql(url, statement):
    def run():
        with sync_engine(url).begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    return await asyncio.to_thread(run)


async def until_status(bus, condition=lambda _: True, **counts):
    deadline = asyncio.get_running_loop().time() + 40
    while True:
        status = await bus.admin.status()
        if condition(status) and all(getattr(status, k) == v for k, v in counts.items()):
            return status
        assert asyncio.get_running_loop().time() < deadline, status
        await asyncio.sleep(0.02)


def to_channels(n, *channels, text=""):
    """An event for the routes of `live_bus`, in channel ``a`` by default."""
    channels = channels or ("a",)
    return RawEvent("item", {"n": n, "first": channels[0], "last": channels[-1], "text": text})


def live_bus(url, live, *others, **settings):
    route = Route("*", ["outbox", "live", *(one.name for one in others)], ["{first}", "{last}"])
    return make_bus(url, live, *others, routes=[route], **settings)


async def until_history(gateway, expected, channel="a"):
    """Wait until a channel has stored exactly these numbers and ``"gap"`` marks."""
    deadline, found = asyncio.get_running_loop().time() + 40, None
    while found != expected and asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(0.02)
        with suppress(BrokerUnavailable):
            events = (await gateway.history(channel, limit=1000)).publications
            found = [json.loads(one.payload)["data"].get("n", "gap") for one in events]
    assert found == expected
