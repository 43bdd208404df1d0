import asyncio
import json
import os
import signal
import socket
import threading
from functools import partial

import pytest

from tests.support.servers import eventually
from tidegate.sse import Decoder
from tidegate.stream.drain import STATE_KEY, Drain, drain_of


class Stream:
    """A stream that ends on request, only when it is aborted, or never."""

    def __init__(self, drain, ends_at="farewell"):
        self.drain = drain
        self.ends_at = ends_at
        self.frames = []
        self.cuts = 0
        drain.add(self)

    def close_gracefully(self, frame, seconds):
        self.frames.append(frame)
        if self.ends_at == "farewell":
            self.drain.discard(self)

    def disconnect(self):
        self.cuts += 1
        if self.ends_at == "cut":
            self.drain.discard(self)


@pytest.fixture
def signals():
    """Record SIGTERM and SIGINT instead of exiting, and restore the handlers at teardown."""
    received = []
    before = {
        number: signal.signal(number, lambda number, frame: received.append(number))
        for number in (signal.SIGTERM, signal.SIGINT)
    }
    yield received
    for number, handler in before.items():
        signal.signal(number, handler)


async def test_closing_frames_have_jittered_retry():
    draws = iter([0.0, 0.5])
    drain = Drain(retry_ms=1000, rng=lambda: next(draws), clock=lambda: 2.0)
    first, second = Stream(drain), Stream(drain)
    assert drain.open_streams == 2
    await drain.drain()
    assert drain.open_streams == 0
    decoder = Decoder()
    (event,) = decoder.feed(first.frames[0])
    assert decoder.retry == 800
    assert json.loads(event.data)["data"]["errorKind"] == "draining"
    assert json.loads(event.data)["_meta"]["serverTimestamp"] == 2000
    decoder.feed(second.frames[0])
    assert decoder.retry == 1100


async def test_drain_rejects_new_streams_immediately():
    drain = Drain(farewell_seconds=5)
    assert not drain.draining
    stream = Stream(drain, ends_at="never")
    task = asyncio.ensure_future(drain.drain())
    await asyncio.sleep(0)
    assert drain.draining
    drain.discard(stream)
    await task
    assert drain.draining


async def test_drain_timeout_aborts_stream():
    drain = Drain(farewell_seconds=0.02)
    good, bad = Stream(drain), Stream(drain, ends_at="cut")
    await drain.drain()
    assert (good.cuts, bad.cuts) == (0, 1)


async def test_a_drain_is_bounded_even_if_a_stream_never_ends(caplog, monkeypatch):
    monkeypatch.setattr("tidegate.stream.drain._SETTLE_SECONDS", 0.02)
    drain = Drain(farewell_seconds=0.02)
    Stream(drain, ends_at="never")
    await drain.drain()
    assert "streams still open after the drain timeout: 1" in caplog.text


async def test_closes_are_spread_over_drain_duration():
    drain = Drain(seconds=0.2, retry_ms=1000, rng=lambda: 0.5)
    times = []
    loop = asyncio.get_running_loop()
    streams = [Stream(drain) for _ in range(4)]
    for stream in streams:
        stream.close_gracefully = lambda frame, seconds, stream=stream: (
            times.append(loop.time()),
            Stream.close_gracefully(stream, frame, seconds),
        )
    began = loop.time()
    await drain.drain()
    assert [t - began >= 0.05 * n for n, t in enumerate(times)] == [True] * 4
    decoder = Decoder()
    waits = []
    for stream in streams:
        decoder.feed(stream.frames[0])
        waits.append(decoder.retry)
    assert waits == [1050, 1150, 1250, 1350]


async def test_spread_drain_returns_early_when_empty():
    drain = Drain(seconds=1000)
    streams = [Stream(drain, ends_at="never") for _ in range(3)]
    task = asyncio.ensure_future(drain.drain())
    await eventually(lambda: streams[0].frames)
    for stream in streams:
        drain.discard(stream)
    await asyncio.wait_for(task, 20)
    assert streams[2].frames == []


async def test_concurrent_drains_share_completion():
    drain = Drain(farewell_seconds=5)
    stream = Stream(drain, ends_at="never")
    tasks = [asyncio.ensure_future(drain.drain()) for _ in range(2)]
    await eventually(lambda: stream.frames)
    await asyncio.sleep(0)
    assert not any(task.done() for task in tasks)
    drain.discard(stream)
    await asyncio.wait_for(asyncio.gather(*tasks), 20)
    assert len(stream.frames) == 1


async def test_stream_added_during_drain_ends_immediately():
    drain = Drain()
    await drain.drain()
    late = Stream(drain)
    drain.end(late)
    assert b"draining" in late.frames[0]


