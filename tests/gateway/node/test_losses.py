"""A node makes clients resync when the broker loses an event that the node acknowledged."""

import asyncio
import time
from contextlib import suppress

import pytest

from tests.support.faulty_store import FaultyStore
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate.client import Publisher
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Gateway, Namespace

RESYNC = "state_resync_required"


@pytest.fixture
def frequent_checks(monkeypatch):
    """The first check after a restart can fail, and the next would come 5 s later."""
    monkeypatch.setattr("tidegate.gateway.node.losses._INTERVAL", 0.1)


def create_gateway(broker, **options):
    return Gateway(broker, drain_seconds=0, **options)


async def marks(gateway, channel):
    page = await gateway.history(channel, limit=1000)
    return [publication.type for publication in page.publications].count(RESYNC)


async def until_marked(gateway, channel):
    async with asyncio.timeout(30):
        while True:
            with suppress(BrokerUnavailable):
                if await marks(gateway, channel):
                    return
            await asyncio.sleep(0.02)


async def test_a_resuming_client_gets_no_cached_event_that_the_broker_has_lost():
    with redis_server() as redis:
        async with create_gateway(redis.url) as gateway, gateway.subscribe("room") as viewer:
            cursor = (await anext(viewer)).cursor
            redis.command("SAVE")
            async with Publisher(redis.url) as publisher:
                await publisher.publish("room", "lost")
            assert (await anext(viewer)).type == "lost"
            redis.kill()
            await eventually(lambda: not gateway.node.available)
            redis.start()
            async with gateway.subscribe("room", cursor=cursor) as events:
                assert [(await anext(events)).type for _ in "12"][1] == "replay_complete"


@pytest.mark.slow
@pytest.mark.usefixtures("frequent_checks")
async def test_offline_client_resyncs_after_a_restore():
    with redis_server() as redis:
        async with create_gateway(redis.url) as other, other.subscribe("quiet") as events:
            cursor = (await anext(events)).cursor
        async with create_gateway(redis.url) as gateway:
            await gateway.publish("kept", "step")
            redis.command("SAVE")
            await gateway.publish("quiet", "step")
            for _ in range(2):  # the second restore loses the mark
                await asyncio.to_thread(redis.restart)
                await until_marked(gateway, "quiet")
            async with gateway.subscribe("quiet", cursor=cursor) as events:
                assert [(await anext(events)).type for _ in range(2)][1] == RESYNC
            assert await marks(gateway, "kept") == 0


@pytest.mark.parametrize("writers", ["", "0", "1", "10", "1010"])
async def test_newer_events_do_not_hide_a_loss_and_other_channels_are_not_marked(writers):
    store, options = FaultyStore(), {"namespaces": [Namespace(history_size=8)]}
    nodes = [create_gateway(store.broker(name), **options) for name in "01"]
    async with nodes[0] as gateway, nodes[1]:
        for writer in "0101011":
            for channel in "lost", "kept", "removed", *["trimmed"] * 5:
                await nodes[int(writer)].publish(channel, "step")
        await gateway.remove_history("removed")
        store.checkpoint()
        await gateway.publish("lost", "step")
        store.lose_tail()
        for writer in writers:
            await nodes[int(writer)].publish("lost", "step")
        gateway.node.on_reconnected()
        await until_marked(gateway, "lost")
        found = [await marks(gateway, name) for name in ("lost", "kept", "removed", "trimmed")]
        assert found == [1, 0, 0, 0]


@pytest.mark.backends
async def test_a_new_epoch_is_not_marked_where_positions_restart(monkeypatch):
    monkeypatch.setattr("tidegate.gateway.node.losses._INTERVAL", 0)
    with nats_server() as nats:
        async with create_gateway(nats.url) as gateway:
            for _ in range(3):
                await gateway.publish("room", "step")
            await asyncio.sleep(0.01)  # timestamps are in milliseconds
            nats.api("STREAM.DELETE.tidegate_channels")
            async with Publisher(nats.url) as other:
                await other.publish("room", "step")
            await gateway.node.losses.check()
            assert await marks(gateway, "room") == 0


@pytest.mark.usefixtures("frequent_checks")
async def test_the_loss_of_a_new_epoch_is_marked_in_the_restored_one():
    with redis_server() as redis:
        async with create_gateway(redis.url) as gateway:
            await gateway.publish("room", "step")
            redis.command("SAVE")
            await gateway.remove_history("room")
            await gateway.publish("room", "step")
            await asyncio.to_thread(redis.restart)
            await until_marked(gateway, "room")


@pytest.mark.parametrize("has_own_timestamps", [False, True])
async def test_the_publish_time_tells_a_restored_epoch_from_a_new_one(has_own_timestamps):
    store = FaultyStore()

    async def publish_elsewhere(channel, hours):
        """Publish some hours from now. The event's own timestamp is on the other side of now."""
        now = time.time()
        meta = {"serverTimestamp": int(now - hours * 3600) * 1000} if has_own_timestamps else None
        async with create_gateway(store.broker("other"), clock=lambda: now + hours * 3600) as other:
            await other.publish(channel, "step", meta=meta)

    async with create_gateway(store.broker()) as gateway:
        for channel in "restored", "of_unknown_age":
            await publish_elsewhere(channel, hours=-1)
        store.trim("of_unknown_age", 0)
        store.checkpoint()
        channels = "restored", "of_unknown_age", "new"
        for channel in channels:
            await gateway.remove_history(channel)
            await gateway.publish(channel, "step")
        store.lose_tail()
        await publish_elsewhere("new", hours=1)
        gateway.node.on_reconnected()
        await until_marked(gateway, "restored")
        await until_marked(gateway, "of_unknown_age")
        assert [await marks(gateway, channel) for channel in channels] == [1, 1, 0]


@pytest.mark.slow
async def test_a_loss_is_found_without_a_reconnect_and_forgetting_is_reported(monkeypatch, caplog):
    monkeypatch.setattr("tidegate.gateway.node.losses.MAX_CHANNELS", 100)
    monkeypatch.setattr("tidegate.gateway.node.losses._INTERVAL", 0.1)
    store, names = FaultyStore(), [f"c{number}" for number in range(103)]
    async with create_gateway(store.broker()) as gateway:
        for name in names:
            await gateway.channel(name)
        store.checkpoint()
        for name in names:
            await gateway.publish(name, "step")
        store.lose_tail()
        for name in names[3:]:
            await until_marked(gateway, name)
    assert "3 older channels are no longer watched" in caplog.text
