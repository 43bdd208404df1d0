"""``run.stream(media_type=...)`` as an ASGI response."""

import asyncio
import time

import pytest
from starlette.requests import Request

from tests.runs.support import first_event, node, read, script
from tests.support.manual import ROOT, fences
from tests.support.servers import eventually
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.runs import RunFailed, RunProtocol


class Client:
    """Collects the messages of a response."""

    def __init__(self, **scope):
        self.scope = {"type": "http", "method": "GET", "query_string": b"", "headers": [], **scope}
        self.messages = []
        self.has_body = asyncio.Event()

    async def send(self, message):
        self.messages.append(message)
        if message.get("body"):
            self.has_body.set()

    async def get(self, run, media_type="text/plain", **options):
        response = run.stream(Request(self.scope), media_type=media_type, **options)
        await response(self.scope, asyncio.get_running_loop().create_future, self.send)

    @property
    def body(self):
        return b"".join(message.get("body", b"") for message in self.messages)

    @property
    def is_complete(self):
        return any(message.get("more_body") is False for message in self.messages)


async def test_strings_and_bytes_arrive_unchanged_without_heartbeats():
    items = ["é\r\n\n", "", 0.05, b"\xff", bytearray(b"a"), memoryview(b"b"), "aGU=", b""]
    async with node() as runs:
        run = await runs.start("k", script(*items), user=1)
        for client in Client(), Client(headers=[(b"last-event-id", b"end")]):
            await client.get(run, "text/event-stream", heartbeat=0.01)
            assert (client.body, client.is_complete) == ("é\r\n\n".encode() + b"\xffabaGU=", True)
        assert await read(run) == (["é\r\n\n", "", "/w==", "YQ==", "Yg==", "aGU=", ""], None)


async def test_none_is_skipped():
    client = Client()
    async with node() as runs:
        await client.get(await runs.start("k", [None, "a", None, "b", None], user=1))
    assert (client.body, client.is_complete) == (b"ab", True)


async def test_a_failed_run_leaves_the_body_open():
    client = Client()
    async with node() as runs:
        run = await runs.start("k", script("half", RunFailed("quota", "no credit")), user=1)
        with pytest.raises(RunFailed, match="no credit"):
            await client.get(run)
    assert (client.body, client.is_complete) == (b"half", False)


@pytest.mark.parametrize(
    "item", [{"text": "b"}, 1, ("usage", "b"), ("usage", b"b"), ("usage", None)]
)
async def test_an_item_that_cannot_be_sent_names_the_fix(item):
    client = Client()
    async with node() as runs:
        run = await runs.start("k", script("a", item, "c"), user=1)
        with pytest.raises(RunFailed, match="only str or bytes") as raised:
            await client.get(run)
        assert await run.wait() == "finished"
    assert (raised.value.code, client.body, client.is_complete) == ("invalid_item", b"a", False)


@pytest.mark.parametrize("action", ["stop", "replace"])
async def test_a_stop_ends_the_body(action):
    client = Client()
    async with node() as runs, asyncio.TaskGroup() as tasks:
        run = await runs.start("k", script("a", 600.0), user=1)
        tasks.create_task(client.get(run))
        await client.has_body.wait()
        await (run.stop() if action == "stop" else runs.start("k", ["b"], user=1))
    assert (client.body, client.is_complete) == (b"a", True)


async def test_the_guides_generator_saves_after_a_stop():
    guide = fences(ROOT / "docs/guides/views.md")
    [example] = [fence.text for fence in guide if fence.name == "save_in_finally.py"]
    saved = []

    def ask_model(_question):
        while True:
            yield "a"
            time.sleep(0.01)

    names = {"ask_model": ask_model, "save_answer": saved.append}
    exec(example, names)
    async with node() as runs:
        run = await runs.start("k", names["generate"]("When?"), user=1)
        await first_event(run)
        await run.stop()
        await eventually(lambda: saved)
    assert set(saved[0]) == {"a"}


async def test_a_stream_that_ends_before_its_run_leaves_the_body_open():
    client = Client()
    async with node() as runs:
        run = await runs.start("k", script("a", 600.0), user=1)
        with pytest.raises(RunFailed, match="interrupted"):
            await client.get(run, max_age=0.05)
    assert not client.is_complete


@pytest.mark.parametrize("items", [("kept", "lost"), ("kept", "lost", "later")], ids="-".join)
async def test_lost_history_leaves_the_body_open(items):
    replica = MemoryBroker()

    class Primary(MemoryBroker):
        async def publish(self, batch):
            await replica.publish([item for item in batch if b'"lost"' not in item.payload])
            return await super().publish(batch)

    client = Client()
    async with node(replica) as after_failover, node(Primary()) as before_failover:
        run = await before_failover.start("k", script(*items), user=1)
        assert await run.wait() == "finished"
        with pytest.raises(RunFailed) as raised:
            await client.get(await after_failover.get("k", user=1))
    assert (raised.value.code, client.body, client.is_complete) == ("history_lost", b"kept", False)


async def test_a_stalled_client_gets_no_truncated_success():
    class StalledClient(Client):
        async def send(self, message):
            if message.get("body"):
                await asyncio.Event().wait()
            await super().send(message)

    client = StalledClient()
    async with node() as runs:
        run = await runs.start("k", ["a"], user=1)
        await run.wait()
        with pytest.raises(RunFailed, match="interrupted"):
            await client.get(run, write_timeout=0.05)
    assert not client.is_complete


@pytest.mark.parametrize(
    ("media_type", "header"),
    [
        ("text/plain", "text/plain; charset=utf-8"),
        ('text/plain;Charset="UTF-8"', 'text/plain;Charset="UTF-8"'),
        ("application/x-ndjson", "application/x-ndjson"),
    ],
)
async def test_content_type(media_type, header):
    async with node() as runs:
        run = await runs.start("k", [], user=1)
        response = run.stream(Request(Client().scope), media_type=media_type)
    assert response.headers.getlist("content-type") == [header]


@pytest.mark.parametrize(
    "options",
    [
        {"media_type": ""},
        {"media_type": "json"},
        {"media_type": "text/plain; charset=latin-1"},
        {"media_type": "text/plain\r\nset-cookie: a=b"},
        {"media_type": "text/plain", "protocol": RunProtocol(lambda _: b"")},
    ],
)
async def test_invalid_options(options):
    async with node() as runs:
        run = await runs.start("k", [], user=1)
        with pytest.raises(ValueError, match="media_type"):
            run.stream(Request(Client().scope), **options)
