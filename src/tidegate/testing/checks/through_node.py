"""Broker checks: end-to-end behavior seen by a node's clients."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate.testing.node_harness import NodeHarness
from tidegate.testing.sinks import MessageFaults
from tidegate.testing.watch import StreamWatch

if TYPE_CHECKING:
    from tidegate.testing.broker_harness import BrokerHarness


def _assert_continuous(watch: StreamWatch, resyncs: int = 0) -> None:
    assert not watch.problems, "; ".join(watch.problems[:3])
    assert len(watch.resyncs) == resyncs, (
        f"{len(watch.resyncs)} resyncs instead of {resyncs}: {watch.resyncs[:3]}"
    )


async def bad_messages_are_healed(harness: BrokerHarness) -> None:
    """With messages lost, late, doubled and reordered clients see each event once, in order."""
    messages = MessageFaults(lose=0.15, delay=0.2, double=0.15, swap=0.15, max_delay=0.03)
    async with NodeHarness(harness, messages=messages) as node:
        names = harness.channels(3)
        watches = [StreamWatch() for _ in range(3)]
        await node.open_all(names, *watches)
        for n in range(250):
            assert await node.publish(harness.rng.choice(names), [n]), "a publish failed"
            if n % 8 == 0:
                node.read()
                await asyncio.sleep(0.002)
        # A broker that polls may not have sent any message yet.
        await node.until(
            lambda: node.broker.counts["lost"], "a message is lost; does the broker call its sink?"
        )
        messages.stop()
        for name in names:
            # This reveals lost final messages without waiting for the next head comparison.
            await node.publish(name, ["last"])
        await node.until_at_heads(*watches)
        for watch in watches:
            _assert_continuous(watch)
            assert sum(watch.events.values()) == 253, (
                f"received {sum(watch.events.values())} of 253 events"
            )


async def clients_resume_where_they_stopped(harness: BrokerHarness) -> None:
    """Clients that reconnect with their cursor see no gaps and no duplicates."""
    messages = MessageFaults(lose=0.1, delay=0.2, double=0.1, swap=0.1, max_delay=0.03)
    async with NodeHarness(harness, messages=messages) as node:
        names = harness.channels(3)
        watches = [StreamWatch() for _ in range(4)]
        away: set[StreamWatch] = set()
        await node.open_all(names, *watches)
        for n in range(250):
            assert await node.publish(harness.rng.choice(names), [n]), "a publish failed"
            if n % 5:
                continue
            watch = harness.rng.choice(watches)
            if watch in away:
                away.discard(watch)
                node.open(watch, harness.rng.sample(names, 3))
            else:
                away.add(watch)
                node.disconnect(watch)
            node.read()
            await asyncio.sleep(0.001)
        messages.stop()
        for name in names:
            await node.publish(name, ["last"])
        for watch in away:
            node.open(watch, names)
        await node.until_at_heads(*watches)
        for watch in watches:
            _assert_continuous(watch)
            assert sum(watch.events.values()) == 253, (
                f"received {sum(watch.events.values())} of 253 events"
            )


async def streams_start_at_any_moment(harness: BrokerHarness) -> None:
    """A stream opened during publishing receives every event after its start position."""
    async with NodeHarness(harness) as node:
        names = harness.channels(12)
        watches: list[StreamWatch] = []
        publishing = harness.spawn(_publish_in_turn(harness, node, names))
        try:
            while not publishing.done():
                watch = StreamWatch()
                watches.append(watch)
                node.open(watch, harness.rng.sample(names, 2))
                for _ in range(harness.rng.randrange(8)):
                    await asyncio.sleep(0)
                    node.read()
                if len(watches) >= 40:
                    break
            await publishing
        finally:
            publishing.cancel()
        await node.until_at_heads(*watches)
        for watch in watches:
            _assert_continuous(watch)


async def _publish_in_turn(harness: BrokerHarness, node: NodeHarness, names: list[str]) -> None:
    for n in range(200):
        assert await node.publish(names[n % len(names)], [n]), "a publish failed"
        for _ in range(harness.rng.randrange(3)):
            await asyncio.sleep(0)


async def streams_are_told_of_a_new_epoch(harness: BrokerHarness) -> None:
    """After remove_history open streams and returning clients get one resync, epoch_reset."""
    async with NodeHarness(harness) as node:
        channel, other = harness.channels(2)
        there = StreamWatch()
        away = StreamWatch()
        await node.open_all((channel, other), there, away)
        await node.publish(channel, range(5))
        await node.publish(other, range(5))
        await node.until_at_heads(there, away)
        node.disconnect(away)
        head = await node.broker.remove_history(channel)
        await node.until(lambda: there.resyncs, "the open stream is notified of the new epoch")
        await node.publish(channel, range(3))
        node.open(away, (channel, other))
        await node.until_at_heads(there, away)
        for watch in (there, away):
            _assert_continuous(watch, resyncs=1)
            resync = watch.resyncs[0]
            assert (resync.channel, resync.reason) == (channel, "epoch_reset"), f"{resync}"
            assert resync.at.epoch == head.epoch, "the resync names another epoch"
            assert watch.events[channel] == 8, f"received {watch.events[channel]} of 8 events"


async def streams_are_told_of_a_trimmed_history(harness: BrokerHarness) -> None:
    """A client behind the history gets one ring_evicted resync, then the retained events."""
    async with NodeHarness(harness, size=3) as node:
        channel, other = harness.channels(2)
        watch = StreamWatch()
        there = StreamWatch()
        await node.open_all((channel, other), watch, there)
        await node.publish(channel, range(2))
        await node.publish(other, range(2))
        await node.until_at_heads(watch)
        node.disconnect(watch)
        results = await node.publish(channel, range(6))
        await node.publish(other, range(3))
        # If the node receives these events after the resume, it delivers all without a resync.
        await node.until_at_heads(there)
        node.open(watch, (channel, other))
        await node.until_at_heads(watch)
        _assert_continuous(watch, resyncs=1)
        resync = watch.resyncs[0]
        assert (resync.channel, resync.reason) == (channel, "ring_evicted"), f"{resync}"
        assert resync.at.position == results[2].position, (
            "the resync must point just before the retained events"
        )
        assert watch.events == {channel: 2 + 3, other: 2 + 3}, f"received {watch.events}"


async def streams_go_on_after_a_restart(harness: BrokerHarness) -> None:
    """Clients of a durable broker resume on a new node, including events published meanwhile."""
    harness.need_durable()
    names = harness.channels(3)
    watch = StreamWatch()
    wanted = 0
    for _ in range(4):
        async with NodeHarness(harness) as node:
            if wanted:
                wanted += len(await node.publish(harness.rng.choice(names), range(3)))
            node.open(watch, names)
            await node.until_at_heads(watch)
            for name in names:
                wanted += len(await node.publish(name, range(4)))
            await node.until_at_heads(watch)
            node.disconnect(watch)
            for name in names:
                wanted += len(await node.publish(name, range(4)))
    async with NodeHarness(harness) as node:
        node.open(watch, names)
        await node.until_at_heads(watch)
    _assert_continuous(watch)
    assert sum(watch.events.values()) == wanted, (
        f"received {sum(watch.events.values())} of {wanted} events"
    )


CHECKS: Final = (
    bad_messages_are_healed,
    clients_resume_where_they_stopped,
    streams_start_at_any_moment,
    streams_are_told_of_a_new_epoch,
    streams_are_told_of_a_trimmed_history,
    streams_go_on_after_a_restart,
)
