"""A wave of subscribes, in simulated time, on a broker of limited rate."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.gateway.support import HeldBroker, Reader, hub, simulated
from tidegate.gateway.brokers.nats import NatsBroker
from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.node.hub import MAX_SUBSCRIBING
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.cursor import CursorWriter, epoch_hash, make_slot, name_hash
from tidegate.stream.opening import OpeningRefused

pytestmark = simulated

RATE = 100


class LimitedBroker(HeldBroker):
    """Subscribes to `RATE` channels per second, and never to one whose name starts with "dead"."""

    free_at = 0.0
    read_seconds = 0.0

    async def subscribe(self, channels):
        if any(name.startswith("dead") for name in channels):
            await asyncio.Event().wait()
        now = asyncio.get_running_loop().time()
        self.free_at = max(self.free_at, now) + len(channels) / RATE
        await asyncio.sleep(self.free_at - now)
        return await super().subscribe(channels)

    async def history(self, channel, **options):
        await asyncio.sleep(self.read_seconds)
        return await super().history(channel, **options)


@pytest.fixture
async def h():
    async with hub(broker=LimitedBroker()) as h:
        yield h


def name_channels(prefix):
    return tuple(f"{prefix}-{number}" for number in range(10))


def start_wave(h, *, seconds, prefix="user"):
    return [h.stream(*name_channels(f"{prefix}-{n}")) for n in range(seconds * RATE // 10)]


def send_request(h, *channels, **options):
    """Return a task that ends when the response head is due."""
    source = StreamSubscription(h.node, StreamRequest(channels=channels, **options), drain=None)
    return asyncio.create_task(source.open_wire(None, max_queued=None))


async def build_cursor(h, *channels):
    """Return the cursor of a client that has been on another node. Only a resume is deferred."""
    heads = await h.broker.heads(channels)
    slots = [
        make_slot(name_hash(name), epoch_hash(head.epoch), head.position)
        for name, head in heads.items()
    ]
    return CursorWriter(slots).text()


def count_joined(streams):
    return sum(not stream.is_joining and not stream.refused for stream in streams)


async def test_wave_that_takes_longer_than_a_call_may_has_no_refusal(h):
    streams = start_wave(h, seconds=36)
    await asyncio.sleep(36.1)
    assert count_joined(streams) == len(streams)


async def test_client_behind_a_wave_is_refused_after_25_seconds(h):
    start_wave(h, seconds=36)
    request = send_request(h, "late", cursor=await build_cursor(h, "late"))
    await asyncio.sleep(24.9)
    assert not request.done()
    with pytest.raises(OpeningRefused):
        await asyncio.wait_for(request, 0.2)


async def test_client_with_a_head_may_join_after_25_seconds(h):
    h.broker.read_seconds = 8
    cursor = await build_cursor(h, "late")
    await h.publish("late", 1)
    start_wave(h, seconds=23)
    opened = await send_request(h, "late", cursor=cursor)
    await h.publish("late", 2)
    await asyncio.sleep(20)
    assert Reader(opened.feed).take().data == [1, 2]


async def test_lasting_overload_still_opens_streams_at_the_brokers_rate(h):
    requests = []
    for number in range(2 * RATE * 8):  # twice the rate, for 80 s
        channels = name_channels(number)
        requests.append(send_request(h, *channels, cursor=await build_cursor(h, *channels)))
        await asyncio.sleep(5 / RATE)
    results = await asyncio.gather(*requests, return_exceptions=True)
    assert sum(not isinstance(result, Exception) for result in results) >= RATE * 8


@pytest.mark.parametrize(
    ("capabilities", "is_bounded"),
    [
        (RedisBroker.capabilities, False),
        (PostgresBroker.capabilities, False),
        (NatsBroker.capabilities, True),
        (SimpleNamespace(durable=False, shared=False), True),
    ],
)
async def test_silent_channels_block_nobody_on_a_bulk_broker(h, capabilities, is_bounded):
    h.broker.capabilities = capabilities
    silent = start_wave(h, seconds=10, prefix="dead")
    await asyncio.sleep(0.1)
    healthy = h.stream("healthy")
    await asyncio.sleep(0.1)
    assert healthy.is_joining == is_bounded
    await asyncio.sleep(11)
    assert all(stream.refused for stream in silent)
    await asyncio.sleep(11)
    await h.stream("later").joined(0.1)


@pytest.mark.parametrize("is_resuming", [False, True])
async def test_only_clients_that_could_wait_make_a_resuming_client_wait(h, is_resuming):
    crowd = []
    for number in range(MAX_SUBSCRIBING // 10 + 1):
        channels = name_channels(f"dead-{number}")
        cursor = await build_cursor(h, *channels) if is_resuming else None
        crowd.append(send_request(h, *channels, cursor=cursor))
    await asyncio.sleep(0.1)
    request = send_request(h, "healthy", cursor=await build_cursor(h, "healthy"))
    await asyncio.sleep(0.1)
    assert request.done() != is_resuming
    await request
    await asyncio.gather(*crowd, return_exceptions=True)


async def test_one_stalled_call_does_not_stop_a_wave(h):
    h.stream("dead")
    streams = start_wave(h, seconds=8)
    await streams[-1].joined(8)


async def test_subscribes_do_not_hide_that_reads_are_silent(h):
    h.broker.read_seconds = 3600
    readers = [h.stream(f"room-{number}", tail=1) for number in range(200)]
    start_wave(h, seconds=15)
    await asyncio.sleep(11.1)
    assert all(stream.refused for stream in readers)


async def test_urgent_streams_and_shared_channels_need_no_turn(h):
    await h.joined("room")
    start_wave(h, seconds=15)
    queued = len(h.node.joins)
    sharing = [h.stream("room", tail=1), h.stream("user-0-0")]
    assert len(h.node.joins) == queued
    deferred = h.stream("run")
    assert len(h.node.joins) == queued + 1
    urgent = h.node.subscribe(StreamRequest(channels=("run",)), urgent=True)
    await asyncio.sleep(MAX_SUBSCRIBING / RATE + 1)  # only the subscribes in flight precede them
    assert count_joined([*sharing, deferred, urgent]) == 4


async def test_closed_streams_are_not_subscribed_and_leave_no_channel(h):
    for stream in start_wave(h, seconds=15):
        stream.abort()
    assert len(h.node.joins) == 0
    await asyncio.sleep(8)
    calls = [channels for name, channels in h.broker.calls if name == "subscribe"]
    assert sum(map(len, calls)) < MAX_SUBSCRIBING + 10
    assert h.node.statistics().channels == 0
