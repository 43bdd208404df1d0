"""Broker checks: history pages and heads."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.gateway.brokers.base import HISTORY_LIMIT, PAGE_BYTES
from tidegate.gateway.wire.position import make_position, number_of
from tidegate.testing.broker_harness import assert_linked, read_all, requests_for, stored

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker, HistoryPage
    from tidegate.testing.broker_harness import BrokerHarness


async def _filled(harness: BrokerHarness, broker: Broker, many: int) -> tuple[str, list[str]]:
    channel = harness.channel()
    results = stored(await broker.publish(requests_for(channel, range(many))), many)
    return channel, [result.position for result in results]


def _positions(page: HistoryPage) -> list[str]:
    return [event.position for event in page.publications]


def _unused_position(position: str, step: int) -> str:
    """Return an unused position next to an existing one."""
    number = max(1, number_of(position) + step)  # no position has the number 0
    return make_position(number, b"\xff\xff\xff\xff" if step < 0 else b"\0" * 4)


async def a_page_starts_after_a_position(harness: BrokerHarness) -> None:
    """history(after=) returns later events, oldest first. The position need not exist."""
    async with harness.broker() as (broker, _):
        channel, positions = await _filled(harness, broker, 8)
        assert _positions(await broker.history(channel)) == positions, (
            "expected all events, oldest first"
        )
        assert _positions(await broker.history(channel, after="")) == positions, (
            "wrong events after ''"
        )
        assert _positions(await broker.history(channel, after="0" * 16)) == positions
        for index, position in enumerate(positions):
            page = await broker.history(channel, after=position)
            assert _positions(page) == positions[index + 1 :], "wrong events after a position"
            for stranger in (_unused_position(position, -1), _unused_position(position, 1)):
                wanted = [other for other in positions if other > stranger]
                page = await broker.history(channel, after=stranger)
                assert _positions(page) == wanted, "wrong events after a nonexistent position"
                assert page.head.position == positions[-1], "the page must carry the channel's head"
        page = await broker.history(channel, after="~" * 16)
        assert _positions(page) == [], "expected no events after the last possible position"
        assert page.complete, "the page after the last possible position must be complete"
        assert page.head.position == positions[-1], "the page must carry the channel's head"


async def a_page_starts_before_a_position_newest_first(harness: BrokerHarness) -> None:
    """history(newest_first=True) goes backwards, from the newest or from before ``after``."""
    async with harness.broker() as (broker, _):
        channel, positions = await _filled(harness, broker, 6)
        backwards = positions[::-1]
        page = await broker.history(channel, newest_first=True)
        assert _positions(page) == backwards, "expected all events, newest first"
        assert page.complete, "a page with all retained events must be complete"
        page = await broker.history(channel, newest_first=True, limit=2)
        assert _positions(page) == backwards[:2], "expected the two newest events"
        assert not page.complete, "the page is marked complete although more events exist"
        for index, position in enumerate(backwards):
            page = await broker.history(channel, after=position, newest_first=True)
            assert _positions(page) == backwards[index + 1 :], "wrong events before a position"
            assert page.complete, "a page that reaches the oldest event must be complete"
            stranger = _unused_position(position, 1)
            page = await broker.history(channel, after=stranger, newest_first=True, limit=3)
            wanted = [other for other in backwards if other < stranger]
            assert _positions(page) == wanted[:3], "wrong events before a nonexistent position"
            assert page.complete == (len(wanted) <= 3), "complete is wrong, newest first"


async def a_page_tells_whether_it_is_complete(harness: BrokerHarness) -> None:
    """complete means that no events follow the page; limit=0 reads only the head."""
    async with harness.broker() as (broker, _):
        channel, positions = await _filled(harness, broker, 7)
        for limit in range(1, 10):
            page = await broker.history(channel, limit=limit)
            assert _positions(page) == positions[:limit], f"limit={limit}"
            assert page.complete == (limit >= 7), f"limit={limit} of 7: complete {page.complete}"
            page = await broker.history(channel, after=positions[3], limit=limit)
            assert _positions(page) == positions[4 : 4 + limit], f"after the fourth, limit={limit}"
            assert page.complete == (limit >= 3), f"limit={limit} of 3: complete {page.complete}"
        page = await broker.history(channel, limit=0)
        assert _positions(page) == [], "limit=0 must return no events"
        assert not page.complete, "the page is marked complete although more events exist"
        assert page.head.position == positions[-1], "limit=0 must return the head"
        for limit in (1, 2, 3, 7):
            pages = await read_all(broker, channel, limit=limit)
            assert [p for page in pages for p in _positions(page)] == positions, (
                "paging must return all events"
            )


async def a_page_has_at_most_the_default_limit(harness: BrokerHarness) -> None:
    """Without a limit a page has 1000 events at most."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        many = HISTORY_LIMIT + 30
        stored(await broker.publish(requests_for(channel, range(many), size=2 * many)), many)
        page = await broker.history(channel)
        assert len(page.publications) == HISTORY_LIMIT, f"{len(page.publications)} in one page"
        assert not page.complete, "the page is marked complete although more events exist"
        events = [event for page in await read_all(broker, channel) for event in page.publications]
        assert len(events) == many, "paging must return all events"
        assert_linked(events, prev="")


