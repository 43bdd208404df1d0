"""A channel on a node: repairing gaps, resyncs, and how often history is read."""

import asyncio

import pytest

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
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import Head
from tidegate.gateway.brokers.memory import MemoryStore
from tidegate.gateway.node.local import MAX_UNLINKED
from tidegate.gateway.wire.cursor import CursorWriter
from tidegate.testing.clocks import ManualClock

pytestmark = simulated


async def test_lost_message_is_repaired_from_history():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.holding = True
        await h.publish("a", 1, 2, 3)
        h.broker.release(0, 2)
        await reader.events(1, 2, 3)
        assert reader.resyncs == []
        assert h.node.statistics().gaps_healed == 1
        assert h.broker.count("history") == 1


async def test_duplicate_and_reordered_messages_are_sequenced():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.holding = True
        await h.publish("a", *range(6))
        h.broker.release(0, 0, 3, 1, 2, 2, 5, 4, 4, 0)
        await reader.events(*range(6))
        assert reader.resyncs == []


async def test_stale_message_is_ignored():
    async with hub() as h:
        reader = await h.reader("a", max_queued=1000)
        h.broker.holding = True
        await h.publish("a", *range(400))
        h.broker.release(*range(400))
        await reader.events(*range(400))
        reads = h.broker.count("history")
        h.broker.release(3)
        await eventually(lambda: h.broker.count("history") == reads + 1)
        await settled()
        h.broker.holding = False
        await h.publish("a", 400)
        await reader.events(*range(401))
        assert reader.resyncs == []


async def test_idle_check_finds_event_never_sent():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.holding = True
        await h.publish("a", 1)
        local = h.node.channels()[0]
        local.verified -= 60
        await reader.events(1)
        assert h.broker.count("heads") >= 1
        assert h.node.statistics().gaps_healed == 1


async def test_idle_check_ignores_concurrent_publishes():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.gates["heads"] = asyncio.Event()
        h.node.channels()[0].verified -= 60
        await eventually(lambda: h.broker.calls.count(("heads", ["a"])) == 2)  # one subscribed
        await h.publish("a", 1, 2)
        h.broker.gates["heads"].set()
        await reader.events(1, 2)
        await settled()
        assert h.broker.count("history") == 0


async def test_unrecoverable_gap_resyncs_at_the_head():
    async with hub(Namespace(history_size=2)) as h:
        reader = await h.reader("a")
        h.broker.holding = True
        positions = await h.publish("a", 1, 2, 3, 4, 5)
        h.broker.release(4)
        await reader.until_types("state_resync_required")
        h.broker.held.clear()
        h.broker.holding = False
        await h.publish("a", 6)
        await reader.events(6)
        resync = reader.of("state_resync_required")[0]
        assert resync.data["reason"] == "ring_evicted"
        assert resync.data["position"] == positions[4] == reader.frames[-1].prev
        assert h.node.statistics().resyncs == {"ring_evicted": 1}


async def test_removed_history_resyncs_immediately():
    async with hub() as h:
        reader = await h.reader("a")
        await h.publish("a", 1)
        head = await h.broker.remove_history("a")
        await reader.until_types("state_resync_required")
        resync = reader.frames[-1]
        assert resync.data["reason"] == "epoch_reset"
        assert (resync.data["epoch"], resync.data["position"]) == (head.epoch, "")
        await h.publish("a", 2)
        await reader.events(1, 2)
        assert reader.frames[-1].prev == ""


async def test_stale_reset_does_not_restore_old_epoch():
    async with hub() as h:
        reader = await h.reader("a")
        await h.publish("a", 1)
        await reader.events(1)
        old = (await h.broker.history("a")).publications[0]
        await h.broker.remove_history("a")
        await reader.until_types("state_resync_required")
        h.node.on_publication("a", old)
        h.node.on_reset("a", Head(old.epoch, old.position))
        await settled()
        await h.publish("a", 2)
        await reader.events(1, 2)
        assert reader.resyncs == ["epoch_reset"]


async def test_a_lost_tail_is_a_resync():
    async with hub() as h:
        reader = await h.reader("a")
        await h.publish("a", 1, 2)
        await reader.events(1, 2)
        # What another store says that lost the second and goes on from the first.
        page = await h.broker.history("a")
        whole = type(h.broker).history

        async def rewound(channel, **options):
            found = await whole(h.broker, channel, **options)
            first = page.publications[0]
            left = [first] if options.get("after") is None else []
            return type(found)(
                publications=left, head=Head(first.epoch, first.position), complete=True
            )

        h.broker.history = rewound
        h.node.channels()[0].refresh()
        await reader.until_types("state_resync_required")
        assert reader.resyncs == ["history_rewound"]


