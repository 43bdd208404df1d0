"""The sender publishes queued output, and handles outages and rejections."""

import asyncio

import pytest

from tests.cli.commands import eventually
from tidegate.cli.publishing.output import OutputQueue, OutputSender
from tidegate.cli.publishing.publisher import RejectedError, RetryableError

LAST = {"type": "exit", "data": {"code": 0}}
AWAY = RetryableError("connection refused")


def line(number):
    return {"type": "output", "data": number}


class Rig:
    """A sender, its server, and a fake clock that advances only during waits."""

    def __init__(self, *answers, retry_timeout=10.0, **bounds):
        self.answers = list(answers)  # an exception, or None for success; then success for ever
        self.published = []
        self.rooms = 0
        self.told = []
        self.waits = []
        self.now = 0.0
        self.queue = OutputQueue(**bounds)
        self.asked = asyncio.Event()
        self.sender = OutputSender(
            self.queue,
            self.send,
            retry_timeout=retry_timeout,
            on_room=self.room,
            on_wait=lambda *wait: self.waits.append(wait),
            on_lost=self.told.append,
            clock=self.clock,
            rng=lambda: 1.0,
        )

    async def send(self, events):
        self.asked.set()
        answer = self.answers.pop(0) if self.answers else None
        if callable(answer):
            answer = await answer()
        if answer is not None:
            raise answer
        self.published += events
        return len(self.published)

    def room(self):
        self.rooms += 1

    def clock(self):
        self.now += 1.0
        return self.now

    def lines(self, *numbers):
        for number in numbers:
            self.sender.put(line(number), 10)

    async def run(self):
        async with asyncio.timeout(20):
            return await self.sender.run()


async def test_queued_lines_and_final_event_share_batch():
    rig = Rig()
    rig.lines(1, 2, 3)
    rig.sender.finish(LAST)
    assert await rig.run() is True
    assert rig.published == [line(1), line(2), line(3), LAST]
    assert rig.told == []


async def test_publish_frees_queue_space():
    rig = Rig(max_events=2)
    rig.lines(1, 2)
    assert rig.sender.full
    rig.sender.finish(LAST)
    await rig.run()
    assert not rig.sender.full
    assert rig.rooms == 1


async def test_batch_is_retried_until_accepted():
    rig = Rig(AWAY, AWAY)
    rig.lines(1, 2)
    rig.sender.finish(LAST)
    assert await rig.run() is True
    assert rig.waits == [(1, 0.125, "connection refused"), (2, 0.25, "connection refused")]
    assert rig.published == [line(1), line(2), LAST]
    assert rig.queue.lost == 0


async def test_success_resets_the_timeout():
    rig = Rig(AWAY, None, AWAY, None, retry_timeout=1.5, batch_events=1)
    rig.lines(1, 2)
    rig.sender.finish(LAST)
    assert await rig.run() is True
    assert rig.queue.lost == 0


async def test_timeout_drops_lines_and_reports_loss():
    rig = Rig(AWAY, AWAY, AWAY, retry_timeout=0.5, max_events=2)
    rig.lines(1, 2)
    running = asyncio.create_task(rig.run())
    await eventually(lambda: rig.queue.dropping)
    assert not rig.sender.full
    assert rig.rooms == 1
    rig.lines(3)
    await eventually(lambda: not rig.queue.dropping)
    rig.lines(4)
    rig.sender.finish(LAST)
    assert await running is True
    assert rig.published == [{"type": "output_lost", "data": {"lines": 3}}, line(4), LAST]
    assert rig.told == ["connection refused"]
    assert rig.queue.lost == 3


async def test_gives_up_on_outage_after_source_ends():
    rig = Rig(*[AWAY] * 100, retry_timeout=0.5)
    rig.lines(1, 2)
    rig.sender.finish(LAST)
    assert await rig.run() is False
    assert rig.published == []
    assert rig.queue.lost == 2
    assert len(rig.answers) == 98  # the second attempt came after the timeout


async def test_end_of_source_retries_immediately():
    rig = Rig(RetryableError("busy", retry_after=1000.0), retry_timeout=10_000.0)
    rig.lines(1)
    running = asyncio.create_task(rig.run())
    await rig.asked.wait()
    rig.sender.finish(LAST)
    assert await running is True
    assert rig.published == [line(1), LAST]


async def test_abandon_ends_the_retry_wait():
    rig = Rig(RetryableError("busy", retry_after=1000.0), retry_timeout=10_000.0)
    rig.lines(1)
    running = asyncio.create_task(rig.run())
    await rig.asked.wait()
    rig.sender.abandon()
    assert await running is False
    rig.lines(2)
    assert rig.queue.lost == 2
    assert rig.rooms == 1


async def test_abandon_waits_for_in_flight_request():
    answer = asyncio.Event()

    async def late():
        await answer.wait()
        return AWAY

    rig = Rig(late)
    rig.lines(1)
    running = asyncio.create_task(rig.run())
    await rig.asked.wait()
    rig.sender.abandon()
    answer.set()
    assert await running is False
    assert rig.answers == []


async def test_abandon_keeps_successful_publishing():
    rig = Rig()
    rig.sender.abandon()
    rig.lines(1)
    rig.sender.finish(LAST)
    assert await rig.run() is True
    assert rig.published == [line(1), LAST]


async def test_rejection_stops_retries_and_counts_losses():
    rig = Rig(RejectedError("no"))
    rig.lines(1, 2)
    running = asyncio.create_task(rig.run())
    await eventually(lambda: rig.told)
    rig.lines(3)
    rig.sender.finish(LAST)
    assert await running is False
    assert rig.told == ["no"]
    assert rig.queue.lost == 3
    assert rig.published == []


async def test_unexpected_send_error_propagates():
    rig = Rig(ValueError("a bug"))
    rig.lines(1)
    with pytest.raises(ValueError, match="a bug"):
        await rig.run()
