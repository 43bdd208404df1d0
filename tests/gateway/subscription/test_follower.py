"""Resumes and resyncs while the node's ring, the history and the client's cursor disagree."""

import asyncio

import pytest

from tests.gateway.support import Namespace, Reader, hub, settled, simulated
from tidegate.gateway.subscription.follower import ReplayForecast

pytestmark = simulated


async def test_a_page_that_ends_before_a_cursor_causes_no_resync():
    async with hub(Namespace(history_size=2000)) as h:
        positions = await h.publish("a", *range(1200))
        far = Reader(h.stream("a", cursor=await h.cursor("a", positions[0])))
        near = Reader(h.stream("a", cursor=await h.cursor("a", positions[1197])))
        await near.events(1198, 1199)
        await far.events(*range(1, 1200))
        assert near.resyncs == far.resyncs == []


async def test_a_stream_ahead_of_its_node_resyncs_after_a_rollback():
    async with hub() as h:
        await h.publish("a", "kept")
        await h.joined("a")
        backup = h.broker.back_up()
        h.broker.holding = True
        await h.publish("a", "lost")
        reader = Reader(await h.joined("a", tail=1))
        h.broker.restore(backup)
        await reader.events("lost", "kept")
        assert reader.resyncs == ["history_rewound"]


async def test_latest_recovery_does_not_repeat_an_event_that_the_node_lacks():
    async with hub(Namespace(recovery="latest")) as h:
        await h.joined("a")
        h.broker.holding = True
        (position,) = await h.publish("a", 1)
        reader = await h.reader("a", cursor=await h.cursor("a", position))
        await reader.for_a_second()
        assert reader.types == ["stream_open", "replay_complete"]


async def test_latest_recovery_reports_a_rollback():
    async with hub(Namespace(recovery="latest")) as h:
        await h.publish("a", "kept")
        backup = h.broker.back_up()
        (position,) = await h.publish("a", "lost")
        h.broker.restore(backup)
        reader = await h.reader("a", cursor=await h.cursor("a", position))
        await reader.events("kept")
        assert reader.resyncs == ["history_rewound"]


async def test_latest_recovery_reports_a_reset_during_its_read():
    async with hub(Namespace(recovery="latest")) as h:
        position, _ = await h.publish("a", 1, 2)
        h.broker.gates["history"] = asyncio.Event()
        reader = Reader(h.stream("a", cursor=await h.cursor("a", position)))
        await settled()
        await h.broker.remove_history("a")
        await h.publish("a", 3)
        h.broker.gates["history"].set()
        await reader.events(3)
        assert reader.resyncs == ["epoch_reset"]


async def test_latest_recovery_keeps_the_cursor_before_frames_that_are_unsent():
    async with hub(Namespace(recovery="latest")) as h:
        old, _ = await h.publish("a", "old", "unsent")
        stream = await h.joined("a", cursor=await h.cursor("a", old))
        (opening,) = stream.take(1)
        await h.publish("a", *range(1000))  # more than the ring holds
        stream.put_back([entry for _, entry in stream.take_frames()])  # the socket is full
        await asyncio.sleep(1)  # the follower reads the newest event
        assert stream.cursor == opening.cursor
        await Reader(stream).events("unsent", 999)


async def test_a_complete_replay_is_not_promised_while_the_ring_has_a_gap():
    async with hub(Namespace(history_size=1)) as h:
        first = await h.reader("a")
        stream = await h.joined("a", cursor=first.cursor)
        assert stream.predict_replay() is ReplayForecast.COMPLETE
        h.broker.holding = True
        await h.publish("a", 1, 2)
        h.broker.release(1)
        assert stream.predict_replay() is ReplayForecast.UNKNOWN
        await Reader(stream).until(lambda reader: reader.resyncs == ["ring_evicted"])


async def test_a_writer_does_not_wait_while_a_resync_is_ready():
    async def hang(_channel):
        await asyncio.Event().wait()

    async with hub(Namespace(snapshot=hang)) as h:
        reader = await h.reader("a", cursor="damaged")
        late = await h.reader("a", cursor="damaged")
        assert late.types == ["stream_open"]
        await reader.for_a_second()
        assert not late.stream.arm()
        assert late.take().resyncs == ["cursor_invalid"]
        assert late.stream.arm()


async def test_a_stream_that_closes_before_its_snapshot_starts_no_read():
    async def provide(_channel):
        await asyncio.sleep(0.5)
        return "state", positions[0]

    async with hub(Namespace(snapshot=provide)) as h:
        positions = await h.publish("a", 1, 2)
        other = await h.reader("a")
        reader = await h.reader("a", cursor="damaged")
        await reader.until_types("state_resync_required")
        reader.stream.abort()
        await other.for_a_second()
        assert h.broker.count("history") == 1


async def test_nothing_follows_the_last_frame_of_a_stream_that_had_dropped_events():
    async with hub(Namespace(slow="drop_oldest", snapshot="stored")) as h:
        reader = await h.reader("a", max_queued=16)
        await h.publish("a", *range(20))
        reader.stream.fail("broker_unavailable", "down")
        await reader.for_a_second()
        assert reader.resyncs == ["frames_dropped"]
        assert reader.types[-1] == "stream_error"


@pytest.mark.parametrize(
    ("queued", "expected"), [([], ["stream_cursor"]), ([2], ["m"])], ids=["idle", "queued"]
)
async def test_a_filtered_event_needs_a_cursor_frame_only_on_an_idle_stream(queued, expected):
    async with hub() as h:
        reader = await h.reader("a", tags={"team": "red"})
        await h.publish("a", 1, tags={"team": "blue"})
        await h.publish("a", *queued, tags={"team": "red"})
        await asyncio.sleep(1)
        await reader.for_a_second()
        assert reader.types[1:] == expected


async def test_a_replay_of_an_empty_channel_notices_a_new_epoch():
    async with hub() as h:
        reader = Reader(await h.joined("a", from_beginning=True))
        await h.broker.remove_history("a")
        await h.publish("a", 1)
        await asyncio.sleep(1)  # a slow client; both epochs start at the same position
        await reader.events(1)
        assert reader.resyncs == ["epoch_reset"]


async def test_a_cached_page_that_does_not_reach_the_ring_confirms_no_cursor():
    async with hub(Namespace(history_size=400)) as h:
        position, _ = await h.publish("a", "read", "cached")
        cursor = await h.cursor("a", position)
        await asyncio.gather(h.joined("a", cursor=cursor), h.joined("a", cursor=cursor))
        await h.publish("a", *range(500))
        reader = await h.reader("a", cursor=cursor)
        assert not reader.frames[0].data["channels"]["a"]["recovered"]
        await reader.events(*range(100, 500))
        assert reader.resyncs == ["ring_evicted"]


async def test_a_snapshot_is_sent_if_only_the_ring_has_the_events_after_it():
    async def provide(channel):
        positions = await h.publish(channel, 1, 2, 3)
        return "state", positions[0]

    async with hub(Namespace(history_size=1, snapshot=provide)) as h:
        reader = await h.reader("a", cursor="damaged")
        await reader.events(2, 3)
        assert reader.types[1:3] == ["state_resync_required", "channel_snapshot"]


async def test_a_fork_receives_its_unsent_events_and_then_live_ones():
    async with hub() as h:
        shared = (await h.reader("a")).stream
        await h.publish("a", 1)
        fork = Reader(shared.fork([entry for _, entry in shared.take_frames()]))
        await h.publish("a", 2)
        await fork.events(1, 2)
