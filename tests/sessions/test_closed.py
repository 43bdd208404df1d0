"""A closed session is replaced by the next run, or makes room at `max_sessions`."""

import asyncio
import json
import random

import pytest

from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate.errors import SessionLimitExceeded
from tidegate.sessions import Loaded, Sessions
from tidegate.sse import Decoder

RESYNC = "state_resync_required"


async def tokens(words):
    for word in words:
        yield "token", word


def request_events(query, name="chat", headers=()):
    return Exchange(path=f"/session/{name}/events", query=query.encode(), headers=headers)


def list_names(sessions):
    return "".join(session.id for session in sessions.list())


class Reader:
    """A client with a random cursor, and what it must receive of the current run."""

    def __init__(self, rng, *, epochs, start, head, ring_size):
        position = rng.choice([0, start, head, rng.randint(0, head + 2)])
        epoch = rng.choice([epochs[-1], rng.choice(epochs)])
        queries = {
            "plain": f"lastEventId={position}",
            "header": "from=beginning",
            "prefix": f"lastEventId={epoch}-{position}",
            "parameter": f"lastEventId={position}&epoch={epoch}",
            "beginning": "from=beginning",
            "live": "",
        }
        kind = rng.choice(list(queries))
        headers = [(b"last-event-id", b"%d" % position)] if kind == "header" else []
        self.exchange = request_events(queries[kind], headers=headers)
        self.after = {"beginning": start, "live": head}.get(kind, position or start)
        before_ring = max(start, head - ring_size)
        is_foreign = kind in {"prefix", "parameter"} and epoch != epochs[-1]
        self.needs_resync = is_foreign or not before_ring <= self.after <= head
        if self.needs_resync:
            self.after = before_ring

    async def connect(self, sessions):
        self.task = self.exchange.start(sessions)
        while not self.exchange.sent and not self.task.done():  # noqa: ASYNC110 - only a few turns
            await asyncio.sleep(0)

    async def check(self, history):
        await self.task
        frames = [json.loads(frame.data) for frame in Decoder().feed(self.exchange.body)]
        resyncs = [index for index, frame in enumerate(frames) if frame["type"] == RESYNC]
        assert resyncs == ([0] if self.needs_resync else [])
        received = [(frame["id"], frame["data"]) for frame in frames if "id" in frame]
        assert received == list(enumerate(history, 1))[self.after :]


async def play_run(rng, sessions, history, epochs):
    """Connect readers before, during and after a run. `history` has the name's events."""
    start = len(history)
    readers = []

    async def connect_readers():
        for _ in range(rng.randint(0, 3)):
            reader = Reader(
                rng, epochs=epochs, start=start, head=len(history), ring_size=sessions.ring_size
            )
            await reader.connect(sessions)
            readers.append(reader)

    reason = rng.choice(["completed", "cancelled"])

    async def produce():
        for _ in range(rng.randint(0, 7)):
            await connect_readers()
            history.append(rng.random())
            yield "token", history[-1]
        if reason == "cancelled":
            run.cancel()
            await asyncio.sleep(0)

    run = sessions.start("chat", produce(), close=True)
    epochs.append(sessions.get("chat").channel.epoch)
    await asyncio.wait([run.task])
    history.append({"sessionId": "chat", "reason": reason})
    await connect_readers()
    for reader in readers:
        await reader.check(history)


@pytest.mark.parametrize("ring_size", [0, 1, 3, 8])
@pytest.mark.parametrize("seeds", [3, pytest.param(500, marks=pytest.mark.long)])
async def test_each_reader_gets_all_events_after_its_cursor_or_a_resync(ring_size, seeds):
    for seed in range(seeds):
        rng = random.Random(seed)
        history = []
        epochs = []
        async with Sessions(
            ring_size=ring_size, max_sessions=1, allow_unauthenticated=True
        ) as sessions:
            for _ in range(10):
                await play_run(rng, sessions, history, epochs)
                fate = rng.choices(["replaced", "deleted", "dropped"], [6, 1, 1])[0]
                if fate == "deleted":
                    sessions.delete("chat")
                elif fate == "dropped":
                    await sessions.run("other", tokens("a"), close=True)
                if fate != "replaced":
                    history.clear()
        assert len(set(epochs)) == len(epochs)


async def test_continued_ids_are_not_counted_as_publications():
    async with Sessions() as sessions:
        for _ in range(3):
            await sessions.run("chat", tokens("ab"), close=True)
        assert sessions.readings()["publications"] == 9


