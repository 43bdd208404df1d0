"""A scripted target transport and a bus that relays to it."""

import asyncio
import json
import os
import signal
import sqlite3
import sys
from contextlib import closing, suppress
from functools import cache, lru_cache

import psycopg
import pytest
import sqlalchemy as sa

from tidegate import EventBus
from tidegate.errors import BrokerUnavailable
from tidegate.events import RawEvent, Route
from tidegate.events.middleware import Middleware
from tidegate.events.sql import schema_sql, upgrade
from tidegate.events.sql.tables import RELAY_VERSION
from tidegate.events.transports import Capabilities, OutboxTransport

SYNC_DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "asyncmy"}
MARIADB = pytest.param("mariadb", marks=pytest.mark.backends)

sqlite_only = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
postgres_only = pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
servers_only = pytest.mark.parametrize("database_url", ["postgresql", MARIADB], indirect=True)


def by_default_on(kind):
    """For a test whose SQL other tests cover: the remaining databases run in other tiers."""
    other = {"sqlite": "postgresql", "postgresql": "sqlite"}[kind]
    long = [pytest.param(backend, marks=pytest.mark.long) for backend in (other, "mysql")]
    return pytest.mark.parametrize("database_url", [kind, MARIADB, *long], indirect=True)


@cache
def build_schema_script(dialect):
    return f"{schema_sql(dialect)} INSERT INTO tidegate_relay_schema VALUES ({RELAY_VERSION});"


async def create_tables(url):
    """Like `upgrade` on an empty database, without inspecting it and compiling the DDL again."""
    if url.startswith("sqlite"):
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as connection:
            connection.executescript(f"BEGIN; {build_schema_script('sqlite')} COMMIT;")
    elif url.startswith("postgresql"):
        with psycopg.connect(url) as connection:
            connection.execute(build_schema_script("postgresql"))
    else:
        await upgrade(url)
    return url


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


_cached_engine = lru_cache(4)(sync_engine)


async def sql(url, statement):
    def run():
        with _cached_engine(url).begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    return await asyncio.to_thread(run)


async def run_program(code, url):
    """Run Python code that may fork, and return the integers that it prints."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, url, stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), 110)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    assert process.returncode == 0
    return [int(number) for number in output.split()]


def pauses(seconds=40):
    """Yield growing pauses until the timeout, since each poll costs several queries."""
    now, pause = asyncio.get_running_loop().time, 0.03
    deadline = now() + seconds
    while now() < deadline:
        yield pause
        pause = min(pause * 1.5, 0.25)


async def until_status(bus, condition=lambda _: True, **counts):
    for pause in pauses():
        status = await bus.admin.status()
        if condition(status) and all(getattr(status, k) == v for k, v in counts.items()):
            return status
        await asyncio.sleep(pause)
    raise AssertionError(status)


def to_channels(n, *channels, text=""):
    """An event for the routes of `live_bus`, in channel ``a`` by default."""
    channels = channels or ("a",)
    return RawEvent("item", {"n": n, "first": channels[0], "last": channels[-1], "text": text})


def live_bus(url, live, *others, **settings):
    route = Route(
        "*", ["outbox", "live", *(transport.name for transport in others)], ["{first}", "{last}"]
    )
    return make_bus(url, live, *others, routes=[route], **settings)


async def read_history(gateway, channel="a"):
    events = (await gateway.history(channel, limit=1000)).publications
    return [json.loads(publication.payload)["data"].get("n", "gap") for publication in events]


async def until_history(gateway, expected, channel="a"):
    """Wait until a channel has stored exactly these numbers and ``"gap"`` marks."""
    found = None
    for pause in pauses():
        await asyncio.sleep(pause)
        with suppress(BrokerUnavailable):
            found = await read_history(gateway, channel)
        if found == expected:
            break
    assert found == expected


class Calls(Middleware):
    """Records the size of each batch for `live`, and raises `error` if it is set."""

    def __init__(self, error=None):
        self.sizes, self.numbers, self.error = [], [], error

    async def around_send(self, transport, frames, send):
        if transport == "live":
            self.sizes.append(len(frames))
            self.numbers += [json.loads(frame.body)["n"] for frame in frames]
            if self.error:
                raise self.error
        return await send(frames)


async def delivered(url, **counts):
    sink = Sink()
    async with make_bus(url, sink) as bus:
        await until_status(bus, backlog=0, **counts)
    return sink.data
