import asyncio
import json

import pytest

from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate.channel import Channel
from tidegate.sse import Decoder
from tidegate.stream.asgi_writer import AsgiWriter
from tidegate.stream.feed import ChannelFeed
from tidegate.stream.options import StreamOptions

START = {"type": "http.response.start", "status": 200, "headers": []}


class Stream:
    """A delivery of a channel over a hand-driven exchange."""

    def __init__(self, *, transport=False, heartbeat=60.0, write_timeout=60.0, **options):
        self.reports = []
        self.channel = Channel("c", on_diagnostic=lambda *r: self.reports.append(r), **options)
        self.exchange = Exchange(transport)
        self.subscription = self.channel.subscribe()
        self.delivery = AsgiWriter(
            ChannelFeed(self.subscription),
            self.exchange.send,
            transport=self.exchange.scope.get("extensions", {}).get("tidegate.transport"),
            name="s",
            options=StreamOptions(heartbeat=heartbeat, write_timeout=write_timeout),
            clock=lambda: 1.0,
        )
        self.task = asyncio.ensure_future(self.delivery.run(START, b": first\n\n"))

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self.task.cancel()
        await asyncio.wait([self.task])
        self.subscription.abort()

    @property
    def types(self):
        return [event.type for event in Decoder().feed(self.exchange.body)]

    async def idle(self):
        """Wait until the writer has sent everything and waits for more."""
        await eventually(lambda: self.subscription._subscriber.backlog.waiting)

    async def block(self, **publish):
        """Fill the socket, and wait until a write blocks."""
        await self.idle()
        self.exchange.open.clear()
        self.channel.publish("blocks")
        await eventually(lambda: self.exchange.blocked)

    async def ended(self):
        await asyncio.wait_for(self.task, 20)


async def test_headers_and_preamble_are_sent_immediately():
    async with Stream() as stream:
        await stream.idle()
        assert stream.exchange.sent[0] == START
        assert stream.exchange.body == b": first\n\n"


async def test_queued_events_join_the_first_write():
    async with Stream() as stream:
        stream.channel.publish("a")
        await stream.idle()
        assert len(stream.exchange.sent) == 2
        assert stream.exchange.body.startswith(b": first\n\nid: 1\n")


async def test_queued_events_share_one_write():
    async with Stream() as stream:
        await stream.block()
        for _ in range(5):
            stream.channel.publish("b")
        stream.exchange.open.set()
        await stream.idle()
        assert stream.types == ["blocks", *"bbbbb"]
        assert len(stream.exchange.sent) == 4


async def test_writes_never_overlap():
    async with Stream(heartbeat=0.01) as stream:
        await stream.block()
        stream.channel.publish("b")
        await asyncio.sleep(0.05)
        assert stream.exchange.blocked == 1


async def test_channel_close_completes_the_response():
    async with Stream() as stream:
        stream.channel.publish("a")
        stream.channel.close()
        await stream.ended()
        assert stream.types == ["a"]
        assert stream.exchange.complete
        assert len(stream.exchange.sent) == 2


async def test_idle_stream_repeats_heartbeats():
    async with Stream(heartbeat=0.02) as stream:
        await eventually(lambda: stream.exchange.body.count(b": hb\n\n") >= 3)


@pytest.mark.slow
async def test_there_is_no_heartbeat_while_events_flow():
    async with Stream(heartbeat=0.5) as stream:
        for _ in range(60):
            stream.channel.publish("a")
            await asyncio.sleep(0.01)
        assert stream.exchange.body.count(b": hb") == 0


async def test_event_replaces_a_due_heartbeat():
    async with Stream() as stream:
        await stream.idle()
        stream.delivery._beat_due = True
        stream.channel.publish("a")
        await stream.idle()
        assert b": hb" not in stream.exchange.body


async def test_write_timeout_evicts_and_resets():
    async with Stream(transport=True, write_timeout=0.05) as stream:
        await stream.block()
        await stream.ended()
        assert stream.exchange.resets == 1
        assert not stream.exchange.complete
        ((kind, data),) = stream.reports
        assert kind == "client_evicted"
        assert data["reason"] == "write_timeout"
        assert data["queueSize"] == 0
        assert stream.channel.statistics().subscribers == 0
        assert stream.channel.statistics().evicted == 1