async def test_cursor_0_is_the_end_of_a_run_without_events():
    async with Sessions(allow_unauthenticated=True) as sessions:
        await sessions.run("chat", tokens("ab"), close=True)
        await sessions.run("chat", tokens(""))
        sessions.get("chat").channel.close(keep_history=True)
        exchange = request_events("lastEventId=0")
        await exchange.start(sessions)
        assert exchange.status == 204


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize(
    ("position", "cursor", "warnings"), [(0, 3, 0), (3, 3, 0), (4, 4, 0), (2, 3, 1)]
)
async def test_snapshot_positions_in_a_second_run(caplog, is_stored, position, cursor, warnings):
    provider = None if is_stored else lambda _: ("state", position)
    async with Sessions(snapshot=provider) as sessions:
        for _ in range(2):
            await sessions.run("chat", tokens("ab"), close=True)
        session = sessions.get("chat")
        for _ in range(2):
            if is_stored:
                session.put_snapshot("state", position)
            assert await sessions.load(session) == Loaded("state", cursor, complete=not warnings)
    assert caplog.text.count("before the start of this run") == warnings


async def test_a_snapshot_at_0_replaces_a_snapshot_at_the_start():
    async with Sessions() as sessions:
        for _ in range(2):
            await sessions.run("chat", tokens("ab"), close=True)
        session = sessions.get("chat")
        session.put_snapshot("old", 3)
        session.put_snapshot("new", 0)
        assert await sessions.load(session) == Loaded("new", 3, complete=True)


async def test_the_session_that_closed_first_makes_room():
    async with Sessions(max_sessions=4, allow_unauthenticated=True) as sessions:
        for name in "abcd":
            sessions.create(name)
        await sessions.run("b", tokens("x"), close=True)
        await sessions.run("d", tokens("x"), close=True)
        sessions.get("c").channel.close()
        await sessions.run("b", tokens("x"), close=True)
        await request_events("from=beginning", "d").start(sessions)
        for name, remaining in ("e", "acbe"), ("f", "abef"), ("g", "aefg"):
            sessions.create(name)
            assert list_names(sessions) == remaining
        with pytest.raises(SessionLimitExceeded):
            sessions.create("h")


async def test_a_closed_session_stays_while_it_has_a_run():
    async def wait():
        yield await asyncio.Event().wait()

    async with Sessions(max_sessions=2) as sessions:
        sessions.start("a", wait())
        for name in "abc":
            await sessions.run(name, tokens("x"), close=True)
        assert list_names(sessions) == "ac"


@pytest.mark.parametrize("is_late", [True, False])
async def test_a_closed_session_stays_while_it_has_a_stream(is_late):
    async with Sessions(max_sessions=1, allow_unauthenticated=True) as sessions:
        sessions.create("chat")
        if is_late:
            await sessions.run("chat", tokens("x"), close=True)
        exchange = request_events("from=beginning")
        task = exchange.start(sessions)
        if not is_late:
            await exchange.until(b"replay_complete")
        exchange.open.clear()
        if not is_late:
            await sessions.run("chat", tokens(""), close=True)
        await eventually(lambda: exchange.blocked)
        with pytest.raises(SessionLimitExceeded):
            sessions.create("b")
        exchange.open.set()
        await task
        sessions.create("b")
        assert list_names(sessions) == "b"


async def test_a_closed_session_stays_until_its_subscriber_has_read_it():
    async with Sessions(max_sessions=1) as sessions:
        events = sessions.create("a").channel.subscribe()
        await sessions.run("a", tokens("x"), close=True)
        with pytest.raises(SessionLimitExceeded):
            sessions.create("b")
        assert [event.type async for event in events] == ["token", "session_closed"]
        sessions.create("b")
        assert list_names(sessions) == "b"


async def test_a_second_lifespan_forgets_the_closed_sessions():
    sessions = Sessions()
    for _ in range(2):
        async with sessions:
            await sessions.run("a", tokens("x"), close=True)
            assert sessions.get("a").channel.first_event_id == 1


async def test_an_earlier_runs_end_does_not_truncate_a_later_run():
    async def answer_after(run):
        await run.wait()
        await asyncio.sleep(0)
        yield "token", "b"

    async with Sessions() as sessions:
        subscription = sessions.create("chat").channel.subscribe()
        first = sessions.start("chat", tokens("a"), close=True)
        await sessions.run("chat", answer_after(first), close=True)
        assert [event.type async for event in subscription] == ["token", "token", "session_closed"]


async def test_a_finished_run_has_published_the_events_of_its_threads():
    async def job():
        yield "started", None
        for row in range(1000):
            channel.publish_threadsafe("row", row)

    async with Sessions() as sessions:
        channel = sessions.create("import").channel
        await sessions.run("import", job())
        assert channel.last_event_id == 1001
