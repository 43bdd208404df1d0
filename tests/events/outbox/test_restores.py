"""A restore of the database makes the clients of a separate broker resync."""

import sqlite3
from contextlib import ExitStack, closing

import httpx
import pytest

from tests.events.outbox.repairs import count, send
from tests.events.outbox.support import (
    live_bus,
    read_history,
    sqlite_only,
    to_channels,
    until_history,
    until_status,
)
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_cluster, redis_server
from tests.support.servers import eventually, serve_app
from tidegate import Gateway
from tidegate.errors import BrokerUnavailable
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Grant, Namespace
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.gateway.publish.publishing import Publishable

pytestmark = sqlite_only

SENDER = "tidegate.events.outbox.relay.checkpoint_sender"
SERVERS = {"redis": redis_server, "cluster": redis_cluster, "nats": nats_server}
BROKERS = [
    "sqlite",
    "redis",
    "postgres",
    pytest.param("cluster", marks=pytest.mark.backends),
    pytest.param("nats", marks=pytest.mark.backends),
]


@pytest.fixture
async def broker(request, tmp_path):
    kind = getattr(request, "param", "sqlite")
    if kind == "sqlite":
        yield f"sqlite:///{tmp_path}/history?shared=true"
    elif kind == "postgres":
        url = request.getfixturevalue("postgres_url")
        await upgrade(url)
        yield url
    else:
        with SERVERS[kind]() as server:
            yield server.url


async def place_orders(bus, *numbers, first_id):
    """Publish an event at a time, with ids that count like the keys of a table."""
    for order_id, number in enumerate(numbers, first_id):
        await bus.publish(to_channels(number), id=f"order:{order_id}")
        await until_status(bus, backlog=0)


async def lose_orders(url, gateway, *lost, channels=()):
    """Send the event 1, and restore a backup that lacks the later ones."""
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, 1, first_id=1)
        database.backup(backup)
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, *lost, first_id=2)
            for channel in channels:
                await bus.publish(to_channels(0, channel))
            await until_status(bus, backlog=0)
        backup.backup(database)


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
async def test_every_channel_gets_one_gap_and_ids_can_be_reused(url, broker):
    channels = [f"room:{number}.x" for number in range(12)]
    async with Gateway(broker, drain_seconds=0) as gateway:
        await lose_orders(url, gateway, 2, 3, channels=channels)
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, 4, first_id=2)
            assert count(bus, "database_rewinds") == 1
        # The next relay keeps the new keys: it drops a repeat, but not another lost event's id.
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, 4, 5, first_id=2)
            assert count(bus, "database_rewinds") == 0
        assert await read_history(gateway) == [1, 2, 3, "gap", 4, 5]
        for channel in channels:
            assert await read_history(gateway, channel) == [0, "gap"]


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
async def test_the_pages_of_a_listing_have_every_channel(database_url, broker, monkeypatch):
    monkeypatch.setattr("tidegate.gateway.brokers.nats.broker._LISTED_CHANNELS", 300)
    monkeypatch.setattr("tidegate.gateway.brokers.nats.broker._LISTED_AGAIN", 10)
    names = {f"user:{number}" for number in range(1100)}
    async with Gateway(broker, drain_seconds=0) as gateway:
        events = [Publishable(channel=name, type="t", idempotency_key="}:meta:x") for name in names]
        await gateway.publish_many(events)
        await gateway.node.broker.heads(["$internal"])
        pages = [await gateway.appender.list_channels("")]
        while pages[-1].cursor:
            pages.append(await gateway.appender.list_channels(pages[-1].cursor))
    assert len(pages) > 1
    assert {name for page in pages for name in page.names} == names


@pytest.mark.parametrize("mode", ["broker", "http"])
async def test_a_remote_relay_resyncs_the_clients(url, redis_url, mode):
    async with Gateway(redis_url, drain_seconds=0) as gateway:
        await lose_orders(url, gateway, 2)
        with ExitStack() as stack:
            address = redis_url
            if mode == "http":
                node = Gateway(redis_url, allow_unauthenticated=True, drain_seconds=0)
                address = stack.enter_context(serve_app(node))
            async with live_bus(url, LiveTransport(url=address)) as bus:
                await until_history(gateway, [1, 2, "gap"])
                await place_orders(bus, 3, first_id=2)
        assert await read_history(gateway) == [1, 2, "gap", 3]


