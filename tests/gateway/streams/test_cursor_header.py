"""The response's ``Last-Event-ID`` repeats the request's only if the replay has no resync."""

import asyncio
import random
from contextlib import nullcontext

import httpx
import msgspec
import pytest

from tests.gateway.requests import decode, poll
from tests.gateway.support import Namespace, hub, settled, simulated
from tests.multinode.support import ONE_PER_BROKER
from tests.support.servers import serve_process
from tidegate.gateway.node.ring import RING_EVENTS
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.gaps import encode_gap


async def resume(h, *channels, cursor):
    """Return a stream's header, its frames until it is live, and its last cursor."""
    source = StreamSubscription(h.node, StreamRequest(channels=channels), drain=None)
    opened = source.open_wire_now(cursor, max_queued=None)
    opened = opened or await source.open_wire(cursor, max_queued=None)
    received = b""
    while not opened.feed.idle:
        received += opened.feed.chunk()
        await asyncio.sleep(0.1)
    opened.feed.abort()
    return opened.headers.get("last-event-id"), *decode(received)


def has_resync(envelopes):
    return any(envelope["type"] == "state_resync_required" for envelope in envelopes)


async def mark_gap(h, channel):
    await h.broker.publish([encode_gap(channel, "", h.node.namespaces, 1)])


@simulated
@pytest.mark.parametrize("is_cached", [True, False], ids=["cached", "from_history"])
@pytest.mark.parametrize("seed", range(6))
async def test_streams_and_polls_show_every_loss(seed, is_cached):
    rng = random.Random(seed)
    namespaces = Namespace(name="short", history_size=4), Namespace(name="last", recovery="latest")
    names = ["short:1", "short:2", "last:1"]
    async with hub(*namespaces) as h:
        if is_cached:
            await h.joined(*names)
        _, _, cursor = await resume(h, *names, cursor=None)
        outcomes = set()
        for _ in range(25):
            name = rng.choice(names)
            await h.publish(name, *range(rng.choice([0, 1, 2, 6])))
            if (luck := rng.random()) < 0.1:
                await h.broker.remove_history(name)
            elif luck < 0.3:
                await mark_gap(h, name)
            await h.publish(name, *range(rng.choice([0, 1])))
            await asyncio.sleep(5)  # Without a subscriber, the node drops its cache.
            rng.shuffle(names)
            polled = await poll(h, *names, cursor=cursor)
            assert polled.start == ("earliest" if has_resync(decode(polled.frames)[0]) else cursor)
            header, envelopes, following = await resume(h, *names, cursor=cursor)
            assert header == ("earliest" if has_resync(envelopes) else cursor)
            outcomes.add(header == cursor)
            cursor = following
        assert outcomes == {True, False}


async def find_confirmed(h, positions):
    """Resume from all positions at once, and return those whose cursor the header repeats."""
    cursors = [await h.cursor("a", position) for position in positions]
    results = await asyncio.gather(*(resume(h, "a", cursor=cursor) for cursor in cursors))
    confirmed = []
    for position, cursor, (header, envelopes, _) in zip(positions, cursors, results, strict=True):
        assert header == ("earliest" if has_resync(envelopes) else cursor)
        if header == cursor:
            confirmed.append(position)
    return confirmed


async def list_positions(h):
    return [event.position for event in (await h.broker.history("a")).publications]


@simulated
@pytest.mark.parametrize("events", [".....", "x....", ".x...", ".x.x.", "....x"])
@pytest.mark.parametrize("ring_starts_at", [0, 2, 4])
@pytest.mark.parametrize("later", [0, RING_EVENTS - 1])
async def test_only_cursors_before_the_last_gap_mark_show_a_loss(events, ring_starts_at, later):
    async with hub(Namespace(history_size=2000)) as h:
        for index, event in enumerate(events):
            if index == ring_starts_at:
                await h.joined("a")
            await (mark_gap(h, "a") if event == "x" else h.publish("a", index))
        positions = await list_positions(h)
        await h.publish("a", *range(later))
        await settled()
        last_mark = max(0, events.rfind("x"))
        for _ in "read", "cached":
            assert await find_confirmed(h, positions) == positions[last_mark:]


@simulated
async def test_only_cursors_before_a_hole_in_history_show_a_loss(monkeypatch):
    async with hub() as h:
        positions = await h.publish("a", *range(6))
        read = h.broker.history

        async def read_with_hole(*args, **options):
            page = await read(*args, **options)
            kept = [event for event in page.publications if event.position != positions[3]]
            return msgspec.structs.replace(page, publications=kept)

        monkeypatch.setattr(h.broker, "history", read_with_hole)
        assert await find_confirmed(h, positions) == positions[3:]


@simulated
async def test_a_gap_mark_of_deleted_history_is_no_loss():
    async with hub() as h:
        await h.joined("a")
        await h.publish("a", 1, 2)
        await mark_gap(h, "a")
        await settled()
        await h.broker.remove_history("a")
        await asyncio.sleep(5)
        positions = await h.publish("a", *range(4))
        await settled()
        assert await find_confirmed(h, positions) == positions


@simulated
async def test_a_loss_beyond_the_first_page_does_not_confirm_the_cursor():
    async with hub(Namespace(name="long", history_size=2000)) as h:
        _, _, cursor = await resume(h, "long:1", cursor=None)
        await asyncio.sleep(5)
        await h.publish("long:1", *range(1100))
        await mark_gap(h, "long:1")
        assert (await poll(h, "long:1", cursor=cursor)).start == "earliest"
        header, envelopes, _ = await resume(h, "long:1", cursor=cursor)
        assert has_resync(envelopes)
        assert header is None


@simulated
async def test_a_cache_under_verification_does_not_confirm_the_cursor():
    async with hub() as h:
        await h.joined("a")
        _, _, cursor = await resume(h, "a", cursor=None)
        gate = h.broker.gates["history"] = asyncio.Event()
        await h.broker.remove_history("a")
        await asyncio.sleep(0.2)
        assert h.broker.count("history") == 1
        asyncio.get_running_loop().call_later(0.2, gate.set)
        assert (await resume(h, "a", cursor=cursor))[0] == "earliest"


@simulated
async def test_a_client_that_adopts_the_header_still_gets_a_resync():
    async with hub() as h:
        header, envelopes, _ = await resume(h, "a", cursor="earliest")
        assert has_resync(envelopes)
        assert header != "earliest"


def read_header(http, until, cursor=None):
    headers = {"Last-Event-ID": cursor} if cursor else {}
    with http.stream("GET", "/v1/stream?channel=room:1", headers=headers) as response:
        assert f"event: {until}" in response.iter_lines()
        return response.headers.get("last-event-id")


@pytest.mark.slow
@pytest.mark.parametrize("deploy", [pytest.param(None, id="sqlite"), *ONE_PER_BROKER])
def test_every_broker_shows_deleted_history(deploy, tmp_path):
    with deploy() if deploy else nullcontext() as broker:
        storage = ("--broker", broker.url) if broker else ("--data", str(tmp_path))
        with (
            serve_process("--dev", *storage) as server,
            httpx.Client(base_url=str(server), timeout=30, trust_env=False) as http,
        ):
            event = {"channel": "room:1", "type": "m"}
            http.post("/v1/publish", json=event).raise_for_status()
            cursor = read_header(http, "stream_open")
            assert cursor
            http.post("/v1/publish", json=[event] * 2).raise_for_status()
            assert read_header(http, "replay_complete", cursor) == cursor
            http.delete("/v1/channels/room:1/history").raise_for_status()
            assert read_header(http, "state_resync_required", cursor) == "earliest"
