"""Which streams and runs may finish after a signal."""

import asyncio
import signal

import pytest

from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate import Channel, EventStream
from tidegate.sessions import Sessions, shutdown
from tidegate.stream import STATE_KEY, Drain


@pytest.fixture
def terminate(monkeypatch):
    """Send SIGTERM, and wait until it reaches the server. No time limit passes by itself."""
    monkeypatch.setattr(shutdown, "_SESSION_SECONDS", 1000)
    monkeypatch.setattr(shutdown, "_CHANNEL_SECONDS", 1000)
    monkeypatch.setattr(shutdown, "_QUIET_SECONDS", 1000)
    received = []

    async def send():
        received.clear()
        signal.raise_signal(signal.SIGTERM)
        await eventually(lambda: received)

    former = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    yield send
    signal.signal(signal.SIGTERM, former)


class Answer:
    def __init__(self, sessions, close=True):
        self.may_end = asyncio.Event()
        self.is_saved = False
        self.session = sessions.create("chat")

        async def route():
            sessions.start("chat", self.generate(), close=close)

        # In a task of its own, because the test's task is the lifespan.
        asyncio.Task(route(), loop=asyncio.get_running_loop(), eager_start=True).result()

    async def generate(self):
        await self.may_end.wait()
        yield "token", "last word"
        self.is_saved = True


class Client(Exchange):
    async def connect(self, source, **options):
        self.task = self.start(EventStream(source, self.request, **options))
        await self.until(b"retry:")
        return self

    async def read(self):
        await asyncio.wait_for(self.task, 20)
        return self.body


@pytest.mark.parametrize("close", [True, False])
@pytest.mark.parametrize("is_late", [False, True])
async def test_an_answer_finishes(terminate, caplog, close, is_late):
    async with Sessions() as sessions:
        if is_late:  # its request was still in the route
            await terminate()
        answer = Answer(sessions, close)
        client = await Client().connect(answer.session)
        if not is_late:
            await terminate()
        assert sessions.drain.open_streams == 1
        answer.may_end.set()
        body = await client.read()
    assert b"last word" in body
    assert (b"completed" if close else b"draining") in body
    assert answer.is_saved
    assert caplog.messages == []


async def test_a_task_finishes_on_the_route_of_the_stream_method(terminate):
    may_end = asyncio.Event()

    async def work(session):
        await may_end.wait()
        session.publish("token", "last word")

    async with Sessions() as sessions:
        sessions.start_task("chat", work)
        client = Client()
        client.task = client.start(sessions.stream("chat", client.request))
        await client.until(b"retry:")
        await terminate()
        may_end.set()
        body = await client.read()
    assert b"last word" in body
    assert b"completed" in body


@pytest.mark.parametrize("close", [True, False])
async def test_a_slow_client_reads_a_finished_answer(terminate, close):
    async with Sessions() as sessions:
        answer = Answer(sessions, close)
        client = await Client(transport=True).connect(answer.session)
        await terminate()
        client.open.clear()
        answer.may_end.set()
        await asyncio.sleep(0.2)
        client.open.set()
        assert b"last word" in await client.read()


async def test_an_answer_is_saved_after_its_client_has_left(terminate):
    async with Sessions() as sessions:
        answer = Answer(sessions)
        client = await Client().connect(answer.session)
        await terminate()
        client.disconnect()
        await client.read()
        asyncio.get_running_loop().call_later(0.1, answer.may_end.set)
    assert answer.is_saved


async def test_a_job_without_a_client_finishes(terminate):
    async with Sessions() as sessions:
        answer = Answer(sessions)
        sessions.start("chat", publish_prices())  # a feed beside it changes nothing
        await terminate()
        asyncio.get_running_loop().call_later(0.1, answer.may_end.set)
    assert answer.is_saved


async def test_the_cut_of_a_job_without_a_client_is_logged(terminate, caplog):
    async with Sessions(shutdown_timeout=0.1) as sessions:
        Answer(sessions)
        await terminate()
    (message,) = caplog.messages
    assert "cut off 'chat', so its answer may be incomplete" in message


async def publish_prices():
    yield "price", 1
    await asyncio.Event().wait()


