"""Signals start the drain first and then reach the server, however it handles them."""

import asyncio
import signal

import pytest
import uvloop

from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate import Channel
from tidegate.sessions import Sessions
from tidegate.stream import EventStream, signals
from tidegate.stream.signals import chain_of_loop


class Work:
    """Work to drain, which lasts until the test ends it."""

    def __init__(self):
        self.said = []
        self.over = asyncio.Event()

    def refuse(self):
        self.said.append("refuse")

    async def drain(self):
        self.said.append("drain")
        await self.over.wait()

    def disconnect(self):
        self.said.append("cut")
        self.over.set()


@pytest.fixture
def received():
    """Record SIGTERM and SIGINT instead of exiting, and restore the handlers at teardown."""
    numbers = []
    before = {
        number: signal.signal(number, lambda number, frame: numbers.append(number))
        for number in (signal.SIGTERM, signal.SIGINT)
    }
    yield numbers
    for number, handler in before.items():
        signal.signal(number, handler)


async def test_signal_starts_all_drains_together(received):
    works = [Work(), Work()]
    chain = chain_of_loop()
    for work in works:
        assert chain_of_loop() is chain
        chain.add(work)
    signal.raise_signal(signal.SIGTERM)
    await eventually(lambda: all(work.said == ["refuse", "drain"] for work in works))
    assert received == []
    for work in works:
        work.over.set()
    await chain.settled()
    await eventually(lambda: received == [signal.SIGTERM])
    for work in works:
        chain.remove(work)
    assert chain_of_loop() is not chain


async def test_second_signal_aborts_all_and_forwards_once(received):
    works = [Work(), Work()]
    chain = chain_of_loop()
    for work in works:
        chain.add(work)
    signal.raise_signal(signal.SIGTERM)
    await eventually(lambda: all(work.said for work in works))
    signal.raise_signal(signal.SIGTERM)
    await chain.settled()
    assert [work.said[-1] for work in works] == ["cut", "cut"]
    assert received == [signal.SIGTERM]
    for work in works:
        chain.remove(work)


async def test_signal_repeated_by_parent_is_ignored(received, monkeypatch):
    monkeypatch.setattr(signals, "parent_process", object)
    work = Work()
    chain = chain_of_loop()
    chain.add(work)
    signal.raise_signal(signal.SIGINT)
    await eventually(lambda: work.said)
    signal.raise_signal(signal.SIGTERM)
    assert received == []
    monkeypatch.setattr(signals, "_ECHO_SECONDS", 0.0)
    signal.raise_signal(signal.SIGINT)
    assert received == [signal.SIGINT]
    await chain.settled()
    chain.remove(work)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_loop_signal_handler_waits_for_drain(received, new_loop):
    """Like some servers, run the loop once for the lifespan's startup, and again to serve."""
    loop = new_loop()
    heard = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        loop.add_signal_handler(number, heard.append, number)

    async def start():
        work = Work()
        chain_of_loop().add(work)
        return work

    async def serve(work):
        chain = chain_of_loop()
        chain.guard()
        chain.guard()
        signal.raise_signal(signal.SIGUSR1)
        await eventually(lambda: heard == [signal.SIGUSR1])
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: work.said == ["refuse", "drain"])
        await asyncio.sleep(0.05)
        assert heard == [signal.SIGUSR1]
        work.over.set()
        await eventually(lambda: heard == [signal.SIGUSR1, signal.SIGTERM])
        chain.remove(work)

    try:
        loop.run_until_complete(serve(loop.run_until_complete(start())))
    finally:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            loop.remove_signal_handler(number)
        loop.close()


async def test_undeferred_loop_handler_runs_once(received):
    heard = []
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, heard.append, 1)
    work = Work()
    work.over.set()
    chain = chain_of_loop()
    chain.add(work)
    try:
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: work.said)
        await chain.settled()
        await eventually(lambda: heard)
        await asyncio.sleep(0.05)  # time for a second call
        assert heard == [1]
    finally:
        chain.remove(work)
        loop.remove_signal_handler(signal.SIGTERM)


async def test_a_plain_channel_is_refused_once_its_time_after_the_signal_is_over(
    received, monkeypatch
):
    monkeypatch.setattr("tidegate.sessions.shutdown._CHANNEL_SECONDS", 0)
    async with Sessions():
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: received)
        exchange = Exchange()
        await asyncio.wait_for(exchange.start(EventStream(Channel(), exchange.request)), 20)
        assert b"draining" in exchange.body


async def test_a_worker_does_not_take_a_second_ctrl_c_for_an_echo(received, monkeypatch):
    monkeypatch.setattr(signals, "parent_process", object)
    monkeypatch.setattr(signals, "_ECHO_SECONDS", 1000)
    work = Work()
    chain = chain_of_loop()
    chain.add(work)
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)
    await eventually(lambda: "cut" in work.said)
    await chain.settled()
    chain.remove(work)
    assert received == [signal.SIGINT]
