"""A wave of joins, in simulated time, on a broker of limited rate."""

import asyncio
import itertools
from contextlib import asynccontextmanager

import pytest

from tests.gateway.support import HeldBroker, Namespace, Reader, hub, simulated, unavailable
from tests.stream.driver import Exchange
from tests.stream.engine.pairs import clients_of
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.node import joins
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.stream import Drain, EventStream
from tidegate.stream.engine import engine_of_loop
from tidegate.stream.frames import HEARTBEAT

pytestmark = simulated

SLOTS = 8
RATE = 10


@pytest.fixture(autouse=True)
def few_slots(monkeypatch):
    monkeypatch.setattr(joins, "MAX_JOINS", SLOTS)


def now():
    return asyncio.get_running_loop().time()


class LimitedBroker(HeldBroker):
    """Serves `RATE` history reads per second, including those whose caller has given up."""

    def __init__(self):
        super().__init__()
        self.free_at = 0.0

    async def history(self, channel, **options):
        if channel.startswith("broken"):
            raise unavailable()
        self.free_at = max(self.free_at, now()) + 1 / RATE
        await asyncio.sleep(self.free_at - now())
        return await super().history(channel, **options)


async def miss_events(h, channel):
    seen, *_ = await h.publish(channel, "seen", 1, 2)
    return await h.cursor(channel, seen)


async def resume(h, channel, **options):
    request = StreamRequest(channels=(channel,), cursor=await miss_events(h, channel))
    return h.node.subscribe(request, **options)


async def start_wave(h, count, prefix="user"):
    return [await resume(h, f"{prefix}-{number}") for number in range(count)]


@asynccontextmanager
async def wave(count, *namespaces):
    async with hub(*namespaces, broker=LimitedBroker()) as h:
        yield h, await start_wave(h, count)


def list_joined(streams):
    return [stream for stream in streams if not stream.is_joining and not stream.refused]


async def test_wave_joins_in_order_at_the_brokers_rate():
    async with wave(30 * RATE) as (h, streams):
        await asyncio.sleep(15.05)
        assert list_joined(streams) == streams[: 15 * RATE]
        await streams[-1].joined()
        assert [Reader(stream).take().data for stream in streams] == [[1, 2]] * len(streams)
        assert h.broker.count("history") == len(streams)


async def test_events_published_during_the_wait_follow_the_missed_ones():
    async with wave(50) as (h, streams):
        for number in range(3, 30):
            await h.publish("user-49", number)
            await asyncio.sleep(0.25)
        await Reader(streams[-1]).events(*range(1, 30))


async def test_join_fails_within_40_seconds():
    async with wave(50 * RATE) as (_, streams):
        await asyncio.sleep(40)
        assert not any(stream.is_joining for stream in streams)
        assert len(list_joined(streams)) >= 37 * RATE
        with pytest.raises(BrokerUnavailable, match="too many clients"):
            await streams[-1].joined()


async def test_join_with_a_shorter_timeout_fails_in_the_middle_of_the_queue():
    async with wave(20 * RATE) as (h, _):
        stream = await resume(h, "late", timeout=3)
        await asyncio.sleep(4.1)
        assert stream.refused


async def test_lasting_overload_still_completes_joins_at_the_brokers_rate():
    async with wave(0) as (h, streams):
        for number in range(2 * RATE * 40):
            streams.append(await resume(h, f"user-{number}", timeout=9))
            await asyncio.sleep(0.5 / RATE)
        assert len(list_joined(streams)) >= RATE * 39


@pytest.mark.parametrize("operation", ["subscribe", "history"])
async def test_silent_broker_fails_all_joins_after_10_seconds(operation):
    async with wave(100) as (h, streams):
        h.broker.gates[operation] = asyncio.Event()
        await asyncio.sleep(9.9)
        assert all(stream.is_joining for stream in streams)
        await asyncio.sleep(1.2)
        assert all(stream.refused for stream in streams)
        h.broker.gates.clear()
        await asyncio.sleep(15)
        await Reader(await resume(h, "later")).events(1, 2)


async def test_failing_reads_are_no_progress():
    async with wave(0) as (h, _):
        streams = await start_wave(h, 200, "broken")
        await asyncio.sleep(11.1)
        assert all(stream.refused for stream in streams)


async def test_failing_channels_do_not_block_the_others():
    async with wave(0) as (h, _):
        await start_wave(h, 2 * SLOTS, "broken")
        streams = await start_wave(h, RATE)
        await asyncio.sleep(4)
        assert list_joined(streams) == streams


async def test_stalled_subscribe_does_not_stop_the_queue():
    async with wave(10 * SLOTS) as (h, _):
        h.broker.gates["subscribe"] = asyncio.Event()
        await asyncio.sleep(0.01)
        h.broker.gates.clear()  # the first call stays stalled
        streams = await start_wave(h, 30, "later")
        await asyncio.sleep(5)
        assert list_joined(streams) == streams


async def test_short_outage_does_not_refuse_the_whole_queue():
    async with wave(50) as (h, streams):
        h.broker.failures["history"] = unavailable()
        await asyncio.sleep(1.5)
        h.broker.failures.clear()
        await asyncio.sleep(9)
        assert list_joined(streams) == streams


