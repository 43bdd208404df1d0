"""What the outbox's trace says about workers on Redis and NATS."""

import asyncio

from tests.events.transports.durable.support import behind_outbox, item, make_bus, record, until
from tidegate.cli.app import run
from tidegate.events import Permanent


async def test_only_the_group_that_has_finished_is_listed(backend, sqlite_url, capfd):
    bus = make_bus(backend, behind_outbox(backend, sqlite_url))
    admin = bus.transports["outbox"].admin
    is_running = asyncio.Event()
    may_return = asyncio.Event()
    record(bus, "shipping")

    @bus.on("item", group="billing")
    async def bill(data):
        raise Permanent("no account")

    @bus.on("item", group="mail")
    async def send(data):
        is_running.set()
        await may_return.wait()

    async def has_states(*expected):
        return [(entry.handler, entry.state) for entry in await admin.trace("order:1")] == [
            (None, "relayed"),
            *((group, "finished") for group in expected),
        ]

    async with bus:
        await bus.publish(item(1), id="order:1")
        await until(is_running.is_set)
        await until(bus.dlq.list)
        await until(lambda: has_states("shipping"))
        may_return.set()
        await until(lambda: has_states("shipping", "mail"))

    assert await asyncio.to_thread(run, ["outbox", "trace", "--url", sqlite_url]) == 0
    output = capfd.readouterr().out
    assert "shipping" in output
    assert "tidegate dlq" in output