async def test_leaving_the_context_drains(signals):
    async with Drain() as drain:
        stream = Stream(drain)
    assert len(stream.frames) == 1


async def test_a_drain_can_be_restarted_but_not_nested(signals):
    drain = Drain()
    for _ in range(2):
        async with drain:
            assert not drain.draining
            with pytest.raises(RuntimeError, match="already running"):
                await drain.__aenter__()
        assert drain.draining


async def test_exit_restores_signal_handlers(signals):
    before = signal.getsignal(signal.SIGTERM)
    async with Drain():
        assert signal.getsignal(signal.SIGTERM) is not before
        assert signal.getsignal(signal.SIGINT) is not before
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_the_first_signal_drains_and_then_reaches_the_previous_handler(signals, number):
    async with Drain(farewell_seconds=5) as drain:
        stream = Stream(drain, ends_at="never")
        signal.raise_signal(number)
        await eventually(lambda: stream.frames)
        assert drain.draining
        assert signals == []
        drain.discard(stream)
        await eventually(lambda: signals == [number])


async def test_second_signal_aborts_and_is_forwarded(signals):
    async with Drain(farewell_seconds=5) as drain:
        stream = Stream(drain, ends_at="cut")
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: stream.frames)
        signal.raise_signal(signal.SIGINT)
        assert signals == [signal.SIGINT]
        await eventually(lambda: stream.cuts == 1)
        await eventually(lambda: drain.open_streams == 0)
    assert signals == [signal.SIGINT]


async def test_an_ignored_signal_stays_ignored(signals):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    async with Drain() as drain:
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
        signal.raise_signal(signal.SIGINT)
        await asyncio.sleep(0)
        assert not drain.draining


async def test_a_handler_that_python_cannot_call_is_left_alone(signals, monkeypatch):
    monkeypatch.setattr(signal, "getsignal", lambda number: None)
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, before)
    async with Drain() as drain:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0)
        assert not drain.draining
        assert signals == [signal.SIGTERM]


async def test_later_chained_handler_is_preserved(signals):
    async with Drain():
        ours = signal.getsignal(signal.SIGTERM)
        theirs = partial(ours)
        signal.signal(signal.SIGTERM, theirs)
    assert signal.getsignal(signal.SIGTERM) is theirs
    signal.raise_signal(signal.SIGTERM)
    assert signals == [signal.SIGTERM]


def test_signals_are_forwarded_after_loop_closes(signals):
    async def leave_a_chain():
        async with Drain():
            ours = signal.getsignal(signal.SIGTERM)
            signal.signal(signal.SIGTERM, partial(ours))

    asyncio.run(leave_a_chain())
    signal.raise_signal(signal.SIGTERM)
    assert signals == [signal.SIGTERM]


async def test_signal_is_forwarded_to_default_handler(signals, monkeypatch):
    raised = []
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    async with Drain() as drain:
        handler = signal.getsignal(signal.SIGTERM)
        monkeypatch.setattr(signal, "raise_signal", raised.append)
        handler(signal.SIGTERM, None)
        await eventually(lambda: raised == [signal.SIGTERM])
        assert drain.draining
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


async def test_exit_waits_for_signal_triggered_drain(signals):
    async with Drain(farewell_seconds=5) as drain:
        Stream(drain, ends_at="cut")
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: drain.draining)
        asyncio.get_running_loop().call_later(0.02, drain.disconnect)
    assert drain.open_streams == 0
    await eventually(lambda: signals == [signal.SIGTERM])


def test_non_main_thread_installs_no_handlers():
    before = signal.getsignal(signal.SIGTERM)
    seen = []

    async def use_one():
        async with Drain() as drain:
            seen.append(signal.getsignal(signal.SIGTERM))
            stream = Stream(drain)
            await drain.drain()
            seen.append(len(stream.frames))

    thread = threading.Thread(target=lambda: asyncio.run(use_one()))
    thread.start()
    thread.join(20)
    assert seen == [before, 1]


def test_drain_of_reads_lifespan_state():
    drain = Drain()
    assert drain_of({"state": {STATE_KEY: drain}}) is drain
    assert drain_of({"state": {STATE_KEY: "something else"}}) is None
    assert drain_of({"state": {}}) is None
    assert drain_of({"state": None}) is None
    assert drain_of({}) is None


@pytest.mark.linux
@pytest.mark.slow
async def test_streams_close_with_a_listener_whose_descriptor_is_reused(signals):
    async with Drain(linger_seconds=0) as drain:
        with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as unrelated:
            stream = Stream(drain)
            drain.close_with_listener(stream, {"server": listener.getsockname()}, is_local=False)
            os.dup2(unrelated.fileno(), listener.fileno())  # as a close and the next connect do
            await eventually(lambda: stream.frames)
            assert not drain.draining
