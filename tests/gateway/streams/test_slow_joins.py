"""A stream that is slow to join keeps the promises of an open stream, in simulated time."""

import asyncio
import json
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest

from tests.gateway.support import HeldBroker, HistoryPolicy, Namespace, hub, simulated, unavailable
from tests.stream.driver import Exchange
from tidegate.gateway.access import Grant
from tidegate.gateway.access.revocation import Revocations
from tidegate.gateway.brokers.base import PublishRequest
from tidegate.gateway.node.hub import MAX_SUBSCRIBING
from tidegate.gateway.node.metrics import GatewayMetrics
from tidegate.gateway.node.reader import READ_LIMIT
from tidegate.gateway.streams.limits import StreamLimits
from tidegate.gateway.streams.registry import OpenStream, StreamRegistry
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.gaps import encode_gap
from tidegate.live.streams.source import AuthorizedSource
from tidegate.sse import Decoder
from tidegate.stream import Drain, EventStream

pytestmark = simulated

NAMESPACES = (
    Namespace(name="default"),
    Namespace(name="latest", recovery="latest"),
    Namespace(name="small", history_size=3),
)
EVENT_SOURCE = [(b"Accept", b"text/event-stream")]


class Client(Exchange):
    @property
    def frames(self):
        return Decoder().feed(self.body)

    @property
    def types(self):
        return [frame.type for frame in self.frames]

    @property
    def data(self):
        return [json.loads(frame.data)["data"] for frame in self.frames if frame.type == "m"]

    @property
    def cursor(self):
        decoder = Decoder()
        decoder.feed(self.body)
        return decoder.last_event_id or None


@pytest.fixture
async def h():
    async with hub(*NAMESPACES) as h:
        yield h


@asynccontextmanager
async def connect(h, *channels, drain=None, options=None, **request):
    """Send a request, and wait until a response head would be due."""
    client = Client(headers=EVENT_SOURCE)
    source = StreamSubscription(h.node, StreamRequest(channels=channels, **request), drain=drain)
    task = client.start(EventStream(source, client.request, **(options or {})))
    await asyncio.sleep(1.1)
    try:
        yield client
    finally:
        client.disconnect()
        await task


def hold(h, operation):
    h.broker.gates[operation] = asyncio.Event()


async def release(h, operation):
    h.broker.gates.pop(operation).set()
    await asyncio.sleep(0.9)


async def publish_mark(h, channel):
    payload = b'{"data":"mark","_meta":{"tidegate-reauthorize":true}}'
    policy = h.node.namespaces.policy_of(channel)
    await h.broker.publish(
        [PublishRequest(channel=channel, type="m", payload=payload, policy=policy)]
    )


async def miss_an_event(h, channel):
    seen, _ = await h.publish(channel, "seen", "missed")
    return await h.cursor(channel, seen)


# -- the head ------------------------------------------------------------------------------


@pytest.mark.parametrize("has_cursor", [False, True])
async def test_no_head_precedes_the_subscription(h, has_cursor):
    cursor = await miss_an_event(h, "a") if has_cursor else None
    hold(h, "subscribe")
    hold(h, "history")
    async with connect(h, "a", cursor=cursor) as client:
        await asyncio.sleep(7)
        assert client.sent == []
        await release(h, "subscribe")
        assert "tidegate-stream-id" in client.headers


async def test_head_waits_for_every_channel(h):
    await h.joined("a")
    hold(h, "subscribe")
    async with connect(h, "a", "b") as client:
        assert client.sent == []
        await release(h, "subscribe")
        assert client.types == ["stream_open"]


async def test_stream_that_has_not_subscribed_in_10_seconds_is_told_to_retry(h):
    hold(h, "subscribe")
    async with connect(h, "a") as client:
        await asyncio.sleep(9)
        assert client.complete
        assert client.status == 200
        assert "tidegate-stream-id" not in client.headers
        assert client.body.startswith(b"retry: ")
        assert client.types == ["stream_error"]
    assert h.node.statistics().streams == 0


@pytest.mark.parametrize("replay_only", [False, True])
async def test_drain_refuses_a_stream_that_is_subscribing(h, replay_only):
    drain = Drain()
    hold(h, "subscribe")
    async with connect(h, "a", drain=drain, replay_only=replay_only) as client:
        drain.refuse()
        await asyncio.sleep(1.1)
        assert b'"draining"' in client.body


