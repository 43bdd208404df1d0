"""Broker checks: subscriptions, delivery and history removal."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate.gateway.wire.position import number_of
from tidegate.testing.broker_harness import assert_linked, linked_from, requests_for, stored

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker, Head, HistoryPage
    from tidegate.testing.broker_harness import BrokerHarness
    from tidegate.testing.sinks import RecordingSink


async def _arrived(
    harness: BrokerHarness, broker: Broker, sink: RecordingSink, channel: str, start: Head
) -> None:
    """Wait until all events from a head on have been delivered, in whatever order."""
    end = (await broker.heads([channel]))[channel]
    await sink.until(
        lambda: (
            linked_from(sink.of(channel), start.epoch, start.position, end.position) is not None
        ),
        harness.timeout,
        f"every event of {channel} from {start.position!r} to {end.position!r} is delivered; "
        f"{len(sink.of(channel))} were",
    )


async def subscribe_takes_many_channels(harness: BrokerHarness) -> None:
    """subscribe returns the head of each channel and creates the epoch where there is none."""
    async with harness.broker() as (broker, sink):
        names = harness.channels(60)
        for name in names[::2]:
            stored(await broker.publish(requests_for(name, range(2))), 2)
        heads = await broker.subscribe(name for name in names)
        assert set(heads) == set(names), "subscribe does not return every channel's head"
        assert await broker.subscribe([]) == {}, "an empty channel list must return no heads"
        for index, name in enumerate(names):
            assert heads[name].epoch, "there is no epoch"
            assert bool(heads[name].position) == (index % 2 == 0), (
                "subscribe returned the wrong head"
            )
        results = stored(
            await broker.publish(
                [request for name in names for request in requests_for(name, ["x"])]
            )
        )
        for result in results:
            assert result.epoch == heads[result.channel].epoch, "the event began another epoch"
            assert result.prev == heads[result.channel].position, "the event does not link"
        for name in names:
            await _arrived(harness, broker, sink, name, heads[name])


async def a_subscriber_gets_every_event_after_the_head(harness: BrokerHarness) -> None:
    """Every event after the head that subscribe returned is delivered, whenever it is published."""
    async with harness.broker() as (broker, sink):
        for size in (0, 1000):
            names = harness.channels(16)
            done = asyncio.Event()
            publishers = [
                harness.spawn(_publish_until(harness, broker, name, size, done)) for name in names
            ]
            heads: dict[str, Head] = {}
            try:
                for name in names:
                    for _ in range(harness.rng.randrange(4)):
                        await asyncio.sleep(0)
                    if harness.rng.random() < 0.4:
                        # Resubscribe immediately after unsubscribing.
                        await broker.subscribe([name])
                        await broker.unsubscribe([name])
                    heads |= await broker.subscribe([name])
                for _ in range(5):
                    await asyncio.sleep(0)
            finally:
                done.set()
            for publisher in publishers:
                await publisher
            for name in names:
                await _arrived(harness, broker, sink, name, heads[name])


async def _publish_until(
    harness: BrokerHarness, broker: Broker, channel: str, size: int, done: asyncio.Event
) -> None:
    for n in range(400):
        if done.is_set():
            return
        stored(await broker.publish(requests_for(channel, [n], size=size)), 1)
        for _ in range(harness.rng.randrange(3)):
            await asyncio.sleep(0)


async def a_full_history_does_not_stop_the_delivery(harness: BrokerHarness) -> None:
    """An event is delivered even if it pushes an older one out of the history."""
    async with harness.broker() as (broker, sink):
        channel = harness.channel()
        await broker.subscribe([channel])
        for n in range(4):
            results = stored(await broker.publish(requests_for(channel, [n], size=2)), 1)
            await harness.until_delivered(sink, channel, results, f"event {n} is delivered")


async def subscribing_again_is_harmless(harness: BrokerHarness) -> None:
    """A second subscribe returns the current head, and delivery continues."""
    async with harness.broker() as (broker, sink):
        channel = harness.channel()
        start = (await broker.subscribe([channel]))[channel]
        for n in range(5):
            stored(await broker.publish(requests_for(channel, [n])), 1)
            head = (await broker.subscribe([channel, channel]))[channel]
            assert head == (await broker.heads([channel]))[channel], "the head is stale"
        await _arrived(harness, broker, sink, channel, start)
        await broker.unsubscribe([channel])
        stored(await broker.publish(requests_for(channel, ["unseen"])), 1)
        start = (await broker.subscribe([channel]))[channel]
        stored(await broker.publish(requests_for(channel, ["seen"])), 1)
        await _arrived(harness, broker, sink, channel, start)


async def unsubscribe_ends_the_delivery(harness: BrokerHarness) -> None:
    """Delivery stops eventually after unsubscribe."""
    async with harness.broker() as (broker, sink):
        channel, marker = harness.channels(2)
        await broker.subscribe([channel, marker])
        await broker.unsubscribe([channel, harness.channel()])
        await broker.unsubscribe([])

        async def silent() -> bool:
            return not await _is_delivered(harness, broker, sink, channel, marker)

        await harness.eventually(silent, "an event of an unsubscribed channel is not delivered")


async def nobody_is_told_of_other_channels(harness: BrokerHarness) -> None:
    """Only events of subscribed channels are delivered."""
    async with harness.broker() as (broker, sink):
        channel, marker = harness.channels(2)
        await broker.subscribe([marker])
        await broker.history(channel)
        await broker.heads([channel])
        for _ in range(3):
            assert not await _is_delivered(harness, broker, sink, channel, marker), (
                "an event of a channel that was never subscribed is delivered"
            )


async def _is_delivered(
    harness: BrokerHarness, broker: Broker, sink: RecordingSink, channel: str, marker: str
) -> bool:
    """Return whether an event in ``channel`` arrives before a later one in ``marker``."""
    (result,) = stored(await broker.publish(requests_for(channel, ["x"])), 1)
    (mark,) = stored(await broker.publish(requests_for(marker, ["x"])), 1)
    await harness.until_delivered(sink, marker, [mark], "the marker is delivered")
    return any(event.position == result.position for event in sink.of(channel))


async def a_removed_history_is_a_new_epoch(harness: BrokerHarness) -> None:
    """remove_history drops events and snapshot, starts a new epoch and notifies nodes."""
    async with harness.broker() as (broker, sink):
        channel, other = harness.channels(2)
        await broker.subscribe([channel, other])
        stored(await broker.publish(requests_for(other, ["x"])), 1)
        positions: list[str] = []
        epochs: set[str] = set()
        for life in range(3):
            results = stored(await broker.publish(requests_for(channel, range(4))), 4)
            if positions:
                assert number_of(results[0].position) > number_of(positions[-1]), (
                    "the positions of the new epoch overlap those of the old one"
                )
            assert results[0].prev == "", "the first event of an epoch must have prev ''"
            epochs.add(results[0].epoch)
            assert len(epochs) == life + 1, "an old epoch was reused"
            positions += [result.position for result in results]
            await broker.put_snapshot(channel, b"[]", positions[-1])
            head = await broker.remove_history(channel)
            assert head.position == "", "the head of a new epoch must be ''"
            assert head.epoch not in epochs, "remove_history returned an old epoch"
            page = await broker.history(channel)
            assert not page.publications, "the events were not removed"
            assert page.complete, "an empty page must be complete"
            assert page.head == head, "the head is not the one that was returned"
            assert (await broker.heads([channel]))[channel] == head, "heads and history disagree"
            assert await broker.get_snapshot(channel) is None, "the snapshot was not removed"
            await sink.until(
                lambda head=head: head in sink.resets.get(channel, []),  # type: ignore[misc]
                harness.timeout,
                "on_reset reports the new epoch",
            )
        assert len(set(positions)) == len(positions), "a position was handed out twice"
        assert len((await broker.history(other)).publications) == 1, "another channel was touched"
        assert other not in sink.resets, "another channel was reset"
        unknown = harness.channel()
        head = await broker.remove_history(unknown)
        assert (await broker.history(unknown)).head == head, "wrong head for an unknown channel"
        # A version from the old epoch must not suppress events in the new one.
        await broker.publish(requests_for(channel, ["x"], version=9))
        await broker.remove_history(channel)
        (result,) = stored(await broker.publish(requests_for(channel, ["x"], version=1)), 1)
        assert not result.suppressed, "a version survived remove_history"


async def removing_while_others_publish_leaves_one_chain(harness: BrokerHarness) -> None:
    """A publish concurrent with remove_history belongs entirely to one epoch."""
    async with harness.broker() as (broker, sink):
        channel = harness.channel()
        start = (await broker.subscribe([channel]))[channel]
        done = asyncio.Event()
        publishers = [
            harness.spawn(_publish_until(harness, broker, channel, 1000, done)) for _ in range(2)
        ]
        try:
            for _ in range(8):
                for _ in range(harness.rng.randrange(6)):
                    await asyncio.sleep(0)
                start = await broker.remove_history(channel)
                _assert_complete_epoch(await broker.history(channel))
        finally:
            done.set()
        for publisher in publishers:
            await publisher
        page = await broker.history(channel)
        assert page.head.epoch == start.epoch, (
            "the epoch differs from the one remove_history returned"
        )
        _assert_complete_epoch(page)
        await _arrived(harness, broker, sink, channel, start)


def _assert_complete_epoch(page: HistoryPage) -> None:
    """Assert that a page holds its entire epoch, from the first event to the head."""
    assert_linked(page.publications, epoch=page.head.epoch, prev="")
    last = page.publications[-1].position if page.publications else ""
    assert last == page.head.position, (
        f"the history of the new epoch ends at {last!r}, its head is {page.head.position!r}"
    )


async def nodes_share_one_history(harness: BrokerHarness) -> None:
    """All nodes of a shared broker see the same chain and are notified of each other's changes."""
    harness.need_shared()
    async with harness.broker() as (node, sink), harness.broker() as (peer, peer_sink):
        channel = harness.channel()
        start = (await node.subscribe([channel]))[channel]
        assert (await peer.subscribe([channel]))[channel] == start, "the nodes disagree on the head"
        done = asyncio.Event()
        publishers = [
            harness.spawn(_publish_until(harness, broker, channel, 1000, done))
            for broker in (node, peer, node)
        ]
        await asyncio.sleep(0.05)
        done.set()
        for publisher in publishers:
            await publisher
        keyed = requests_for(channel, ["k"], idempotency_key="k")
        (first,) = stored(await node.publish(keyed), 1)
        (again,) = stored(await peer.publish(keyed), 1)
        assert again.duplicate, "a key is known to one node only"
        assert again.position == first.position, "a duplicate must return the original position"
        await _arrived(harness, node, sink, channel, start)
        await _arrived(harness, peer, peer_sink, channel, start)
        head = await node.remove_history(channel)
        await peer_sink.until(
            lambda: head in peer_sink.resets.get(channel, []),
            harness.timeout,
            "the other node is notified of the new epoch",
        )
        assert (await peer.heads([channel]))[channel] == head, "the nodes disagree on the head"


CHECKS: Final = (
    subscribe_takes_many_channels,
    a_subscriber_gets_every_event_after_the_head,
    a_full_history_does_not_stop_the_delivery,
    subscribing_again_is_harmless,
    unsubscribe_ends_the_delivery,
    nobody_is_told_of_other_channels,
    a_removed_history_is_a_new_epoch,
    removing_while_others_publish_leaves_one_chain,
    nodes_share_one_history,
)
