import asyncio

from tidegate.channel import Channel
from tidegate.sessions.payloads import PublishItem
from tidegate.sessions.routes import publish_all


async def test_closed_channel_returns_none():
    channel = Channel()
    channel.close()
    assert await publish_all(channel, [PublishItem("a")], None) is None


async def test_close_during_batch_returns_none():
    channel = Channel()
    asyncio.get_running_loop().call_soon(channel.close)
    assert await publish_all(channel, [PublishItem("a")] * 65, None) is None
    assert channel.last_event_id == 64


async def test_a_long_array_evicts_no_reader_that_keeps_up():
    channel = Channel(max_queued=100)
    seen = []

    async def read():
        async with channel.subscribe() as events:
            seen.extend([event.id async for event in events])

    reader = asyncio.ensure_future(read())
    await asyncio.sleep(0)
    await publish_all(channel, [PublishItem("a")] * 5000, None)
    channel.close()
    await reader
    assert seen == list(range(1, 5001))
