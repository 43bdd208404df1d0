"""Every channel of a stream catches up, although their history pages exceed its 4 MiB."""

import asyncio
from collections import Counter
from random import Random

import pytest

from tests.gateway.support import Namespace, Reader, hub, simulated

pytestmark = simulated

LARGE = "x" * 100_000
STARTS = {
    "beginning": {"from_beginning": True},
    "tail": {"tail": 9},
    "resync": {"cursor": "damaged"},
}


def count_events(reader):
    return Counter(frame.channel for frame in reader.of("m"))


async def read_like_a_writer(reader, replays):
    """Read only when the stream reports frames, until that many replays are complete."""
    ready = asyncio.Event()
    reader.stream.on_ready = ready.set
    while len(reader.take().of("replay_complete")) < replays:
        ready.clear()
        if reader.stream.arm():
            await asyncio.wait_for(ready.wait(), 60)


@pytest.mark.parametrize("in_ring", [False, True])
@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)
async def test_channels_that_waited_for_room_catch_up(start, in_ring, caplog):
    channels = "abcdefghijkl"
    async with hub() as h:
        if in_ring:  # a channel then continues without the page that it was refused
            await h.joined(*channels, tags={"matches": "nothing"})
        for channel in channels:
            await h.publish(channel, *[LARGE] * 9)
        reader = Reader(await h.joined(*channels, **start))
        await read_like_a_writer(reader, len(channels))
        assert count_events(reader) == dict.fromkeys(channels, 9)
    assert caplog.text == ""


async def test_a_waiting_channel_reads_the_smaller_page_after_its_snapshot():
    async with hub(Namespace(snapshot="stored")) as h:
        await h.publish("a", *[LARGE] * 30)
        await h.publish("b", *[LARGE] * 39)  # this page fits beside no other
        positions = await h.publish("c", *[LARGE] * 20)
        await h.broker.put_snapshot("c", b'"state"', positions[14])
        reader = Reader(await h.joined("a", "b", "c", cursor="damaged"))
        await asyncio.sleep(1)  # a slow client
        await read_like_a_writer(reader, 3)
        assert count_events(reader) == {"a": 30, "b": 39, "c": 5}


@pytest.mark.parametrize("seeds", [20, pytest.param(3000, marks=pytest.mark.long)])
async def test_no_mix_of_pages_rings_and_snapshots_stalls_a_channel(seeds, monkeypatch):
    monkeypatch.setattr("tidegate.gateway.subscription.delivery._PAGES_BYTES", 10_000)
    channels = "abcdef"
    for seed in range(seeds):
        random = Random(seed)
        async with hub(Namespace(snapshot="stored")) as h:
            await h.joined(*random.sample(channels, random.randint(1, 6)))  # these fill a ring
            for channel in channels:
                positions = await h.publish(channel, *["x" * 1000] * random.randint(0, 10))
                if positions and random.random() < 0.5:
                    await h.broker.put_snapshot(channel, b"0", random.choice(positions))
            reader = Reader(await h.joined(*channels, **random.choice(list(STARTS.values()))))
            for _ in range(random.randint(0, 5)):
                reader.frames += reader.stream.take(random.randint(1, 8))
                await asyncio.sleep(random.random())
                if random.random() < 0.2:
                    await h.broker.remove_history(random.choice(channels))
            await read_like_a_writer(reader, len(channels))
