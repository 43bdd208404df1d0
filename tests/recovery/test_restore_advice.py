"""What the relay advises after it finds that its database was restored or copied."""

import re
import sqlite3
from contextlib import AsyncExitStack, closing

import pytest

from tests.events.outbox.repairs import send
from tests.events.outbox.support import create_tables, live_bus, until_history
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually, serve_app
from tidegate import Gateway
from tidegate.config import GatewayConfig
from tidegate.events.transports import LiveTransport, RedisStreamTransport
from tidegate.server import ServerSettings, create_app


@pytest.fixture
async def url(tmp_path):
    return await create_tables(f"sqlite:///{tmp_path}/shop.db")


async def provoke_error(url, caplog, /, **target):
    """Lose a sent event in a restore, and return the relay's error."""
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        for number in 0, 1:
            database.backup(backup)
            async with live_bus(url, LiveTransport(**target)) as bus:
                await send(bus, number)
        backup.backup(database)
    assert "was restored" not in caplog.text  # a restart alone is quiet
    async with live_bus(url, LiveTransport(**target)):
        await eventually(lambda: "was restored" in caplog.text, 60)
    (error,) = [message for message in caplog.messages if "was restored" in message]
    return error


@pytest.mark.parametrize("path", ["gateway", "broker", "http"])
async def test_the_error_names_the_redis_keys(path, url, redis_url, caplog):
    broker = f"{redis_url}?prefix=shop:"
    async with AsyncExitStack() as stack:
        if path == "gateway":
            gateway = Gateway(broker, drain_seconds=0)
            target = {"gateway": await stack.enter_async_context(gateway)}
        elif path == "broker":
            target = {"url": broker}
        else:
            app = create_app(ServerSettings(dev=True, gateway=GatewayConfig(broker=broker)))
            target = {"url": str(stack.enter_context(serve_app(app)))}
        error = await provoke_error(url, caplog, **target)
    assert "'shop:{[0-9]*'" in error
    assert "runs are lost" in error
    assert "is a copy" in error  # which looks like a restore if it uses the original's broker


@pytest.mark.backends
async def test_the_error_names_the_nats_stream(url, caplog):
    with nats_server() as server:
        broker = f"{server.url}?prefix=shop"
        error = await provoke_error(url, caplog, url=broker)
        stream = re.search(r"NATS stream (\w+)", error)[1]
        assert server.api(f"STREAM.DELETE.{stream}")["success"]
        gateway = Gateway(broker, drain_seconds=0)
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, 2)
            await until_history(gateway, [2])


async def test_another_broker_gets_no_advice_to_delete(url, tmp_path, caplog):
    async with Gateway(f"sqlite:///{tmp_path}/history.db", drain_seconds=0) as gateway:
        error = await provoke_error(url, caplog, gateway=gateway)
    assert "delete" not in error
    assert "Restore, copy or move your data" in error


async def test_the_advice_to_replay_excludes_a_copy(url, caplog):
    for number in 0, 1:
        assert "outbox replay" not in caplog.text
        with redis_server() as server:
            transports = LiveTransport(url=server.url), RedisStreamTransport(server.url)
            async with live_bus(url, *transports) as bus:
                await send(bus, number)
    (advice,) = [message for message in caplog.messages if "outbox replay" in message]
    assert "is a copy" in advice
