import asyncio
import json
import random

import pytest

from tests.gateway.support import HeldBroker, Namespace, hub, unavailable
from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate.gateway.node.ring import BURST
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.cursor import parse_cursor
from tidegate.sse import Decoder
from tidegate.stream import Drain, EventStream
from tidegate.stream.asgi_writer import _BLOCKED_SECONDS


class Wire:
    """One client's stream over a hand-driven exchange."""

    def __init__(self, h, *channels, request=None, extra=None, drain=None, **scope):
        asked = StreamRequest(channels=channels, **(request or {}))
        self.source = StreamSubscription(h.node, asked, drain=drain)
        self.exchange = Exchange(**scope)
        self.response = EventStream(self.source, self.exchange.request, **(extra or {}))

    async def __aenter__(self):
        self.task = self.exchange.start(self.response)
        return self

    async def __aexit__(self, *_):
        self.exchange.disconnect()
        await asyncio.wait_for(self.task, 20)

    @property
    def events(self):
        return Decoder().feed(self.exchange.body)

    @property
    def types(self):
        return [event.type for event in self.events]

    async def until(self, *types):
        await eventually(lambda: len(self.exchange.sent) > 1 and self.types == list(types))
        return self.events

    async def block(self, h):
        """Leave the writer stuck in a send, as a full socket does."""
        self.exchange.open.clear()
        await h.publish("a", "blocked")
        for _ in range(15):  # A send counts as blocked only after a while.
            await asyncio.sleep(_BLOCKED_SECONDS / 10)

    async def done(self):
        await eventually(lambda: self.exchange.complete)
        return self.exchange


def refused(answer):
    return json.loads(answer.body)["code"]


# -- the head ------------------------------------------------------------------------------


async def test_the_stream_opens_with_its_first_write():
    async with hub() as h, Wire(h, "a", "b") as wire:
        (opened,) = await wire.until("stream_open")
        assert len(wire.exchange.sent) == 2
        assert wire.exchange.body.startswith(b"retry: ")
        headers = wire.exchange.headers
        data = json.loads(opened.data)["data"]
        assert data["streamId"] == headers["tidegate-stream-id"] == wire.response.stream_id
        assert headers["last-event-id"] == opened.id
        assert "tidegate-epoch" not in headers
        assert list(data["channels"]) == ["a", "b"]


async def test_valid_cursor_is_echoed_in_headers():
    async with hub() as h:
        async with Wire(h, "a") as wire:
            (opened,) = await wire.until("stream_open")
        await h.publish("a", 1)
        headers = [(b"Last-Event-ID", opened.id.encode())]
        async with Wire(h, "a", headers=headers) as wire:
            await wire.until("stream_open", "m", "replay_complete")
            assert wire.exchange.headers["last-event-id"] == opened.id


async def test_client_cursor_overrides_subscription_cursor():
    async with hub() as h:
        async with Wire(h, "a") as wire:
            (opened,) = await wire.until("stream_open")
        await h.publish("a", 1)
        async with Wire(
            h, "a", request={"cursor": "rubbish"}, query=b"lastEventId=" + opened.id.encode()
        ) as wire:
            await wire.until("stream_open", "m", "replay_complete")
        async with Wire(h, "a", request={"cursor": opened.id}) as wire:
            await wire.until("stream_open", "m", "replay_complete")
            assert wire.exchange.headers["last-event-id"] == opened.id


async def test_invalid_cursor_is_replaced_in_headers():
    async with hub() as h:
        await h.publish("a", 1)
        async with Wire(h, "a", query=b"lastEventId=rubbish") as wire:
            await eventually(lambda: "state_resync_required" in wire.types)
            opened, resync = wire.events[:2]
            assert wire.exchange.headers["last-event-id"] == opened.id != "rubbish"
            assert json.loads(resync.data)["data"]["reason"] == "cursor_invalid"


async def test_headers_wait_for_the_broker():
    broker = HeldBroker()
    gate = broker.gates["subscribe"] = asyncio.Event()
    async with hub(broker=broker) as h, Wire(h, "a") as wire:
        await eventually(lambda: broker.count("subscribe"))
        assert wire.exchange.sent == []
        gate.set()
        (opened,) = await wire.until("stream_open")
        assert wire.exchange.headers["last-event-id"] == opened.id


async def test_headers_do_not_wait_for_a_slow_read(monkeypatch):
    monkeypatch.setattr("tidegate.gateway.streams.source._HEAD_SECONDS", 0.01)
    broker = HeldBroker()
    gate = broker.gates["history"] = asyncio.Event()
    async with hub(broker=broker) as h, Wire(h, "a", request={"tail": 1}) as wire:
        await eventually(lambda: len(wire.exchange.sent) > 1)
        assert wire.exchange.status == 200
        assert "last-event-id" not in wire.exchange.headers
        assert wire.types == []
        gate.set()
        await wire.until("stream_open", "replay_complete")
        await h.publish("a", 1)
        await wire.until("stream_open", "replay_complete", "m")