async def a_page_ends_by_its_bytes(harness: BrokerHarness) -> None:
    """A page has at least one event and ends with the one that brings its payloads to 4 MiB."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        base = requests_for(channel, [""])[0]
        many = 9
        big = b'{"data":"' + b"x" * (700 * 1024) + b'","_meta":{}}'
        requests = [msgspec.structs.replace(base, payload=big)] * many
        for request in requests:
            stored(await broker.publish([request]), 1)
        for newest_first in (False, True):
            seen: list[str] = []
            after: str | None = None
            while True:
                page = await broker.history(channel, after=after, newest_first=newest_first)
                assert page.publications, "a page before the end must have at least one event"
                before_last = sum(len(event.payload) for event in page.publications[:-1])
                assert before_last < PAGE_BYTES, f"a page has {before_last} bytes before its last"
                seen += _positions(page)
                if page.complete:
                    break
                after = seen[-1]
            assert len(seen) == many, f"{len(seen)} of {many} events"
            assert seen == sorted(seen, reverse=newest_first), "not in order"


async def an_unknown_channel_gets_an_epoch(harness: BrokerHarness) -> None:
    """history, subscribe and heads accept a new channel; its first event links to their head."""
    async with harness.broker() as (broker, _):
        by_history, by_subscribe, by_heads = harness.channels(3)
        page = await broker.history(by_history)
        assert not page.publications, "a new channel must have no events"
        assert page.complete, "an empty page must be complete"
        heads = {
            by_history: page.head,
            **await broker.subscribe([by_subscribe]),
            **await broker.heads([by_heads]),
        }
        for channel in (by_history, by_subscribe, by_heads):
            head = heads[channel]
            assert head.position == "", "the head of a new channel must be ''"
            if channel is not by_heads:
                assert head.epoch, "there is no epoch"
            again = (await broker.history(channel)).head
            assert not head.epoch or again == head, f"the head was {head}, then {again}"
            (result,) = stored(await broker.publish(requests_for(channel, ["first"])), 1)
            assert result.epoch == again.epoch, "the first event began another epoch"
            assert result.prev == "", "the first event of an epoch must have prev ''"
        assert len({head.epoch for head in heads.values()}) == 3, "channels share an epoch"


async def heads_are_those_of_the_history(harness: BrokerHarness) -> None:
    """heads returns every channel's head in one call, even if its events were dropped."""
    async with harness.broker() as (broker, _):
        names = harness.channels(40)
        for index, name in enumerate(names):
            if index % 4:
                size = 0 if index % 4 == 1 else 5
                stored(await broker.publish(requests_for(name, range(index), size=size)), index)
        heads = await broker.heads(iter(names))
        assert set(heads) == set(names), "heads does not name every channel"
        for index, name in enumerate(names):
            page = await broker.history(name)
            if index % 4:
                assert heads[name] == page.head, f"heads says {heads[name]}, history {page.head}"
                assert heads[name].position, "the head of a channel with events must not be ''"
        assert await broker.heads([]) == {}, "an empty channel list must return no heads"
        assert len(await broker.heads([names[1], names[1]])) == 1, (
            "a repeated channel must have one head"
        )


async def page_and_head_are_read_at_once(harness: BrokerHarness) -> None:
    """A page and its head come from one atomic read, also while others publish and trim."""
    async with harness.broker() as (broker, _):
        for size in (3, 1000):
            channel = harness.channel()
            done = asyncio.Event()
            publisher = harness.spawn(_publish_many(harness, broker, channel, size, done))
            readers = [harness.spawn(_read_many(broker, channel, done)) for _ in range(3)]
            try:
                await publisher
                await asyncio.gather(*readers)
            finally:
                for task in (publisher, *readers):
                    task.cancel()


async def _publish_many(
    harness: BrokerHarness, broker: Broker, channel: str, size: int, done: asyncio.Event
) -> None:
    try:
        for n in range(120):
            batch = requests_for(channel, [f"{n}.{i}" for i in range(1 + n % 3)], size=size)
            stored(await broker.publish(batch))
            for _ in range(harness.rng.randrange(3)):
                await asyncio.sleep(0)
    finally:
        done.set()


async def _read_many(broker: Broker, channel: str, done: asyncio.Event) -> None:
    after = ""
    while not done.is_set():
        page = await broker.history(channel)
        assert_linked(page.publications, epoch=page.head.epoch)
        if page.complete and page.publications:
            last = page.publications[-1].position
            assert last == page.head.position, (
                f"the page ends at {last}, its head is {page.head.position}"
            )
        elif page.complete:
            assert not page.head.position, "the head has moved, and the page is empty"
        newest = await broker.history(channel, newest_first=True, limit=2)
        assert_linked(list(newest.publications)[::-1], epoch=newest.head.epoch)
        if newest.publications:
            first = newest.publications[0].position
            assert first == newest.head.position, (
                f"the newest event is {first}, the head {newest.head.position}"
            )
        page = await broker.history(channel, after=after, limit=5)
        assert_linked(page.publications)
        if page.publications:
            after = page.publications[-1].position
            if page.complete:
                assert after == page.head.position, "the rest does not end at the head"
        else:
            assert page.head.position == after, "the page is empty, but the head has advanced"
        await asyncio.sleep(0)


CHECKS: Final = (
    a_page_starts_after_a_position,
    a_page_starts_before_a_position_newest_first,
    a_page_tells_whether_it_is_complete,
    a_page_has_at_most_the_default_limit,
    a_page_ends_by_its_bytes,
    an_unknown_channel_gets_an_epoch,
    heads_are_those_of_the_history,
    page_and_head_are_read_at_once,
)
