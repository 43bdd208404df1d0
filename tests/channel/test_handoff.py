import asyncio
import runpy
import threading
from collections import deque

import pytest

from tidegate.channel import handoff
from tidegate.channel.handoff import Handoff


def test_a_call_survives_a_loop_that_closes_in_the_middle_of_it():
    seen = []
    made = Handoff(seen.append)
    made.loop = loop = asyncio.new_event_loop()
    loop.close()
    loop.is_closed = lambda: False
    assert made.put((1,)) is None
    del loop.is_closed
    assert seen == [(1,)]


async def test_a_call_is_dropped_when_the_queue_is_full(monkeypatch):
    monkeypatch.setattr(handoff, "_MAX_PENDING", 2)
    seen = []
    made = Handoff(seen.append)
    made.loop = asyncio.get_running_loop()
    assert [made.put((i,)) for i in range(3)] == [None, None, "queue_full"]
    await asyncio.sleep(0)
    assert seen == [(0,), (1,)]
    assert made.put((3,)) is None
    await asyncio.sleep(0)
    assert seen == [(0,), (1,), (3,)]


async def test_a_burst_runs_in_order_and_in_slices():
    seen = []
    made = Handoff(seen.append)
    made.loop = asyncio.get_running_loop()
    for i in range(150):
        made.put((i,))
    await asyncio.sleep(0)
    assert len(seen) == 64
    await asyncio.sleep(0)
    assert len(seen) == 128
    await asyncio.sleep(0)
    assert seen == [(i,) for i in range(150)]


class Loop:
    """An event loop stub that queues callbacks until the test runs them."""

    def __init__(self):
        self.calls = []

    def is_closed(self):
        return False

    def call_soon(self, callback):
        self.calls.append(callback)

    call_soon_threadsafe = call_soon

    def turn(self):
        calls, self.calls = self.calls, []
        for callback in calls:
            callback()


@pytest.mark.parametrize("count", [1, 63, 64, 65, 128])
def test_handoff_idles_and_wakes_again(count):
    seen = []
    made = Handoff(seen.append)
    made.loop = loop = Loop()
    for _ in range(2):
        for i in range(count):
            made.put((i,))
            assert len(loop.calls) == 1
        turns = 0
        while loop.calls:
            loop.turn()
            assert len(loop.calls) <= 1
            turns += 1
        assert turns <= count // 64 + 1
    assert seen == [(i,) for i in range(count)] * 2


def test_call_while_going_idle_is_not_lost():
    class Raced(deque):
        """Another thread appends after the queue was found empty, and before the flag is set."""

        raced = False

        def popleft(self):
            if not self and not self.raced:
                self.raced = True
                self.append(("late",))
                raise IndexError
            return super().popleft()

    seen = []
    made = Handoff(seen.append)
    made.loop = loop = Loop()
    made._pending = Raced()
    made.put(("first",))
    while loop.calls:
        loop.turn()
    assert seen == [("first",), ("late",)]


def test_a_call_between_two_slices_wakes_the_loop_no_second_time():
    seen = []
    made = Handoff(seen.append)
    made.loop = loop = Loop()
    for i in range(65):
        made.put((i,))
    loop.turn()
    made.put((65,))
    assert len(loop.calls) == 1
    loop.turn()
    assert seen == [(i,) for i in range(66)]
    assert loop.calls == []


async def test_reentrant_put_does_not_block():
    """As a finalizer that the garbage collector runs inside of `put`."""
    seen = []
    made = Handoff(seen.append)

    class Loop:
        def is_closed(self):
            if len(seen) == 0:
                seen.append("inner")
                assert made.put(("inner",)) is None
            return False

        def call_soon_threadsafe(self, callback):
            asyncio.get_running_loop().call_soon(callback)

        call_soon = call_soon_threadsafe

    made.loop = Loop()
    assert made.put(("outer",)) is None
    await asyncio.sleep(0)
    assert seen == ["inner", ("inner",), ("outer",)]


@pytest.mark.parametrize("threads", [1, 4])
async def test_each_threads_order_is_kept(threads):
    seen = []
    made = Handoff(seen.append)
    made.loop = asyncio.get_running_loop()

    def work(who):
        for i in range(2000):
            assert made.put((who, i)) is None

    workers = [threading.Thread(target=work, args=(n,)) for n in range(threads)]
    for worker in workers:
        worker.start()
    async with asyncio.timeout(30):
        while len(seen) < threads * 2000:  # noqa: ASYNC110 - each turn lets a slice run
            await asyncio.sleep(0)
    for worker in workers:
        worker.join()
    for who in range(threads):
        assert [i for w, i in seen if w == who] == list(range(2000))


def test_it_works_on_a_platform_without_fork(monkeypatch):
    monkeypatch.delattr("os.register_at_fork")
    seen = []
    runpy.run_path(handoff.__file__)["Handoff"](seen.append).put((1,))
    assert seen == [(1,)]
