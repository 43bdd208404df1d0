"""Gateway streams that are behind: they share batches, take turns, and join a busy group."""

import asyncio
import gc
import itertools
import json
import random
import sys
from bisect import bisect_right
from collections import Counter
from contextlib import contextmanager

import msgspec
import pytest

from tests.chaos.tiny_budgets import shrink_budgets
from tests.gateway.support import Namespace, hub
from tests.stream.engine.pairs import clients_of, turns_until
from tests.support.servers import eventually
from tidegate.gateway.subscription.batches import EncodedBatch
from tidegate.gateway.subscription.subscription import Subscription
from tidegate.gateway.wire.cursor import CursorWriter, epoch_hash, make_slot, name_hash
from tidegate.gateway.wire.cursor import parse_cursor as parse
from tidegate.gateway.wire.gaps import encode_gap
from tidegate.sse import Decoder
from tidegate.stream.engine import Engine, SharedFeed

RED = {"colour": "red"}
MARK = object()
WAIT = 60
BUDGETS = {
    "gateway.subscription.batches._BATCH_BYTES": (1, 1000, 32_768),
    "gateway.subscription.batches._CACHE_BYTES": (0, 20_000, 10**7),
    "gateway.subscription.batches._CUT_BYTES": (1, 1000, 24_000),
    "gateway.subscription.subscription._BATCH_BYTES": (1, 2000, 32_768),
    "stream.engine.engine._SLICE": (0.0005, 0.0015, 0.01),
    "stream.engine.group._AHEAD_BYTES": (500, 32_768),
    "stream.engine.group._FEW": (1, 64),
    "stream.engine.group._STRIDE": (1, 3),
    "stream.engine.shared_feed._ALONE_SECONDS": (0,),
}


class AsgiClient:
    """Reads as a stream's task does, with the interface of a socket's client."""

    def __init__(self, engine, stream):
        self.feed = SharedFeed(engine, stream)
        self.raw = b""

    @property
    def body(self):
        return self.raw

    def read(self):
        self.feed.disarm()
        self.raw += self.feed.chunk()
        self.feed.arm()
        return self


class Crowd:
    """A node with clients, and a record of all that was published."""

    def __init__(self, h, engine, add):
        self.h, self.engine, self.add = h, engine, add
        self.log = {"a": [], "b": []}  # (position, data or MARK, is red)

    async def publish(self, channel, count, *, red=False, size=20):
        log = self.log[channel]
        data = [f"{len(log) + n}".ljust(size, ".") for n in range(count)]
        self.h.node.on_burst(channel, count)
        positions = await self.h.publish(channel, *data, tags=RED if red else None)
        log += [(position, text, red) for position, text in zip(positions, data, strict=True)]

    async def mark(self, channel):
        (result,) = await self.h.broker.publish(
            [encode_gap(channel, "", self.h.node.namespaces, 1)]
        )
        self.log[channel].append((result.position, MARK, True))

    async def open(self, starts, *, tags=None, raw=False, asgi=False, **socket):
        """Resume after that many events of each channel."""
        heads = await self.h.broker.heads(starts)
        slots = [
            make_slot(name_hash(name), epoch_hash(heads[name].epoch), self.log[name][count - 1][0])
            for name, count in starts.items()
        ]
        limits = {"max_queued": 10**6, "max_queued_bytes": 10**9}
        cursor = CursorWriter(slots).text()
        stream = self.h.stream(*starts, cursor=cursor, tags=tags, raw=raw, **limits)
        client = AsgiClient(self.engine, stream) if asgi else self.add(stream, **socket)
        client.starts, client.tags, client.is_raw = starts, tags, raw
        return client

    def list_expected(self, client, channel):
        later = self.log[channel][client.starts[channel] :]
        return [(position, data) for position, data, red in later if red or not client.tags]

    def check(self, client):
        """Check each frame and its cursor. Return whether the client has everything."""
        expected = {name: self.list_expected(client, name) for name in client.starts}
        positions = {name: [each for each, _ in events] for name, events in expected.items()}
        received, replayed, complete = Counter(), Counter(), []
        for event in Decoder().feed(client.read().body):
            data = json.loads(event.data) if event.data.startswith("{") else event.data
            cursor = parse(event.id)
            passed = {
                name: bisect_right(positions[name], cursor.find(name)[0][1]) for name in expected
            }
            if event.type in {"m", "state_resync_required"}:
                # Only an event moves its channel's slot past an expected position.
                (name,) = (name for name in expected if passed[name] > received[name])
                position, text = expected[name][received[name]]
                received[name] += 1
                if text is MARK:
                    assert data["data"]["reason"] == "event_lost"
                    continue
                replayed[name] += 1
                if client.is_raw:
                    assert data.strip('"') == text
                else:
                    assert (data["channel"], data["id"], data["data"]) == (name, position, text)
            elif event.type == "replay_complete":
                complete.append(data["data"]["channel"])
                assert data["data"]["replayedCount"] == replayed[complete[-1]]
            else:
                assert event.type in {"stream_open", "stream_cursor"}
            assert Counter(passed) == received
        assert len(set(complete)) == len(complete)
        has_events = all(received[name] == len(events) for name, events in expected.items())
        return has_events and len(complete) == len(expected)

    def count_events(self, client):
        return client.read().raw.count(b"event: m\n")

    async def finish(self, clients):
        """Read until all clients have everything."""
        for client in clients:
            await eventually(lambda client=client: self._has_read_all(client), WAIT)

    def _has_read_all(self, client):
        while len(client.raw) < len(client.read().raw):
            pass
        events = [data for name in client.starts for _, data in self.list_expected(client, name)]
        count = len(events) - events.count(MARK)
        return self.count_events(client) >= count and self.check(client)