async def test_a_blocked_heartbeat_evicts_as_well():
    async with Stream(transport=True, heartbeat=0.02, write_timeout=0.05) as stream:
        await stream.idle()
        stream.exchange.open.clear()
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_a_blocked_head_evicts_as_well():
    async with Stream(transport=True, write_timeout=0.05) as stream:
        stream.exchange.open.clear()
        await stream.ended()
        assert stream.exchange.sent == []
        assert stream.exchange.resets == 1


async def test_without_transport_blocked_write_is_abandoned():
    async with Stream(write_timeout=0.05) as stream:
        await stream.block()
        await stream.ended()
        assert stream.channel.statistics().subscribers == 0
        assert not stream.exchange.complete


async def test_abandoned_write_completes_if_client_resumes():
    async with Stream(write_timeout=0.05) as stream:
        await stream.block()
        await eventually(lambda: stream.delivery._abandoned)
        stream.exchange.open.set()
        await stream.ended()
        assert stream.exchange.complete


async def test_completed_write_restarts_the_timeout():
    async with Stream(transport=True, heartbeat=0.03, write_timeout=0.3) as stream:
        await stream.block()
        await asyncio.sleep(0.1)
        stream.exchange.open.set()
        await eventually(lambda: stream.exchange.body.count(b": hb") >= 2)
        assert stream.exchange.resets == 0


async def test_overflow_resets_a_blocked_client():
    async with Stream(transport=True, max_queued=4) as stream:
        await stream.block()
        for _ in range(5):
            stream.channel.publish("b")
        assert stream.exchange.resets == 1
        await stream.ended()
        assert stream.types == []
        assert not stream.exchange.complete


async def test_overflow_while_idle_closes_gracefully():
    async with Stream(transport=True, max_queued=4) as stream:
        await stream.idle()
        for _ in range(6):
            stream.channel.publish("b")
        await stream.ended()
        assert stream.types == ["b", "b", "b", "b", "slow_client_warning", "b", "client_evicted"]
        assert stream.exchange.complete
        assert stream.exchange.resets == 0


@pytest.mark.parametrize("transport", [True, False])
async def test_overflow_during_middleware_send_closes_gracefully(transport):
    async with Stream(transport=transport, max_queued=4) as stream:
        if transport:  # Without one, a write that has only just started is not blocked.
            stream.delivery._transport["buffered"] = lambda: 0
        await stream.block()
        for _ in range(5):
            stream.channel.publish("b")
        stream.exchange.open.set()
        await stream.ended()
        assert stream.types[-1] == "client_evicted"
        assert stream.exchange.complete


async def test_slow_evicted_client_is_reset(monkeypatch):
    monkeypatch.setattr("tidegate.stream.asgi_writer._EVICTION_SECONDS", 0.05)
    async with Stream(transport=True, max_queued=4) as stream:
        await stream.idle()
        stream.exchange.open.clear()
        for _ in range(6):
            stream.channel.publish("b")
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_without_a_transport_an_old_write_counts_as_blocked(monkeypatch):
    monkeypatch.setattr("tidegate.stream.asgi_writer._BLOCKED_SECONDS", 0.0)
    async with Stream(max_queued=4) as stream:
        await stream.block()
        for _ in range(5):
            stream.channel.publish("b")
        await stream.ended()
        assert stream.delivery._abandoned


@pytest.mark.parametrize("blocked", [False, True])
async def test_disconnected_client_is_released_immediately(blocked):
    async with Stream(transport=True) as stream:
        await (stream.block() if blocked else stream.idle())
        stream.delivery.gone()
        assert stream.channel.statistics().subscribers == 0
        stream.delivery.gone()
        await stream.ended()
        assert stream.exchange.resets == 0
        assert not stream.exchange.complete


async def test_send_oserror_counts_as_disconnect():
    async with Stream() as stream:
        await stream.idle()
        stream.exchange.failure = ConnectionResetError()
        stream.channel.publish("a")
        await stream.ended()


async def test_other_send_errors_propagate():
    async with Stream() as stream:
        await stream.idle()
        stream.exchange.failure = RuntimeError("of the server")
        stream.channel.publish("a")
        with pytest.raises(RuntimeError, match="of the server"):
            await stream.ended()


