"""Broker checks: the effects and results of publishing."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.gateway.brokers.base import PublishError, PublishResult
from tidegate.gateway.wire.position import is_position, unpack
from tidegate.testing.broker_harness import assert_linked, read_all, requests_for, stored

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Publication, PublishRequest
    from tidegate.testing.broker_harness import BrokerHarness


async def each_request_has_its_result(harness: BrokerHarness) -> None:
    """publish returns one result for each request, in order, with a position and an epoch."""
    async with harness.broker() as (broker, _):
        assert await broker.publish([]) == [], "an empty batch must return no results"
        channel, other = harness.channels(2)
        batch = [
            *requests_for(channel, range(3)),
            *requests_for(other, range(2)),
            *requests_for(channel, range(3, 5)),
        ]
        results = stored(await broker.publish(batch), len(batch))
        for request, result in zip(batch, results, strict=True):
            assert result.channel == request.channel, "a result names another channel"
            assert is_position(result.position), f"invalid position {result.position!r}"
            assert result.position, "the position of a stored event must not be ''"
            assert result.epoch, "the epoch must not be empty"
            assert not result.duplicate, "a new event was marked as a duplicate"
            assert not result.suppressed, "an event without a version was suppressed"


async def prev_names_the_event_before(harness: BrokerHarness) -> None:
    """prev is the position of the channel's previous event, in results and in the history."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        head = (await broker.heads([channel]))[channel]
        results: list[PublishResult] = []
        for many in (1, 3, 1, 40, 2):
            results += stored(await broker.publish(requests_for(channel, range(many))), many)
        prev = ""
        for result in results:
            assert result.prev == prev, f"prev is {result.prev!r}, the event before is at {prev!r}"
            assert result.position > prev, f"{result.position} sorts before its prev {prev}"
            assert result.epoch == results[0].epoch, "the epoch changed without a reason"
            prev = result.position
        page = await broker.history(channel)
        assert_linked(page.publications, prev="", epoch=results[0].epoch)
        assert [event.position for event in page.publications] == [r.position for r in results]
        if head.epoch:
            assert head.epoch == results[0].epoch, "the first publish began another epoch"


async def each_channel_has_a_chain_of_its_own(harness: BrokerHarness) -> None:
    """An event appears only in the channel it was published to."""
    async with harness.broker() as (broker, _):
        names = harness.channels(5)
        batch = [requests_for(harness.rng.choice(names), [n])[0] for n in range(60)]
        results = stored(await broker.publish(batch), 60)
        for name in names:
            page = await broker.history(name)
            assert_linked(page.publications, prev="")
            wanted = [
                (result.position, request.payload)
                for request, result in zip(batch, results, strict=True)
                if request.channel == name
            ]
            assert [(e.position, e.payload) for e in page.publications] == wanted, (
                f"the history of {name} differs from what was published"
            )


async def positions_have_a_random_part(harness: BrokerHarness) -> None:
    """A position ends in 4 random bytes, drawn for each event and never derived from it."""
    async with harness.broker() as (broker, _):
        channel, other = harness.channels(2)
        results = stored(await broker.publish(requests_for(channel, ["same"] * 150)))
        results += stored(await broker.publish(requests_for(other, ["same"] * 150)))
        parts = {unpack(result.position)[8:] for result in results}
        assert len(parts) > 290, f"300 events have only {len(parts)} distinct random parts"


async def what_was_published_is_stored_as_it_was(harness: BrokerHarness) -> None:
    """Type, payload, tags and version are returned unchanged."""
    async with harness.broker() as (broker, sink):
        channel = harness.channel()
        await broker.subscribe([channel])
        base = requests_for(channel, ["x"])[0]
        payload = '{"data":"ä\U0001f30a\\u0000\\n\u2028","_meta":{"serverTimestamp":1}}'.encode()
        batch = [
            msgspec.structs.replace(base, type="a.b:c-d_9", payload=payload),
            msgspec.structs.replace(base, tags={"k": "v", "ö": "ä\U0001f30a", "e": ""}),
            msgspec.structs.replace(base, version=7),
            msgspec.structs.replace(base, payload=b"{}", tags={}, idempotency_key="key\u2028"),
        ]
        results = stored(await broker.publish(batch), len(batch))
        await harness.until_delivered(
            sink, channel, results[-1:], "what was published is delivered"
        )
        page = await broker.history(channel)
        assert len(page.publications) == len(batch), "wrong number of stored events"
        delivered = {event.position: event for event in sink.of(channel)}
        for request, result, event in zip(batch, results, page.publications, strict=True):
            _assert_same(request, result, event)
            if event.position in delivered:
                _assert_same(request, result, delivered[event.position])