@pytest.fixture
async def crowd(monkeypatch):
    """Its engine's clock advances with each reading, so a slice is as long on any machine."""
    monkeypatch.setattr("tidegate.stream.engine.group._MAX_REST", 0)
    engine = Engine(asyncio.get_running_loop(), now=itertools.count(1, 0.0001).__next__)
    async with hub(Namespace(history_size=100_000)) as h:
        with clients_of(engine) as add:
            yield Crowd(h, engine, add)


@contextmanager
def count_calls():
    calls = Counter()

    def count(frame, event, _):
        if event == "call" and frame.f_globals["__name__"].startswith("tidegate."):
            calls[frame.f_code.co_name] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 200))]
)
async def test_every_client_gets_exactly_its_frames(crowd, seed, monkeypatch, caplog):
    rng = random.Random(seed)
    if seed % 2:
        shrink_budgets(monkeypatch, rng)
    monkeypatch.setattr("tidegate.gateway.node.reader.READ_PAUSE", 0)
    for name, values in BUDGETS.items():
        monkeypatch.setattr(f"tidegate.{name}", rng.choice(values))
    kinds = [
        {
            "channels": rng.choice(["a", "a", "ab", "ba"]),
            "tags": rng.choice([None, None, RED]),
            "raw": rng.random() < 0.3,
            "asgi": rng.random() < 0.25,
        }
        for _ in range(3)
    ]
    for channel in "ab":
        await crowd.publish(channel, 1)
    clients = []
    for _ in range(200):
        draw = rng.random()
        if draw < 0.15 or not clients:
            options = dict(rng.choice(kinds))
            behind = rng.choice([0, 0, 10, 150])
            starts = {
                name: max(1, len(crowd.log[name]) - behind) for name in options.pop("channels")
            }
            clients.append(await crowd.open(starts, buffer=rng.choice([None, 2048]), **options))
        elif draw < 0.19:
            leaving = clients.pop(rng.randrange(len(clients)))
            if isinstance(leaving, AsgiClient):
                leaving.raw += leaving.feed.rest()
                leaving.feed.abort()
            else:
                leaving.record.close_gracefully(b"", 60)
            crowd.check(leaving)
        elif draw < 0.2:
            await crowd.mark(rng.choice("ab"))
        elif draw < 0.85:
            count = rng.choice([1, 1, 1, 1, 1, 1, 2, 2, 3, 3, 8, 40])
            size = rng.choice([20, 20, 20, 3000 // count])
            await crowd.publish(rng.choice("aab"), count, red=rng.random() < 0.5, size=size)
        for client in rng.sample(clients, len(clients) // 2):
            client.read()
        for _ in range(rng.choice([0, 1, 1, 3])):
            await asyncio.sleep(0)
    await crowd.finish(clients)
    assert not caplog.text


@pytest.mark.parametrize("asgi", [False, True])
@pytest.mark.parametrize(("channels", "tags"), [("a", None), ("a", RED), ("ab", None)])
async def test_streams_with_different_cursors_share_their_work(
    crowd, channels, tags, asgi, monkeypatch
):
    # Positions are random. With many cuts, the counts are far from their limits on every run.
    monkeypatch.setattr("tidegate.gateway.subscription.batches._CUT_BYTES", 4000)
    readers, events = 20, 1000
    for number in range(10):
        for channel in channels:
            await crowd.publish(channel, events // 10 // len(channels), red=bool(number % 2))
    with count_calls() as calls:
        clients = [
            await crowd.open(dict.fromkeys(channels, 1 + n), tags=tags, asgi=asgi, buffer=2**20)
            for n in range(readers)
        ]
        await eventually(
            lambda: all(c.read().raw.count(b"event: replay_") == len(channels) for c in clients)
        )
    if channels == "a":  # cursors of several channels need not meet
        assert calls["append_id"] < readers * events / (6 if tags else 3)
    assert calls["pull"] < readers * events / 4
    await crowd.finish(clients)
    assert crowd.h.node.counts.deliveries.events == sum(map(crowd.count_events, clients))


async def test_a_filter_that_skips_a_whole_batch_does_not_end_the_body(crowd):
    await crowd.publish("a", 2, red=True)
    await crowd.publish("a", 20)
    clients = [await crowd.open({"a": 1}, tags=RED) for _ in range(3)]
    await crowd.finish(clients)
    assert not any(b"\r\n0\r\n" in client.raw for client in clients)


async def test_streams_at_one_position_keep_their_formats_and_cursors(crowd):
    await crowd.publish("b", 2)
    await crowd.publish("a", 2, red=True)
    for number in range(20):
        await crowd.publish("a", 1, red=bool(number % 2))
    clients = [
        await crowd.open(starts, tags=tags, raw=raw)
        for starts in ({"a": 1}, {"a": 1, "b": 1}, {"a": 1, "b": 2})
        for tags in (None, RED)
        for raw in (False, True)
    ]
    await crowd.finish(clients)


async def test_a_hole_in_the_history_ends_a_batch(crowd, monkeypatch):
    await crowd.publish("a", 20)
    read = crowd.h.broker.history

    async def read_with_a_hole(channel, **options):
        page = await read(channel, **options)
        lost = crowd.log["a"][10][0]
        kept = [event for event in page.publications if event.position != lost]
        return msgspec.structs.replace(page, publications=kept)

    monkeypatch.setattr(crowd.h.broker, "history", read_with_a_hole)
    for client in [await crowd.open({"a": 1}) for _ in range(2)]:
        await client.until(lambda client: "replay_complete" in client.types)
        assert client.types[1:-1] == ["m"] * 9 + ["state_resync_required"] + ["m"] * 9


async def test_a_rewound_history_is_not_served_from_the_cache(crowd):
    await crowd.publish("a", 3)
    backup = crowd.h.broker.back_up()
    await crowd.publish("a", 5)
    await crowd.finish([await crowd.open({"a": 1}) for _ in range(2)])
    crowd.h.broker.restore(backup)
    del crowd.log["a"][3:]
    await crowd.publish("a", 5, size=30)
    await eventually(lambda: crowd.h.node.counts.resyncs)
    await crowd.finish([await crowd.open({"a": 1}) for _ in range(2)])


async def test_a_gap_mark_ends_a_batch(crowd):
    for _ in range(3):
        await crowd.publish("a", 5)
        await crowd.mark("a")
        await crowd.publish("a", 1)
        await crowd.mark("a")
    await crowd.finish([await crowd.open({"a": 1}) for _ in range(3)])


async def test_an_eviction_names_the_first_event_that_a_blocked_stream_lacks(crowd):
    await crowd.publish("a", 1000)
    clients = [await crowd.open({"a": 1 + 7 * n}, buffer=2048) for n in range(10)]
    await eventually(lambda: crowd.engine.statistics().blocked == len(clients))
    for client in clients:
        client.record.evict("node_bytes_overflow")
        await client.until(lambda client: client.over)
        dropped, _ = crowd.list_expected(client, "a")[crowd.count_events(client)]
        assert json.loads(client.events[-1].data)["data"]["firstDroppedId"] == dropped


@pytest.mark.slow
async def test_unused_batches_are_freed(crowd):
    def count_batches():
        return sum(type(each) is EncodedBatch for each in gc.get_objects())

    gc.collect()
    await crowd.publish("a", 200)
    await crowd.finish([await crowd.open({"a": 1}) for _ in range(2)])
    for _ in range(WAIT):
        await asyncio.sleep(1)
        if not count_batches():
            break
    assert not count_batches()


async def test_streams_join_a_group_that_is_never_idle(crowd, monkeypatch):
    monkeypatch.setattr("tidegate.stream.engine.engine._SLICE", 0.0005)
    monkeypatch.setattr("tidegate.stream.engine.group._STRIDE", 1)
    await crowd.publish("a", 1)
    clients = [await crowd.open({"a": 1}, buffer=2**20) for _ in range(10)]
    await eventually(lambda: crowd.engine.statistics().grouped == 10)
    for turn in range(60):
        await crowd.publish("a", 1)
        if 20 <= turn < 40:
            clients.append(await crowd.open({"a": 1 + turn % 7}, buffer=2**20))
            assert crowd.engine.statistics().grouped == len(clients)
        await asyncio.sleep(0)
        if turn > 25 and turn % 3 == 0:
            # A member that leaves takes exactly what it lacks of this pass and the next.
            leaving = clients.pop(turn % len(clients) if turn < 40 else -1)
            leaving.record.close_gracefully(b"", WAIT)
            assert crowd.check(leaving)
    await crowd.finish(clients)


async def test_a_group_whose_feed_fails_during_a_join_is_disconnected(crowd, monkeypatch, caplog):
    await crowd.publish("a", 1)
    members = [await crowd.open({"a": 1}) for _ in range(2)]
    await eventually(lambda: crowd.engine.statistics().grouped == 2)
    shared, frames = members[0].record.group.feed, Subscription.frames

    def fail_once(self):
        taken = frames(self)
        if self is shared and taken:
            raise RuntimeError("lost frames")
        return taken

    monkeypatch.setattr(Subscription, "frames", fail_once)
    await crowd.publish("a", 1)
    joining = await crowd.open({"a": 1})
    assert [member.record.over for member in members] == [True, True]
    assert "lost frames" in caplog.text
    await crowd.publish("a", 1)
    await crowd.finish([joining])


@pytest.mark.parametrize("other", ["group", "live", "behind"])
async def test_no_stream_waits_for_the_crowd_of_another(crowd, other, monkeypatch):
    monkeypatch.setattr("tidegate.stream.engine.engine._SLICE", 0.0005)
    for channel in "ab":
        await crowd.publish(channel, 1)
    # Each has its own group of one, as if it also followed a personal channel.
    readers = [crowd.add(crowd.h.stream("a", max_queued=1000 + n), buffer=2**20) for n in range(40)]
    others = [await crowd.open({"b": 1}, buffer=2**20) for _ in range(1 + (other == "group"))]
    await eventually(lambda: all(reader.read().body for reader in readers + others))
    await crowd.finish(others)

    await crowd.publish("a", 200)
    count = 200 if other == "behind" else 1
    await crowd.publish("b", count)
    await turns_until(lambda: all(crowd.count_events(client) == count for client in others))
    received = [crowd.count_events(reader) for reader in readers]
    assert received.count(0) > 30
    # The crowd finishes one by one, so that each can stop costing more than a group's member.
    await turns_until(lambda: crowd.count_events(readers[10]) > 0)
    assert [crowd.count_events(reader) for reader in readers[:10]] == [200] * 10


@pytest.mark.parametrize("asgi", [False, True])
async def test_waiting_for_a_group_without_frames_costs_no_work(crowd, asgi):
    await crowd.publish("a", 1)
    clients = [await crowd.open({"a": 1}, tags=RED, asgi=asgi) for _ in range(2)]
    await crowd.finish(clients)
    # The group has skipped this event, and admits nobody until it has sent its new cursor.
    await crowd.publish("a", 1)
    clients.append(await crowd.open({"a": 2}, tags=RED, asgi=asgi))
    await crowd.finish(clients)
    with count_calls() as calls:
        for _ in range(200):
            await asyncio.sleep(0)
    assert calls["work"] < 20
    await eventually(lambda: all(map(crowd.check, clients)) and is_one_group(clients), WAIT)
    await crowd.publish("a", 1, red=True)
    await crowd.finish(clients)


def is_one_group(clients):
    members = [each.feed if isinstance(each, AsgiClient) else each.record for each in clients]
    return all(member.group is members[0].group is not None for member in members)
