"""What the relay advises after it finds that its database was restored or copied."""

import sqlite3
from contextlib import AsyncExitStack, closing

import pytest

from tests.events.outbox.repairs import send
from tests.events.outbox.support import create_tables, live_bus
from tests.support.servers import eventually, serve_app
from tidegate import Gateway
from tidegate.config import GatewayConfig
from tidegate.events.transports import LiveTransport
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
async def test_the_error_names_both_causes(path, url, redis_url, caplog):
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
    assert "Clients resync" in error
    assert "delete" not in error
    assert "is a copy" in error  # which looks like a restore if it uses the original's broker
