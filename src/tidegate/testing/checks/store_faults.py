"""Broker checks: injected store faults never cause a silent gap."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishResult
from tidegate.testing.broker_harness import assert_linked, read_all, requests_for
from tidegate.testing.node_harness import NodeHarness
from tidegate.testing.report import CheckSkipped
from tidegate.testing.watch import StreamWatch

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker
    from tidegate.testing.broker_harness import BrokerHarness


def _need(harness: BrokerHarness, *methods: str) -> None:
    if not harness.faults.can(*methods):
        raise CheckSkipped(f"the faults do not define {', '.join(methods)}")


def _assert_continuous(watch: StreamWatch) -> None:
    assert not watch.problems, "; ".join(watch.problems[:3])


async def _publish_steadily(
    harness: BrokerHarness, broker: Broker, channel: str, over: asyncio.Event
) -> list[PublishResult]:
    """Publish until ``over`` is set, ignoring failures. Return the acknowledged results."""
    done: list[PublishResult] = []
    number = 0
    while not over.is_set():
        number += 1
        (result,) = await broker.publish(requests_for(channel, [number], size=100_000))
        if isinstance(result, PublishResult):
            done.append(result)
        await asyncio.sleep(harness.rng.choice((0.0, 0.001, 0.01)))
    return done


async def _fault_during_burst(harness: BrokerHarness, hurt: str, heal: str) -> None:
    async with NodeHarness(harness) as node:
        channel = harness.channel()
        watch = StreamWatch()
        node.open(watch, [channel])
        await node.until(lambda: watch.held, "the stream opens")
        over = asyncio.Event()
        publishing = harness.spawn(_publish_steadily(harness, node.broker, channel, over))
        try:
            await node.until(lambda: watch.events.get(channel, 0) >= 20, "events arrive")
            await getattr(harness.faults, hurt)()
            reading = harness.spawn(node.broker.history(channel, limit=1))
            await asyncio.wait([reading], timeout=0.3)
            await getattr(harness.faults, heal)()
            with contextlib.suppress(BrokerUnavailable, asyncio.CancelledError):
                await asyncio.wait_for(reading, harness.timeout)
            seen = watch.events[channel]

            async def reachable() -> bool:
                try:
                    await node.broker.heads([channel])
                except BrokerUnavailable:
                    return False
                return True

            await harness.eventually(reachable, "the store can be reached again")
            await node.until(lambda: watch.events[channel] >= seen + 20, "events arrive again")
        finally:
            over.set()
            done = await publishing
        await node.until_at_heads(watch)
        _assert_continuous(watch)
        pages = await read_all(node.broker, channel)
        events = [event for page in pages for event in page.publications]
        assert_linked(events, prev="")
        kept = {event.position: event.prev for event in events}
        for result in done:
            assert kept.get(result.position) == result.prev, (
                f"an acknowledged event is not in the history: {result}"
            )
        assert not watch.resyncs, f"nothing was lost, but the client received {watch.resyncs}"


async def a_killed_store_keeps_what_it_acknowledged(harness: BrokerHarness) -> None:
    """Acknowledged events survive a kill during a burst, and streams continue after the restart."""
    _need(harness, "kill", "restart")
    await _fault_during_burst(harness, "kill", "restart")


async def a_frozen_store_loses_nothing(harness: BrokerHarness) -> None:
    """Calls to a frozen store time out with BrokerUnavailable, and streams continue afterwards."""
    _need(harness, "freeze", "thaw")
    await _fault_during_burst(harness, "freeze", "thaw")


async def a_lost_tail_is_told_to_those_who_saw_it(harness: BrokerHarness) -> None:
    """A client that saw events which the store has lost gets a resync, and nobody else does."""
    _need(harness, "checkpoint", "lose_tail")
    faults = harness.faults
    channel, other = harness.channels(2)
    ahead = StreamWatch()
    behind = StreamWatch()

    async with NodeHarness(harness) as node:
        await node.open_all((channel, other), ahead, behind)
        await node.publish(channel, range(6))
        await node.publish(other, range(6))
        await node.until_at_heads(ahead, behind)
        node.disconnect(behind)
        if not faults.offline:
            await faults.checkpoint()
            await _lose(harness, node, ahead=ahead, behind=behind, channel=channel, other=other)
            return
    await faults.checkpoint()
    async with NodeHarness(harness) as node:
        node.open(ahead, (channel, other))
        await node.publish(channel, ["lost", "lost"])
        await node.until_at_heads(ahead)
    await faults.lose_tail()
    async with NodeHarness(harness) as node:
        # Publish as many as were lost, so that plain sequence numbers would collide.
        await node.publish(channel, ["new", "new"])
        await node.publish(other, ["new"])
        for watch in (ahead, behind):
            node.open(watch, (channel, other))
        await _assert_resynced(node, ahead, behind, channel)


async def _lose(
    harness: BrokerHarness,
    node: NodeHarness,
    *,
    ahead: StreamWatch,
    behind: StreamWatch,
    channel: str,
    other: str,
) -> None:
    await node.publish(channel, ["lost", "lost"])
    await node.until_at_heads(ahead)
    await harness.faults.lose_tail()
    for name, texts in ((channel, ["new", "new"]), (other, ["new"])):
        for text in texts:
            requests = requests_for(name, [text])

            async def published(requests: list = requests) -> bool:  # type: ignore[type-arg]
                (result,) = await node.broker.publish(requests)
                return isinstance(result, PublishResult)

            await harness.eventually(published, "the store accepts events again")
    # Until the node notices the loss, it would replay the lost events to this client too.
    await node.until(lambda: ahead.resyncs, "the client that saw lost events gets a resync")
    node.open(behind, (channel, other))
    await _assert_resynced(node, ahead, behind, channel)


async def _assert_resynced(
    node: NodeHarness, ahead: StreamWatch, behind: StreamWatch, channel: str
) -> None:
    await node.until(lambda: ahead.resyncs, "the client that saw lost events gets a resync")
    await node.until_at_heads(ahead, behind)
    for watch in (ahead, behind):
        _assert_continuous(watch)
    reasons = {(resync.channel, resync.reason) for resync in ahead.resyncs}
    assert reasons <= {(channel, "history_rewound"), (channel, "epoch_reset")}, (
        f"unexpected resyncs: {ahead.resyncs}"
    )
    others = [resync for resync in behind.resyncs if resync.reason != "epoch_reset"]
    assert not others, f"a client that missed nothing received {others}"


async def a_trimmed_history_is_told_to_those_who_missed_it(harness: BrokerHarness) -> None:
    """A client that missed trimmed events gets a resync, then the retained events."""
    _need(harness, "trim")
    channel = harness.channel()
    away = StreamWatch()
    whole = StreamWatch()
    # The first node caches the events, so a second one is needed to read from the store.
    async with NodeHarness(harness) as node:
        await node.open_all([channel], away, whole)
        await node.publish(channel, range(3))
        await node.until_at_heads(away, whole)
        node.disconnect(away)
        await node.publish(channel, range(6))
        await node.until_at_heads(whole)
    if not node.broker.capabilities.durable:
        raise CheckSkipped("the broker is not durable")
    await harness.faults.trim(channel, 2)
    async with NodeHarness(harness) as node:
        for watch in (away, whole):
            node.open(watch, [channel])
        await node.until_at_heads(away, whole)
    for watch in (away, whole):
        _assert_continuous(watch)
    assert [resync.reason for resync in away.resyncs] == ["ring_evicted"], f"{away.resyncs}"
    assert away.events[channel] == 3 + 2, "the retained events did not follow"
    assert not whole.resyncs, "a client that missed nothing received a resync"


async def a_forgotten_channel_is_a_new_epoch(harness: BrokerHarness) -> None:
    """When the store has lost a channel, clients get a resync, at the next event at the latest."""
    _need(harness, "forget")
    async with NodeHarness(harness) as node:
        channel = harness.channel()
        there = StreamWatch()
        away = StreamWatch()
        await node.open_all([channel], there, away)
        await node.publish(channel, range(5))
        await node.until_at_heads(there, away)
        node.disconnect(away)
        await harness.faults.forget(channel)
        await node.publish(channel, range(5))
        node.open(away, [channel])
        await node.until_at_heads(there, away)
        for watch in (there, away):
            _assert_continuous(watch)
            reasons = {resync.reason for resync in watch.resyncs}
            assert reasons == {"epoch_reset"}, f"unexpected resyncs: {watch.resyncs}"


CHECKS: Final = (
    a_killed_store_keeps_what_it_acknowledged,
    a_frozen_store_loses_nothing,
    a_lost_tail_is_told_to_those_who_saw_it,
    a_trimmed_history_is_told_to_those_who_missed_it,
    a_forgotten_channel_is_a_new_epoch,
)
