"""Which commits a node of the PostgreSQL broker has to read."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from tests.events.outbox.support import Sink, live_bus, to_channels
from tests.gateway.brokers.postgres_support import running
from tests.support.postgres_servers import create_owned_database, query
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport
from tidegate.gateway.brokers.postgres.notifier import NodeNotifier
from tidegate.gateway.brokers.postgres.pool import Pool
from tidegate.testing.broker_harness import requests_for, stored
from tidegate.testing.sinks import RecordingSink

WITHOUT_PREVIOUS_NUMBER = """DO $$ BEGIN EXECUTE replace(
    pg_get_functiondef('tidegate_broker_store'::regproc),
    'array_append(results, int8send(previous))', 'results'); END $$"""


@pytest.fixture
async def url(postgres, monkeypatch):
    """No poll makes up for a commit that was skipped wrongly."""
    monkeypatch.setattr("tidegate.gateway.brokers.postgres.tail._SAFETY_POLL", 3000)
    url = create_owned_database(postgres)
    await upgrade(url)
    return url


@pytest.fixture
def read(monkeypatch):
    """The channel of each event that any node has read from the table."""
    channels, call = [], Pool.call

    async def record(pool, function, *args, **options):
        rows = await call(pool, function, *args, **options)
        channels.extend(row[1] for row in rows[1:] if function == "tail")
        return rows

    monkeypatch.setattr(Pool, "call", record)
    return channels


async def until_delivered(broker, sink, channel):
    history = list((await broker.history(channel)).publications)
    await sink.until(lambda: len(sink.of(channel)) >= len(history), 40, channel)
    assert sink.of(channel) == history


async def until_reads_only(expected, read, work):
    """Repeat the work, because a node polls until it is listening."""
    async with asyncio.timeout(40):
        while True:
            read.clear()
            await work()
            if read == expected:
                return


async def test_own_events_are_not_read_back(url, read):
    sink, versions = RecordingSink(), iter(range(1000))

    async def publish():
        version = next(versions)
        batch = requests_for("a", [1, "repeated"], idempotency_key="k")
        batch += requests_for("a", [2, "suppressed"], version=version, tags={"k": "v"})
        stored(await broker.publish(batch + requests_for("a", ["x" * 3000, *range(40)])))
        await until_delivered(broker, sink, "a")

    async with running(url, sink) as broker:
        await broker.subscribe(["a"])
        await publish()
        await until_reads_only([], read, publish)


@pytest.mark.parametrize("other_targets", [0, 1])
async def test_relayed_events_are_not_read_back(url, read, other_targets):
    async def publish():
        await bus.publish(to_channels(1))
        assert (await anext(events)).data["n"] == 1

    async with (
        Gateway(url, drain_seconds=0) as gateway,
        live_bus(url, LiveTransport(gateway), *[Sink()] * other_targets) as bus,
        gateway.subscribe("a") as events,
    ):
        await anext(events)
        await until_reads_only([], read, publish)


async def test_rolled_back_events_are_not_delivered(url, caplog):
    query(
        url,
        """CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'refused at commit'; END $$;
        CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON tidegate_outbox_journal
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse()""",
    )
    async with (
        Gateway(url, drain_seconds=0) as gateway,
        live_bus(url, LiveTransport(gateway), Sink()) as bus,
        gateway.subscribe("a") as events,
    ):
        await anext(events)
        await bus.publish(to_channels(1))
        await eventually(lambda: "refused at commit" in caplog.text)
        await gateway.publish("a", "direct")
        assert (await anext(events)).type == "direct"


async def test_node_skips_commits_of_other_channels(url, read):
    sink = RecordingSink()

    async def publish():
        for channel in "ba":
            stored(await writer.publish(requests_for(channel, [1])))
            await until_delivered(node, sink, "a")

    async with running(url) as writer, running(url, sink) as node:
        await node.unsubscribe(["a"])
        await node.subscribe(["a", "b", "b"])
        await node.unsubscribe(["b"])
        await until_reads_only(["a"], read, publish)


@pytest.mark.parametrize("own", [True, False])
async def test_commit_after_a_lost_notification_causes_a_read(url, read, monkeypatch, own):
    sink = RecordingSink()

    async def publish():
        for channel in "ba":
            stored(await writer.publish(requests_for(channel, [1])))
            await until_delivered(node, sink, "a")

    async with running(url) as writer, running(url, sink) as node:
        await node.subscribe(["a"])
        await until_reads_only(["a"], read, publish)
        with monkeypatch.context() as patch:
            patch.setattr(NodeNotifier, "notify_soon", lambda *_: None)
            stored(await writer.publish(requests_for("a", ["unannounced"])))
        stored(await (node if own else writer).publish(requests_for("b", [1])))
        await until_delivered(node, sink, "a")


@pytest.mark.parametrize("older_function", [False, True])
async def test_concurrent_nodes_deliver_each_event_once_and_in_order(url, older_function):
    async def publish(node, rng):
        for _ in range(40):
            batch = requests_for(rng.choice("abcd"), range(rng.choice([1, 1, 1, 40])))
            stored(await node.publish(batch))
            await asyncio.sleep(rng.random() / 50)

    if older_function:
        query(url, WITHOUT_PREVIOUS_NUMBER)
    sinks, nodes = {name: RecordingSink() for name in "abc"}, {}
    async with AsyncExitStack() as stack:
        for name, sink in sinks.items():
            nodes[name] = await stack.enter_async_context(running(url, sink))
            await nodes[name].subscribe([name])
        for payload in "[", "[1]", f'["another table",0,{2**62},[]]':
            query(url, f"NOTIFY tidegate_broker, '{payload}'")
        await asyncio.gather(*(publish(node, random.Random(name)) for name, node in nodes.items()))
        for name, node in nodes.items():
            await until_delivered(node, sinks[name], name)
            assert sinks[name].connected
