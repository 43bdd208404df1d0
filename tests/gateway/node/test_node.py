"""A node's checks of the broker's heads, its reconnects and its shutdown."""

import asyncio

import pytest

from tests.gateway.support import HeldBroker, Reader, hub, simulated, unavailable
from tests.support.servers import eventually
from tidegate.gateway import Gateway
from tidegate.gateway.namespaces import Namespaces
from tidegate.gateway.node.node import Node


@simulated
async def test_idle_channels_are_compared_with_the_broker_in_one_call():
    async with hub() as h:
        stream = await h.joined("a", "b", "c")
        for channel in h.node.channels():
            channel.verified -= 60
        await eventually(
            lambda: any(name == "heads" and len(what) == 3 for name, what in h.broker.calls)
        )
        stream.abort()


async def test_reconnect_compares_every_head():
    async with hub() as h:
        reader = Reader(await h.joined("a", "b")).take()
        h.node.on_disconnected()
        assert not h.node.available
        h.broker.holding = True
        await h.publish("a", 1, 2)
        await h.publish("b", 3)
        h.node.on_reconnected()
        assert h.node.available
        await reader.until(lambda r: len(r.data) == 3)
        assert reader.resyncs == []


@simulated
async def test_probe_detects_outage_without_channels():
    async with hub() as h:
        assert h.node.available
        h.broker.failures["heads"] = unavailable()
        h.node._probed = float("-inf")
        await eventually(lambda: not h.node.available)
        h.broker.failures.clear()
        h.node._probed = float("-inf")
        await eventually(lambda: h.node.available)


@simulated
async def test_unexpected_broker_error_backs_off():
    async with hub() as h:
        (await h.joined("a")).take()
        h.broker.failures["heads"] = ValueError("a bug")
        h.node.channels()[0].verified -= 60
        await eventually(lambda: not h.node.available)
        asked = h.broker.count("heads")
        await asyncio.sleep(0.6)
        assert h.broker.count("heads") <= asked + 1


async def test_stopping_ends_all_streams_and_tasks():
    broker = HeldBroker()
    node = Node(broker, Namespaces())
    await node.start()
    before = len(asyncio.all_tasks())
    from tidegate.gateway.subscription.stream_request import StreamRequest

    streams = [node.subscribe(StreamRequest(channels=("a",))) for _ in range(3)]
    await node.stop()
    assert all(stream.ended for stream in streams)
    assert len(asyncio.all_tasks()) < before
    with pytest.raises(RuntimeError):
        node.subscribe(StreamRequest(channels=("a",)))
    await node.stop()
    await broker.stop()


async def test_history_reads_work_with_eager_tasks():
    loop = asyncio.get_running_loop()
    async with Gateway("memory:", open_to_all=True) as gateway:
        for number in range(3):
            await gateway.publish("a", "m", number)
        loop.set_task_factory(asyncio.eager_task_factory)
        try:
            for _ in range(3):
                async with asyncio.timeout(20), gateway.subscribe("a", from_beginning=True) as got:
                    assert [(await anext(got)).data for _ in range(4)][1:] == [0, 1, 2]
        finally:
            loop.set_task_factory(None)