async def test_unlinked_message_buffer_is_bounded():
    async with hub(Namespace(history_size=5000)) as h:
        h.broker.gates["history"] = asyncio.Event()
        reader = await h.reader("a")
        h.broker.holding = True
        await h.publish("a", *range(2 * MAX_UNLINKED + 5))
        h.broker.release(*range(1, 2 * MAX_UNLINKED + 5))
        local = h.node.channels()[0]
        assert len(local.unlinked) <= MAX_UNLINKED  # before the read takes them
        await settled()
        h.broker.gates["history"].set()
        await reader.events(*range(2 * MAX_UNLINKED + 5))
        assert reader.resyncs == []


async def test_failed_history_read_is_retried_in_order():
    async with hub() as h:
        reader = await h.reader("a")
        h.broker.failures["history"] = unavailable()
        h.broker.holding = True
        await h.publish("a", 1, 2)
        h.broker.release(1)
        await eventually(lambda: h.broker.count("history") >= 2)
        assert reader.take().data == []
        del h.broker.failures["history"]
        await reader.events(1, 2)
        assert reader.resyncs == []


async def test_resync_sends_stored_snapshot_then_newer_events():
    async with hub(Namespace(history_size=3, snapshot="stored")) as h:
        reader = await h.reader("a")
        await h.publish("a", 0)
        await reader.events(0)
        cursor = reader.cursor
        reader.stream.abort()
        positions = await h.publish("a", 1, 2, 3, 4, 5)
        await h.broker.put_snapshot("a", b'{"sum":10}', positions[3])
        back = Reader(await h.joined("a", cursor=cursor))
        await back.until_types("replay_complete")
        assert back.types == [
            "stream_open",
            "state_resync_required",
            "channel_snapshot",
            "m",
            "replay_complete",
        ]
        snapshot = back.frames[2]
        assert snapshot.data["state"] == {"sum": 10}
        assert snapshot.data["position"] == positions[3] == back.frames[3].prev
        assert back.data == [5]


async def test_unlinked_snapshot_is_not_sent():
    async with hub(Namespace(history_size=3, snapshot="stored")) as h:
        positions = await h.publish("a", 0)
        await h.broker.put_snapshot("a", b"1", positions[0])
        reader = await h.reader("a")
        cursor = reader.cursor
        reader.stream.abort()
        # The ring would still reach back to it.
        await eventually(lambda: not h.node.channels())
        await h.publish("a", *range(1, 9))
        back = Reader(await h.joined("a", cursor=cursor))
        await back.until_types("replay_complete")
        assert back.types.count("channel_snapshot") == 0
        assert back.data == [6, 7, 8]


async def test_live_resync_sends_snapshot_then_events():
    calls = []

    async def provide(channel):
        calls.append(channel)
        return ({"n": len(calls)},)

    async with hub(Namespace(history_size=1, snapshot=provide)) as h:
        readers = [await h.reader("a") for _ in range(5)]
        h.broker.holding = True
        await h.publish("a", 1, 2, 3)
        h.broker.release(2)
        for reader in readers:
            await reader.until_types("channel_snapshot")
        assert calls == ["a"]
        h.broker.held.clear()
        h.broker.holding = False
        await h.publish("a", 4)
        for reader in readers:
            await reader.events(4)
            assert reader.types == [
                "stream_open",
                "state_resync_required",
                "channel_snapshot",
                "m",
            ]
            assert reader.frames[2].data["position"] == reader.frames[3].prev


async def test_failing_provider_resyncs_without_snapshot():
    def provide(channel):
        raise ValueError("no state today")

    async with hub(Namespace(history_size=1, snapshot=provide)) as h:
        reader = await h.reader("a")
        cursor = reader.cursor
        reader.stream.abort()
        await h.publish("a", 1, 2, 3)
        back = Reader(await h.joined("a", cursor=cursor))
        await back.until_types("replay_complete")
        assert back.types == ["stream_open", "state_resync_required", "m", "replay_complete"]


async def test_events_after_snapshot_are_paged_from_history():
    async with hub(Namespace(history_size=2000, snapshot="stored")) as h:
        positions = await h.publish("a", *range(1500))
        await h.broker.put_snapshot("a", b'"s"', positions[1200])
        back = Reader(await h.joined("a", cursor="broken"))
        await back.until_types("replay_complete")
        assert back.data == list(range(1201, 1500))
        assert back.types[1:3] == ["state_resync_required", "channel_snapshot"]