async def test_metric_counts_the_streams_that_wait_for_a_slot(h, monkeypatch):
    monkeypatch.setattr("tidegate.gateway.node.joins.MAX_JOINS", 2)
    read = GatewayMetrics(h.node, Drain())
    hold(h, "history")
    for name in "abcde":
        h.stream(name, tail=1)
    await h.joined("needs-no-read")
    assert read()["queued_streams"] == 3
    await release(h, "history")
    assert read()["queued_streams"] == 0


# -- the start -----------------------------------------------------------------------------


@pytest.mark.parametrize("later", [0, 1, 5, 600])
@pytest.mark.parametrize("tail", [1, 2])
async def test_tail_is_counted_back_from_the_subscription(h, tail, later):
    await h.publish("a", "x", "y", "z")
    hold(h, "history")
    async with connect(h, "a", tail=tail) as client:
        await h.publish("a", *range(later))
        await release(h, "history")
        await asyncio.sleep(2)
        assert client.data == [*["y", "z"][-tail:], *range(later)]


async def test_tail_of_a_stream_without_a_head_is_the_newest_events(h):
    await h.joined("a")
    h.broker.holding = True
    await h.publish("a", 1, 2, 3)
    async with connect(h, "a", tail=1) as client:
        assert client.data == [3]


@pytest.mark.parametrize("start", [{"tail": 1}, {"from_beginning": True}])
@pytest.mark.parametrize("has_messages", [True, False])
async def test_events_that_expire_during_the_wait_are_sent_or_reported(h, start, has_messages):
    await h.publish("small:a", "old")
    hold(h, "history")
    async with connect(h, "small:a", **start) as client:
        await h.publish("small:a", *range(10 if has_messages else 300))
        await release(h, "history")
        if has_messages:
            assert client.data == list(range(10))
        else:
            assert client.types[:2] == ["stream_open", "state_resync_required"]


@pytest.mark.parametrize("start", [{"tail": 1}, {"from_beginning": True}])
async def test_history_that_is_removed_during_the_wait_is_reported(h, start):
    hold(h, "history")
    async with connect(h, "a", **start) as client:
        await h.publish("a", "lost")
        await h.broker.remove_history("a")
        await release(h, "history")
        assert "state_resync_required" in client.types


async def test_resume_of_the_latest_event_gets_all_events_after_its_head(h):
    cursor = await miss_an_event(h, "latest:a")
    hold(h, "history")
    async with connect(h, "latest:a", cursor=cursor) as client:
        await h.publish("latest:a", 1, 2, 3)
        await release(h, "history")
        assert client.data[-3:] == [1, 2, 3]


async def test_added_channel_misses_nothing_if_the_stream_ends_before_it_has_joined(h):
    cursor = await miss_an_event(h, "a")
    hold(h, "history")
    async with connect(h, "a", "b", cursor=cursor) as first:
        await h.publish("b", 1)
    assert first.types == []
    await release(h, "history")
    async with connect(h, "a", "b", cursor=first.cursor) as second:
        assert set(second.data) == {"missed", 1}
        assert "state_resync_required" not in second.types


@pytest.mark.parametrize("earlier", [[], ["old"]])
async def test_tail_misses_nothing_if_the_stream_ends_before_it_has_joined(h, earlier):
    await h.publish("a", *earlier)
    hold(h, "history")
    async with connect(h, "a", tail=1) as first:
        await h.publish("a", 1, 2)
    await release(h, "history")
    async with connect(h, "a", tail=1, cursor=first.cursor) as second:
        if earlier:
            assert second.types[:2] == ["stream_open", "state_resync_required"]
            assert second.headers["last-event-id"] == "earliest"
            assert second.data == [2]
        else:
            assert "state_resync_required" not in second.types
            assert second.data == [1, 2]


async def test_replay_from_the_beginning_resumes_without_a_resync_before_it_has_joined(h):
    await h.publish("a", "old")
    hold(h, "history")
    async with connect(h, "a", from_beginning=True) as first:
        await h.publish("a", 1)
    await release(h, "history")
    async with connect(h, "a", from_beginning=True, cursor=first.cursor) as second:
        assert second.data == ["old", 1]
        assert "state_resync_required" not in second.types


