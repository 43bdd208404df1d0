import asyncio

import pytest

from tidegate.gateway.publish.publishing import TURN_BYTES, TURN_EVENTS, Pacer


class Turns:
    """Counts the event loop's iterations, and records in which one each call was admitted."""

    def __init__(self):
        self.number = 0
        self.admitted = []
        self.running = True
        asyncio.get_running_loop().call_soon(self._count)

    def _count(self):
        self.number += 1
        if self.running:
            asyncio.get_running_loop().call_soon(self._count)

    async def admit(self, pacer, name, events=1, size=0):
        await pacer.admit(events, size)
        self.admitted.append((name, self.number))

    def per_turn(self):
        numbers = [number for _, number in self.admitted]
        return [numbers.count(number) for number in sorted(set(numbers))]


@pytest.fixture
async def turns():
    turns = Turns()
    yield turns
    turns.running = False


async def test_publish_loop_yields_to_other_tasks(turns):
    pacer = Pacer()
    for number in range(3 * TURN_EVENTS):
        await turns.admit(pacer, number)
    assert turns.per_turn() == [TURN_EVENTS] * 3


async def test_concurrent_calls_are_paced_in_order(turns):
    pacer = Pacer()
    await asyncio.gather(*(turns.admit(pacer, number) for number in range(300)))
    assert [name for name, _ in turns.admitted] == list(range(300))
    assert max(turns.per_turn()) <= TURN_EVENTS


async def test_late_caller_queues_after_waiters(turns):
    pacer = Pacer()
    first = [asyncio.ensure_future(turns.admit(pacer, n)) for n in range(2 * TURN_EVENTS)]
    while len(turns.admitted) <= TURN_EVENTS:
        await asyncio.sleep(0)
        late = asyncio.ensure_future(turns.admit(pacer, "late"))
        first.append(late)
    await asyncio.gather(*first)
    names = [name for name, _ in turns.admitted]
    assert names[: 2 * TURN_EVENTS] == list(range(2 * TURN_EVENTS))


async def test_byte_budget_always_admits_first_event(turns):
    pacer = Pacer()
    for number in range(3):
        await turns.admit(pacer, number, size=10 * TURN_BYTES)
    assert turns.per_turn() == [1, 1, 1]
    await asyncio.sleep(0)
    turns.admitted.clear()
    for number in range(4):
        await turns.admit(pacer, number, size=TURN_BYTES // 2)
    assert turns.per_turn() == [2, 2]


async def test_cancelled_waiter_blocks_no_others(turns):
    pacer = Pacer()
    tasks = [asyncio.ensure_future(turns.admit(pacer, n)) for n in range(4 * TURN_EVENTS)]
    await asyncio.sleep(0)
    for task in tasks[TURN_EVENTS::2]:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    cancelled = sum(task.cancelled() for task in tasks)
    assert cancelled == 3 * TURN_EVENTS // 2
    assert len(turns.admitted) == 4 * TURN_EVENTS - cancelled
    await asyncio.wait_for(pacer.admit(1, 0), 20)


async def test_calls_within_budget_do_not_wait(turns):
    pacer = Pacer()
    for number in range(5):
        await turns.admit(pacer, number)
    assert len({number for _, number in turns.admitted}) == 1


async def test_single_events_rarely_schedule_a_reset(monkeypatch):
    pacer, resets = Pacer(), []
    reset = pacer._next_turn
    monkeypatch.setattr(pacer, "_next_turn", lambda: resets.append(reset()))
    for _ in range(TURN_EVENTS):
        assert pacer.try_admit(1, 200)
        await asyncio.sleep(0)
    assert len(resets) == 2


async def test_full_chunk_is_admitted_after_single_events():
    pacer = Pacer()
    assert pacer.try_admit(1, 200)
    async with asyncio.timeout(20):
        await pacer.admit(TURN_EVENTS, 200)
    assert not pacer.try_admit(1, 200)
