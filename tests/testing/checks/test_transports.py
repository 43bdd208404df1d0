"""Each transport check finds the fault that it targets."""

import asyncio
from functools import partial

import msgspec
import pytest

from tidegate.events.transports import Capabilities, Frame, MemoryTransport
from tidegate.testing import CheckFailed, check_transport

ORDERED = Capabilities(ordered=True)


class Wrapped(MemoryTransport):
    """Alters the deliveries of a subscription."""

    def deliver(self, spec, deliver):
        return deliver

    async def subscribe(self, spec, deliver):
        return await super().subscribe(spec, self.deliver(spec, deliver))


class LosesHeaders(MemoryTransport):
    async def publish(self, frames):
        frames = [
            Frame(msgspec.structs.replace(frame.envelope, headers={}), frame.body)
            for frame in frames
        ]
        return await super().publish(frames)


class OneForAll(MemoryTransport):
    async def subscribe(self, spec, deliver):
        subscription = await super().subscribe(spec, deliver)
        self._subscriptions = self._subscriptions[:1]
        return subscription


class GetsEverything(MemoryTransport):
    async def subscribe(self, spec, deliver):
        pattern = spec.pattern if "dlq" in spec.pattern else "*"
        return await super().subscribe(msgspec.structs.replace(spec, pattern=pattern), deliver)


class ForgetsKeys(MemoryTransport):
    async def publish(self, frames):
        frames = [
            Frame(msgspec.structs.replace(frame.envelope, key=None), frame.body) for frame in frames
        ]
        return await super().publish(frames)


class Backwards(MemoryTransport):
    async def publish(self, frames):
        return (await super().publish(frames[::-1]))[::-1]


class NeverAgain(MemoryTransport):
    async def subscribe(self, spec, deliver):
        return await super().subscribe(msgspec.structs.replace(spec, retry=None), deliver)


class CountsFromZero(Wrapped):
    def deliver(self, spec, deliver):
        return lambda frame, attempt: deliver(frame, attempt - 1)


class StaysSubscribed(MemoryTransport):
    async def subscribe(self, spec, deliver):
        await super().subscribe(spec, deliver)
        return self

    async def unsubscribe(self):
        pass


class RefusesAtRandom(MemoryTransport):
    async def publish(self, frames):
        answers = await super().publish(frames)
        if len(frames) > 1000:
            answers[10] = KeyError()
        return answers


class AsksOneByOne(MemoryTransport):
    """Accepts an event once there is room, although an earlier event of its key was refused."""

    async def publish(self, frames):
        answers = []
        for frame in frames:
            answers += await super().publish([frame])
        return answers


class Promising(MemoryTransport):
    def __init__(self, kept=None, **promises):
        super().__init__()
        self.promises = Capabilities(ordered=True, **promises)
        self.kept = kept

    @property
    def capabilities(self):
        return self.promises


class Keeps(Promising):
    async def subscribe(self, spec, deliver):
        own = msgspec.structs.replace(spec, gave_up=lambda _, frame: self.kept.append(frame))
        subscription = await super().subscribe(own, deliver)
        await self.publish(self.kept)
        return subscription


class Answers(Promising):
    async def publish_tx(self, tx, frames):
        return (await self.publish(frames))[: self.kept]


class NeedsTheirs(Promising):
    async def publish_tx(self, tx, frames):
        tx.execute("INSERT")


class Misunderstands(Promising):
    async def publish_tx(self, frames):
        return [None] * len(frames)


class Forgets(MemoryTransport):
    async def stop(self, timeout):  # noqa: ASYNC109
        for subscription in self._subscriptions:
            subscription.dispatcher._queue.clear()
            subscription.dispatcher.size = 0
        await super().stop(timeout)


class SaysNothing(MemoryTransport):
    async def stop(self, timeout):  # noqa: ASYNC109
        try:
            await super().stop(timeout)
        except Exception:  # noqa: BLE001
            await asyncio.sleep(0)


class TakesAll(MemoryTransport):
    async def publish(self, frames):
        await super().publish(frames)
        return [None] * len(frames)


@pytest.mark.parametrize(
    ("transport", "check"),
    [
        (LosesHeaders, "an_event_arrives_as_it_was_published"),
        (OneForAll, "every_group_gets_every_event"),
        (GetsEverything, "a_pattern_gets_what_it_matches"),
        (ForgetsKeys, "a_failed_event_holds_back_only_its_key"),
        (Backwards, "the_events_of_a_key_come_in_order_and_one_by_one"),
        (NeverAgain, "a_failed_event_is_tried_again_and_then_given_up"),
        (CountsFromZero, "a_failed_event_is_tried_again_and_then_given_up"),
        (StaysSubscribed, "a_handler_may_unsubscribe"),
        (RefusesAtRandom, "a_refused_event_refuses_the_rest_of_its_key"),
        (AsksOneByOne, "a_refused_event_refuses_the_rest_of_its_key"),
        (Forgets, "a_stop_loses_nothing_silently"),
        (SaysNothing, "a_stop_ends_in_time"),
        (TakesAll, "after_a_stop_nothing_is_accepted"),
    ],
)
async def test_a_planted_fault_is_found(transport, check):
    with pytest.raises(CheckFailed) as caught:
        await check_transport(transport, ORDERED, only=[check], patience=0.5)
    assert caught.value.names == {check}


async def test_durable_capability_is_checked():
    only, kept = ["a_durable_transport_keeps_what_nobody_handled"], []
    for more in ({}, {"at_least_once": True}):
        kept.clear()
        make = partial(Keeps, kept, durable=True, **more)
        assert (await check_transport(make, only=only)).passed == only
    with pytest.raises(CheckFailed):
        await check_transport(partial(Promising, durable=True), only=only, patience=0.1)


async def test_transactional_capability_is_checked():
    only = ["a_transactional_transport_answers_for_each_event"]
    report = await check_transport(partial(Answers, 3, transactional=True), only=only)
    assert report.passed == only
    report = await check_transport(partial(NeedsTheirs, transactional=True), only=only)
    assert "'object' object has no attribute 'execute'" in report.skipped[only[0]]
    for wrong in (Promising, Misunderstands, partial(Answers, 2)):
        with pytest.raises(CheckFailed):
            await check_transport(partial(wrong, transactional=True), only=only)


async def test_undeclared_capabilities_are_skipped():
    only = [
        "the_events_of_a_key_come_in_order_and_one_by_one",
        "a_failed_event_holds_back_only_its_key",
    ]
    report = await check_transport(MemoryTransport, Capabilities(), only=only)
    assert set(report.skipped) == set(only)