# -- marks ---------------------------------------------------------------------------------

STARTS = {
    "resume": ("a", {}),
    "latest": ("latest:a", {}),
    "small": ("small:a", {}),
    "tail": ("a", {"tail": 1}),
    "beginning": ("a", {"from_beginning": True}),
}


@pytest.mark.parametrize("messages", ["prompt", "late"])
@pytest.mark.parametrize("start", STARTS)
async def test_mark_after_the_head_ends_a_joining_stream(h, start, messages):
    channel, request = STARTS[start]
    cursor = await miss_an_event(h, channel)
    hold(h, "history")
    async with connect(h, channel, **(request or {"cursor": cursor})) as client:
        h.broker.holding = messages == "late"
        await publish_mark(h, channel)
        await h.publish(channel, *["secret"] * 4)
        await release(h, "history")
        assert client.complete
        assert "secret" not in client.data


@pytest.mark.parametrize("start", STARTS)
async def test_late_messages_without_a_mark_lose_no_event(h, start):
    channel, request = STARTS[start]
    cursor = await miss_an_event(h, channel)
    hold(h, "history")
    async with connect(h, channel, **(request or {"cursor": cursor})) as client:
        h.broker.holding = True
        await h.publish(channel, 1)
        await release(h, "history")
        assert client.data[-1] == 1
        assert not client.complete


@pytest.mark.parametrize("has_mark", [False, True])
@pytest.mark.parametrize("channel", ["latest:a", "small:a"])
async def test_read_that_is_ahead_of_its_messages_waits_for_them(h, channel, has_mark):
    async with connect(h, channel) as client:
        h.node.on_burst(channel, 600)
        await h.publish(channel, *range(600))
        h.broker.holding = True
        if has_mark:
            await publish_mark(h, channel)
        await h.publish(channel, *["newest"] * 5)
        await asyncio.sleep(0.4)
        h.broker.release()
        await asyncio.sleep(1)
        assert client.complete == has_mark
        assert ("newest" in client.data) != has_mark


async def test_refresh_that_is_ahead_of_its_messages_causes_no_resync(h):
    async with connect(h, "small:a") as live:
        h.broker.holding = True
        cursor = await miss_an_event(h, "small:a")
        hold(h, "history")
        async with connect(h, "small:a", cursor=cursor):
            await h.publish("small:a", 1, 2)
            asyncio.get_running_loop().call_later(0.4, h.broker.release)
            await release(h, "history")
            assert live.data == ["seen", "missed", 1, 2]


@pytest.mark.parametrize("start", STARTS)
async def test_mark_before_the_head_ends_nothing(h, start):
    channel, request = STARTS[start]
    cursor = await miss_an_event(h, channel)
    await publish_mark(h, channel)
    hold(h, "history")
    async with connect(h, channel, **(request or {"cursor": cursor})) as client:
        await release(h, "history")
        await h.publish(channel, 1)
        await asyncio.sleep(1)
        assert client.data[-2:] == ["mark", 1]
        assert not client.complete


async def test_mark_in_a_new_epoch_ends_a_joining_stream(h):
    cursor = await miss_an_event(h, "a")
    hold(h, "history")
    async with connect(h, "a", cursor=cursor) as client:
        h.broker.holding = True
        h.node.on_reset = lambda *_: None
        await h.broker.remove_history("a")
        await publish_mark(h, "a")
        await h.publish("a", "secret")
        await release(h, "history")
        assert client.complete
        assert "secret" not in client.data


@pytest.mark.parametrize("has_later_message", [False, True])
async def test_lost_mark_that_has_left_the_history_ends_a_live_stream(h, has_later_message):
    async with connect(h, "small:a") as client:
        h.broker.holding = True
        await publish_mark(h, "small:a")
        await h.publish("small:a", *range(5))
        h.broker.holding = False
        if has_later_message:
            await h.publish("small:a", "later")
        await asyncio.sleep(11)  # otherwise the idle check finds the gap
        assert client.types == ["stream_open", "state_resync_required"]
        assert client.complete


async def test_lost_messages_that_the_history_has_end_no_stream(h):
    async with connect(h, "a") as client:
        h.broker.holding = True
        await h.publish("a", *range(5))
        h.broker.holding = False
        await h.publish("a", "later")
        await asyncio.sleep(1)
        assert "later" in client.data
        assert not client.complete