def _assert_same(request: PublishRequest, result: PublishResult, event: Publication) -> None:
    assert event.type == request.type, f"type {request.type!r} became {event.type!r}"
    assert event.payload == request.payload, f"{request.payload!r} became {event.payload!r}"
    wanted = dict(request.tags or {})
    assert dict(event.tags or {}) == wanted, f"tags {wanted} became {event.tags}"
    assert event.version == request.version, f"version {request.version} became {event.version}"
    link = (event.position, event.prev, event.epoch)
    assert link == (result.position, result.prev, result.epoch), (
        f"the result says {result}, the event {link}"
    )


async def one_bad_item_does_not_touch_the_others(harness: BrokerHarness) -> None:
    """An item that cannot be stored has a PublishError of its own; the others are stored."""
    async with harness.broker() as (broker, _):
        base = requests_for("check:bad", ["x"])[0]
        for bad in (
            msgspec.structs.replace(base, type="\ud800"),
            msgspec.structs.replace(base, tags={"k": "\udfff"}),
            msgspec.structs.replace(base, idempotency_key="\ud800"),
            msgspec.structs.replace(base, version=2**80),
            msgspec.structs.replace(base, payload=b"0" * (9 * 1024 * 1024)),
        ):
            channel, other = harness.channels(2)
            first, last = requests_for(channel, ["first", "last"])
            batch = [
                first,
                msgspec.structs.replace(bad, channel=channel),
                last,
                *requests_for(other, ["other"]),
            ]
            results = await broker.publish(batch)
            assert len(results) == len(batch), "expected one result per request"
            what = results[1]
            good = stored([results[0], results[2], results[3]])
            before = good[0].position if isinstance(what, PublishError) else what.position
            assert good[1].prev == before, "the event after the invalid one does not link"
            assert good[2].prev == "", "another channel's event does not link"
            events = [
                event for page in await read_all(broker, channel) for event in page.publications
            ]
            assert_linked(events, prev="")
            wanted = 2 if isinstance(what, PublishError) else 3
            assert len(events) == wanted, f"{len(events)} events are stored, not {wanted}"
            if isinstance(what, PublishError):
                assert what.channel == channel, "the error names another channel"
                assert what.code, "the error has no code"
                assert what.error, "the error has no message"


async def concurrent_publishes_keep_the_order_of_the_calls(harness: BrokerHarness) -> None:
    """Concurrent calls are appended in the order in which they were made."""
    async with harness.broker() as (broker, _):
        channel, other = harness.channels(2)
        batches = [
            requests_for(channel, [f"{n}.{i}" for i in range(1 + n % 3)])
            + requests_for(other, [n])[: n % 2]
            for n in range(120)
        ]
        answers = await asyncio.gather(*(broker.publish(batch) for batch in batches))
        for name in (channel, other):
            results = [
                result for answer in answers for result in stored(answer) if result.channel == name
            ]
            positions = [result.position for result in results]
            assert positions == sorted(positions), "calls were overtaken by later ones"
            prev = ""
            for result in results:
                assert result.prev == prev, "concurrent publishes broke the chain"
                prev = result.position