async def test_short_outage_of_subscribes_does_not_refuse_the_whole_queue():
    async with wave(50) as (h, streams):
        h.broker.failures["subscribe"] = unavailable()
        await asyncio.sleep(0.5)
        h.broker.failures.clear()
        await asyncio.sleep(7)
        assert [Reader(stream).take().data for stream in streams[SLOTS:]] == [[1, 2]] * (50 - SLOTS)


async def test_short_outage_spares_a_channel_that_the_wave_shares():
    async with hub() as h:
        streams = [h.stream("team", f"user-{number}") for number in range(50)]
        h.broker.lost["subscribe"] = unavailable()
        await asyncio.sleep(0.5)
        h.broker.lost.clear()
        await h.publish("team", "before")
        await asyncio.sleep(1)
        await h.publish("team", "after")
        assert list_joined(streams) == streams[SLOTS:]
        assert Reader(streams[-1]).take().data == ["after"]


async def test_lasting_outage_refuses_a_wave_after_one_retry():
    async with wave(50) as (h, streams):
        h.broker.failures["subscribe"] = unavailable()
        await asyncio.sleep(0.5)
        streams[-1].abort()
        await asyncio.sleep(0.6)
        assert all(stream.refused for stream in streams)
        sizes = [len(channels) for name, channels in h.broker.calls if name == "subscribe"]
        assert sizes == [50, 49 - SLOTS]
        assert h.node.statistics().channels == 0
        with pytest.raises(BrokerUnavailable):
            await h.stream("alone").joined(0.1)


async def test_urgent_joins_and_polls_bypass_the_queue():
    async with wave(100) as (h, streams):
        urgent = await resume(h, "run", urgent=True)
        poll = h.stream("user-99", from_beginning=True, replay_only=True)
        cursor = await miss_events(h, "forked")
        forked = h.node.resume(urgent, ["forked"], cursor, caps=(256, 2**20))
        await asyncio.sleep(1.5)
        assert Reader(urgent).take().data == Reader(forked).take().data == [1, 2]
        assert Reader(poll).take().data == ["seen", 1, 2]
        assert streams[50].is_joining


async def test_join_that_needs_no_broker_starts_at_once():
    async with wave(0) as (h, _):
        await h.joined("room")
        await start_wave(h, 100)
        assert Reader(await resume(h, "room")).take().data == [1, 2]


async def test_join_that_needed_no_slot_can_read_history_afterwards():
    async with wave(0) as (h, _):
        await h.publish("room", 1)
        await h.joined("room")
        await start_wave(h, 100)
        reader = Reader(h.stream("room", cursor="invalid"))
        await asyncio.sleep(1.5)
        assert reader.take().resyncs == ["cursor_invalid"]
        assert reader.data == [1]


async def test_reads_of_subscribed_channels_are_bounded_too():
    async with wave(0) as (h, _):
        names = [f"room-{number}" for number in range(20 * RATE)]
        await h.joined(*names)
        streams = [h.stream(name, tail=1) for name in names]
        await asyncio.sleep(20.1)
        assert list_joined(streams) == streams
        assert h.broker.count("history") == len(names)


async def test_queued_joins_of_one_channel_share_its_read():
    async with wave(0) as (h, _):
        streams = [h.stream(f"room-{number % 20}", tail=1) for number in range(200)]
        await asyncio.sleep(2.1)
        assert list_joined(streams) == streams
        assert h.broker.count("history") == 20


async def test_channels_of_a_stream_are_admitted_together():
    async with wave(20) as (h, _):
        names = [f"room-{number}" for number in range(3 * SLOTS)]
        stream = h.stream(*names, tail=1)
        await eventually(lambda: not stream.is_queued)
        assert len(h.node.joins) == 0
        await stream.joined(len(names) / RATE + 1)


async def test_queued_joins_count_towards_the_subscriber_limit():
    async with wave(20, Namespace(name="default"), Namespace(name="small", max_subscribers=1)) as (
        h,
        _,
    ):
        first = h.stream("small:a")
        assert h.stream("small:a").denied == {"small:a": "subscriber_limit"}
        await first.joined()


async def test_closed_joins_start_no_call_and_leave_no_channel():
    async with wave(100) as (h, streams):
        for stream in streams:
            stream.abort()
        await asyncio.sleep(3)
        assert h.broker.count("subscribe") == 1
        assert h.broker.count("history") == 0
        assert h.node.statistics().channels == 0


async def test_join_that_closes_before_its_read_frees_its_slot():
    async with wave(0) as (h, _):
        names = [f"room-{number}" for number in range(SLOTS)]
        await h.joined(*names)
        h.stream(*names, tail=1).abort()
        await h.stream("next", tail=1).joined(1.5 / RATE)
        assert h.broker.count("history") == 1