@pytest.mark.parametrize("has_mark", [False, True])
async def test_snapshot_does_not_overtake_a_mark(has_mark):
    is_due = asyncio.Event()

    async def load(channel):
        await is_due.wait()
        heads = await h.broker.heads([channel])
        return "secret", heads[channel].position

    async with (
        hub(Namespace(name="default", snapshot=load)) as h,
        connect(h, "a", cursor="invalid") as client,
    ):
        h.broker.holding = True
        if has_mark:
            await publish_mark(h, "a")
        await h.publish("a", 1)
        is_due.set()
        await asyncio.sleep(1)
        assert ("channel_snapshot" in client.types) != has_mark
        assert client.complete == has_mark


async def test_mark_ends_a_stream_that_has_left_its_group_and_waits_for_history(h):
    cursor = await miss_an_event(h, "a")
    leader = await h.joined("a")
    hold(h, "history")
    forked = h.node.resume(leader, ["a"], cursor, caps=(256, 2**20))
    await publish_mark(h, "a")
    assert forked.ended


# -- access that is lost before the head ---------------------------------------------------


@pytest.mark.parametrize("cause", ["disconnect", "revocation", "expiry", "another user"])
async def test_stream_that_loses_its_access_while_subscribing_gets_no_event(h, cause):
    now = asyncio.get_running_loop().time
    revocations = Revocations()
    registry = StreamRegistry(StreamLimits(), revocations)
    place = OpenStream(registry, Grant(user="ann"), "127.0.0.1", ("a",))
    options = {"place": place, "clock": now, "expires": now() + (2 if cause == "expiry" else 99)}
    hold(h, "subscribe")
    async with connect(h, "a", tail=1, options=options) as client:
        if cause == "revocation":
            revocations.revoke(user="ann", until=math.inf)
        elif cause != "expiry":
            await registry.disconnect_user("ann" if cause == "disconnect" else "bob")
        await asyncio.sleep(2)
        await h.publish("a", "secret")
        await release(h, "subscribe")
        is_affected = cause != "another user"
        assert client.complete == is_affected
        assert client.data == ([] if is_affected else ["secret"])
        assert client.body.count(b'"token_expired"') == (cause == "expiry")
        assert client.body.count(b'"revoked"') == (cause == "revocation")
    assert len(registry) == 0


async def test_client_that_is_disconnected_while_subscribing_can_resume_from_its_head(h):
    registry = StreamRegistry(StreamLimits(), Revocations())
    place = OpenStream(registry, Grant(user="ann"), "127.0.0.1", ("a",))
    hold(h, "subscribe")
    async with connect(h, "a", options={"place": place}) as first:
        await registry.disconnect_user("ann")
        await release(h, "subscribe")
    await h.publish("a", 1)
    async with connect(h, "a", cursor=first.cursor) as second:
        assert second.data == [1]


# -- deferred and retried subscribes -------------------------------------------------------


def start_held_wave(h):
    """Fill the hub with subscribes that wait for ``release(h, "wave")``. Others succeed."""
    hold(h, "wave")
    gate = h.broker.gates["wave"]
    subscribe = h.broker.subscribe

    async def hold_wave(channels):
        if any(name.startswith("user-") for name in channels):
            await gate.wait()
        return await subscribe(channels)

    h.broker.subscribe = hold_wave
    prefix = f"user-{h.node.new_stream_id()}"
    for number in range(MAX_SUBSCRIBING):
        h.stream(f"{prefix}-{number}")


async def build_start(h, channel, start):
    cursor = await miss_an_event(h, channel)
    if start == "old epoch":
        await h.broker.remove_history(channel)
    return {"now": {}, "tail": {"tail": 1}}.get(start, {"cursor": cursor})


async def lose_history(h, channel, loss):
    """Drop a channel's events, although its namespace would keep them."""
    if loss == "removed":
        await h.broker.remove_history(channel)
    elif loss != "none":
        policy = HistoryPolicy(size=0 if loss == "all" else 2)
        request = PublishRequest(channel=channel, type="m", payload=b'{"data":0}', policy=policy)
        await h.broker.publish([request] * 2)