async def cancelled_publishes_leave_a_chain(harness: BrokerHarness) -> None:
    """A cancelled publish may take effect, but breaks neither the chain nor other publishes."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        kept: list[asyncio.Task[list[PublishResult | PublishError]]] = []
        for n in range(80):
            task = harness.spawn(broker.publish(requests_for(channel, [n])))
            for _ in range(harness.rng.randrange(4)):
                await asyncio.sleep(0)
            if n % 2:
                task.cancel()
            else:
                kept.append(task)
        answers = await asyncio.gather(*kept)
        results = [result for answer in answers for result in stored(answer, 1)]
        results += stored(await broker.publish(requests_for(channel, ["end"])), 1)
        page = await broker.history(channel)
        assert_linked(page.publications, prev="")
        previous = {event.position: event.prev for event in page.publications}
        for result in results:
            assert previous.get(result.position) == result.prev, "an acknowledged event is missing"
        assert page.head.position == results[-1].position, "the head is not the last event"


async def the_same_key_gives_the_first_result(harness: BrokerHarness) -> None:
    """The second publish of an idempotency key in a channel returns the first one's result."""
    async with harness.broker() as (broker, _):
        channel, other = harness.channels(2)
        # Repeat the key in the same batch, in later batches, after other events and concurrently.
        keyed = requests_for(channel, ["keyed"], idempotency_key="k")
        plain = requests_for(channel, ["plain"])
        results = stored(await broker.publish([*keyed, *plain, *keyed]), 3)
        first = results[0]
        again = [results[2]]
        again += stored(await broker.publish(keyed), 1)
        stored(await broker.publish(plain * 5), 5)
        answers = await asyncio.gather(*(broker.publish(keyed) for _ in range(5)))
        again += [result for answer in answers for result in stored(answer, 1)]
        assert not first.duplicate, "the first use of a key was marked as a duplicate"
        for result in again:
            assert result.duplicate, "a repeated key was not marked as a duplicate"
            assert (result.position, result.epoch, result.prev) == (
                first.position,
                first.epoch,
                first.prev,
            ), "a duplicate must return the original position"
        events = (await broker.history(channel)).publications
        assert len(events) == 7, f"{len(events)} events are stored, not 7"
        assert_linked(events, prev="")
        # Keys are per channel, and are stored even without history.
        elsewhere = stored(
            await broker.publish(requests_for(other, ["keyed"], idempotency_key="k", size=0)), 1
        )
        assert not elsewhere[0].duplicate, "a key of one channel is known in another one"
        repeated = stored(
            await broker.publish(requests_for(other, ["keyed"], idempotency_key="k", size=0)), 1
        )
        assert repeated[0].duplicate, "keys must be stored even without history"
        assert repeated[0].position == elsewhere[0].position
        # Concurrent first uses of a key.
        fresh = requests_for(channel, ["fresh"], idempotency_key="fresh")
        answers = await asyncio.gather(*(broker.publish(fresh) for _ in range(10)))
        results = [result for answer in answers for result in stored(answer, 1)]
        assert len({result.position for result in results}) == 1, "one key has several positions"
        assert sum(not result.duplicate for result in results) == 1, (
            "exactly one use of a key must be the original"
        )


async def versions_only_go_up(harness: BrokerHarness) -> None:
    """A publish whose version is not above the channel's last one is reported as suppressed."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        head = ""
        published = 0
        last: int | None = None
        for version in (5, 5, 4, None, 5, 6, 0, 6, None, 2**52, 2**52, 2**52 + 1):
            request = requests_for(channel, [version], version=version)
            (result,) = stored(await broker.publish(request), 1)
            suppressed = version is not None and last is not None and version <= last
            assert result.suppressed == suppressed, (
                f"version {version} after {last}: suppressed is {result.suppressed}"
            )
            if suppressed:
                assert result.position == head, "a suppressed publish must return the head"
            else:
                assert result.prev == head, "prev is not the event before"
                head = result.position
                published += 1
                last = last if version is None else version
        page = await broker.history(channel)
        assert page.head.position == head, "a suppressed publish moved the head"
        assert len(page.publications) == published, "a suppressed publish was stored"
        assert_linked(page.publications, prev="")
        # Within one batch. The key check precedes the version check.
        other = harness.channel()
        keyed = requests_for(other, ["a"], version=3, idempotency_key="k")
        results = stored(
            await broker.publish([*keyed, *requests_for(other, ["b"], version=3), *keyed]), 3
        )
        assert [r.suppressed for r in results] == [False, True, False], (
            "wrong suppressed flags within a batch"
        )
        assert [r.duplicate for r in results] == [False, False, True], (
            "wrong duplicate flags within a batch"
        )
        low = requests_for(harness.channel(), ["a"], version=0)
        assert not stored(await broker.publish(low))[0].suppressed, (
            "a first version of 0 must not be suppressed"
        )


CHECKS: Final = (
    each_request_has_its_result,
    prev_names_the_event_before,
    each_channel_has_a_chain_of_its_own,
    positions_have_a_random_part,
    what_was_published_is_stored_as_it_was,
    one_bad_item_does_not_touch_the_others,
    concurrent_publishes_keep_the_order_of_the_calls,
    cancelled_publishes_leave_a_chain,
    the_same_key_gives_the_first_result,
    versions_only_go_up,
)
