"""The log names a durable handler that keeps the relay from renewing its lease."""

import asyncio
import time

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import sqlite_only, until_status
from tests.events.transports.durable.support import item

pytestmark = pytest.mark.slow
LEASE = 4.0


async def block_the_loop(data):
    time.sleep(1.1 * LEASE)  # noqa: ASYNC251


async def wait(data):
    await asyncio.sleep(1.1 * LEASE)


def block_a_thread(data):
    time.sleep(1.1 * LEASE)


@pytest.mark.parametrize("handler", [wait, block_a_thread, block_the_loop])
@sqlite_only
async def test_only_a_handler_that_blocks_the_loop_is_named(url, caplog, handler):
    bus = make_bus(url, min_lease=LEASE, relay_interval=0.1)
    bus.subscribe("item", handler)
    async with bus:
        await bus.publish(item(1))
        await until_status(bus, backlog=0, dead=0)
    warnings = [message for message in caplog.messages if "blocks the event loop" in message]
    named = any(handler.__name__ in warning for warning in warnings)
    assert named == (handler is block_the_loop)
