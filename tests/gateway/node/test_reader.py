"""History reads that race with live messages, restores and the broker subscription."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.gateway.support import (
    HeldBroker,
    Namespace,
    Reader,
    hub,
    settled,
    simulated,
    unavailable,
)
from tests.support.servers import eventually
from tidegate.gateway.brokers.memory import MemoryStore
from tidegate.testing.clocks import ManualClock

pytestmark = simulated


async def lose_a_message(h, *data):
    """Publish events, and deliver only the last, so that the node reads the history."""
    h.broker.holding = True
    positions = await h.publish("a", *data)
    h.broker.release(-1)
    h.broker.holding = False
    await settled()
    return positions


async def start_unsubscribe(h, stream):
    """Close the channel's only stream. Return the event for which the unsubscribe waits."""
    gate = h.broker.gates["unsubscribe"] = asyncio.Event()
    stream.abort()
    await eventually(lambda: h.broker.count("unsubscribe"))
    return gate


async def test_a_read_from_an_earlier_subscription_causes_no_resync():
    async with hub() as h:
        first = await h.joined("a")
        h.broker.responses["history"] = asyncio.Event()
        await lose_a_message(h, 1, 2)
        unsubscribe = await start_unsubscribe(h, first)
        await h.broker.remove_history("a")
        reader = Reader(h.stream("a"))
        unsubscribe.set()
        await reader.until_types("stream_open")
        h.broker.responses["history"].set()
        await reader.for_a_second()
        await h.publish("a", 3)
        await reader.events(3)
        assert reader.resyncs == []


@pytest.mark.parametrize("read", ["succeeds", "fails"])
async def test_a_read_that_ends_during_a_subscribe_does_not_drop_its_messages(read):
    async with hub() as h:
        first = await h.joined("a")
        h.broker.gates["history"] = asyncio.Event()
        positions = await lose_a_message(h, 1, 2)
        unsubscribe = await start_unsubscribe(h, first)
        reader = Reader(h.stream("a", cursor=await h.cursor("a", positions[-1])))
        h.broker.responses["subscribe"] = asyncio.Event()
        unsubscribe.set()
        await settled()
        await h.publish("a", 3)
        if read == "fails":
            h.broker.failures["history"] = unavailable()
        h.broker.gates["history"].set()
        await settled()
        h.broker.failures.clear()
        await reader.for_a_second()
        h.broker.responses["subscribe"].set()
        await reader.for_a_second()
        assert (reader.data, reader.resyncs) == ([3], [])


@pytest.mark.parametrize("start", [{"from_beginning": True}, {"tail": 2}], ids=["page", "tail"])
async def test_a_page_that_arrives_during_an_unsubscribe_is_discarded(start):
    async with hub() as h:
        await h.publish("a", 1, 2)
        h.broker.responses["history"] = asyncio.Event()
        first = h.stream("a", **start)
        await settled()
        unsubscribe = await start_unsubscribe(h, first)
        await h.broker.remove_history("a")
        await h.publish("a", 3)
        reader = Reader(h.stream("a", **start))
        h.broker.responses["history"].set()
        await settled()
        unsubscribe.set()
        await reader.for_a_second()
        assert (reader.data, reader.resyncs) == ([3], [])


async def test_a_head_that_arrives_during_an_unsubscribe_starts_no_read():
    async with hub() as h:
        first = await h.joined("a")
        h.broker.gates["heads"] = asyncio.Event()
        h.node.on_reconnected()
        unsubscribe = await start_unsubscribe(h, first)
        await h.publish("a", 1)
        h.broker.gates["heads"].set()
        await settled()
        reader = Reader(h.stream("a"))
        unsubscribe.set()
        await reader.for_a_second()
        assert (reader.types, h.broker.count("history")) == (["stream_open"], 0)


async def test_a_gap_during_the_subscribe_is_read_at_once():
    async with hub() as h:
        h.broker.responses["subscribe"] = asyncio.Event()
        reader = Reader(h.stream("a"))
        await settled()
        await lose_a_message(h, 1, 2)
        h.broker.responses["subscribe"].set()
        await reader.for_a_second()
        assert reader.data == [1, 2]


async def test_a_second_gap_behind_a_late_message_is_read_at_once():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.responses["history"] = asyncio.Event()
        await lose_a_message(h, 1, 2)
        await lose_a_message(h, 3, 4)
        h.broker.release(0)
        h.broker.responses["history"].set()
        await reader.for_a_second()
        assert (reader.data, reader.resyncs) == ([1, 2, 3, 4], [])


async def test_events_that_arrived_and_expired_during_a_read_cause_no_resync():
    async with hub(Namespace(history_size=300)) as h:
        reader = await h.reader("a", max_queued=2000)
        h.broker.gates["history"] = asyncio.Event()
        await lose_a_message(h, 0, 1)
        h.broker.release()
        await h.publish("a", *range(2, 700))
        h.broker.gates["history"].set()
        await reader.for_a_second()
        assert (reader.data, reader.resyncs) == (list(range(700)), [])


