"""One rule for a handler's failure behind the outbox, Redis and NATS, and storing its error."""

import secrets

import pytest

from tests.events.outbox.durable import make_bus as make_handler_bus
from tests.events.outbox.support import (
    Sink,
    create_tables,
    item,
    make_bus,
    sqlite_only,
    until_status,
)
from tests.events.transports.durable.support import NatsBackend, RedisBackend, until
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tidegate import EventBus
from tidegate.events import Permanent, Retry

TEXT = "caf\u00e9 \u6ce8\u6587 \U0001f4a5"


class RaisingRetry(Retry, frozen=True):
    def delay(self, error, attempt, random):
        raise ZeroDivisionError(f"{TEXT}\0\ud800")


@pytest.fixture(params=["outbox", "redis", pytest.param("nats", marks=pytest.mark.backends)])
def config(request, tmp_path):
    if request.param == "outbox":
        yield None
        return
    start, backend = {"redis": (redis_server, RedisBackend), "nats": (nats_server, NatsBackend)}[
        request.param
    ]
    with start() as server:
        yield backend(server).config()


async def test_a_retry_policy_that_raises_makes_a_dead_letter(config, tmp_path):
    if config is None:
        bus = make_handler_bus(await create_tables(f"sqlite:///{tmp_path}/shop.db"))
    else:
        bus = EventBus.from_config(config)
    calls = []

    @bus.on("item", group="g", retry=RaisingRetry())
    async def handler(number):
        calls.append(number)
        if number == 0:
            raise OSError

    async with bus:
        await bus.publish_batch(map(item, range(2)), key="k")
        await until(lambda: 1 in calls)
        (letter,) = await until(bus.dlq.list)
    assert (calls, letter.attempts) == ([0, 1], 1)
    assert letter.error == f"ZeroDivisionError: {TEXT} ?"


@pytest.mark.parametrize(("route", "attempts"), [(["outbox"], 10), ([], 5)])
async def test_the_default_attempts_on_redis(tmp_path, monkeypatch, route, attempts):
    monkeypatch.setattr(Retry, "_after", lambda *_: 0.0)  # the delays would take eight minutes
    with redis_server() as server:
        events = {
            "database": {"url": await create_tables(f"sqlite:///{tmp_path}/shop.db")},
            "redis": {"url": server.url},
            "transports": {"outbox": {"enabled": True}, "redis_stream": {"enabled": True}},
            "routing": [{"pattern": "item", "transports": [*route, "redis_stream"]}],
        }
        bus = EventBus.from_config({"events": events})
        bus.subscribe("item", lambda number: 1 / number, group="g")
        async with bus:
            await bus.publish(item(0))
            (letter,) = await until(bus.dlq.list)
    assert letter.attempts == attempts


@sqlite_only
async def test_a_job_has_ten_attempts_by_default(url, monkeypatch):
    monkeypatch.setattr(Retry, "_after", lambda *_: 0.0)
    bus = make_handler_bus(url, retry=None)
    calls = []

    @bus.on("item")
    async def handler(number):
        calls.append(number)
        raise ConnectionError

    async with bus:
        await bus.publish(item(1))
        await until_status(bus, dead=1)
    assert len(calls) == 10


async def test_errors_are_stored_whatever_the_database_encoding(postgres):
    name = f"test_{secrets.token_hex(6)}"
    postgres.execute(f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0")
    url = await create_tables(f"postgresql://postgres@127.0.0.1:{postgres.port}/{name}")
    bus = make_handler_bus(url)

    @bus.on("item", retry=Retry(attempts=2, base=0.01))
    async def handler(_):
        raise OSError(f"{TEXT}\0")

    async with bus:
        await bus.publish(item(0))
        await until_status(bus, dead=1)
    async with make_bus(url, Sink(reject=lambda _: Permanent(TEXT))) as bus:
        await bus.publish(item(1))
        await until_status(bus, dead=2)
        errors = [row.last_error for row in await bus.admin.records("dead")]
    assert errors == [f"OSError: {TEXT}", f"Permanent: {TEXT}"]