@pytest.mark.parametrize("start", ["now", "tail", "cursor"])
@pytest.mark.parametrize("channel", ["team", "latest:team", "small:team"])
async def test_wave_without_a_mark_ends_no_stream(h, channel, start):
    request = await build_start(h, channel, start)
    start_held_wave(h)
    await asyncio.sleep(0.1)
    async with connect(h, channel, **request) as client:
        is_deferred = start == "cursor" and channel != "latest:team"
        assert (client.sent == []) == is_deferred
        await h.publish(channel, "during")
        await release(h, "wave")
        assert client.data[-1] == "during"
        assert not client.complete


async def test_client_whose_cursor_lacks_a_new_channel_is_not_deferred(h):
    cursor = await miss_an_event(h, "team")
    start_held_wave(h)
    await asyncio.sleep(0.1)
    async with connect(h, "team", "added", cursor=cursor) as client:
        assert client.data == ["missed"]


async def test_expired_history_ends_no_stream_that_has_missed_nothing():
    broker = HeldBroker(clock=asyncio.get_running_loop().time)
    async with hub(Namespace(name="default", history_ttl=2), broker=broker) as h:
        (seen,) = await h.publish("team", "seen")
        cursor = await h.cursor("team", seen)
        await asyncio.sleep(100)
        start_held_wave(h)
        async with connect(h, "team", cursor=cursor) as client:
            await asyncio.sleep(3)
            await release(h, "wave")
            assert client.types == ["stream_open", "replay_complete"]
            assert not client.complete


@pytest.mark.parametrize("loss", ["none", "oldest", "all", "removed"])
@pytest.mark.parametrize("start", ["now", "tail", "cursor", "slow cursor", "old epoch"])
@pytest.mark.parametrize("channel", ["team", "latest:team"])
async def test_mark_during_a_wave_ends_a_stream(h, channel, start, loss):
    request = await build_start(h, channel, start)
    if start == "slow cursor":
        hold(h, "history")
    start_held_wave(h)
    await asyncio.sleep(0.1)
    async with connect(h, channel, **request) as client:
        await publish_mark(h, channel)
        await lose_history(h, channel, loss)
        await release(h, "wave")
        await h.publish(channel, "secret")
        if start == "slow cursor":
            await release(h, "history")
        await asyncio.sleep(1)
        assert client.complete
        assert "secret" not in client.data


async def test_mark_in_a_subscribed_channel_ends_a_deferred_stream(h):
    async with connect(h, "team", "own") as first:
        await h.joined("team")
    await asyncio.sleep(5)
    start_held_wave(h)
    async with connect(h, "team", "own", cursor=first.cursor) as client:
        assert client.sent == []
        await publish_mark(h, "team")
        await h.publish("team", "secret")
        await release(h, "wave")
        assert client.complete
        assert client.types == []


async def test_mark_in_a_later_page_ends_a_deferred_stream():
    async with hub(Namespace(name="default", history_size=2 * READ_LIMIT)) as h:
        cursor = await miss_an_event(h, "team")
        await h.publish("team", *range(READ_LIMIT))
        start_held_wave(h)
        async with connect(h, "team", cursor=cursor) as client:
            await publish_mark(h, "team")
            await h.publish("team", "secret")
            await release(h, "wave")
            assert client.complete
            assert "secret" not in client.data


@pytest.mark.parametrize("has_second_page", [False, True])
async def test_other_channels_do_not_overtake_a_mark_in_a_later_page(has_second_page):
    async with hub(Namespace(name="default", history_size=2 * READ_LIMIT)) as h:
        async with connect(h, "own", "team") as first:
            pass
        await asyncio.sleep(5)  # the node unsubscribes
        await h.publish("own", *range(READ_LIMIT - 1))
        start_held_wave(h)
        async with connect(h, "own", "team", cursor=first.cursor) as client:
            if has_second_page:
                await h.publish("own", "last of the first page")
                await publish_mark(h, "own")
            await h.publish("team", "secret")
            await release(h, "wave")
            await asyncio.sleep(1)
            assert client.complete == has_second_page
            assert ("secret" in client.data) != has_second_page


@pytest.mark.parametrize("is_hosted", [False, True])
async def test_gap_mark_ends_a_deferred_stream_if_it_ends_open_streams(h, is_hosted):
    h.node.is_hosted = is_hosted
    cursor = await miss_an_event(h, "team")
    start_held_wave(h)
    async with connect(h, "team", cursor=cursor) as client:
        await h.broker.publish([encode_gap("team", "", h.node.namespaces, 1)])
        await h.publish("team", "later")
        await release(h, "wave")
        assert client.complete == is_hosted
        assert ("later" in client.data) != is_hosted