async def test_response_sets_max_queued():
    async with hub() as h, Wire(h, "a", extra={"max_queued": 4}) as wire:
        await wire.until("stream_open")
        await wire.block(h)
        await h.publish("a", *range(20))
        wire.exchange.open.set()
        await wire.done()
        assert h.node.statistics().evictions == {"queue_overflow": 1}


async def test_max_queued_falls_back_to_subscription():
    async with hub() as h, Wire(h, "a", request={"max_queued": 1000}) as wire:
        await wire.until("stream_open")
        await wire.block(h)
        await h.publish("a", *range(600))
        wire.exchange.open.set()
        await eventually(lambda: wire.types.count("m") == 601)
        assert "client_evicted" not in wire.types
    async with hub() as h, Wire(h, "a") as wire:
        await wire.until("stream_open")
        await wire.block(h)
        await h.publish("a", *range(600))
        wire.exchange.open.set()
        await wire.done()
        assert h.node.statistics().evictions == {"queue_overflow": 1}


# -- refusals ------------------------------------------------------------------------------


@pytest.mark.parametrize(("accept", "status"), [(b"text/event-stream", 200), (b"*/*", 503)])
async def test_unavailable_broker_is_a_retryable_error(accept, status):
    broker = HeldBroker()
    broker.failures["subscribe"] = unavailable()
    async with hub(broker=broker) as h:
        async with Wire(h, "a", headers=[(b"Accept", accept)]) as wire:
            answer = await wire.done()
            assert answer.status == status
            assert b"broker_unavailable" in answer.body
        assert h.node.statistics().streams == 0


async def test_broker_failure_after_headers_ends_stream(monkeypatch):
    monkeypatch.setattr("tidegate.gateway.streams.source._HEAD_SECONDS", 0.01)
    broker = HeldBroker()
    broker.gates["history"] = asyncio.Event()
    async with hub(broker=broker) as h, Wire(h, "a", request={"tail": 1}) as wire:
        await eventually(lambda: len(wire.exchange.sent) > 1)
        h.node.stand_by("another gateway has the outbox")
        await wire.done()
        (error,) = wire.events
        assert error.type == "stream_error"
        assert json.loads(error.data)["data"]["errorKind"] == "broker_unavailable"


@pytest.mark.parametrize(("accept", "status"), [(b"text/event-stream", 200), (b"*/*", 503)])
async def test_resume_during_outage_is_a_retryable_error(monkeypatch, accept, status):
    monkeypatch.setattr("tidegate.gateway.streams.source._HEAD_SECONDS", 0.05)
    broker = HeldBroker()
    async with hub(broker=broker) as h:
        holder = await h.joined("a")
        cursor = holder.cursor
        broker.holding = True
        await h.publish("a", *range(3))
        broker.gates["history"] = asyncio.Event()
        # A probe that the broker answered would end the outage.
        broker.failures["heads"] = unavailable()
        h.node.on_disconnected()
        async with Wire(h, "a", request={"tail": 2}, headers=[(b"Accept", accept)]) as wire:
            answer = await wire.done()
            assert answer.status == status
            assert b"broker_unavailable" in answer.body
        # Who needs nothing of it gets his stream.
        async with Wire(h, "a", request={"cursor": cursor}) as wire:
            await eventually(lambda: "stream_open" in wire.types)
        assert h.node.statistics().streams == 1
        broker.failures.clear()
        broker.gates.pop("history").set()
        h.node.on_reconnected()
        async with Wire(h, "a", request={"tail": 2}) as wire:
            await eventually(lambda: wire.types.count("m") == 2)


@pytest.mark.parametrize(
    ("channels", "status", "code"),
    [
        (("x:1", "y:1"), 403, "unknown_namespace"),
        (("full:1",), 429, "subscriber_limit"),
        (("full:1", "x:1"), 403, "access_denied"),
    ],
)
async def test_stream_without_allowed_channels_is_rejected(channels, status, code):
    namespaces = [Namespace(name="full", max_subscribers=1), Namespace(name="a")]
    async with hub(*namespaces) as h:
        holder = await h.joined("full:1")
        async with Wire(h, *channels, headers=[(b"Accept", b"*/*")]) as wire:
            answer = await wire.done()
            assert (answer.status, refused(answer)) == (status, code)
        async with Wire(h, *channels, "a:1") as wire:
            (opened,) = await wire.until("stream_open")
            assert list(json.loads(opened.data)["data"]["denied"]) == list(channels)
        holder.abort()
        assert h.node.statistics().streams == 0


# -- the end -------------------------------------------------------------------------------