async def test_a_late_message_that_releases_many_others_evicts_nobody():
    async with hub() as h:
        reader = await h.reader("a", max_queued=16)
        h.broker.holding = True
        await h.publish("a", *range(100))
        h.broker.release(*range(1, 100), 0)
        await reader.events(*range(100))


class DamagedBroker(HeldBroker):
    """Its history lacks the event at the position `missing`."""

    missing = None

    async def history(self, channel, **options):
        page = await super().history(channel, **options)
        kept = [event for event in page.publications if event.position != self.missing]
        return replace(page, publications=kept)


async def test_a_hole_in_the_history_is_reported_to_live_and_replaying_streams():
    async with hub(broker=DamagedBroker()) as h:
        live = await h.reader("a")
        h.broker.holding = True
        _, h.broker.missing, _ = await h.publish("a", 1, 2, 3)
        h.broker.release(2)
        await live.for_a_second()
        assert (live.data, live.resyncs) == ([1], ["ring_evicted"])

        replaying = await h.reader("a", from_beginning=True)
        assert replaying.types[1:] == ["m", "state_resync_required", "m", "replay_complete"]
        assert replaying.data == [1, 3]


async def test_a_replay_delivers_the_events_that_live_streams_have_missed():
    async with hub() as h:
        live = await h.reader("a", max_queued=16)
        h.broker.holding = True
        await h.publish("a", *range(100))
        await h.joined("a", from_beginning=True)
        await live.for_a_second()
        assert live.data == list(range(100))


async def test_a_replay_reveals_a_new_epoch_to_live_streams():
    async with hub() as h:
        live = await h.reader("a")
        h.broker.restore(MemoryStore())
        await h.joined("a", from_beginning=True)
        await live.for_a_second()
        assert live.resyncs == ["epoch_reset"]


async def test_a_new_epoch_of_several_pages_is_read_to_its_end():
    async with hub(Namespace(history_size=2000)) as h:
        reader = await h.reader("a")
        h.broker.holding = True
        await h.broker.remove_history("a")
        await h.publish("a", *range(1100))
        await reader.for_a_second()
        assert (reader.data, reader.resyncs) == (list(range(1100)), ["epoch_reset"])


async def test_a_rollback_to_before_the_subscription_takes_one_read():
    clock = ManualClock(1_000_000.0)
    async with hub(broker=HeldBroker(clock=clock)) as h:
        await h.publish("a", "kept")
        backup = h.broker.back_up()
        await h.publish("a", "lost")
        reader = await h.reader("a")
        h.broker.restore(backup)
        clock.advance(1)
        await h.publish("a", "new")
        await reader.events("new")
        assert (reader.resyncs, h.broker.count("history")) == (["history_rewound"], 1)


async def test_a_tail_does_not_start_at_a_position_of_another_epoch():
    clock = ManualClock(1_000_000.0)
    async with hub(broker=HeldBroker(clock=clock)) as h:
        positions = await h.publish("a", *["x" * 500_000] * 12)  # more than one page
        reader = Reader(h.stream("a", tail=12))
        await eventually(lambda: h.broker.count("history"))
        h.broker.restore(MemoryStore())
        clock.advance(-1000)
        await h.publish("a", 1, 2)
        await reader.for_a_second()
        assert reader.frames[0].data["channels"]["a"]["position"] in positions
        assert (reader.data[-2:], reader.resyncs) == ([1, 2], ["epoch_reset"])


async def test_a_stream_that_closes_between_two_reads_causes_no_warning(caplog):
    async with hub() as h:
        await h.joined("a", tail=1)
        second = h.stream("a", tail=1)
        await settled()
        second.abort()
        await asyncio.sleep(1)
        assert (h.broker.count("history"), caplog.text) == (1, "")


async def test_failed_reads_back_off_and_warn_once(caplog):
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.failures["history"] = unavailable()
        await lose_a_message(h, 1, 2)
        await asyncio.sleep(5)
        assert h.broker.count("history") == 5
        assert caplog.text.count("cannot read history") == 1
        h.broker.failures.clear()
        await reader.events(1, 2)


@pytest.mark.parametrize("cursor_is", ["behind the ring", "ahead of the ring"])
async def test_a_read_for_many_streams_lets_other_tasks_run(cursor_is):
    async with hub() as h:
        if cursor_is == "ahead of the ring":
            await h.joined("a")
        h.broker.holding = True
        position, _ = await h.publish("a", 1, 2)
        cursor = await h.cursor("a", position)
        streams = [h.stream("a", cursor=cursor) for _ in range(200)]
        await streams[0].joined()
        assert streams[-1].is_joining
        await Reader(streams[-1]).events(2)
        assert h.broker.count("history") == 1


async def test_a_catch_up_ends_the_pause_in_which_a_new_stream_waits():
    async with hub(Namespace(history_size=2000)) as h:
        await h.publish("a", *range(1100))
        reader = Reader(await h.joined("a", from_beginning=True))
        new = h.stream("a", tail=1)
        await settled()
        assert new.is_joining
        reader.take()
        await settled()
        assert reader.take().data == list(range(1100))