async def test_a_second_restore_of_the_same_backup_is_noticed_too(url, broker):
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        async with Gateway(broker, drain_seconds=0) as gateway:
            await lose_orders(url, gateway, 2)
            database.backup(backup)
            for number in 3, 4:
                async with live_bus(url, LiveTransport(gateway)) as bus:
                    await eventually(lambda: count(bus, "database_rewinds"))
                    await place_orders(bus, number, first_id=2)
                backup.backup(database)
            assert await read_history(gateway) == [1, 2, "gap", 3, "gap", 4]


async def test_an_idle_relay_notices_a_failover_that_keeps_its_lease(url, broker, monkeypatch):
    monkeypatch.setattr(f"{SENDER}._JOURNAL_INTERVAL", 0.1)
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._SLOW_POLL", 0.1)
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as replica:
        gateway = Gateway(broker, drain_seconds=0)
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, 1, first_id=1)
            database.backup(replica)
            await place_orders(bus, 2, first_id=2)
            replica.backup(database)
            await until_history(gateway, [1, 2, "gap"])
            await place_orders(bus, 3, first_id=2)
            assert await read_history(gateway) == [1, 2, "gap", 3]
            assert count(bus, "database_rewinds") == 1


@pytest.mark.parametrize(("pause", "gaps"), [(600, 1), (0.01, 2)])
async def test_a_copy_pauses_between_resyncs_of_the_original(
    url, broker, tmp_path, monkeypatch, pause, gaps
):
    monkeypatch.setattr(f"{SENDER}._FIRST_RESYNC_PAUSE", pause)
    gateway = Gateway(broker, drain_seconds=0)
    async with gateway:
        async with live_bus(url, LiveTransport(gateway)) as original:
            await send(original, 1)
        database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
        with closing(database), closing(sqlite3.connect(tmp_path / "copy.db")) as file:
            database.backup(file)
        async with (
            live_bus(url, LiveTransport(gateway)) as original,
            live_bus(f"sqlite:///{tmp_path}/copy.db", LiveTransport(gateway)) as copy,
        ):
            await send(original, 2)
            await eventually(lambda: count(copy, "database_rewinds") == 1)
            await send(original, 3)
            await eventually(lambda: count(copy, "database_rewinds") == 2)
            await until_history(gateway, [1, 2, "gap", 3, "gap"][: 3 + gaps])


class Unlisted(SqliteBroker):
    is_failing = True

    async def list_channels(self, cursor):
        if self.is_failing:
            raise BrokerUnavailable("no listing")
        return await super().list_channels(cursor)


@pytest.mark.parametrize("finisher", ["the same relay", "the next relay"])
async def test_failed_gaps_hold_up_no_event_and_are_stored_later(url, tmp_path, caplog, finisher):
    broker = Unlisted(tmp_path / "history")
    async with Gateway(broker) as gateway:
        await lose_orders(url, gateway, 2, 3)
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await place_orders(bus, 4, first_id=2)
            assert await read_history(gateway) == [1, 2, 3, 4]
            if finisher == "the same relay":
                broker.is_failing = False
                await until_history(gateway, [1, 2, 3, 4, "gap"])
        broker.is_failing = False
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, 5)
        assert await read_history(gateway) == [1, 2, 3, 4, "gap", 5]
    assert caplog.text.count("cannot resync its clients") == 1


async def test_another_applications_namespace_is_left_alone(url, broker):
    ours = Gateway(broker, namespaces=[Namespace(name="default")], drain_seconds=0)
    async with ours, Gateway(broker, drain_seconds=0) as theirs:
        await theirs.publish("chat:1", "item", {"n": 7})
        await lose_orders(url, ours, 2)
        async with live_bus(url, LiveTransport(ours)) as bus:
            await eventually(lambda: count(bus, "database_rewinds"))
        assert await read_history(ours) == [1, 2, "gap"]
        assert await read_history(theirs, "chat:1") == [7]


@pytest.mark.parametrize(("is_admin", "status"), [(True, 200), (False, 403)])
def test_only_an_admin_can_list_the_channels(database_url, is_admin, status):
    grant = Grant(publish=["**"], admin=is_admin)
    with serve_app(Gateway(database_url, authorize=lambda *_: grant, drain_seconds=0)) as server:
        response = httpx.post(f"{server}/v1/relay/channels", json={}, timeout=60, trust_env=False)
    assert response.status_code == status