async def test_cancellation_during_join_releases_the_stream():
    broker = HeldBroker()
    gate = broker.gates["subscribe"] = asyncio.Event()
    async with hub(broker=broker) as h:
        wire = Wire(h, "a")
        task = wire.exchange.start(wire.response)
        await eventually(lambda: broker.count("subscribe"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert h.node.statistics().streams == 0
        gate.set()


async def test_drain_flushes_queued_events_first():
    drain = Drain()
    async with hub() as h, Wire(h, "a", drain=drain) as wire:
        await wire.until("stream_open")
        await h.publish("a", 1)
        await drain.drain()
        assert wire.types == ["stream_open", "m", "stream_error"]
        assert wire.exchange.complete
        assert drain.open_streams == 0


async def test_a_node_that_stops_ends_the_response():
    async with hub() as h:
        wire = Wire(h, "a")
        task = wire.exchange.start(wire.response)
        await wire.until("stream_open")
        await h.node.stop()
        await asyncio.wait_for(task, 20)
        assert wire.exchange.complete


# -- the same thing in this process ----------------------------------------------------------


async def test_a_feed_yields_whole_frames():
    async with hub() as h:
        stream = await h.joined("a")
        feed = stream
        called = []
        feed.on_ready = lambda: called.append(True)
        assert [event.type for event in Decoder().feed(feed.chunk())] == ["stream_open"]
        assert feed.chunk() == b""
        assert feed.arm()
        assert feed.on_ready is not None
        await h.publish("a", 1, 2, 3)
        assert called
        feed.disarm()
        assert len(Decoder().feed(feed.rest())) == 3
        assert feed.statistics().delivered == 3
        assert not feed.evicted
        feed.evict("write_timeout")
        assert feed.evicted
        feed.abort()
        assert feed.done


@pytest.mark.slow
@pytest.mark.parametrize("tags", [None, {"t": "1"}])
async def test_put_back_frames_are_sent_again(tags):
    rng = random.Random(7)
    names = ("a", "b", "c")
    async with hub(Namespace(history_size=500)) as h:

        async def publish(count):
            for _ in range(count):
                data = "x" * rng.choice([10, 20_000])
                await h.publish(rng.choice(names), data, tags={"t": rng.choice("01")})

        for _ in range(30):
            await publish(8)
            start = rng.choice([{"from_beginning": True}, {"tail": 5}, {}])
            stream = await h.joined(*names, tags=tags, max_queued=1000, **start)
            feed, given = stream, []
            for _ in range(rng.choice([2, 5, 20])):
                if rng.random() < 0.2:
                    await publish(3)
                batch = feed.frames()
                sent = rng.randint(0, len(batch))
                feed.put_back([token for _, token in batch[sent:]])
                given += batch[:sent]
            while not feed.idle:
                given += feed.frames()
                stream.flush_cursor()
                await asyncio.sleep(0)
            assert feed.waiting_bytes == 0
            assert feed.statistics().delivered == sum(b"event: m" in frame for frame, _ in given)
            opened, *events = Decoder().feed(b"".join([frame for frame, _ in given]))
            assert opened.type == "stream_open"
            # Each follows what was before it in its channel, and the last one tells all.
            places = {
                name: place["position"]
                for name, place in json.loads(opened.data)["data"]["channels"].items()
            }
            for event in events:
                data = json.loads(event.data)
                if event.type == "m":
                    assert places[data["channel"]] == data["prev"] or tags
                    assert places[data["channel"]] < data["id"]
                    places[data["channel"]] = data["id"]
            last = parse_cursor(events[-1].id if events else opened.id)
            heads = {name: h.node.held([name])[0].chain.head for name in names}
            assert {name: last.find(name)[0][1] for name in names} == heads
            feed.abort()


async def test_cursor_covers_events_filtered_after_put_back():
    async with hub() as h:
        stream = await h.joined("a", tags={"t": "1"})
        feed = stream
        assert len(feed.frames()) == 1
        # A gap that heals, of more events than are pushed: the stream reads the ring by itself.
        h.broker.holding = True
        await h.publish("a", *range(BURST), tags={"t": "1"})
        *_, head = await h.publish("a", "skipped", "skipped")
        h.broker.holding = False
        h.broker.release(len(h.broker.held) - 1)
        await eventually(lambda: not feed.idle)
        batch = feed.frames()
        assert len(batch) == BURST
        feed.put_back([token for _, token in batch[1:]])
        *_, last = Decoder().feed(feed.rest())
        assert json.loads(last.data)["data"] == BURST - 1
        assert parse_cursor(last.id).find("a")[0][1] == head


async def test_eviction_frame_names_first_dropped_event():
    async with hub() as h:
        stream = await h.joined("a", "b", max_queued=16)
        stream.take()
        (first,) = await h.publish("b", 0)
        await h.publish("a", *range(16))
        (evicted,) = Decoder().feed(b"".join(stream.eviction_frames()[1:]))
        data = json.loads(evicted.data)["data"]
        assert (evicted.type, data["reason"]) == ("client_evicted", "queue_overflow")
        assert (data["channel"], data["firstDroppedId"]) == ("b", first)


async def test_resume_awaiting_history_is_counted_once():
    async with hub() as h:
        first = await h.joined("a", "b")
        first.take()
        cursor = first.cursor
        # More than the ring has: of one channel the history must tell.
        await h.publish("b", *range(300))
        request = StreamRequest(channels=("a", "b"), cursor=cursor)
        source = StreamSubscription(h.node, request, drain=None)
        assert source.open_wire_now(None, max_queued=None) is None
        assert h.node.statistics().resumes == {}
        opened = await source.open_wire(None, max_queued=None)
        assert h.node.statistics().resumes == {"": 2}
        assert h.node.statistics().history_reads == 1
        opened.abort()
        first.abort()