async def test_join_that_closes_during_an_unsubscribe_frees_its_slot():
    async with wave(0) as (h, _):
        names = [f"room-{number}" for number in range(SLOTS)]
        gate = h.broker.gates["unsubscribe"] = asyncio.Event()
        (await h.joined(*names)).abort()
        await asyncio.sleep(3)
        h.stream(*names).abort()
        gate.set()
        await h.stream("next", tail=1).joined(1.5 / RATE)
        assert h.node.statistics().channels == 1


async def test_standby_ends_queued_joins():
    async with wave(100) as (h, streams):
        assert not h.node.can_sleep
        h.node.stand_by("another gateway has the outbox")
        assert all(stream.refused for stream in streams)


async def test_queued_client_gets_its_head_and_heartbeats_until_a_drain():
    async with wave(30 * RATE) as (h, _):
        drain = Drain()
        request = StreamRequest(channels=("late",), cursor=await miss_events(h, "late"))
        source = StreamSubscription(h.node, request, drain=drain)
        exchange = Exchange()
        task = exchange.start(EventStream(source, exchange.request, heartbeat=5))
        await asyncio.sleep(1.1)
        assert exchange.status == 200
        await asyncio.sleep(15)
        assert exchange.body.count(HEARTBEAT) >= 2
        drain.refuse()
        await asyncio.wait_for(task, 1.1)
        assert b'"draining"' in exchange.body
        assert b"stream_open" not in exchange.body


async def test_joins_are_admitted_no_faster_than_the_engine_writes(monkeypatch):
    engine = engine_of_loop()
    unwritten = set()
    queue_lengths = []
    # Each write uses up a time slice.
    monkeypatch.setattr(engine, "now", lambda: len(queue_lengths))

    class Writer:
        queued = False

        def __call__(self):
            unwritten.add(self)
            engine.enqueue(self)

        def work(self, _until):
            queue_lengths.append(len(unwritten))
            unwritten.remove(self)
            return True

    async with hub() as h:
        streams = await start_wave(h, 200)
        for stream in streams:
            stream.on_ready = Writer()
        await asyncio.sleep(1)
        assert len(queue_lengths) == 200
        assert max(queue_lengths) <= 2 * SLOTS


async def test_replays_for_detached_sockets_do_not_pile_up(monkeypatch):
    """These wait in the engine's queue for streams that are behind, and each holds a page."""
    engine = engine_of_loop()
    looks = itertools.count()
    unwritten_counts = []

    async with hub() as h:
        streams = await start_wave(h, 200)

        def use_up_slice():
            delivered = [stream.statistics().delivered for stream in list_joined(streams)]
            unwritten_counts.append(delivered.count(0))
            return next(looks) / 500

        with clients_of(engine) as add:
            for stream in streams:
                add(stream)
            monkeypatch.setattr(engine, "now", use_up_slice)
            await asyncio.sleep(1)
            assert [stream.statistics().delivered for stream in streams] == [2] * 200
        assert max(unwritten_counts) <= 2 * SLOTS


async def test_new_join_does_not_take_a_slot_that_was_just_freed():
    async with wave(30) as (h, streams):
        late = []
        loop = asyncio.get_running_loop()
        streams[0].on_ready = lambda: loop.call_soon(lambda: late.append(h.stream("late", tail=1)))
        await asyncio.sleep(1)
        streams[0].on_ready = None
        assert late[0].is_queued


async def test_join_shares_a_call_in_progress_without_queueing():
    async with wave(100) as (h, _):
        await asyncio.sleep(0.01)
        stream = h.stream("user-7", tail=1)
        assert not stream.is_queued
        await stream.joined(2)


async def test_urgent_joins_take_no_slots():
    async with wave(0) as (h, _):
        for number in range(5 * SLOTS):
            await resume(h, f"run-{number}", urgent=True)
        stream = h.stream("next", tail=1)
        await asyncio.sleep(0.01)
        assert not stream.is_queued


async def test_snapshot_callback_holds_no_slot():
    async def load(_channel):
        await asyncio.sleep(5)

    async with wave(0, Namespace(name="doc", snapshot=load)) as (h, _):
        streams = [h.stream(f"doc:{number}", cursor="invalid") for number in range(15 * RATE)]
        await asyncio.sleep(15.1)
        assert all(Reader(stream).take().resyncs for stream in streams)


async def test_slot_stays_in_use_after_its_join_has_failed():
    async with wave(SLOTS) as (h, _):
        gate = h.broker.gates["subscribe"] = asyncio.Event()
        h.broker.gates["history"] = asyncio.Event()
        await asyncio.sleep(6)
        gate.set()
        await asyncio.sleep(2)
        await resume(h, "late")
        await asyncio.sleep(2.99)
        assert h.broker.count("history") == SLOTS


async def test_queued_streams_subscribe_at_once_in_one_call():
    async with wave(100) as (h, streams):
        await asyncio.sleep(0.01)
        assert all(stream.is_subscribed for stream in streams)
        assert h.broker.count("subscribe") == 1


async def test_stream_that_has_missed_nothing_does_not_wait_for_the_queue():
    async with wave(100) as (h, _):
        (newest,) = await h.publish("room", 1)
        await h.stream("room", cursor=await h.cursor("room", newest)).joined(0.01)
        await h.stream("other").joined(0.01)