async def test_hole_in_the_history_ends_a_deferred_stream(h):
    history = h.broker.history

    async def read_without_marks(channel, **options):
        page = await history(channel, **options)
        events = [event for event in page.publications if b"mark" not in event.payload]
        return msgspec.structs.replace(page, publications=events)

    h.broker.history = read_without_marks
    cursor = await miss_an_event(h, "team")
    start_held_wave(h)
    async with connect(h, "team", cursor=cursor) as client:
        await publish_mark(h, "team")
        await h.publish("team", "secret")
        await release(h, "wave")
        assert client.complete
        assert "secret" not in client.data


async def test_snapshot_does_not_hide_a_mark_from_a_deferred_stream():
    async def load(channel):
        heads = await h.broker.heads([channel])
        return "secret", heads[channel].position

    async with hub(Namespace(name="default", snapshot=load, history_size=2 * READ_LIMIT)) as h:
        request = await build_start(h, "team", "old epoch")
        await h.publish("team", *range(READ_LIMIT))  # the mark is not in the first page
        start_held_wave(h)
        async with connect(h, "team", **request) as client:
            await publish_mark(h, "team")
            await release(h, "wave")
            assert client.complete
            assert "channel_snapshot" not in client.types
        async with connect(h, "team", **request) as client:
            assert "channel_snapshot" in client.types


@pytest.mark.parametrize("has_mark", [False, True])
@pytest.mark.parametrize("start", ["now", "cursor"])
async def test_retried_subscribe_opens_only_a_stream_that_can_rule_out_marks(h, start, has_mark):
    request = await build_start(h, "team", start)
    hold(h, "subscribe")
    for number in range(200):  # more than are refused at once
        h.stream(f"user-{number}")
    async with connect(h, "team", **request) as client:
        h.broker.failures["subscribe"] = unavailable()
        await release(h, "subscribe")
        h.broker.failures.clear()
        assert not client.complete
        if has_mark:
            await publish_mark(h, "team")
            await h.broker.remove_history("team")
        await asyncio.sleep(1)
        assert client.complete == (has_mark or start == "now")


@pytest.mark.parametrize("doubt", ["mark", "gap"])
@pytest.mark.parametrize("has_head", [False, True])
async def test_client_in_doubt_reconnects_once_and_does_not_wait_again(h, doubt, has_head):
    cursor = await miss_an_event(h, "team")
    await (publish_mark(h, "team") if doubt == "mark" else lose_history(h, "team", "oldest"))
    start_held_wave(h)
    if has_head:
        hold(h, "history")
    async with connect(h, "team", cursor=cursor) as client:
        await release(h, "wave")
        if has_head:
            await release(h, "history")
        assert client.complete
        assert client.types == []  # a stream_error would come with a long delay
    await asyncio.sleep(10)
    start_held_wave(h)
    async with connect(h, "team", cursor=client.cursor or cursor) as client:
        assert "replay_complete" in client.types
        assert ("state_resync_required" in client.types) == (doubt == "gap")
        assert not client.complete
        await release(h, "wave")
    await asyncio.sleep(300)
    assert ("unsubscribe", ["team"]) in h.broker.calls


async def test_client_in_doubt_about_several_channels_reconnects_only_once(h):
    channels = "team", "own", "room"
    async with connect(h, *channels) as first:
        pass
    await asyncio.sleep(5)  # the node unsubscribes
    for channel in channels:
        await publish_mark(h, channel)
    start_held_wave(h)
    hold(h, "history")
    async with connect(h, *channels, cursor=first.cursor) as client:
        await release(h, "wave")
        await release(h, "history")
        assert client.complete
    await asyncio.sleep(10)
    start_held_wave(h)
    async with connect(h, *channels, cursor=first.cursor) as client:
        assert client.data == ["mark"] * 3
        assert not client.complete
        await release(h, "wave")