async def test_internal_error_is_logged_and_sent(caplog, monkeypatch):
    async with Stream() as stream:
        await stream.idle()
        monkeypatch.setattr(ChannelFeed, "chunk", lambda self: 1 / 0)
        stream.channel.publish("a")
        await stream.ended()
        (event,) = Decoder().feed(stream.exchange.body)
        assert event.type == "stream_error"
        assert json.loads(event.data)["data"]["errorKind"] == "internal"
        assert json.loads(event.data)["_meta"]["serverTimestamp"] == 1000
        assert stream.exchange.complete
    assert "ZeroDivisionError" in caplog.text


async def test_closing_frame_follows_queued_events():
    async with Stream() as stream:
        await stream.idle()
        stream.channel.publish("a")
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 5)
        stream.delivery.close_gracefully(b"event: again\ndata\n\n", 5)
        stream.channel.publish("b")
        await stream.ended()
        assert stream.types == ["a", "b", "bye"]
        assert stream.exchange.complete
        stream.delivery.close_gracefully(b"event: late\ndata\n\n", 5)


async def test_early_closing_frame_joins_first_write():
    async with Stream() as stream:
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 5)
        await stream.ended()
        assert stream.exchange.body == b": first\n\nevent: bye\ndata\n\n"


async def test_blocked_client_gets_no_closing_frame():
    async with Stream(transport=True) as stream:
        await stream.block()
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 5)
        assert stream.exchange.resets == 1
        await stream.ended()


@pytest.mark.parametrize("started", [True, False])
async def test_closing_frame_timeout_resets(started):
    async with Stream(transport=True) as stream:
        if started:
            await stream.idle()
        stream.exchange.open.clear()
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 0.05)
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_earlier_deadline_wins():
    async with Stream(transport=True, max_queued=4) as stream:
        await stream.idle()
        stream.exchange.open.clear()
        for _ in range(6):
            stream.channel.publish("b")
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 0.05)
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_a_later_deadline_does_not_postpone_an_earlier_one():
    async with Stream(transport=True, max_queued=4, heartbeat=0.02) as stream:
        await stream.idle()
        stream.exchange.open.clear()
        stream.delivery.close_gracefully(b"event: bye\ndata\n\n", 0.1)
        for _ in range(6):
            stream.channel.publish("b")
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_end_waits_for_socket_flush():
    async with Stream(transport=True) as stream:
        await stream.idle()
        stream.exchange.unflushed = 7
        stream.channel.close()
        await eventually(lambda: stream.exchange.complete)
        assert not stream.task.done()
        stream.exchange._flushed.set()
        await stream.ended()
        assert stream.exchange.resets == 0


async def test_flush_timeout_resets():
    async with Stream(transport=True, write_timeout=0.05) as stream:
        await stream.idle()
        stream.exchange.unflushed = 7
        stream.channel.close()
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_disconnect_is_idempotent():
    async with Stream(transport=True) as stream:
        await stream.idle()
        stream.delivery.disconnect()
        stream.delivery.disconnect()
        await stream.ended()
        assert stream.exchange.resets == 1
        stream.delivery.disconnect()
        stream.delivery.gone()
        assert stream.exchange.resets == 1


async def test_cancellation_propagates_and_cancels_timer():
    async with Stream() as stream:
        await stream.idle()
        stream.task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await stream.task
        assert stream.delivery._timer.cancelled()
        assert stream.subscription.on_ready is None


@pytest.mark.slow
async def test_slow_progress_avoids_write_timeout():
    async with Stream(transport=True, write_timeout=0.2, heartbeat=0.05) as stream:
        unsent = iter(range(10**6, 0, -1))
        stream.exchange.scope["extensions"]["tidegate.transport"]["buffered"] = lambda: next(unsent)
        await stream.block()
        since = stream.delivery._loop.time()
        await eventually(lambda: stream.delivery._loop.time() > since + 0.6)
        assert stream.exchange.resets == 0
        stream.exchange.scope["extensions"]["tidegate.transport"]["buffered"] = lambda: 1
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_dead_peer_is_reset():
    async with Stream(transport=True, heartbeat=0.05) as stream:
        await stream.idle()
        stream.exchange.scope["extensions"]["tidegate.transport"]["vanished"] = lambda _: True
        await stream.ended()
        assert stream.exchange.resets == 1


async def test_disconnect_before_start_sends_nothing():
    async with Stream() as stream:
        stream.delivery.gone()
        await stream.ended()
        assert stream.exchange.sent == []
        assert stream.channel.statistics().subscribers == 0
