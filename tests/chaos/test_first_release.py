"""The database and the history that 0.1.0 has written still open."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from tests.support.releases import FIRST_RELEASE, check_out
from tidegate import EventBus, Gateway
from tidegate.events import RawEvent, Route
from tidegate.events.outbox import OutboxTransport
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport

pytestmark = pytest.mark.long  # it needs the Git history

# It relays the first half of the events, leaves the rest in the outbox, and prints a cursor that
# follows the first event.
WRITER = """
import asyncio, json, os, sys
import tidegate
from tidegate import EventBus, Gateway
from tidegate.events import RawEvent, Route
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport, OutboxTransport

async def publish(database, gateway, events, *, relay):
    transports = [OutboxTransport(database, relay=relay), LiveTransport(gateway)]
    routes = [Route("*", ["outbox", "live"], channel="news")]
    async with EventBus(transports=transports, routes=routes) as bus:
        for data in events:
            await bus.publish(RawEvent("said", data))
        while relay and (await transports[0].admin.status()).backlog:
            await asyncio.sleep(0.05)

async def main(database, broker, events):
    assert tidegate.__file__.startswith(os.environ["PYTHONPATH"])
    half = len(events) // 2
    await upgrade(database)
    async with Gateway(broker) as gateway, gateway.subscribe("news") as subscription:
        await publish(database, gateway, events[:half], relay=True)
        await publish(database, gateway, events[half:], relay=False)
        print(await anext(event.cursor async for event in subscription if event.id))

asyncio.run(main(sys.argv[1], sys.argv[2], json.load(sys.stdin)))
"""
EVENTS = [{"number": number, "text": "Grüße 🌊\n" * 100 * number} for number in range(10)]


def write_with_first_release(folder, database, broker):
    environment = os.environ | {"PYTHONPATH": str(check_out(FIRST_RELEASE, folder))}
    command = [sys.executable, "-c", WRITER, database, broker]
    output = subprocess.check_output(
        command, input=json.dumps(EVENTS), env=environment, text=True, timeout=60
    )
    return output.strip()


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["unchanged", "upgraded"])
@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
async def test_stored_and_waiting_events_are_delivered_whole(database_url, tmp_path, is_upgraded):
    on_postgres = database_url.startswith("postgresql")
    broker = database_url if on_postgres else f"sqlite:///{tmp_path}/history.db"
    cursor = await asyncio.to_thread(write_with_first_release, tmp_path, database_url, broker)
    if is_upgraded:
        await upgrade(database_url)

    gateway = Gateway(broker)
    bus = EventBus(
        transports=[OutboxTransport(database_url), LiveTransport(gateway)],
        routes=[Route("*", ["outbox", "live"], channel="news")],
    )
    received = []
    async with gateway, bus, gateway.subscribe("news", cursor=cursor) as subscription:
        await bus.publish(RawEvent("said", "new"))
        async with asyncio.timeout(60):
            async for event in subscription:
                assert event.type != "state_resync_required"
                if event.type == "said":
                    received.append(event.data)
                if event.data == "new":
                    break
    assert received == [*EVENTS[1:], "new"]