@pytest.mark.parametrize(("away", "waits_again"), [(240, False), (310, True)])
async def test_client_in_doubt_has_time_to_try_the_other_nodes(away, waits_again):
    async with hub(Namespace(name="default", history_ttl=3600)) as h:
        cursor = await miss_an_event(h, "team")
        await publish_mark(h, "team")
        start_held_wave(h)
        async with connect(h, "team", cursor=cursor) as client:
            await release(h, "wave")
            assert client.complete
        h.node._hub.get("team").keep()  # for another client, which does not shorten the time
        await asyncio.sleep(away)
        start_held_wave(h)
        async with connect(h, "team", cursor=cursor) as client:
            await release(h, "wave")
            assert client.complete == waits_again


async def test_mark_in_a_subscribed_channel_keeps_the_other_channels_as_long(h):
    await h.joined("team")
    async with connect(h, "team", "own") as first:
        pass
    await asyncio.sleep(5)  # the node unsubscribes from "own"
    start_held_wave(h)
    async with connect(h, "team", "own", cursor=first.cursor) as client:
        await publish_mark(h, "team")
        await release(h, "wave")
        assert client.complete
    h.broker.calls.clear()
    await asyncio.sleep(240)
    assert ("unsubscribe", ["own"]) not in h.broker.calls
    await asyncio.sleep(70)
    assert ("unsubscribe", ["own"]) in h.broker.calls


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_node_that_defers_nobody_leaves_a_retried_channel_sooner(h, is_bulk):
    h.broker.subscribes_in_bulk = is_bulk
    hold(h, "subscribe")
    for number in range(200):  # more than are refused at once
        h.stream(f"user-{number}")
    async with connect(h, "team") as client:
        h.broker.failures["subscribe"] = unavailable()
        await release(h, "subscribe")
        h.broker.failures.clear()
        await asyncio.sleep(1)
        assert client.complete
    h.broker.calls.clear()
    await asyncio.sleep(40)
    left = [name for call, names in h.broker.calls if call == "unsubscribe" for name in names]
    assert ("team" in left) == is_bulk


@pytest.mark.parametrize("is_deferred", [False, True])
async def test_live_keeps_channels_after_a_late_mark_only_if_deferred(is_deferred, monkeypatch):
    clock = asyncio.get_running_loop().time
    monkeypatch.setattr("tidegate.live.streams.source.monotonic", clock)
    monkeypatch.setattr("tidegate.gateway.publish.reauthorization.monotonic", clock)
    async with hub(Namespace(name="default")) as h:
        await h.joined("team")
        async with connect(h, "team", "own") as first:
            pass
        await asyncio.sleep(5)  # the node unsubscribes from "own"
        if is_deferred:
            start_held_wave(h)
        else:
            hold(h, "subscribe")
        source = AuthorizedSource(
            SimpleNamespace(node=h.node, drain=None),
            StreamRequest(channels=("team", "own"), cursor=first.cursor),
            query=None,
            results=None,
            loops=None,
            logouts=None,
            authorized_at=clock(),
        )
        client = Client(headers=EVENT_SOURCE)
        task = client.start(EventStream(source, client.request))
        await asyncio.sleep(2)
        await publish_mark(h, "team")
        await release(h, "wave" if is_deferred else "subscribe")
        assert client.complete
        await task
        await asyncio.sleep(240)
        assert (h.node._hub.get("own") is not None) == is_deferred


async def test_deferred_clients_share_one_read(h):
    cursor = await miss_an_event(h, "team")
    start_held_wave(h)
    async with connect(h, "team", cursor=cursor), connect(h, "team", cursor=cursor) as client:
        await release(h, "wave")
        assert not client.complete
        assert h.broker.count("history") == 1


async def test_stream_is_not_checked_after_its_first_replay(h):
    cursor = await miss_an_event(h, "small:a")
    start_held_wave(h)
    async with connect(h, "small:a", cursor=cursor) as client:
        await release(h, "wave")
        h.node.on_burst("small:a", 600)
        await h.publish("small:a", *range(2000))
        await asyncio.sleep(2)
        assert "state_resync_required" in client.types
        assert not client.complete


async def test_old_mark_that_another_client_reads_ends_no_stream_that_has_waited(h):
    await publish_mark(h, "team")
    cursor = await miss_an_event(h, "team")
    start_held_wave(h)
    async with connect(h, "team", cursor=cursor) as client:
        await release(h, "wave")
        async with connect(h, "team", from_beginning=True) as other:
            assert "mark" in other.data
            assert not client.complete