@pytest.mark.parametrize("had_client", [False, True])
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_feed_without_a_client_is_not_awaited(terminate, caplog, had_client, is_stopped):
    async with asyncio.timeout(20), Sessions() as sessions:
        feed = sessions.start("prices", publish_prices())
        if had_client:
            client = await Client().connect(sessions.get("prices"))
            client.disconnect()
            await client.read()
        await terminate()
        if is_stopped:
            feed.cancel()
    assert len(caplog.messages) == (0 if is_stopped else 1)
    assert is_stopped or "cut off 'prices', which the lifespan has started" in caplog.text


async def test_a_session_without_a_run_closes_at_once(terminate, caplog):
    async with Sessions() as sessions:
        client = await Client().connect(sessions.create())
        await terminate()
        assert client.complete
        assert b"draining" in await client.read()
    assert caplog.messages == []


@pytest.mark.parametrize("place", ["sessions", "stream", "state", "mounted"])
async def test_an_explicit_drain_closes_its_streams_at_once(terminate, caplog, place):
    async with (
        Drain() as drain,
        Sessions(
            drain=drain if place == "sessions" else None, allow_unauthenticated=True
        ) as sessions,
    ):
        answer = Answer(sessions)
        state = {STATE_KEY: sessions.drain} if place == "state" else {}
        client = Client(path="/session/chat/events", state=state)
        if place == "mounted":
            client.task = client.start(sessions)
            await client.until(b"retry:")
        else:
            await client.connect(answer.session, drain=drain if place == "stream" else None)
        await terminate()
        assert b"draining" in await client.read()
        if place != "sessions":
            asyncio.get_running_loop().call_later(0.1, answer.may_end.set)
    assert answer.is_saved == (place != "sessions")
    assert ("cut off 'chat'" in caplog.text) == (place == "sessions")


async def test_an_exit_without_a_signal_does_not_wait(caplog):
    async with Sessions() as sessions:
        client = await Client().connect(Answer(sessions).session)
    assert b"draining" in await client.read()
    assert "cut off 'chat'" in caplog.text


async def test_each_limit_cuts_its_streams_and_is_logged(terminate, monkeypatch, caplog):
    async with Sessions() as sessions:
        channel = Channel("prices")
        of_session = await Client().connect(Answer(sessions).session)
        of_channel = await Client().connect(channel)
        await terminate()
        channel.publish("price", "after the signal")
        await of_channel.until(b"after the signal")
        monkeypatch.setattr(shutdown, "_CHANNEL_SECONDS", 0)
        assert b"draining" in await of_channel.read()
        assert not of_session.complete
        monkeypatch.setattr(shutdown, "_SESSION_SECONDS", 0)
        assert b"draining" in await of_session.read()
    first, second = caplog.messages
    assert "cut off 'prices'" in first
    assert "cut off 'chat'" in second


@pytest.mark.parametrize("seconds", [-1, float("nan")])
def test_an_invalid_shutdown_timeout_is_refused(seconds):
    with pytest.raises(ValueError, match="shutdown_timeout must be"):
        Sessions(shutdown_timeout=seconds)


@pytest.mark.parametrize("seconds", [0, 5])
def test_shutdown_timeout_is_refused_with_a_drain(seconds):
    with pytest.raises(ValueError, match=r"shutdown_timeout.*drain="):
        Sessions(shutdown_timeout=seconds, drain=Drain())


@pytest.mark.parametrize(("seconds", "warnings"), [(0, 0), (0.1, 2)])
async def test_shutdown_timeout_replaces_both_limits(terminate, caplog, seconds, warnings):
    async with Sessions(shutdown_timeout=seconds) as sessions:
        of_session = await Client().connect(Answer(sessions).session)
        of_channel = await Client().connect(Channel("prices"))
        await terminate()
        assert b"draining" in await of_session.read()
        assert b"draining" in await of_channel.read()
    assert len(caplog.messages) == warnings
    assert caplog.text.count("0.1 s after a signal. Set Sessions(shutdown_timeout=)") == warnings


async def test_a_longer_shutdown_timeout_waits_silently(terminate, monkeypatch, caplog):
    monkeypatch.setattr(shutdown, "_SESSION_SECONDS", 0)
    monkeypatch.setattr(shutdown, "_QUIET_SECONDS", 0)
    async with Sessions(shutdown_timeout=1000) as sessions:
        answer = Answer(sessions)
        client = await Client().connect(answer.session)
        await terminate()
        asyncio.get_running_loop().call_later(0.1, answer.may_end.set)
    assert b"completed" in await client.read()
    assert caplog.messages == []