async def test_large_gap_heals_without_eviction():
    async with hub(Namespace(history_size=5000), Namespace(name="d", slow="drop_oldest")) as h:
        for channel in ("a", "d:1"):
            reader = await h.reader(channel)
            h.broker.holding = True
            await h.publish(channel, *range(900))
            h.broker.release(899)
            await reader.events(*range(900))
            assert set(reader.types) == {"stream_open", "m"}
            h.broker.held.clear()
            h.broker.holding = False
            await h.publish(channel, 900)
            await reader.events(*range(901))


@pytest.mark.parametrize("size", [300, 40_000])
async def test_read_overtaken_by_ring_causes_no_resync(size):
    async with hub(Namespace(history_size=5000)) as h:
        reader = await h.reader("a", max_queued=3000, max_queued_bytes=10**9)
        h.broker.gates["history_answer"] = asyncio.Event()
        whole = type(h.broker).history

        async def late(channel, **options):
            page = await whole(h.broker, channel, **options)
            await h.broker.gates["history_answer"].wait()
            return page

        h.broker.history = late
        h.node.channels()[0].refresh()
        await settled()
        data = ["x" * (size // 10) + str(number) for number in range(700)]
        await h.publish("a", *data)
        h.broker.gates["history_answer"].set()
        await reader.events(*data)
        await eventually(lambda: not h.node.channels()[0].stale)
        await h.publish("a", "last")
        await reader.events(*data, "last")
        assert reader.resyncs == []


async def test_reset_during_subscribe_triggers_resync():
    async with hub() as h:
        await h.publish("a", 1)
        whole = type(h.broker).subscribe

        async def reset_meanwhile(channels):
            heads = await whole(h.broker, channels)
            await h.broker.remove_history("a")
            return heads

        h.broker.subscribe = reset_meanwhile
        reader = await h.reader("a")
        await reader.until_types("state_resync_required")
        assert reader.resyncs == ["epoch_reset"]


async def test_client_ahead_of_node_gets_no_resync():
    async with hub() as h:
        holder = await h.reader("a")
        h.broker.holding = True
        h.node.on_reset = lambda channel, head: None
        await h.publish("a", 1)
        await h.broker.remove_history("a")
        positions = await h.publish("a", 2, 3)
        epoch = (await h.broker.heads(["a"]))["a"].epoch
        place = h.node.channels()[0].locate(positions[1], epoch)
        back = Reader(await h.joined("a", cursor=CursorWriter([place]).text()))
        await back.until_types("replay_complete")
        assert back.data == []
        assert back.resyncs == []
        await holder.events(2, 3)
        assert holder.types == ["stream_open", "state_resync_required", "m", "m"]


@pytest.mark.parametrize("size", [1000, 1, 0])
async def test_live_streams_continue_after_history_removal(size):
    async with hub(Namespace(history_size=size)) as h:
        reader = await h.reader("a")
        await h.publish("a", 1)
        await reader.events(1)
        head = await h.broker.remove_history("a")
        # One that comes before the node has noticed is live, too.
        late = await h.reader("a")
        positions = await h.publish("a", 2, 3, 4)
        await reader.events(1, 2, 3, 4)
        assert reader.types[2:] == ["state_resync_required", "m", "m", "m"]
        resync = reader.frames[2].data
        assert (resync["epoch"], resync["position"]) == (head.epoch, "")
        assert resync["earliestAvailableId"] == positions[0]
        assert [frame.prev for frame in reader.frames[3:]] == ["", *positions[:2]]
        await late.events(2, 3, 4)


async def test_events_during_epoch_lookup_are_kept():
    async with hub(Namespace(history_size=0)) as h:
        reader = await h.reader("a")
        h.broker.gates["history"] = asyncio.Event()
        await h.broker.remove_history("a")
        await h.publish("a", 1)
        await eventually(lambda: h.broker.count("history"))
        await h.publish("a", 2, 3)
        h.broker.gates["history"].set()
        await reader.events(1, 2, 3)
        assert reader.resyncs == ["epoch_reset"]


async def test_multi_page_new_epoch_is_delivered_completely():
    async with hub(Namespace(history_size=5000)) as h:
        reader = await h.reader("a")
        await h.publish("a", 0)
        await h.broker.remove_history("a")
        await h.publish("a", *range(1, 2500))
        await reader.events(*range(2500))
        assert reader.resyncs == ["epoch_reset"]


async def test_new_epoch_sends_snapshot_then_events():
    async with hub(Namespace(snapshot="stored")) as h:
        reader = await h.reader("a")
        await h.broker.remove_history("a")
        positions = await h.publish("a", 1, 2, 3)
        await h.broker.put_snapshot("a", b'"one"', positions[0])
        await reader.events(2, 3)
        assert reader.types[1:3] == ["state_resync_required", "channel_snapshot"]


@pytest.mark.parametrize("delivered", [(), (14,)], ids=["all messages", "the last one alone"])
@pytest.mark.parametrize("anew", [True, False], ids=["new epoch", "lost tail"])
async def test_live_streams_continue_after_store_restore(anew, delivered):
    clock = ManualClock(1_000_000.0)
    async with hub(broker=HeldBroker(clock=clock)) as h:
        reader = await h.reader("a")
        await h.publish("a", "kept")
        copy = MemoryStore() if anew else h.broker.back_up()
        lost = await h.publish("a", *range(10))
        await reader.events("kept", *range(10))
        h.broker.restore(copy)
        if anew:
            clock.advance(-1000)
        h.broker.holding = True
        positions = await h.publish("a", *range(10, 25))
        assert positions[0] < lost[-1]
        h.broker.release(*delivered)
        await reader.events("kept", *range(25))
        assert reader.resyncs == ["epoch_reset" if anew else "history_rewound"]


async def test_old_snapshot_is_sent_if_history_links():
    async with hub(Namespace(history_size=50, snapshot="stored")) as h:
        reader = await h.reader("a")
        h.broker.holding = True
        positions = await h.publish("a", *range(100))
        await h.broker.put_snapshot("a", b'"state"', positions[79])
        h.broker.release(99)
        await reader.until(lambda r: r.data[-1:] == [99])
        assert reader.types[:3] == ["stream_open", "state_resync_required", "channel_snapshot"]
        assert reader.data == list(range(80, 100))
        assert reader.frames[3].prev == reader.frames[2].data["position"]


async def test_denied_channel_keeps_its_cursor_slot():
    async with hub(Namespace(max_subscribers=1)) as h:
        first = await h.reader("a", "b")
        await h.publish("a", 1)
        await h.publish("b", 1)
        await first.events(1, 1)
        cursor = first.cursor
        first.stream.abort()
        other = await h.reader("b")
        back = await h.reader("a", "b", cursor=cursor)
        assert back.stream.denied == {"b": "subscriber_limit"}
        await h.publish("a", 2)
        await h.publish("b", 2)
        await back.events(2)
        other.stream.abort()
        back.stream.abort()
        again = Reader(await h.joined("a", "b", cursor=back.cursor))
        await again.events(2)
        assert again.frames[0].data["channels"]["b"]["recovered"]


async def test_denied_channel_with_corrupt_cursor_resyncs_later():
    async with hub(Namespace(max_subscribers=1)) as h:
        other = await h.reader("b")
        back = await h.reader("a", "b", cursor="damaged")
        other.stream.abort()
        back.stream.abort()
        again = Reader(await h.joined("a", "b", cursor=back.frames[0].cursor))
        await again.until(lambda r: len(r.of("replay_complete")) == 2)
        assert "b" in {frame.channel for frame in again.of("state_resync_required")}


async def test_multi_page_tail_is_complete():
    async with hub(Namespace(history_size=3000)) as h:
        await h.publish("a", *(f"{number:04}" + "x" * 10_000 for number in range(1500)))
        reader = Reader(await h.joined("a", tail=1000))
        await reader.until_types("replay_complete")
        assert [int(data[:4]) for data in reader.data] == list(range(500, 1500))


async def test_latest_recovery_never_resyncs_a_slow_start():
    async with hub(Namespace(recovery="latest")) as h:
        await h.publish("a", 0)
        reader = Reader(await h.joined("a", tail=1))
        reader.frames += reader.stream.take(1)
        await h.publish("a", *range(1, 400))
        await reader.until(lambda r: r.data[-1:] == [399])
        assert reader.resyncs == []
        await h.publish("a", 400)
        await reader.until(lambda r: r.data[-1:] == [400])


async def test_unavailable_broker_ends_stream_with_retry():
    async with hub(monotonic=(clock := ManualClock(0.0))) as h:
        holder = await h.reader("a")
        await h.publish("a", *range(400))
        h.broker.failures["history"] = unavailable()
        stale = CursorWriter([h.node.channels()[0].locate("0" * 15 + "1")]).text()
        stream = h.stream("a", cursor=stale)
        with pytest.raises(TimeoutError):
            await stream.joined(0.01)
        clock.advance(11)
        with pytest.raises(BrokerUnavailable):
            await stream.joined()
        last = stream.take_bytes().decode()
        retry, event = last.splitlines()[:2]
        assert 10_000 <= int(retry.removeprefix("retry: ")) <= 30_000
        assert event == "event: stream_error"
        assert stream.ended
        assert not holder.stream.ended