async def test_a_long_wait_for_streams_is_logged_once(terminate, monkeypatch, caplog):
    monkeypatch.setattr(shutdown, "_QUIET_SECONDS", 0)
    monkeypatch.setattr(shutdown, "_MAX_LOGGED_NAMES", 2)
    async with Sessions(), asyncio.TaskGroup() as readers:
        channels = [Channel(name) for name in "abc"]
        for channel in channels:
            client = await Client().connect(channel)
            readers.create_task(client.read())
        await terminate()
        await asyncio.sleep(0.15)
        for channel in channels:
            channel.close()
    (message,) = caplog.messages
    assert "waiting for 'a', 'b', and 1 more" in message
    assert "shutdown_timeout" in message


async def test_each_long_wait_for_a_run_without_a_client_is_logged(terminate, monkeypatch, caplog):
    monkeypatch.setattr(shutdown, "_QUIET_SECONDS", 0)
    sessions = Sessions()

    async def end_after_warning(answer):
        try:
            await eventually(lambda: "waiting for 'chat' to finish" in caplog.text)
        finally:
            answer.may_end.set()

    for _ in range(2):
        caplog.clear()
        async with asyncio.TaskGroup() as tasks, sessions:
            answer = Answer(sessions)
            client = await Client().connect(answer.session)
            client.disconnect()
            await client.read()
            await terminate()
            tasks.create_task(end_after_warning(answer))
        assert len(caplog.messages) == 1


async def test_a_second_signal_stops_at_once(terminate):
    async with Sessions() as sessions:
        client = await Client(transport=True).connect(Answer(sessions).session)
        await terminate()
        await terminate()
        await client.read()
    assert client.resets == 1


@pytest.mark.slow
async def test_a_stalled_client_of_another_session_does_not_end_an_answer(terminate):
    async with Sessions() as sessions:
        answer = Answer(sessions)
        client = await Client().connect(answer.session)
        stalled = await Client().connect(sessions.create())
        stalled.open.clear()
        await terminate()
        await stalled.read()
        answer.may_end.set()
        assert b"completed" in await client.read()


async def test_a_drain_follows_the_events_of_threads():
    channel = Channel()
    async with Drain() as drain:
        client = await Client().connect(channel, drain=drain)
        for row in range(1000):
            channel.publish_threadsafe("row", row)
    rows, _ = (await client.read()).split(b"draining")
    assert rows.count(b"event: row") == 1000


async def test_a_cut_follows_the_events_of_threads(terminate, monkeypatch):
    monkeypatch.setattr(shutdown, "_CHECK_SECONDS", 0)
    async with Sessions():
        channel = Channel()
        client = await Client().connect(channel)
        await terminate()
        for row in range(1000):
            channel.publish_threadsafe("row", row)
        monkeypatch.setattr(shutdown, "_CHANNEL_SECONDS", 0)
        assert (await client.read()).count(b"event: row") == 1000


async def test_a_signal_that_would_kill_the_process_waits_for_the_answer(terminate, monkeypatch):
    send_signal = signal.raise_signal
    saved_at_kill = []
    monkeypatch.setattr(signal, "raise_signal", lambda _: saved_at_kill.append(answer.is_saved))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    async with Sessions() as sessions:
        answer = Answer(sessions)
        client = await Client().connect(answer.session)
        send_signal(signal.SIGTERM)
        await asyncio.sleep(0.1)
        answer.may_end.set()
        await client.read()
        await eventually(lambda: saved_at_kill)
    assert saved_at_kill == [True]


@pytest.mark.parametrize(("path", "is_soon"), [("/session/chat/events", True), ("/session", False)])
async def test_only_an_interrupted_publish_is_told_to_retry_soon(path, is_soon):
    async with Sessions(allow_unauthenticated=True) as sessions:
        sessions.create("chat")
        exchange = Exchange(path=path, method="POST")
        await exchange.receive()  # so that the body never arrives
        task = exchange.start(sessions)
        await eventually(lambda: sessions.drain.open_streams)
    await task
    assert exchange.status == 503
    assert (exchange.headers["retry-after"] == "1") == is_soon
